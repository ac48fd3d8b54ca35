//! The names of auxiliary objects, and the definitions of those of text search.
//!
//! Invariant: a built-in configuration or dictionary hides a user-defined one of the same name.

use super::identifiers;
use super::reader::Reader;
use crate::names::SearchPath;
use atoll_model::{
    Auxiliary, AuxiliaryKind, Catalog, DatabaseId, DictionaryTemplate, Error, ErrorKind, RelationId, RelationName,
    Result, SearchDictionary,
};
use atoll_sql::catalog::TypeId;
use atoll_sql::functions::{configuration_definition, dictionary_definition};
use atoll_sql::syntax::tree::QualifiedName;
use atoll_sql::syntax::{build, quote_identifier};
use atoll_sql::types::{Datum, Language, UNACCENT};

/// Returns the objects of the reader's database.
pub(crate) fn all<'a>(reader: &Reader<'a>) -> impl Iterator<Item = &'a Auxiliary> + use<'a> {
    reader.catalog.auxiliaries().in_database(reader.path.database()).map(|own| &**own)
}

/// Names an object, with its schema unless the path finds it.
pub(crate) fn name(reader: &Reader<'_>, object: &Auxiliary) -> QualifiedName {
    let Some(name) = object.qualified_name() else { return build::name(&object.name) };
    let kind = object.kind();
    let is_built_in = built_in(kind, &object.name).is_some();
    reader.shortest(&name, is_built_in, |other| reader.catalog.auxiliaries().named(kind, other).is_some())
}

/// Returns the object ID of a configuration or dictionary in `pg_catalog`.
fn built_in(kind: AuxiliaryKind, name: &str) -> Option<u32> {
    Language::all().find_map(|language| match kind {
        AuxiliaryKind::Configuration if language.name == name => Some(language.oid),
        AuxiliaryKind::Dictionary if language.dictionary_name() == name => Some(language.dictionary_oid),
        _ => None,
    })
}

/// Returns the name of the dictionary and the template that the extension `unaccent` has, if it is installed.
pub fn unaccent_name(reader: &Reader<'_>) -> Option<RelationName> {
    Some(RelationName::new(reader.extension_schema(UNACCENT)?, "unaccent"))
}

/// Returns the definition of the dictionary `unaccent`.
pub(crate) fn unaccent() -> SearchDictionary {
    SearchDictionary { template: DictionaryTemplate::Unaccent, options: vec![("rules".into(), "unaccent".into())] }
}

/// Returns the object ID of a text search configuration or dictionary.
///
/// # Errors
/// 42704 if there is none, and 0A000 for that of PostgreSQL for a language without a stemmer.
pub fn find_search_object(reader: &Reader<'_>, kind: AuxiliaryKind, name: &QualifiedName) -> Result<u32> {
    let may_be_built_in = name.qualifiers.last().is_none_or(|schema| schema == "pg_catalog");
    let of_schema = |candidate: &RelationName| match reader.catalog.auxiliaries().named(kind, candidate) {
        Some(defined) => Some(defined.id.0),
        None => {
            (kind == AuxiliaryKind::Dictionary && unaccent_name(reader).as_ref() == Some(candidate)).then_some(UNACCENT)
        }
    };
    let found = built_in(kind, &name.name).filter(|_| may_be_built_in);
    found.or_else(|| reader.candidates(name).iter().find_map(of_schema)).ok_or_else(|| {
        let parts: Vec<&str> = name.qualifiers.iter().chain([&name.name]).map(|part| part.as_str()).collect();
        let described = format!("{} \"{}\"", kind.noun(), parts.join("."));
        let language =
            if kind == AuxiliaryKind::Dictionary { name.name.strip_suffix("_stem") } else { Some(name.name.as_str()) };
        match language.and_then(Language::named) {
            Some(_) if may_be_built_in => Error::unsupported(format!("{described} is not supported")),
            _ => Error::new(ErrorKind::UndefinedObject, format!("{described} does not exist")),
        }
    })
}

