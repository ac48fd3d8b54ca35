//! The terms that an inverted index stores for a value, and those that a condition requires. [`super::terms`] has the
//! terms of text.
//!
//! Invariants:
//! - A value that satisfies a condition has its terms. The reverse need not hold, so the condition is checked again.
//! - Terms are stored, so the terms of a value never change.

use super::Environment;
use super::terms::{self, Terms};
use crate::types::{Datum, Jsonb};

/// Returns the terms of a value, which may repeat.
pub fn of_value(value: &Datum) -> Vec<String> {
    match value {
        Datum::Null => Vec::new(),
        Datum::Array(array) => array.elements().iter().map(element).collect(),
        Datum::Jsonb(value) => {
            let string = |value: &Jsonb| if let Jsonb::String(text) = value { Some(key(text)) } else { None };
            let mut terms = scalars(value);
            match value {
                Jsonb::Object(members) => terms.extend(members.iter().map(|(name, _)| key(name))),
                Jsonb::Array(elements) => terms.extend(elements.iter().filter_map(string)),
                scalar => terms.extend(string(scalar)),
            }
            terms
        }
        _ => terms::of_value(value),
    }
}

/// Returns true if an operator requires terms of its operand at the position `side`.
pub fn supports(implementation: &str, side: usize) -> bool {
    match implementation {
        "arraycontains" | "jsonb_contains" | "jsonb_exists" | "jsonb_exists_any" | "jsonb_exists_all" => side == 0,
        "arraycontained" | "jsonb_contained" => side == 1,
        "arrayoverlap" => true,
        _ => terms::supports(implementation, side),
    }
}

/// Returns the terms that a [supported](supports) operator requires, given its other operand.
pub fn of_condition(implementation: &str, operand: &Datum, environment: &dyn Environment) -> Terms {
    let text = |value: &Datum| if let Datum::Text(text) = value { Some(key(text.as_str())) } else { None };
    let required: Vec<String> = match (implementation, operand) {
        (_, Datum::Null) => return Terms::Any(Vec::new()),
        ("arraycontains" | "arraycontained" | "arrayoverlap", _) => of_value(operand),
        ("jsonb_contains" | "jsonb_contained", Datum::Jsonb(value)) => scalars(value),
        ("jsonb_exists", _) => text(operand).into_iter().collect(),
        ("jsonb_exists_any" | "jsonb_exists_all", Datum::Array(keys)) => {
            keys.elements().iter().filter_map(text).collect()
        }
        _ => return terms::of_condition(implementation, operand, environment),
    };
    let required: Vec<Terms> = required.into_iter().map(Terms::Term).collect();
    match implementation {
        "arrayoverlap" | "jsonb_exists_any" => Terms::Any(required),
        _ if required.is_empty() => Terms::Everything,
        _ => Terms::All(required),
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
            scalar => {
                let mut bytes = Vec::new();
                scalar.append_key(&mut bytes);
                terms.push(path.with(&bytes).term());
            }
        }
    }
    terms
}

fn key(name: &str) -> String {
    Hash::EMPTY.with(name.as_bytes()).term()
}

/// Returns the term of an array's element. Values without a comparison key share one term.
fn element(value: &Datum) -> String {
    let mut bytes = Vec::new();
    value.append_key(&mut bytes).map_or(Hash::EMPTY, |()| Hash::EMPTY.with(&bytes)).term()
}

/// An FNV-1a hash of byte strings.
#[derive(Clone, Copy)]
struct Hash(u64);

impl Hash {
    const EMPTY: Hash = Hash(0xcbf2_9ce4_8422_2325);

    fn with(self, bytes: &[u8]) -> Hash {
        let terminated = bytes.iter().chain(&[0xff]);
        Hash(terminated.fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)))
    }

    fn term(self) -> String {
        self.0.to_be_bytes().iter().map(|byte| char::from(byte & 0x7f)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog;
    use crate::types::{Settings, Type};
    use atoll_model::{Error, Result};

    fn parse(ty: &str, text: &str) -> Result<Datum> {
        let id = catalog::type_named(ty).ok_or_else(|| Error::internal("unknown type"))?;
        Datum::parse(text, &Type::from(id), &Settings::default())
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
    }

    /// Existing indexes have these bytes.
    #[test]
    fn stored_terms_and_sort_keys_do_not_change() -> Result<()> {
        let mut terms = [of_value(&parse("jsonb", r#"{"a": [1]}"#)?), of_value(&parse("_text", "{x}")?)].concat();
        terms.sort();
        assert_eq!(hex(terms.concat().as_bytes()), "081b490735444769342c042862425f535739147c20434739");
        for (ty, text, expected) in [
            ("int8", "-2", "017ffffffffffffffe"),
            ("text", "ab", "0161620000"),
            ("numeric", "1.50", "01040100001000"),
            ("float8", "0.5", "01bfe0000000000000"),
            ("date", "2020-01-01", "018000000000001c89"),
            ("timestamptz", "2020-01-01 00:00+00", "0180023e0786c26000"),
            ("jsonb", r#"{"a": [1]}"#, "0106000000016100050000000103040100000b00"),
            ("int4range", "[1,3)", "0101018000000000000001000180000000000000030000"),
            ("_text", "{x}", "010178000000800000018000000180000001"),
        ] {
            let mut key = Vec::new();
            parse(ty, text)?.append_key(&mut key)?;
            assert_eq!(hex(&key), expected, "{ty}");
        }
        Ok(())
    }
}
