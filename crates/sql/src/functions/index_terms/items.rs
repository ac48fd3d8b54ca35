//! The terms of values that have many parts: arrays, `jsonb`, `hstore`, `tsvector`, and text by its trigrams.

use super::hash::Hash;
use super::json_path::{self, scalar_term};
use crate::functions::contrib::trigram;
use crate::functions::terms::Terms;
use crate::types::extended::tsquery::Connective;
use crate::types::{Datum, Extended, Jsonb, TsQuery, Type};

/// The parts of a query below this depth do not narrow the search.
const MAX_DEPTH: usize = 64;

/// Returns the terms of a value, which may repeat.
pub(super) fn of_value(value: &Datum) -> Vec<String> {
    match value {
        Datum::Array(array) => array.elements().iter().map(element).collect(),
        Datum::Jsonb(value) => {
            let string = |value: &Jsonb| if let Jsonb::String(text) = value { Some(json_key(text)) } else { None };
            let mut terms = scalars(value);
            match value {
                Jsonb::Object(members) => terms.extend(members.iter().map(|(name, _)| json_key(name))),
                Jsonb::Array(elements) => terms.extend(elements.iter().filter_map(string)),
                scalar => terms.extend(string(scalar)),
            }
            terms
        }
        Datum::Extended(Extended::TsVector(vector)) => vector.lexemes().iter().map(|it| it.text.to_string()).collect(),
        Datum::Extended(Extended::Hstore(map)) => {
            map.pairs().flat_map(|it| [hstore_key(it.0), hstore_pair(it)]).collect()
        }
        _ => {
            trigram::distinct(value.try_get::<&str>().unwrap_or_default()).into_iter().map(String::from_iter).collect()
        }
    }
}

/// What an operator requires of the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Test {
    Contains,
    Overlaps,
    /// It has one of some object keys.
    HasAnyKey(Keys),
    HasAllKeys(Keys),
    PathExists,
    /// It satisfies a `tsquery`, or the predicate of a JSON path.
    Matches,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keys {
    Json,
    Hstore,
}

impl Test {
    pub(super) fn find(key: &Type, implementation: &str, side: usize) -> Option<Test> {
        Some(match (implementation, side) {
            ("arraycontains" | "jsonb_contains" | "hstore_contains", 0)
            | ("arraycontained" | "jsonb_contained" | "hstore_contained", 1) => Test::Contains,
            ("=", _) if key.element().is_some() => Test::Contains,
            ("arrayoverlap", _) => Test::Overlaps,
            ("jsonb_exists" | "jsonb_exists_any", 0) => Test::HasAnyKey(Keys::Json),
            ("jsonb_exists_all", 0) => Test::HasAllKeys(Keys::Json),
            ("hstore_exists" | "hstore_exists_any", 0) => Test::HasAnyKey(Keys::Hstore),
            ("hstore_exists_all", 0) => Test::HasAllKeys(Keys::Hstore),
            ("jsonb_path_exists_opr", 0) => Test::PathExists,
            ("ts_match_vq" | "jsonb_path_match_opr", 0) | ("ts_match_qv", 1) => Test::Matches,
            _ => return None,
        })
    }

    pub(super) fn terms(self, operand: &Datum) -> Terms {
        let each = |terms: Vec<String>| terms.into_iter().map(Terms::one);
        match (self, operand) {
            (Test::Contains, Datum::Array(_)) => Terms::all(each(of_value(operand))),
            (Test::Contains, Datum::Jsonb(value)) => Terms::all(each(scalars(value))),
            (Test::Contains, Datum::Extended(Extended::Hstore(map))) => {
                Terms::all(each(map.pairs().map(hstore_pair).collect()))
            }
            (Test::Overlaps, Datum::Array(_)) => Terms::any(each(of_value(operand))),
            (Test::HasAnyKey(keys), _) => Terms::any(each(keys.terms(operand))),
            (Test::HasAllKeys(keys), _) => Terms::all(each(keys.terms(operand))),
            (Test::PathExists, Datum::JsonPath(path)) => json_path::of_existence(path),
            (Test::Matches, Datum::JsonPath(path)) => json_path::of_match(path),
            (Test::Matches, Datum::Extended(Extended::TsQuery(query))) => of_query(query, 0),
            _ => Terms::Everything,
        }
    }
}

impl Keys {
    /// Returns the term of a name, or of each one in an array.
    fn terms(self, names: &Datum) -> Vec<String> {
        let names = if let Datum::Array(array) = names { array.elements() } else { std::slice::from_ref(names) };
        let names = names.iter().filter_map(|name| name.try_get::<&str>());
        names.map(|name| if self == Keys::Json { json_key(name) } else { hstore_key(name) }).collect()
    }
}

/// Returns one term for each scalar, which covers the object keys on the path to it.
fn scalars(value: &Jsonb) -> Vec<String> {
    let mut terms = Vec::new();
    let mut pending = vec![(value, Hash::EMPTY)];
    while let Some((value, path)) = pending.pop() {
        match value {
            Jsonb::Array(elements) => pending.extend(elements.iter().map(|element| (element, path))),
            Jsonb::Object(members) => {
                pending.extend(members.iter().map(|(name, value)| (value, path.with(name.as_bytes()))));
            }
            scalar => terms.push(scalar_term(path, scalar)),
        }
    }
    terms
}

fn json_key(name: &str) -> String {
    Hash::EMPTY.with(name.as_bytes()).term()
}

/// Returns the term of an array's element. Values without a comparison key share one term.
fn element(value: &Datum) -> String {
    let mut bytes = Vec::new();
    value.append_key(&mut bytes).map_or(Hash::EMPTY, |()| Hash::EMPTY.with(&bytes)).term()
}

fn hstore_key(key: &str) -> String {
    format!("k{key}")
}

fn hstore_pair((key, value): (&str, Option<&str>)) -> String {
    format!("p{key}={}", value.unwrap_or_default())
}

fn of_query(query: &TsQuery, depth: usize) -> Terms {
    match query {
        TsQuery::Empty => Terms::NOTHING,
        TsQuery::Operand(operand) if operand.is_prefix => Terms::prefix(operand.text.to_string()),
        TsQuery::Operand(operand) => Terms::one(operand.text.to_string()),
        TsQuery::Binary(connective, left, right) if depth < MAX_DEPTH => {
            let operands = [of_query(left, depth + 1), of_query(right, depth + 1)];
            if *connective == Connective::Or { Terms::any(operands) } else { Terms::all(operands) }
        }
        TsQuery::Binary(..) | TsQuery::Not(_) => Terms::Everything,
    }
}
