//! Turns documents into lexemes: `to_tsvector`, and the functions that show each step.
//!
//! Invariant: each token that a dictionary recognizes takes one position, even if it is a stop word.

use super::arguments::{configured, default_configuration, definition};
use super::dictionaries::{Configuration, Dictionary, Outcome, find_definition};
use super::tokens::{self, KINDS, Kind};
use crate::catalog::TypeId;
use crate::functions::contrib::unaccent;
use crate::functions::registry::{Registry, Rows, scalar_functions, set_functions};
use crate::functions::string::build::text_array;
use crate::functions::{Call, Environment};
use crate::stack::grow;
use crate::types::extended::tsvector::{Builder, MAX_LEXEME_BYTES, Occurrence};
use crate::types::json::{self, Document, Escapes, Node};
use crate::types::{Array, Datum, Extended, Jsonb, TsVector};
use atoll_model::{Error, ErrorKind, Result, check_value_size};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "regconfigin" | "regdictionaryin" (name: &str) => Extended::parse(name, call.result_type.id)?;
        "get_current_ts_config" () => default_configuration(call)?;
        "search_definition" (oid: u32, list: &str) => find_definition(oid, list);
        "to_tsvector" | "to_tsvector_byid" () => to_vector(call)?;
        "json_string_to_tsvector" | "json_string_to_tsvector_byid" | "jsonb_string_to_tsvector"
            | "jsonb_string_to_tsvector_byid" | "json_to_tsvector" | "json_to_tsvector_byid" | "jsonb_to_tsvector"
            | "jsonb_to_tsvector_byid" () => json_to_vector(call)?;
        "ts_lexize" () => lexize(call, call.argument(1)?)?.map(text_array).transpose()?;
        "unaccent_dict" (first: &Datum, second: Option<&str>) => match second {
            Some(text) => lexize(call, text)?.and_then(|mut words| words.pop()).unwrap_or_else(|| text.into()),
            None => unaccent::apply(first.get()?)?,
        };
    }
    set_functions! { registry, call;
        "ts_token_type_byid" | "ts_token_type_byname" () => {
            check_parser(call)?;
            Box::new(KINDS.iter().zip(1_i32..).map(|(kind, id)| Ok(vec![id.into(), kind.0.into(), kind.1.into()])))
        };
        "ts_parse_byid" | "ts_parse_byname" () => {
            check_parser(call)?;
            token_rows(call, 1, &|kind, token| Ok(vec![(kind as i32 + 1).into(), token.into()]))?
        };
        "ts_debug(text)" | "ts_debug(regconfig,text)" () => {
            let (configuration, rest) = configured(call)?;
            token_rows(&rest, 0, &|kind, token| debug_row(&configuration, kind, token))?
        };
    }
}

/// A token with what its dictionary makes of it.
pub(super) struct Word<'a> {
    pub(super) kind: Kind,
    pub(super) text: &'a str,
    pub(super) lexeme: Option<String>,
    pub(super) position: usize,
}

/// Calls `visit` for each token that is not too long for a lexeme.
pub(super) fn analyze<'a>(
    text: &'a str,
    configuration: &Configuration<'_>,
    environment: &dyn Environment,
    visit: &mut dyn FnMut(Word<'a>) -> Result<()>,
) -> Result<()> {
    let mut position = 0;
    tokens::split(text, environment, &mut |kind, text| {
        if text.len() > MAX_LEXEME_BYTES {
            return Ok(());
        }
        let outcome = configuration.lexize(kind, text)?;
        position += usize::from(!matches!(outcome, Outcome::Unknown));
        let lexeme = if let Outcome::Lexeme(lexeme) = outcome { Some(lexeme) } else { None };
        visit(Word { kind, text, lexeme, position })
    })
}

/// Builds a vector from several texts, with a gap between them so that no phrase spans two.
struct Indexer<'a> {
    configuration: Configuration<'a>,
    environment: &'a dyn Environment,
    builder: Builder,
    offset: usize,
}

impl<'a> Indexer<'a> {
    fn new(configuration: Configuration<'a>, call: &Call<'a>) -> Self {
        Indexer { configuration, environment: call.environment, builder: Builder::default(), offset: 0 }
    }

    fn add(&mut self, text: &str) -> Result<()> {
        let start = self.offset;
        let mut has_lexemes = false;
        analyze(text, &self.configuration, self.environment, &mut |word| {
            self.offset = start + word.position;
            let Some(lexeme) = word.lexeme else { return Ok(()) };
            has_lexemes = true;
            self.builder.add(&lexeme, [Occurrence::new(self.offset, 0)])
        })?;
        self.offset += usize::from(has_lexemes);
        Ok(())
    }

