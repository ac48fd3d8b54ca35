//! Parsing and formatting of values in PostgreSQL's text format.
//!
//! Invariants:
//! - For every value `v` of a type, `parse(ty, to_text(ty, v)) == v`.
//! - The output is byte-identical to that of PostgreSQL 15 with default settings: `DateStyle = ISO, MDY`,
//!   `IntervalStyle = postgres`, `bytea_output = hex`, `extra_float_digits = 1`, and `TimeZone = UTC` unless a session
//!   [`Zone`] is passed.
//! - No function panics on any input, because the input comes from clients.

mod array;
mod datetime;
pub(crate) mod decimal;
mod error;
pub mod float;
mod inet;
pub mod json;
mod jsonb;
mod number;
mod numeric;

pub use crate::datetime::{DateOrder, DateStyle, Interval};
pub use array::{
    ArrayLiteral, ArrayValue, check_dimension_count, element_needs_quotes, parse_array, write_array, write_bounds,
    write_list, write_quoted_element,
};
pub(crate) use datetime::parse_interval_in;
pub use datetime::{
    DATE_INFINITY, DATE_NEG_INFINITY, DATES, TIMESTAMP_INFINITY, TIMESTAMP_NEG_INFINITY, TIMESTAMPS, civil_from_days,
    date_from_postgres, date_to_postgres, days_from_civil, parse_date, parse_interval, parse_time, parse_timestamp,
    parse_timestamptz, timestamp_from_postgres, timestamp_to_postgres, write_date, write_interval, write_time,
    write_timestamp, write_timestamptz,
};
pub use decimal::{NumericLiteral, write_decimal};
pub use error::invalid_text;
pub use float::{parse_f32, parse_f64, write_canonical_f32 as write_f32, write_canonical_f64 as write_f64};
pub use inet::Inet;
pub use json::{JsonParts, json_parts, validate as check_json};
pub use jsonb::{Json, Key as JsonKey, MAX_DEPTH as MAX_STORED_JSONB_DEPTH, normalise_jsonb};
pub use number::{parse_i16, parse_i32, parse_i64, parse_integer, parse_oid, write_int};
pub use numeric::{
    fits_precision, parse_numeric, parse_numeric_as_written, parse_numeric_exact, rescale, with_scale, write_numeric,
};

use crate::output::excerpt;
use crate::types::ExactType;
use crate::value::ExactValue;
use crate::{Error, ErrorKind, Result, SqlType, Value, Zone, round_time, round_timestamp};
use error::utf8;

/// Parses a value of type `ty` from PostgreSQL's text format.
///
/// Type modifiers are applied: text longer than `varchar(n)` is an error, and `timestamp(p)` is rounded.
///
/// `interval` and `inet` have no [`Value`] variant and are returned as canonical text.
///
/// # Errors
/// 22P02, 22003, 22007, 22008, 22001 or 22021, as in PostgreSQL.
pub fn parse(ty: &SqlType, text: &str) -> Result<Value> {
    parse_in(ty, text, &Zone::UTC)
}

/// Like [`parse`], using the given session time zone.
///
/// # Errors
/// As [`parse`].
pub fn parse_in(ty: &SqlType, text: &str, zone: &Zone) -> Result<Value> {
    Ok(match ty {
        SqlType::Bool => Value::Bool(parse_bool(text)?),
        SqlType::Int2 => Value::Int2(parse_i16(text)?),
        SqlType::Int4 => Value::Int4(parse_i32(text)?),
        SqlType::Int8 => Value::Int8(parse_i64(text)?),
        SqlType::Float4 => Value::Float4(parse_f32(text)?),
        SqlType::Float8 => Value::Float8(parse_f64(text)?),
        SqlType::Numeric(limits) => {
            let (unscaled, scale) = parse_numeric(text, *limits)?;
            Value::Numeric(unscaled, scale)
        }
        SqlType::Text | SqlType::Varchar(None) => Value::Text(check_text(text)?.to_string()),
        SqlType::Varchar(Some(n)) => Value::Text(fit_varchar(check_text(text)?, *n, "character varying")?.to_string()),
        SqlType::Char(n) => Value::Text(fit_char(check_text(text)?, *n)?.to_string()),
        SqlType::Bytea => Value::Bytea(parse_bytea(text)?),
        SqlType::Date => Value::Date(parse_date(text, zone)?),
        SqlType::Time(digits) => Value::Time(round_time(parse_time(text, zone)?, *digits)),
        SqlType::Timestamp(digits) => Value::Timestamp(round_timestamp(parse_timestamp(text, zone)?, *digits)?),
        SqlType::TimestampTz(digits) => Value::TimestampTz(round_timestamp(parse_timestamptz(text, zone)?, *digits)?),
        SqlType::Interval => Value::Text(parse_interval_in(text, zone)?.to_string()),
        SqlType::Uuid => Value::Text(parse_uuid(text)?),
        SqlType::Json => {
            check_json(check_text(text)?)?;
            Value::Text(text.to_string())
        }
        SqlType::Jsonb => Value::Text(normalise_jsonb(text)?),
        SqlType::Inet => Value::Text(Inet::parse(text)?.to_string()),
        SqlType::Array(item) => Value::Array(parse_array(item, text, zone)?),
        SqlType::Exact(exact) => Value::exact(exact, exact.canonicalize(text, zone)?),
    })
}

