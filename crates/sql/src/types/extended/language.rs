//! The built-in text search configurations and dictionaries, which `regconfig` and `regdictionary` name.
//!
//! Invariant: they are the same in every database, so reading a name needs no session.

use super::input::lowercase;
use crate::types::Datum;
use atoll_model::{DictionaryTemplate, Error, ErrorKind, Result, SearchDictionary};
use rust_stemmers::{Algorithm, Stemmer};
use std::collections::HashSet;
use std::sync::LazyLock;

/// The object ID of the dictionary of the extension `unaccent`.
pub const UNACCENT: u32 = 14_400;
/// Longer words are not stemmed.
const MAX_STEMMED_BYTES: usize = 1000;

/// A text search configuration with its dictionary.
#[derive(Debug)]
pub struct Language {
    /// The name of the configuration.
    pub name: &'static str,
    /// The object ID of the configuration.
    pub oid: u32,
    /// The object ID of the dictionary.
    pub dictionary_oid: u32,
    algorithm: Option<Algorithm>,
    stop_words: HashSet<&'static str>,
}

static LANGUAGES: LazyLock<Vec<Language>> = LazyLock::new(|| {
    let language = |line: &'static str| {
        let mut fields = line.split_ascii_whitespace();
        let name = fields.next()?;
        let oid = fields.next()?.parse().ok()?;
        let dictionary_oid = fields.next()?.parse().ok()?;
        Some(Language { name, oid, dictionary_oid, algorithm: algorithm(name), stop_words: fields.collect() })
    };
    include_str!("../../../data/languages.tsv").lines().skip(1).filter_map(language).collect()
});

fn algorithm(language: &str) -> Option<Algorithm> {
    Some(match language {
        "arabic" => Algorithm::Arabic,
        "danish" => Algorithm::Danish,
        "dutch" => Algorithm::Dutch,
        "english" => Algorithm::English,
        "finnish" => Algorithm::Finnish,
        "french" => Algorithm::French,
        "german" => Algorithm::German,
        "greek" => Algorithm::Greek,
        "hungarian" => Algorithm::Hungarian,
        "italian" => Algorithm::Italian,
        "norwegian" => Algorithm::Norwegian,
        "portuguese" => Algorithm::Portuguese,
        "romanian" => Algorithm::Romanian,
        "russian" => Algorithm::Russian,
        "spanish" => Algorithm::Spanish,
        "swedish" => Algorithm::Swedish,
        "tamil" => Algorithm::Tamil,
        "turkish" => Algorithm::Turkish,
        _ => return None,
    })
}

impl Language {
    /// Returns the supported configurations.
    pub fn all() -> impl Iterator<Item = &'static Language> {
        LANGUAGES.iter().filter(|language| language.is_supported())
    }

    fn is_supported(&self) -> bool {
        self.algorithm.is_some() || self.name == "simple"
    }

    /// Returns the configuration that `text` names or has the object ID of.
    ///
    /// # Errors
    /// 42704 if there is none, and 0A000 if its language has no stemmer.
    pub fn of_configuration(text: &str) -> Result<&'static Language> {
        let name = unqualified(text);
        let oid = text.parse::<u32>().ok();
        find("configuration", &name, |language| language.name == name || Some(language.oid) == oid)
    }

    /// Returns the language of a `regconfig` or `regdictionary` value.
    pub(crate) fn with_oid(oid: u32) -> Result<&'static Language> {
        let has_oid = |language: &Language| language.oid == oid || language.dictionary_oid == oid;
        find("configuration", itoa::Buffer::new().format(oid), has_oid)
    }

    /// Returns the name of the dictionary.
    pub fn dictionary_name(&self) -> String {
        if self.name == "simple" { self.name.to_owned() } else { format!("{}_stem", self.name) }
    }

    /// Returns the dictionary as PostgreSQL defines it.
    pub fn dictionary_definition(&self) -> SearchDictionary {
        if self.algorithm.is_none() {
            return SearchDictionary { template: DictionaryTemplate::Simple, options: vec![] };
        }
        let names = if self.has_stop_words() { &["language", "stopwords"][..] } else { &["language"][..] };
        let options = names.iter().map(|option| ((*option).to_owned(), self.name.to_owned())).collect();
        SearchDictionary { template: DictionaryTemplate::Snowball, options }
    }

    /// Looks up a language that PostgreSQL knows. It may have no stemmer here.
    pub fn named(name: &str) -> Option<&'static Language> {
        LANGUAGES.iter().find(|language| language.name == name)
    }

    /// Returns true if words of the language can be stemmed.
    pub fn has_stemmer(&self) -> bool {
        self.algorithm.is_some()
    }

    /// Returns true if the language has a list of stop words.
    pub fn has_stop_words(&self) -> bool {
        !self.stop_words.is_empty()
    }

    pub(crate) fn configuration(&self) -> Datum {
        Datum::NamedOid(self.oid, self.name.into())
    }

    pub(crate) fn dictionary(&self) -> Datum {
        Datum::NamedOid(self.dictionary_oid, self.dictionary_name().into())
    }

    /// Returns the lexeme for a word, or `None` for a stop word.
    pub(crate) fn normalize(&self, word: &str) -> Option<String> {
        Language::normalize_with(Some(self), Some(self), word)
    }

    /// Like [`Language::normalize`], with the stemmer of one language and the stop words of another.
    pub(crate) fn normalize_with(stemmed: Option<&Self>, stopped: Option<&Self>, word: &str) -> Option<String> {
        let word: String = lowercase(word).collect();
        if word.is_empty() || stopped.is_some_and(|language| language.stop_words.contains(word.as_str())) {
            return None;
        }
        let algorithm = stemmed.and_then(|language| language.algorithm).filter(|_| word.len() <= MAX_STEMMED_BYTES);
        let stem = algorithm.map(|algorithm| Stemmer::create(algorithm).stem(&word).into_owned());
        Some(stem.filter(|stem| !stem.is_empty()).unwrap_or(word))
    }
}

/// Reads a `regdictionary` value.
pub(super) fn parse_dictionary(text: &str) -> Result<Datum> {
    let name = unqualified(text);
    let oid = text.parse::<u32>().ok();
    if name.rsplit('.').next() == Some("unaccent") || oid == Some(UNACCENT) {
        return Ok(Datum::NamedOid(UNACCENT, "unaccent".into()));
    }
    find("dictionary", &name, |language| language.dictionary_name() == name || Some(language.dictionary_oid) == oid)
        .map(Language::dictionary)
}

/// Folds or unquotes the parts of a name, and removes the schema `pg_catalog`.
fn unqualified(text: &str) -> String {
    let identifier = |part: &str| match part.strip_prefix('"').and_then(|part| part.strip_suffix('"')) {
        Some(quoted) => quoted.to_owned(),
        None => part.to_ascii_lowercase(),
    };
    let parts: Vec<String> = text.splitn(2, '.').map(str::trim).map(identifier).collect();
    parts.join(".").trim_start_matches("pg_catalog.").to_owned()
}

fn find(kind: &str, name: &str, test: impl Fn(&Language) -> bool) -> Result<&'static Language> {
    match LANGUAGES.iter().find(|language| test(language)) {
        Some(language) if language.is_supported() => Ok(language),
        Some(_) => Err(Error::unsupported(format!("text search {kind} \"{name}\" is not supported"))),
        None => Err(Error::new(ErrorKind::UndefinedObject, format!("text search {kind} \"{name}\" does not exist"))),
    }
}