/// Returns the kind of object that `regconfig` or `regdictionary` names.
pub(crate) fn kind_of_type(ty: TypeId) -> AuxiliaryKind {
    if ty == TypeId::REGCONFIG { AuxiliaryKind::Configuration } else { AuxiliaryKind::Dictionary }
}

/// Names the text search configuration or dictionary that has an object ID.
pub fn search_object_name(reader: &Reader<'_>, kind: AuxiliaryKind, oid: u32) -> Option<QualifiedName> {
    if let Some(defined) = reader.catalog.auxiliaries().get(&RelationId(oid)) {
        return (defined.kind() == kind && defined.database == reader.path.database()).then(|| name(reader, defined));
    }
    match kind {
        AuxiliaryKind::Dictionary if oid == UNACCENT => {
            let hides = |other: &RelationName| reader.catalog.auxiliaries().named(kind, other).is_some();
            Some(reader.shortest(&unaccent_name(reader)?, false, hides))
        }
        AuxiliaryKind::Dictionary => {
            Language::all().find(|own| own.dictionary_oid == oid).map(|own| build::name(&own.dictionary_name()))
        }
        _ => Language::all().find(|own| own.oid == oid).map(|own| build::name(own.name)),
    }
}

/// Returns the value of `regconfig` or `regdictionary` that a text names.
pub fn search_object(reader: &Reader<'_>, ty: TypeId, text: &str) -> Option<Datum> {
    let kind = kind_of_type(ty);
    let oid = match text.parse::<u32>() {
        Ok(oid) => oid,
        Err(_) => find_search_object(reader, kind, &identifiers::qualified_name(text).ok()?).ok()?,
    };
    Some(Datum::NamedOid(oid, search_object_name(reader, kind, oid)?.to_string().into()))
}

/// Returns what the functions of text search need to know about a user-defined configuration or dictionary.
pub fn search_definition(catalog: &Catalog, database: DatabaseId, oid: u32) -> Option<String> {
    let object = catalog.auxiliaries().get(&RelationId(oid)).filter(|own| own.database == database)?;
    let Some(mappings) = object.mappings() else { return definition_of_dictionary(catalog, oid) };
    Some(configuration_definition(|token| {
        let dictionaries = mappings.get(&token).into_iter().flatten();
        dictionaries.filter_map(|oid| definition_of_dictionary(catalog, *oid)).collect()
    }))
}

fn definition_of_dictionary(catalog: &Catalog, oid: u32) -> Option<String> {
    if let Some(defined) = catalog.auxiliaries().get(&RelationId(oid)) {
        return Some(dictionary_definition(oid, &quote_identifier(&defined.name), defined.dictionary()?));
    }
    if oid == UNACCENT {
        return Some(dictionary_definition(oid, "unaccent", &unaccent()));
    }
    let language = Language::all().find(|own| own.dictionary_oid == oid)?;
    Some(dictionary_definition(oid, &language.dictionary_name(), &language.dictionary_definition()))
}

/// Returns `pg_ts_dict.dictinitoption`.
pub(crate) fn dictionary_options(dictionary: &SearchDictionary) -> Option<String> {
    let option = |(name, value): &(String, String)| format!("{} = {}", quote_identifier(name), build::string(value));
    (!dictionary.options.is_empty()).then(|| dictionary.options.iter().map(option).collect::<Vec<_>>().join(", "))
}

/// Looks up a user-defined text search configuration by a possibly qualified name.
pub fn defined_configuration<'a>(catalog: &'a Catalog, path: &SearchPath, text: &str) -> Option<&'a Auxiliary> {
    let name = identifiers::qualified_name(text).ok()?;
    let schemas = match name.qualifiers.last() {
        Some(schema) => vec![catalog.schemas().named(path.database(), schema)?.id],
        None => path.schemas().to_vec(),
    };
    let mut names = schemas.into_iter().map(|schema| RelationName::new(schema, &name.name));
    names.find_map(|name| catalog.auxiliaries().named(AuxiliaryKind::Configuration, &name)).map(|own| &**own)
}