/// Like [`parse_in`], for a statement parameter. A `numeric` without a declared scale keeps all its digits and its
/// own scale, because rounding depends on where the parameter is used.
///
/// # Errors
/// As [`parse`].
pub fn parse_parameter(ty: &SqlType, text: &str, zone: &Zone) -> Result<Value> {
    let exact = |text: &str| parse_numeric_as_written(text).map(|(unscaled, scale)| Value::Numeric(unscaled, scale));
    match ty {
        SqlType::Numeric(None) => exact(text),
        SqlType::Array(item) if **item == SqlType::Numeric(None) => {
            let items = parse_array(&SqlType::Text, text, zone)?.into_iter().map(|item| match item {
                Value::Text(text) => exact(&text),
                null => Ok(null),
            });
            items.collect::<Result<_>>().map(Value::Array)
        }
        _ => parse_in(ty, text, zone),
    }
}

/// Writes a value in PostgreSQL's text format. Writes nothing for NULL, which the caller must represent. A value that
/// does not match `ty` is formatted according to its own variant.
pub fn write(ty: &SqlType, value: &Value, out: &mut Vec<u8>) {
    write_in(ty, value, &Zone::UTC, out);
}

fn write_in(ty: &SqlType, value: &Value, zone: &Zone, out: &mut Vec<u8>) {
    match value {
        Value::Null => {}
        Value::Bool(v) => out.push(if *v { b't' } else { b'f' }),
        Value::Int2(v) => write_int(*v, out),
        Value::Int4(v) => write_int(*v, out),
        Value::Int8(v) => write_int(*v, out),
        Value::Float4(v) => write_f32(*v, out),
        Value::Float8(v) => write_f64(*v, out),
        Value::Numeric(unscaled, scale) => {
            let digits = match ty {
                SqlType::Numeric(Some((_, s))) => Some(*s),
                _ => None,
            };
            write_numeric(*unscaled, *scale, digits, out);
        }
        Value::Text(v) => {
            out.extend_from_slice(v.as_bytes());
            if let SqlType::Char(n) = ty {
                pad(v, *n, out);
            }
        }
        Value::Bytea(v) => write_bytea(v, out),
        Value::Date(v) => write_date(*v, zone, out),
        Value::Time(v) => write_time(*v, out),
        Value::Timestamp(v) => write_timestamp(*v, zone, out),
        Value::TimestampTz(v) => write_timestamptz(*v, zone, out),
        Value::Exact(exact) => exact.write(zone, out),
        Value::Unread(unread) => unread.reject(),
        Value::Array(items) => {
            let item_type = match ty {
                SqlType::Array(item) => item,
                other => other,
            };
            array::write(item_type, &[(1, items.len() as i32)], items, zone, out);
        }
    }
}

/// Formats a value as text. NULL yields an empty string.
pub fn to_text(ty: &SqlType, value: &Value) -> String {
    to_text_in(ty, value, &Zone::UTC)
}

/// Like [`to_text`], using the given session time zone.
pub fn to_text_in(ty: &SqlType, value: &Value, zone: &Zone) -> String {
    let mut out = Vec::new();
    write_in(ty, value, zone, &mut out);
    utf8(out)
}

/// Appends the trailing spaces that `char(n)` displays but does not store.
pub fn pad(text: &str, n: u32, out: &mut Vec<u8>) {
    let missing = (n as usize).saturating_sub(text.chars().count());
    out.resize(out.len() + missing, b' ');
}

/// Parses a `boolean`: any unambiguous prefix of true, false, yes, no, on or off, or the digit 1 or 0.
///
/// # Errors
/// 22P02.
pub fn parse_bool(text: &str) -> Result<bool> {
    let word = text.trim_ascii();
    let is_prefix = |keyword: &str, min_len: usize| {
        word.len() >= min_len
            && word.len() <= keyword.len()
            && word.as_bytes().eq_ignore_ascii_case(&keyword.as_bytes()[..word.len()])
    };
    if is_prefix("true", 1) || is_prefix("yes", 1) || is_prefix("on", 2) || word == "1" {
        Ok(true)
    } else if is_prefix("false", 1) || is_prefix("no", 1) || is_prefix("off", 2) || word == "0" {
        Ok(false)
    } else {
        Err(invalid_text("boolean", text))
    }
}

