//! Binds CREATE and ALTER of text search configurations and dictionaries.
//!
//! Invariant: a dictionary needs no file, because the nodes of a cluster could have different ones.

use super::common::{define, member, owned};
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    Auxiliary, AuxiliaryDefinition, AuxiliaryKind, DictionaryTemplate, Error, ErrorKind, ObjectId, RelationId, Result,
    SearchDictionary, TokenMappings, text,
};
use atoll_query::references;
use atoll_query::system::{Reader, auxiliaries};
use atoll_sql::functions::{token_dictionaries, token_types};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{MappingChange, Name, ObjectKind, OptionValue, QualifiedName, StorageOption};
use atoll_sql::types::Language;

fn reader<'a>(binder: &Binder<'a>) -> Reader<'a> {
    Reader::new(&**binder.definitions, binder.path())
}

/// Returns the name that is the value of an option.
fn name_in(option: &StorageOption) -> Result<QualifiedName> {
    match &option.value {
        Some(OptionValue::String(name)) => Ok(build::name(name)),
        Some(OptionValue::Type(ty)) => Ok(ty.name.clone()),
        _ => Err(Error::new(ErrorKind::Syntax, format!("argument of {} must be a name", option.name))),
    }
}

fn is_in_catalog(name: &QualifiedName) -> bool {
    name.qualifiers.last().is_none_or(|schema| schema == "pg_catalog")
}

fn undefined(kind: &str, name: &QualifiedName) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("text search {kind} \"{}\" does not exist", name.name))
}

pub(super) fn create_configuration(
    binder: &Binder<'_>,
    name: &QualifiedName,
    options: &[StorageOption],
) -> Result<BoundDdl> {
    let name = binder.new_name(name)?;
    if let Some(other) = options.iter().find(|option| option.name != "parser" && option.name != "copy") {
        let message = format!("text search configuration parameter \"{}\" not recognized", other.name);
        return Err(Error::new(ErrorKind::Syntax, message));
    }
    let [option] = options else {
        return Err(Error::new(ErrorKind::Syntax, "cannot specify both PARSER and COPY options"));
    };
    let source = name_in(option)?;
    let mappings = if option.name == "copy" {
        mappings_of(binder, auxiliaries::find_search_object(&reader(binder), AuxiliaryKind::Configuration, &source)?)
    } else if is_in_catalog(&source) && source.name == "default" {
        TokenMappings::new()
    } else {
        return Err(undefined("parser", &source));
    };
    Ok(define("CREATE TEXT SEARCH CONFIGURATION", member(binder, &name, AuxiliaryDefinition::Configuration(mappings))))
}

fn mappings_of(binder: &Binder<'_>, oid: u32) -> TokenMappings {
    if let Some(mappings) = binder.catalog.auxiliaries().get(&RelationId(oid)).and_then(|own| own.mappings()) {
        return mappings.clone();
    }
    let built_in = Language::all().filter(|language| language.oid == oid).flat_map(token_dictionaries);
    built_in.map(|(token, dictionary)| (token, vec![dictionary])).collect()
}

pub(super) fn alter_configuration(
    binder: &Binder<'_>,
    name: &QualifiedName,
    tokens: &[Name],
    change: &MappingChange,
) -> Result<BoundDdl> {
    let mut object = owned(binder, ObjectKind::TextSearchConfiguration, name)?;
    let mut mappings = object.mappings().cloned().unwrap_or_default();
    let reader = reader(binder);
    let find = |name: &QualifiedName| auxiliaries::find_search_object(&reader, AuxiliaryKind::Dictionary, name);
    if let Some(unknown) = tokens.iter().find(|token| token_types().all(|(_, known)| known != token.as_str())) {
        return Err(Error::invalid_value(format!("token type \"{unknown}\" does not exist")));
    }
    let mut skipped = vec![];
    for (number, token) in token_types().filter(|(_, own)| tokens.is_empty() || tokens.iter().any(|it| it == own)) {
        match change {
            MappingChange::Add(_) if mappings.contains_key(&number) => {
                let message = format!("mapping for token type \"{token}\" already exists");
                return Err(Error::new(ErrorKind::UniqueViolation, message));
            }
            MappingChange::Add(names) | MappingChange::Alter(names) => {
                mappings.insert(number, names.iter().map(find).collect::<Result<_>>()?);
            }
            MappingChange::Replace(names) => {
                let old = find(&names[0])?;
                let new = find(&names[1])?;
                mappings.get_mut(&number).into_iter().flatten().filter(|own| **own == old).for_each(|own| *own = new);
            }
            MappingChange::Drop { if_exists } => {
                let message = format!("mapping for token type \"{token}\" does not exist");
                match mappings.remove(&number) {
                    Some(_) => {}
                    None if *if_exists => skipped.push(format!("{message}, skipping")),
                    None => return Err(Error::new(ErrorKind::UndefinedObject, message)),
                }
            }
        }
    }
    object.definition = AuxiliaryDefinition::Configuration(mappings);
    let mut bound = redefine(binder, "ALTER TEXT SEARCH CONFIGURATION", object);
    skipped.into_iter().for_each(|message| bound.notice("00000", message));
    Ok(bound)
}