    /// Adds the parts of a JSON value that `flags` selects.
    fn add_json(&mut self, node: Node<'_>, flags: &[&str]) -> Result<()> {
        let selects = |flag: &str| flags.contains(&flag) || flags.contains(&"all");
        match node.kind() {
            json::Kind::Object => node.members().try_for_each(|(key, value)| {
                if selects("key") {
                    self.add(&key.unquoted()?)?;
                }
                grow(|| self.add_json(value, flags))
            }),
            json::Kind::Array => node.children().try_for_each(|element| grow(|| self.add_json(element, flags))),
            json::Kind::Null => Ok(()),
            json::Kind::Number if selects("numeric") => self.add(node.text()),
            kind if selects(kind.name()) => self.add(&node.unquoted()?),
            _ => Ok(()),
        }
    }
}

pub(super) fn to_vector(call: &Call<'_>) -> Result<TsVector> {
    let (configuration, call) = configured(call)?;
    let mut indexer = Indexer::new(configuration, &call);
    indexer.add(call.argument(0)?)?;
    Ok(indexer.builder.finish())
}

fn json_to_vector(call: &Call<'_>) -> Result<TsVector> {
    let (configuration, call) = configured(call)?;
    let mut flags = match call.argument::<Option<&Jsonb>>(1)? {
        None => vec!["string"],
        Some(Jsonb::Object(_)) => {
            return Err(Error::invalid_value("wrong flag type, only arrays and scalars are allowed"));
        }
        Some(Jsonb::Array(flags)) => flags.iter().map(json_flag).collect::<Result<_>>()?,
        Some(flag) => vec![json_flag(flag)?],
    };
    flags.sort_unstable();
    flags.dedup();
    let text = call.argument::<&Datum>(0)?.to_text(call.settings());
    let mut indexer = Indexer::new(configuration, &call);
    indexer.add_json(Document::parse(&text, Escapes::Representable)?.root(), &flags)?;
    Ok(indexer.builder.finish())
}

fn json_flag(flag: &Jsonb) -> Result<&'static str> {
    let name = flag.as_str().ok_or_else(|| Error::invalid_value("flag array element is not a string"))?;
    let known = ["string", "numeric", "boolean", "key", "all"].into_iter().find(|flag| flag.eq_ignore_ascii_case(name));
    known.ok_or_else(|| Error::invalid_value(format!("wrong flag in flag array: \"{name}\"")))
}

/// Returns the lexemes for a word, or `None` if the dictionary in the first argument does not know it.
fn lexize(call: &Call<'_>, word: &str) -> Result<Option<Vec<String>>> {
    let definition = definition(call, call.argument(0)?)?;
    Ok(Dictionary::new(&definition)?.lexize(word)?.into_lexemes())
}

fn check_parser(call: &Call<'_>) -> Result<()> {
    match call.argument::<&Datum>(0)?.to_text(call.settings()).as_str() {
        "default" | "pg_catalog.default" | "3722" => Ok(()),
        name => Err(Error::new(ErrorKind::UndefinedObject, format!("text search parser \"{name}\" does not exist"))),
    }
}

type TokenRow<'a> = &'a dyn Fn(Kind, &str) -> Result<Vec<Datum>>;

/// Returns a row for each token of the argument at `index`.
fn token_rows(call: &Call<'_>, index: usize, row: TokenRow<'_>) -> Result<Rows> {
    let mut rows = Vec::new();
    let mut size = 0;
    tokens::split(call.argument(index)?, call.environment, &mut |kind, token| {
        let row = row(kind, token)?;
        size += row.iter().map(Datum::size).sum::<usize>();
        rows.push(row);
        check_value_size(size)
    })?;
    Ok(Box::new(rows.into_iter().map(Ok)))
}

fn debug_row(configuration: &Configuration<'_>, kind: Kind, token: &str) -> Result<Vec<Datum>> {
    let (alias, description) = KINDS[kind as usize];
    let names =
        Array::from_elements(TypeId::REGDICTIONARY, configuration.dictionaries(kind).map(Dictionary::value).collect());
    let mut chosen = [Datum::Null, Datum::Null];
    for dictionary in configuration.dictionaries(kind) {
        if let Some(lexemes) = dictionary.lexize(token)?.into_lexemes() {
            chosen = [dictionary.value(), text_array(lexemes)?.into()];
            break;
        }
    }
    let [name, lexemes] = chosen;
    Ok(vec![alias.into(), description.into(), token.into(), names.into(), name, lexemes])
}