/// Checks that `text` contains no NUL character.
///
/// # Errors
/// 22021.
pub fn check_text(text: &str) -> Result<&str> {
    if text.as_bytes().contains(&0) {
        return Err(Error::new(ErrorKind::InvalidEncoding, "invalid byte sequence for encoding \"UTF8\": 0x00"));
    }
    Ok(text)
}

/// Coerces `text` to `varchar(n)`. Excess trailing spaces are truncated, and any other excess is an error.
///
/// # Errors
/// 22001.
pub fn fit_varchar<'a>(text: &'a str, n: u32, type_name: &str) -> Result<&'a str> {
    let n = n as usize;
    if text.len() <= n {
        return Ok(text);
    }
    match text.char_indices().nth(n) {
        None => Ok(text),
        Some((end, _)) if text[end..].bytes().all(|b| b == b' ') => Ok(&text[..end]),
        Some(_) => Err(Error::new(ErrorKind::StringTooLong, format!("value too long for type {type_name}({n})"))),
    }
}

/// Coerces `text` to the stored form of `char(n)`: at most `n` characters, without trailing spaces.
///
/// # Errors
/// 22001.
pub fn fit_char(text: &str, n: u32) -> Result<&str> {
    fit_varchar(text.trim_end_matches(' '), n, "character")
}

