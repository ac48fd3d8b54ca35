//! The dictionaries that turn tokens into lexemes, and the configurations that choose among them.
//!
//! A function receives a user-defined configuration or dictionary as its *definition*, a string that describes it
//! completely. So it needs no catalog, and can compute the entries of an index on any node.

use super::tokens::{ALL_KINDS, KINDS, Kind};
use crate::functions::contrib::unaccent;
use crate::types::extended::language::UNACCENT;
use crate::types::{Datum, Language};
use atoll_model::{DictionaryTemplate, Error, Result, SearchDictionary, text};
use std::borrow::Cow;

/// The object IDs of the configurations that others use for some tokens.
const SIMPLE: u32 = 3748;
const ENGLISH: u32 = 13_164;

/// The separators within definitions, from the innermost.
const FIELD: char = '\x1f';
const DICTIONARY: char = '\x1e';
const TOKEN_TYPE: char = '\x1d';
const OBJECT: char = '\x1c';

/// Returns the definition of a dictionary.
pub fn dictionary_definition(oid: u32, name: &str, dictionary: &SearchDictionary) -> String {
    let template = dictionary.template.name();
    let language = dictionary.option("language").unwrap_or_default().to_ascii_lowercase();
    let stop_words = dictionary.option("stopwords").unwrap_or_default();
    let accepts = dictionary.option("accept").is_none_or(|value| text::parse_bool(value).unwrap_or(true));
    let name = name.replace([FIELD, DICTIONARY, TOKEN_TYPE, OBJECT], "?");
    format!("{oid}{FIELD}{template}{FIELD}{language}{FIELD}{stop_words}{FIELD}{accepts}{FIELD}{name}")
}

/// Returns the definition of a configuration. `dictionaries` gives those for the token type that has a number.
pub fn configuration_definition(dictionaries: impl Fn(i32) -> Vec<String>) -> String {
    let lists = token_types().map(|(number, _)| dictionaries(number).join(&DICTIONARY.to_string()));
    lists.collect::<Vec<_>>().join(&TOKEN_TYPE.to_string())
}

/// Returns an entry of the list in which [`find_definition`] searches.
pub(crate) fn listed_definition(oid: u32, definition: &str) -> String {
    format!("{oid}={definition}{OBJECT}")
}

/// Returns the listed definition of an object, or else its object ID.
pub(super) fn find_definition(oid: u32, list: &str) -> String {
    let oid = oid.to_string();
    let mut entries = list.split(OBJECT).filter_map(|entry| entry.split_once('='));
    entries.find(|(own, _)| *own == oid).map_or_else(|| oid.clone(), |(_, definition)| definition.to_owned())
}

/// Returns the number and the name of each type of token.
pub fn token_types() -> impl Iterator<Item = (i32, &'static str)> {
    (1..).zip(KINDS.iter().map(|kind| kind.0))
}

/// Returns the number of each token type that a configuration indexes, with the object ID of its dictionary.
pub fn token_dictionaries(language: &'static Language) -> impl Iterator<Item = (i32, u32)> {
    ALL_KINDS.iter().filter_map(move |&kind| Some((kind as i32 + 1, built_in(language, kind)?.dictionary_oid)))
}

