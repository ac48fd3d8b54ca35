//! Parsed `jsonb` values, with PostgreSQL's equality and ordering.
//!
//! Invariants: numbers keep all their digits but compare numerically, so `1.0` and `1` are equal yet print differently.
//! The bytes from [`Json::key`] sort in the same order as the values and are equal for equal values.

use super::decimal;
use super::json::{Document, Escapes, Kind, Node, write_container, write_quoted};
use crate::{Error, ErrorKind, Result};
use std::collections::BTreeMap;
use std::fmt;

/// The maximum nesting depth of a stored value, which keeps recursion well within the stack.
pub const MAX_DEPTH: usize = 512;
/// The maximum exponent of a number that can be expanded to plain notation.
const MAX_EXPONENT: u64 = 131_072;
/// The maximum number of digits that expanding exponents may add to one value.
const MAX_ADDED_DIGITS: u64 = 32 << 20;

/// Returns the text that PostgreSQL would print for this `jsonb` value.
///
/// # Errors
/// Those of [`Json::parse`].
pub fn normalise_jsonb(text: &str) -> Result<String> {
    let mut out = String::with_capacity(text.len() + text.len() / 8);
    Json::parse(text)?.write(None, &mut out);
    Ok(out)
}

/// Checks the depth of a value, and returns the sum of the magnitudes of its exponents.
fn added_digits(node: Node<'_>, depth: usize) -> Result<u64> {
    if depth > MAX_DEPTH {
        return Err(Error::new(ErrorKind::ProgramLimit, format!("json nested deeper than {MAX_DEPTH} levels")));
    }
    if node.kind() == Kind::Number
        && let Some((_, exponent)) = node.text().split_once(['e', 'E'])
    {
        return Ok(exponent.parse::<i64>().unwrap_or(0).unsigned_abs().min(MAX_EXPONENT));
    }
    let mut sum = 0;
    for child in node.children() {
        sum += added_digits(child, depth + 1)?;
    }
    Ok(sum)
}

/// A `jsonb` value.
#[derive(Clone, Debug)]
pub enum Json {
    /// `null`
    Null,
    /// A boolean.
    Bool(bool),
    /// A number in its printed form, without an exponent.
    Number(String),
    /// A string.
    Text(String),
    /// An array.
    Array(Vec<Json>),
    /// An object.
    Object(BTreeMap<Key, Json>),
}

/// An object key. Shorter keys sort first, as in PostgreSQL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Key(pub String);

impl Ord for Key {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.len().cmp(&other.0.len()).then_with(|| self.0.as_bytes().cmp(other.0.as_bytes()))
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl From<&str> for Key {
    fn from(key: &str) -> Self {
        Key(key.to_owned())
    }
}

impl PartialEq for Json {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Json {
    /// Parses a `jsonb` value.
    ///
    /// # Errors
    /// 22P02 for invalid JSON, 22P05 for `\u0000`, 22003 for a number out of range, 54000 or 54001 beyond a limit.
    pub fn parse(text: &str) -> Result<Json> {
        let document = Document::parse(text, Escapes::Any)?;
        if added_digits(document.root(), 0)? > MAX_ADDED_DIGITS {
            return Err(Error::new(ErrorKind::ProgramLimit, "jsonb value is too large")
                .detail(format!("Its exponents expand to more than {MAX_ADDED_DIGITS} digits."))
                .hint("Use the type json, which stores numbers as they are written."));
        }
        Self::from_node(document.root())
    }

    fn from_node(node: Node<'_>) -> Result<Json> {
        let text = node.text();
        Ok(match node.kind() {
            Kind::Null => Json::Null,
            Kind::Bool => Json::Bool(text == "true"),
            Kind::Number if text.starts_with("-0") || text.contains(['e', 'E']) => {
                Json::Number(decimal::canonicalize(text, None)?)
            }
            Kind::Number => Json::Number(text.to_owned()),
            Kind::String => Json::Text(node.unquoted()?.into_owned()),
            Kind::Array => {
                let mut items = Vec::new();
                for item in node.children() {
                    items.push(Self::from_node(item)?);
                }
                Json::Array(items)
            }
            Kind::Object => {
                let mut members = BTreeMap::new();
                for (key, value) in node.members() {
                    members.insert(Key(key.unquoted()?.into_owned()), Self::from_node(value)?);
                }
                Json::Object(members)
            }
        })
    }

    fn write(&self, indent: Option<usize>, out: &mut String) {
        match self {
            Json::Null => out.push_str("null"),
            Json::Bool(flag) => out.push_str(if *flag { "true" } else { "false" }),
            Json::Number(digits) => out.push_str(digits),
            Json::Text(text) => write_quoted(text, out),
            Json::Array(items) => {
                write_container(['[', ']'], items.iter().map(|item| (None, item)), Json::write, indent, out);
            }
            Json::Object(members) => {
                let items = members.iter().map(|(key, value)| (Some(key.0.as_str()), value));
                write_container(['{', '}'], items, Json::write, indent, out);
            }
        }
    }