/// Parses a `bytea` in hex (`\x…`) or escape format.
///
/// # Errors
/// 22P02.
pub fn parse_bytea(text: &str) -> Result<Vec<u8>> {
    if let Some(hex) = text.strip_prefix("\\x") {
        return parse_hex(check_text(hex)?, |byte| byte.is_ascii_whitespace());
    }
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while let Some((&b, tail)) = rest.split_first() {
        rest = tail;
        if b != b'\\' {
            out.push(b);
            continue;
        }
        match *tail {
            [b'\\', ..] => {
                out.push(b'\\');
                rest = &tail[1..];
            }
            [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', ..] => {
                out.push((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'));
                rest = &tail[3..];
            }
            _ => return Err(Error::new(ErrorKind::InvalidText, "invalid input syntax for type bytea")),
        }
    }
    Ok(out)
}

/// Parses pairs of hexadecimal digits. ASCII characters that satisfy `is_space` may stand between the pairs.
///
/// # Errors
/// 22023.
pub fn parse_hex(text: &str, is_space: impl Fn(u8) -> bool) -> Result<Vec<u8>> {
    let invalid = |index: usize| {
        let message = match text[index..].chars().next() {
            Some(c) => format!("invalid hexadecimal digit: \"{c}\""),
            None => "invalid hexadecimal data: odd number of digits".to_owned(),
        };
        Error::new(ErrorKind::InvalidParameterValue, message)
    };
    let digit = |index: usize| text.as_bytes().get(index).and_then(|byte| char::from(*byte).to_digit(16));
    let mut out = Vec::with_capacity(text.len() / 2);
    let mut index = 0;
    while let Some(&byte) = text.as_bytes().get(index) {
        match (digit(index), digit(index + 1)) {
            (Some(high), Some(low)) => {
                out.push((high * 16 + low) as u8);
                index += 2;
            }
            (None, _) if is_space(byte) => index += 1,
            (high, _) => return Err(invalid(index + usize::from(high.is_some()))),
        }
    }
    Ok(out)
}

/// Writes a `bytea` in hex format.
pub fn write_bytea(bytes: &[u8], out: &mut Vec<u8>) {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    out.reserve(2 + 2 * bytes.len());
    out.extend_from_slice(b"\\x");
    for b in bytes {
        out.extend_from_slice(&[HEX[usize::from(b >> 4)], HEX[usize::from(b & 15)]]);
    }
}

/// Parses a `uuid` in any format that PostgreSQL accepts and returns its canonical text.
///
/// # Errors
/// 22P02.
pub fn parse_uuid(text: &str) -> Result<String> {
    let bytes = uuid_bytes(text).ok_or_else(|| invalid_text("uuid", text))?;
    Ok(uuid_text(bytes))
}

/// Parses a UUID into its 16 bytes.
pub fn uuid_bytes(text: &str) -> Option<[u8; 16]> {
    let body = match text.strip_prefix('{') {
        Some(inner) => inner.strip_suffix('}')?,
        None => text,
    };
    let mut out = [0u8; 16];
    let mut digits = 0;
    let mut after_hyphen = true;
    for b in body.bytes() {
        if b == b'-' {
            // A hyphen may follow each group of four digits, once.
            if after_hyphen || digits % 4 != 0 || digits == 32 {
                return None;
            }
            after_hyphen = true;
            continue;
        }
        let digit = (b as char).to_digit(16)? as u8;
        let byte = out.get_mut(digits / 2)?;
        *byte = *byte << 4 | digit;
        digits += 1;
        after_hyphen = false;
    }
    (digits == 32 && !after_hyphen).then_some(out)
}

/// Formats a UUID in canonical form.
pub fn uuid_text(bytes: [u8; 16]) -> String {
    uuid::Uuid::from_bytes(bytes).hyphenated().to_string()
}

impl ExactType {
    /// Validates a text, applies the type's modifier, and returns the canonical text.
    pub(crate) fn canonicalize(&self, text: &str, zone: &Zone) -> Result<String> {
        match self {
            ExactType::Numeric(limits) => decimal::canonicalize(text, *limits),
            ExactType::Interval => parse_interval_in(text, zone).map(|interval| interval.to_string()),
            ExactType::Jsonb => normalise_jsonb(text),
            ExactType::Array(item) => ArrayValue::parse(item, text, zone).map(|array| array.to_text(item, &Zone::UTC)),
        }
    }
}

impl ExactValue {
    /// Writes the text with a session's time zone and date style.
    pub(crate) fn write(&self, zone: &Zone, out: &mut Vec<u8>) {
        if let ExactType::Array(item) = &self.ty
            && matches!(**item, SqlType::Date | SqlType::Timestamp(_) | SqlType::TimestampTz(_))
            && *zone != Zone::UTC
            && let Ok(array) = read_array(item, &self.text)
        {
            out.extend_from_slice(array.to_text(item, zone).as_bytes());
        } else {
            out.extend_from_slice(self.text.as_bytes());
        }
    }
}

/// Parses the canonical text of an array without applying the modifier of its element type.
pub(crate) fn read_array(item: &SqlType, text: &str) -> Result<ArrayValue> {
    let unconstrained = match item {
        // The padding is still removed.
        SqlType::Char(_) => SqlType::Char(u32::MAX),
        other => other.parameter_type().exact(),
    };
    ArrayValue::parse(&unconstrained, text, &Zone::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans() {
        for (text, expected) in
            [("t", true), (" TRUE ", true), ("yes", true), ("on", true), ("1", true), ("of", false), ("n", false)]
        {
            assert_eq!(parse_bool(text).ok(), Some(expected), "{text}");
        }
        for text in ["", "o", "truee", "2", "tr ue"] {
            assert_eq!(parse_bool(text).map_err(|e| e.kind()), Err(ErrorKind::InvalidText), "{text}");
        }
    }

    #[test]
    fn parses_bytea_in_hex_and_escape_format() {
        assert_eq!(parse_bytea("\\x00fF 1a").ok(), Some(vec![0, 255, 26]));
        assert_eq!(parse_bytea("a\\\\b\\001").ok(), Some(vec![b'a', b'\\', b'b', 1]));
        for bad in ["\\x0", "\\xzz", "\\8", "\\", "\\40"] {
            assert!(parse_bytea(bad).is_err(), "{bad}");
        }
        assert_eq!(to_text(&SqlType::Bytea, &Value::Bytea(vec![0, 0xab])), "\\x00ab");
    }

    #[test]
    fn uuids() {
        let canonical = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11";
        for text in [
            canonical,
            "A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11",
            "{a0eebc99-9c0b4ef8-bb6d6bb9-bd380a11}",
            "a0eebc999c0b4ef8bb6d6bb9bd380a11",
        ] {
            assert_eq!(parse_uuid(text).ok().as_deref(), Some(canonical));
        }
        for bad in [
            "",
            "a0",
            "-a0eebc999c0b4ef8bb6d6bb9bd380a11",
            "a0eebc99--9c0b4ef8bb6d6bb9bd380a11",
            "{a0eebc999c0b4ef8bb6d6bb9bd380a11",
        ] {
            assert!(parse_uuid(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn lengths_count_characters() {
        assert_eq!(fit_varchar("äöü", 3, "character varying").ok(), Some("äöü"));
        assert_eq!(fit_varchar("äöü  ", 3, "character varying").ok(), Some("äöü"));
        let err = fit_varchar("äöüx", 3, "character varying").map_err(|e| e.message().to_string());
        assert_eq!(err, Err("value too long for type character varying(3)".to_string()));
        assert_eq!(to_text(&SqlType::Char(4), &Value::Text("ä".into())), "ä   ");
    }
}