pub(super) fn create_dictionary(
    binder: &Binder<'_>,
    name: &QualifiedName,
    options: &[StorageOption],
) -> Result<BoundDdl> {
    let name = binder.new_name(name)?;
    let required = || Error::new(ErrorKind::InvalidObjectDefinition, "text search template is required");
    let option = options.iter().rfind(|option| option.name == "template").ok_or_else(required)?;
    let mut dictionary = SearchDictionary { template: template(binder, &name_in(option)?)?, options: vec![] };
    for option in options.iter().filter(|option| option.name != "template") {
        dictionary.options.push((option.name.to_string(), value_of(option).unwrap_or_else(|| "true".to_owned())));
    }
    check_options(&dictionary)?;
    Ok(define("CREATE TEXT SEARCH DICTIONARY", member(binder, &name, AuxiliaryDefinition::Dictionary(dictionary))))
}

pub(super) fn alter_dictionary(
    binder: &Binder<'_>,
    name: &QualifiedName,
    options: &[StorageOption],
) -> Result<BoundDdl> {
    let mut object = owned(binder, ObjectKind::TextSearchDictionary, name)?;
    if let AuxiliaryDefinition::Dictionary(dictionary) = &mut object.definition {
        for option in options {
            dictionary.options.retain(|(name, _)| name != option.name.as_str());
            dictionary.options.extend(value_of(option).map(|value| (option.name.to_string(), value)));
        }
        check_options(dictionary)?;
    }
    Ok(redefine(binder, "ALTER TEXT SEARCH DICTIONARY", object))
}

/// Replaces an object, and warns of each index that has computed its entries with the old definition.
fn redefine(binder: &Binder<'_>, tag: &'static str, object: Auxiliary) -> BoundDdl {
    let id = object.id;
    let affected = binder.catalog.auxiliaries().values().filter(|own| own.id == id || own.requirements().contains(&id));
    let mut bound = define(tag, object);
    for dependent in affected.flat_map(|own| references::dependents(binder.definitions, &ObjectId::Auxiliary(own.id))) {
        if let ObjectId::Index(_, name) = dependent {
            bound.warning("01000", format!("index \"{name}\" keeps its old lexemes until REINDEX"));
        }
    }
    bound
}

fn value_of(option: &StorageOption) -> Option<String> {
    option.value.as_ref().map(|value| match value {
        OptionValue::String(text) => text.to_string(),
        other => other.to_string(),
    })
}

fn template(binder: &Binder<'_>, name: &QualifiedName) -> Result<DictionaryTemplate> {
    if is_in_catalog(name) && matches!(name.name.as_str(), "ispell" | "synonym" | "thesaurus") {
        return Err(Error::unsupported(format!("text search template \"{}\" is not supported", name.name))
            .detail("Its dictionaries need files on the server."));
    }
    let schemas = binder.schemas_for(name)?;
    let is_found = |template: &DictionaryTemplate| match template {
        DictionaryTemplate::Unaccent => {
            auxiliaries::unaccent_name(&reader(binder)).is_some_and(|own| schemas.contains(&own.schema()))
        }
        _ => is_in_catalog(name),
    };
    let named = DictionaryTemplate::ALL.into_iter().find(|template| template.name() == name.name.as_str());
    named.filter(is_found).ok_or_else(|| undefined("template", name))
}

fn check_options(dictionary: &SearchDictionary) -> Result<()> {
    use DictionaryTemplate::{Simple, Snowball, Unaccent};
    let template = dictionary.template;
    for (position, (name, value)) in dictionary.options.iter().enumerate() {
        if dictionary.options[..position].iter().any(|(other, _)| other == name) {
            return Err(Error::invalid_value(format!("multiple {name} parameters")));
        }
        let is_available = match (template, name.as_str()) {
            (Simple | Snowball, "stopwords") => Language::named(value).is_some_and(Language::has_stop_words),
            (Snowball, "language") => Language::named(&value.to_ascii_lowercase()).is_some_and(Language::has_stemmer),
            (Unaccent, "rules") => value == "unaccent",
            (Simple, "accept") if text::parse_bool(value).is_ok() => true,
            (Simple, "accept") => return Err(Error::new(ErrorKind::Syntax, "accept requires a Boolean value")),
            _ => {
                let message = format!("unrecognized {} dictionary parameter: \"{name}\"", template.name());
                return Err(Error::invalid_value(message));
            }
        };
        if !is_available {
            return Err(Error::unsupported(format!("{name} = '{value}' is not supported"))
                .detail("Only the built-in stemmers, stop words and rules are available."));
        }
    }
    match template {
        Snowball if dictionary.option("language").is_none() => Err(Error::invalid_value("missing Language parameter")),
        Unaccent if dictionary.option("rules").is_none() => Err(Error::invalid_value("missing Rules parameter")),
        _ => Ok(()),
    }
}
