//! The type `hstore`, a map from strings to strings or NULL.
//!
//! Invariant: the keys are distinct, and sorted by length and then bytewise.

use super::input::invalid_binary;
use super::scanner::Scanner;
use crate::types::float::is_space;
use crate::types::{Datum, json};
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use smol_str::SmolStr;

type Pair = (SmolStr, Option<SmolStr>);

/// An `hstore` value.
#[derive(Debug)]
pub struct Hstore(Vec<Pair>);

impl Hstore {
    /// Collects pairs. Of those with the same key, the first is kept.
    pub(crate) fn new<S: Into<SmolStr>>(pairs: impl IntoIterator<Item = (S, Option<S>)>) -> Result<Hstore> {
        Hstore::try_new(pairs.into_iter().map(Ok))
    }

    /// Like [`Hstore::new`], for pairs that can fail.
    pub(crate) fn try_new<S: Into<SmolStr>>(pairs: impl Iterator<Item = Result<(S, Option<S>)>>) -> Result<Hstore> {
        let mut collected = Vec::<Pair>::new();
        let mut size = 0;
        for pair in pairs {
            let (key, value) = pair?;
            let pair: Pair = (key.into(), value.map(Into::into));
            size += pair_size(&pair);
            check_value_size(size)?;
            collected.push(pair);
        }
        Ok(Hstore::sorted(collected))
    }

    fn sorted(mut pairs: Vec<Pair>) -> Hstore {
        pairs.sort_by(|(a, _), (b, _)| (a.len(), a).cmp(&(b.len(), b)));
        pairs.dedup_by(|a, b| a.0 == b.0);
        Hstore(pairs)
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_deref()))
    }

    /// Returns the pair with the given key.
    pub(crate) fn pair(&self, key: &str) -> Option<(&str, Option<&str>)> {
        let index = self.0.binary_search_by(|(other, _)| (other.len(), other.as_str()).cmp(&(key.len(), key))).ok()?;
        Some((self.0[index].0.as_str(), self.0[index].1.as_deref()))
    }

    /// Returns the value of a key, unless the key is missing or the value is NULL.
    pub(crate) fn value(&self, key: &str) -> Option<&str> {
        self.pair(key)?.1
    }

    /// Returns `target` after the assignment `target[key] = value`.
    pub(crate) fn assign(target: Option<&Hstore>, key: Option<&str>, value: Option<&str>) -> Result<Hstore> {
        let message = "hstore subscript in assignment must not be null";
        let key = key.ok_or_else(|| Error::new(ErrorKind::NullValueNotAllowed, message))?;
        Hstore::new([(key, value)].into_iter().chain(target.into_iter().flat_map(Hstore::pairs)))
    }

    /// Returns the error for a key that is NULL.
    pub(crate) fn null_key() -> Error {
        Error::new(ErrorKind::NullValueNotAllowed, "null value not allowed for hstore key")
    }

    pub(super) fn size(&self) -> usize {
        self.0.iter().map(pair_size).sum()
    }

    pub(super) fn parse(text: &str) -> Result<Hstore> {
        let mut scanner = Scanner::new(text);
        Hstore::try_new(std::iter::from_fn(|| {
            scanner.skip_space()?;
            Some(parse_pair(&mut scanner).ok_or_else(|| syntax_error(&scanner)))
        }))
    }

    pub(super) fn write(&self, out: &mut String) {
        for (index, (key, value)) in self.pairs().enumerate() {
            out.push_str(if index == 0 { "" } else { ", " });
            write_quoted(key, out);
            out.push_str("=>");
            match value {
                Some(value) => write_quoted(value, out),
                None => out.push_str("NULL"),
            }
        }
    }

    /// Returns a JSON object. A value becomes a string unless `literal` has another form for it.
    pub(crate) fn to_json(&self, literal: fn(&str) -> Option<&str>) -> Result<String> {
        let mut out = String::from("{");
        for (index, (key, value)) in self.pairs().enumerate() {
            out.push_str(if index == 0 { "" } else { ", " });
            json::write_quoted(key, &mut out);
            out.push_str(": ");
            match value.map_or(Some("null"), literal) {
                Some(literal) => out.push_str(literal),
                None => json::write_quoted(value.unwrap_or_default(), &mut out),
            }
            check_value_size(out.len())?;
        }
        Ok(out + "}")
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Hstore> {
        let mut reader = Reader::new(bytes);
        let count = u32::try_from(reader.i32()?).map_err(|_| invalid_binary())?;
        let value = Hstore::try_new((0..count).map(|_| {
            let key = decode_string(&mut reader)?.ok_or_else(Hstore::null_key)?;
            Ok((key, decode_string(&mut reader)?))
        }))?;
        reader.finish().map(|()| value)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend((self.0.len() as i32).to_be_bytes());
        for text in self.pairs().flat_map(|(key, value)| [Some(key), value]) {
            out.extend(text.map_or(-1, |text| text.len() as i32).to_be_bytes());
            out.extend(text.unwrap_or_default().as_bytes());
        }
    }
}

fn pair_size((key, value): &Pair) -> usize {
    size_of::<Pair>() + key.len() + value.as_deref().map_or(0, str::len)
}

fn parse_pair(scanner: &mut Scanner<'_>) -> Option<(String, Option<String>)> {
    let key = parse_string(scanner, '=')?;
    scanner.skip_space();
    (scanner.eat('=') && scanner.eat('>')).then_some(())?;
    let is_quoted = scanner.skip_space()? == '"';
    let value = Some(parse_string(scanner, ',')?).filter(|value| is_quoted || !value.eq_ignore_ascii_case("null"));
    (scanner.skip_space().is_none() || scanner.eat(',')).then_some((key, value))
}

fn parse_string(scanner: &mut Scanner<'_>, delimiter: char) -> Option<String> {
    let mut text = String::new();
    if scanner.eat('"') {
        scanner.unescape(|c| c == '"', &mut text)?;
        return scanner.eat('"').then_some(text);
    }
    text.extend(scanner.take_if(|c| c == ','));
    scanner.unescape(|c| c == delimiter || is_space(c), &mut text)?;
    (!text.is_empty()).then_some(text)
}

/// PostgreSQL 15 reports an internal error here. This is the error of later versions.
fn syntax_error(scanner: &Scanner<'_>) -> Error {
    let message = match scanner.peek() {
        Some(c) => format!("syntax error in hstore, near \"{c}\" at position {}", scanner.consumed().len()),
        None => "syntax error in hstore: unexpected end of string".into(),
    };
    Error::new(ErrorKind::Syntax, message)
}

fn write_quoted(text: &str, out: &mut String) {
    out.push('"');
    for c in text.chars() {
        out.extend(matches!(c, '"' | '\\').then_some('\\'));
        out.push(c);
    }
    out.push('"');
}

fn decode_string<'a>(reader: &mut Reader<'a>) -> Result<Option<&'a str>> {
    let Ok(length) = usize::try_from(reader.i32()?) else { return Ok(None) };
    Datum::validate_utf8(reader.take(length)?).map(Some)
}
