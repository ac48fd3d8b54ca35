//! The terms under which an inverted index finds `tsvector` and `hstore` values, and text by its trigrams.
//!
//! Invariant: a value that satisfies a condition has the condition's terms. The converse need not hold.

use super::Environment;
use super::contrib::trigram::{self, Measure};
use crate::types::extended::lowercase;
use crate::types::extended::tsquery::Connective;
use crate::types::{Datum, Extended, TsQuery};

/// The parts of a query below this depth do not narrow the search.
const MAX_DEPTH: usize = 64;

/// A condition on the terms of a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Terms {
    /// Any value may match. This is never an operand.
    Everything,
    /// The value has this term.
    Term(String),
    /// The value has a term that starts with this text.
    Prefix(String),
    /// All conditions hold. There is at least one.
    All(Vec<Terms>),
    /// One of the conditions holds.
    Any(Vec<Terms>),
}

impl Terms {
    fn all(conditions: impl IntoIterator<Item = Terms>) -> Terms {
        let conditions: Vec<Terms> = conditions.into_iter().filter(|terms| *terms != Terms::Everything).collect();
        if conditions.is_empty() { Terms::Everything } else { Terms::All(conditions) }
    }

    fn any(conditions: impl IntoIterator<Item = Terms>) -> Terms {
        let conditions: Vec<Terms> = conditions.into_iter().collect();
        if conditions.contains(&Terms::Everything) { Terms::Everything } else { Terms::Any(conditions) }
    }
}

/// Returns the lexemes of a `tsvector`, the keys and pairs of an `hstore`, or the trigrams of a string.
pub fn of_value(value: &Datum) -> Vec<String> {
    match value {
        Datum::Extended(Extended::TsVector(vector)) => vector.lexemes().iter().map(|it| it.text.to_string()).collect(),
        Datum::Extended(Extended::Hstore(map)) => map.pairs().flat_map(|it| [key_term(it.0), pair_term(it)]).collect(),
        _ => trigram::distinct(text_of(value).unwrap_or_default()).into_iter().map(String::from_iter).collect(),
    }
}

/// Returns true if an index on the argument with the given index can serve the operator with this implementation.
pub fn supports(implementation: &str, indexed_argument: usize) -> bool {
    match implementation {
        "similarity_op" => true,
        "ts_match_qv" | "hstore_contained" | "word_similarity_op" | "strict_word_similarity_op" => {
            indexed_argument == 1
        }
        "ts_match_vq"
        | "hstore_contains"
        | "hstore_exists"
        | "hstore_exists_any"
        | "hstore_exists_all"
        | "textlike"
        | "texticlike"
        | "word_similarity_commutator_op"
        | "strict_word_similarity_commutator_op" => indexed_argument == 0,
        _ => false,
    }
}

/// Returns what a [supported](supports) operator requires of the indexed value, given its other operand.
pub fn of_condition(implementation: &str, operand: &Datum, environment: &dyn Environment) -> Terms {
    let key = |key: &Datum| text_of(key).map(|key| Terms::Term(key_term(key)));
    let similar = |measure: Measure| {
        if measure.threshold(environment) > 0.0 {
            Terms::any(of_value(operand).into_iter().map(Terms::Term))
        } else {
            Terms::Everything
        }
    };
    match (implementation, operand) {
        (_, Datum::Extended(Extended::TsQuery(query))) => of_query(query, 0),
        (_, Datum::Extended(Extended::Hstore(map))) => Terms::all(map.pairs().map(pair_term).map(Terms::Term)),
        ("hstore_exists", _) => Terms::any(key(operand)),
        ("hstore_exists_any", Datum::Array(keys)) => Terms::any(keys.elements().iter().filter_map(key)),
        ("hstore_exists_all", Datum::Array(keys)) => Terms::all(keys.elements().iter().filter_map(key)),
        ("textlike" | "texticlike", _) => of_pattern(text_of(operand).unwrap_or_default()),
        ("similarity_op", _) => similar(Measure::Whole),
        ("word_similarity_op" | "word_similarity_commutator_op", _) => similar(Measure::Word),
        ("strict_word_similarity_op" | "strict_word_similarity_commutator_op", _) => similar(Measure::StrictWord),
        _ => Terms::Everything,
    }
}

fn text_of(value: &Datum) -> Option<&str> {
    value.get().unwrap_or(None)
}

fn key_term(key: &str) -> String {
    format!("k{key}")
}

fn pair_term((key, value): (&str, Option<&str>)) -> String {
    format!("p{key}={}", value.unwrap_or_default())
}

fn of_query(query: &TsQuery, depth: usize) -> Terms {
    match query {
        TsQuery::Empty => Terms::Any(Vec::new()),
        TsQuery::Operand(operand) if operand.is_prefix => Terms::Prefix(operand.text.to_string()),
        TsQuery::Operand(operand) => Terms::Term(operand.text.to_string()),
        TsQuery::Binary(connective, left, right) if depth < MAX_DEPTH => {
            let operands = [of_query(left, depth + 1), of_query(right, depth + 1)];
            if *connective == Connective::Or { Terms::any(operands) } else { Terms::all(operands) }
        }
        TsQuery::Binary(..) | TsQuery::Not(_) => Terms::Everything,
    }
}

/// Returns the trigrams of a LIKE pattern that include no wildcard.
fn of_pattern(pattern: &str) -> Terms {
    /// Further trigrams would hardly narrow the search.
    const MAX_TRIGRAMS: usize = 64;
    let mut characters = lowercase(pattern);
    let marked = std::iter::from_fn(|| match characters.next()? {
        '%' | '_' => Some('\0'),
        '\\' => characters.next(),
        c => Some(c),
    });
    let certain = trigram::trigrams(marked).filter(|trigram| !trigram.contains(&'\0'));
    Terms::all(certain.take(MAX_TRIGRAMS).map(String::from_iter).map(Terms::Term))
}