    /// Removes the trailing zeros of all fractions, so that equal values print alike.
    pub(crate) fn trim_scales(&mut self) {
        match self {
            Json::Number(digits) => *digits = decimal::trim_scale(digits).to_owned(),
            Json::Array(items) => items.iter_mut().for_each(Json::trim_scales),
            Json::Object(members) => members.values_mut().for_each(Json::trim_scales),
            Json::Null | Json::Bool(_) | Json::Text(_) => {}
        }
    }

    /// Returns a sort key whose byte order matches the order of the values. It is part of the on-disk format.
    pub fn key(&self) -> Vec<u8> {
        let mut out = vec![];
        match self {
            Json::Object(_) => self.write_key(&mut out),
            // A top-level scalar compares like a one-element array and sorts just before that array.
            _ => {
                let (length, is_array) = match self {
                    Json::Array(items) => (items.len(), true),
                    _ => (1, false),
                };
                out.push(ARRAY);
                write_length(length, &mut out);
                out.push(u8::from(is_array));
                match self {
                    Json::Array(items) => items.iter().for_each(|item| item.write_key(&mut out)),
                    scalar => scalar.write_key(&mut out),
                }
            }
        }
        out
    }

    fn write_key(&self, out: &mut Vec<u8>) {
        match self {
            Json::Null => out.push(NULL),
            Json::Text(text) => {
                out.push(TEXT);
                write_text(text, out);
            }
            Json::Number(digits) => {
                out.push(NUMBER);
                decimal::append_key(digits, out);
            }
            Json::Bool(flag) => out.extend([BOOL, u8::from(*flag)]),
            Json::Array(items) => {
                out.push(ARRAY);
                write_length(items.len(), out);
                items.iter().for_each(|item| item.write_key(out));
            }
            Json::Object(members) => {
                out.push(OBJECT);
                write_length(members.len(), out);
                for (key, value) in members {
                    write_text(&key.0, out);
                    value.write_key(out);
                }
            }
        }
    }
}

/// Type tags, in sort order.
const NULL: u8 = 1;
const TEXT: u8 = 2;
const NUMBER: u8 = 3;
const BOOL: u8 = 4;
const ARRAY: u8 = 5;
const OBJECT: u8 = 6;

fn write_length(length: usize, out: &mut Vec<u8>) {
    out.extend((length as u64).to_be_bytes());
}

/// Writes a NUL-terminated string. `jsonb` strings cannot contain NUL.
fn write_text(text: &str, out: &mut Vec<u8>) {
    out.extend(text.as_bytes());
    out.push(0);
}

impl fmt::Display for Json {
    /// Formats the value as PostgreSQL does.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.write(None, &mut text);
        f.write_str(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::normalise_jsonb;
    use proptest::prelude::*;

    /// Values in PostgreSQL 15's sort order. Values within a group are equal.
    const SORTED: [&[&str]; 22] = [
        &["[]"],
        &["null"],
        &["\"\""],
        &["\"a\""],
        &["\"ab\""],
        &["\"b\""],
        &["-20"],
        &["-3.5", "-3.50"],
        &["-3"],
        &["0", "0.0", "-0"],
        &["0.000000000000000000049"],
        &["1", "1.0", "10e-1"],
        &["5"],
        &["10"],
        &["99999999999999.99"],
        &["false"],
        &["true"],
        &["[null]"],
        &["[1]", "[1.0]"],
        &["[\"a\", \"b\"]"],
        &["{}"],
        &["{\"a\": 2}"],
    ];

    #[test]
    fn values_sort_as_in_postgresql() -> Result<()> {
        let mut last: Option<Vec<u8>> = None;
        for group in SORTED {
            let keys = group.iter().map(|text| Ok(Json::parse(text)?.key())).collect::<Result<Vec<_>>>()?;
            assert!(keys.iter().all(|key| *key == keys[0]), "{group:?}");
            assert!(last.is_none_or(|last| last < keys[0]), "{group:?}");
            last = keys.into_iter().next();
        }
        Ok(())
    }

    proptest! {
        #[test]
        fn display_matches_normalised_jsonb(text in "[\\[\\]{}:,\"a-c0-9.eE+\\- \\\\untrflsu]{0,40}") {
            let parsed = Json::parse(&text);
            let normal = normalise_jsonb(&text);
            prop_assert_eq!(parsed.map(|json| json.to_string()).ok(), normal.ok());
        }

        #[test]
        fn numbers_sort_as_numbers(a in -1000i32..1000, b in -1000i32..1000, scale in 0u32..4) {
            let key = |n: i32| Json::Number(format!("{:.3}", f64::from(n) / f64::from(10i32.pow(scale)))).key();
            prop_assert_eq!(key(a).cmp(&key(b)), a.cmp(&b));
        }
    }
}