/// Returns the dictionary that a built-in configuration uses for a kind of token.
fn built_in(language: &'static Language, kind: Kind) -> Option<&'static Language> {
    match kind {
        Kind::Blank | Kind::Tag | Kind::Protocol | Kind::Entity => None,
        Kind::AsciiWord | Kind::AsciiPart | Kind::AsciiCompound if language.name == "russian" => {
            Language::with_oid(ENGLISH).ok()
        }
        Kind::AsciiWord | Kind::AsciiPart | Kind::AsciiCompound | Kind::Word | Kind::Part | Kind::Compound => {
            Some(language)
        }
        _ => Language::with_oid(SIMPLE).ok(),
    }
}

/// What a dictionary makes of a word.
pub(super) enum Outcome {
    Lexeme(String),
    StopWord,
    /// The next dictionary receives this word instead.
    Filtered(String),
    Unknown,
}

impl Outcome {
    /// Returns the result of `ts_lexize`.
    pub(super) fn into_lexemes(self) -> Option<Vec<String>> {
        match self {
            Outcome::Lexeme(word) | Outcome::Filtered(word) => Some(vec![word]),
            Outcome::StopWord => Some(vec![]),
            Outcome::Unknown => None,
        }
    }
}

/// A dictionary.
#[derive(Clone, Copy)]
pub(super) enum Dictionary<'a> {
    BuiltIn(&'static Language),
    Defined(&'a str),
}

impl<'a> Dictionary<'a> {
    /// Reads a definition, or the object ID of a built-in dictionary.
    pub(super) fn new(definition: &'a str) -> Result<Self> {
        match definition.parse() {
            Ok(UNACCENT) => Ok(Dictionary::Defined("14400\x1funaccent\x1f\x1f\x1ftrue\x1funaccent")),
            Ok(oid) => Language::with_oid(oid).map(Dictionary::BuiltIn),
            Err(_) => Ok(Dictionary::Defined(definition)),
        }
    }

    /// Returns the dictionary as a value of `regdictionary`.
    pub(super) fn value(self) -> Datum {
        match self {
            Dictionary::BuiltIn(language) => language.dictionary(),
            Dictionary::Defined(definition) => {
                let [oid, .., name] = fields(definition);
                Datum::NamedOid(oid.parse().unwrap_or(0), name.into())
            }
        }
    }

    pub(super) fn lexize(self, word: &str) -> Result<Outcome> {
        let definition = match self {
            Dictionary::BuiltIn(language) => {
                return Ok(language.normalize(word).map_or(Outcome::StopWord, Outcome::Lexeme));
            }
            Dictionary::Defined(definition) => definition,
        };
        let [_, template, language, stop_words, accepts, _] = fields(definition);
        if template == DictionaryTemplate::Unaccent.name() {
            let plain = unaccent::apply(word)?;
            return Ok(if plain == word { Outcome::Unknown } else { Outcome::Filtered(plain) });
        }
        Ok(match Language::normalize_with(Language::named(language), Language::named(stop_words), word) {
            None => Outcome::StopWord,
            Some(lexeme) if accepts == "true" => Outcome::Lexeme(lexeme),
            Some(_) => Outcome::Unknown,
        })
    }
}

fn fields(definition: &str) -> [&str; 6] {
    let mut fields = definition.split(FIELD);
    std::array::from_fn(|_| fields.next().unwrap_or_default())
}

/// A configuration.
pub(super) enum Configuration<'a> {
    BuiltIn(&'static Language),
    Defined(Cow<'a, str>),
}

impl<'a> Configuration<'a> {
    /// Reads a definition, or the object ID of a built-in configuration.
    pub(super) fn new(definition: Cow<'a, str>) -> Result<Self> {
        match definition.parse() {
            Ok(oid) => Language::with_oid(oid).map(Configuration::BuiltIn),
            Err(_) if definition.contains(TOKEN_TYPE) => Ok(Configuration::Defined(definition)),
            Err(_) => Err(Error::invalid_value("a text search dictionary cannot be used as a configuration")),
        }
    }

    /// Returns the dictionaries for a kind of token, in order.
    pub(super) fn dictionaries(&self, kind: Kind) -> impl Iterator<Item = Dictionary<'_>> {
        let (language, list) = match self {
            Configuration::BuiltIn(language) => (built_in(language, kind), None),
            Configuration::Defined(definition) => (None, definition.split(TOKEN_TYPE).nth(kind as usize)),
        };
        let defined = list.into_iter().flat_map(|list| list.split_terminator(DICTIONARY));
        language.map(Dictionary::BuiltIn).into_iter().chain(defined.map(Dictionary::Defined))
    }

    /// Returns a lexeme, a stop word, or [`Outcome::Unknown`] if no dictionary recognizes the token.
    pub(super) fn lexize(&self, kind: Kind, token: &str) -> Result<Outcome> {
        let mut word = Cow::Borrowed(token);
        for dictionary in self.dictionaries(kind) {
            match dictionary.lexize(&word)? {
                Outcome::Filtered(filtered) => word = Cow::Owned(filtered),
                Outcome::Unknown => {}
                recognized => return Ok(recognized),
            }
        }
        Ok(Outcome::Unknown)
    }
}
