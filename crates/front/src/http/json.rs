//! Converts values to and from JSON.
//!
//! Invariant: numbers are exact. Integers and `numeric` values are written as JSON numbers with all their digits, and
//! NaN and infinities as strings. Dates and times use ISO 8601, `bytea` uses hex, and `json` is embedded unchanged.

use crate::cells::{Cell, item_type};
use crate::encode::write_text;
use crate::params;
use atoll_model::text;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, Zone};
use atoll_sql::types::{MAX_DIMENSIONS, result_text};
use serde_json::value::RawValue;

/// Writes a value as JSON, formatting timestamps in `zone`.
pub(super) fn write(ty: &SqlType, cell: Cell<'_>, zone: &Zone, out: &mut Vec<u8>) {
    match cell {
        Cell::Null => out.extend_from_slice(b"null"),
        Cell::Bool(v) => out.extend_from_slice(if v { b"true" } else { b"false" }),
        Cell::Float4(v) if !v.is_finite() => write_quoted(ty, cell, zone, out),
        Cell::Float8(v) if !v.is_finite() => write_quoted(ty, cell, zone, out),
        Cell::Int(_) | Cell::Float4(_) | Cell::Float8(_) | Cell::Numeric(..) => write_text(ty, cell, zone, out),
        Cell::Text(v) if is_json(ty) && text::check_json(v).is_ok() => {
            out.extend_from_slice(v.as_bytes());
        }
        Cell::Text(v) if matches!(ty, SqlType::Numeric(_)) && v.ends_with(|c: char| c.is_ascii_digit()) => {
            out.extend_from_slice(v.as_bytes());
        }
        Cell::Text(v) => write_string(result_text::displayed(v), out),
        Cell::Timestamp(_) => {
            let mut formatted = Vec::new();
            write_text(ty, cell, zone, &mut formatted);
            if let Some(space) = formatted.iter_mut().find(|b| **b == b' ') {
                *space = b'T';
            }
            let whole_hours = matches!(formatted.iter().rev().nth(2), Some(b'+' | b'-'));
            if whole_hours && matches!(ty, SqlType::TimestampTz(_)) {
                // `+00` is valid ISO 8601, but most parsers require `+00:00`.
                formatted.extend_from_slice(b":00");
            }
            out.push(b'"');
            out.extend_from_slice(&formatted);
            out.push(b'"');
        }
        Cell::Bytes(_) | Cell::Date(_) | Cell::Time(_) | Cell::Interval(_) => write_quoted(ty, cell, zone, out),
        Cell::List(items) => {
            out.push(b'[');
            for (i, item) in items.iter().enumerate() {
                if i > 0 {
                    out.push(b',');
                }
                write(item_type(ty), item, zone, out);
            }
            out.push(b']');
        }
    }
}

/// Formats microseconds since the Unix epoch as an ISO 8601 timestamp.
pub(super) fn format_timestamp(micros: i64) -> String {
    let mut quoted = Vec::new();
    write(&SqlType::TimestampTz(None), Cell::Timestamp(micros), &Zone::UTC, &mut quoted);
    String::from_utf8_lossy(&quoted).trim_matches('"').to_owned()
}

/// Writes the text format of a value as a JSON string.
fn write_quoted(ty: &SqlType, cell: Cell<'_>, zone: &Zone, out: &mut Vec<u8>) {
    let mut formatted = Vec::new();
    write_text(ty, cell, zone, &mut formatted);
    write_string(&String::from_utf8_lossy(&formatted), out);
}

/// Writes `text` as a JSON string.
pub(super) fn write_string(text: &str, out: &mut Vec<u8>) {
    // Writing a string to a Vec cannot fail.
    let _ = serde_json::to_writer(out, text);
}

/// A parameter value from a request, before conversion to its SQL type.
pub(super) enum RawParam {
    /// A JSON value. A string is parsed as PostgreSQL text input, whatever the target type.
    Json(Box<RawValue>),
    /// A JSON value. For `json` and `jsonb` it is used as is, so a string remains a JSON string.
    Document(Box<RawValue>),
    /// One or more values from the URL. Several values form an array.
    UrlValues(Vec<String>),
    /// The parameter was omitted, and is NULL.
    Missing,
}

impl RawParam {
    /// Converts the value to the type `ty`, interpreting timestamps in `zone`.
    ///
    /// # Errors
    /// 22P02, or another parse error of the type.
    pub(super) fn value(&self, ty: &SqlType, zone: &Zone) -> Result<Value> {
        self.text(ty)?.map_or(Ok(Value::Null), |input| params::parse_parameter(ty, &input, zone))
    }

    /// Like [`RawParam::value`], for comparing and printing the values of a key column. Nothing is rounded.
    pub(super) fn key_value(&self, column_type: &SqlType) -> Result<Value> {
        let ty = column_type.parameter_type();
        self.text(&ty)?.map_or(Ok(Value::Null), |input| text::parse(&ty.exact(), &input))
    }

    /// Returns the value in PostgreSQL's text format for `ty`, or `None` for NULL.
    fn text(&self, ty: &SqlType) -> Result<Option<String>> {
        match self {
            RawParam::Document(json) if is_json(ty) && json.get() != "null" => Ok(Some(json.get().to_owned())),
            RawParam::Json(json) | RawParam::Document(json) => json_to_text(ty, json),
            RawParam::Missing => Ok(None),
            RawParam::UrlValues(texts) => match (ty, texts.as_slice()) {
                (_, [one]) if !matches!(ty, SqlType::Array(_)) || is_array_literal(one) => Ok(Some(one.clone())),
                (SqlType::Array(_), texts) => {
                    let elements: Vec<String> = texts.iter().map(|text| quote_element(text)).collect();
                    Ok(Some(format!("{{{}}}", elements.join(","))))
                }
                _ => Err(Error::new(
                    ErrorKind::InvalidText,
                    format!("parameter of type {ty} accepts one value, but {} were given", texts.len()),
                )),
            },
        }
    }
}

fn is_json(ty: &SqlType) -> bool {
    matches!(ty, SqlType::Json | SqlType::Jsonb)
}

/// Returns true for a text such as `{1,2}` or `[0:1]={1,2}`.
fn is_array_literal(text: &str) -> bool {
    let after_bounds = text.trim_start_matches(|c: char| c.is_ascii_digit() || "[]:-".contains(c));
    text.starts_with('{') || (text.starts_with('[') && after_bounds.starts_with("={"))
}

fn quote_element(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

fn invalid_json(error: serde_json::Error) -> Error {
    Error::new(ErrorKind::InvalidText, format!("invalid JSON: {error}"))
}

/// Converts JSON to the text format of `ty` without losing precision.
fn json_to_text(ty: &SqlType, json: &RawValue) -> Result<Option<String>> {
    match (ty, json.get().as_bytes().first()) {
        (_, Some(b'n')) => Ok(None),
        (SqlType::Array(item), Some(b'[')) => array_literal(item, json, MAX_DIMENSIONS).map(Some),
        (_, Some(b'"')) => serde_json::from_str(json.get()).map_err(invalid_json),
        (_, Some(open @ (b'[' | b'{'))) if !is_json(ty) => Err(Error::new(
            ErrorKind::InvalidText,
            format!("parameter of type {ty} cannot be a JSON {}", if *open == b'[' { "array" } else { "object" }),
        )),
        _ => Ok(Some(json.get().to_owned())),
    }
}

/// Converts a JSON array. A nested array is a further dimension, unless the elements are JSON documents.
fn array_literal(item: &SqlType, json: &RawValue, max_dimensions: usize) -> Result<String> {
    let mut literal = String::from("{");
    for element in serde_json::from_str::<Vec<&RawValue>>(json.get()).map_err(invalid_json)? {
        if literal.len() > 1 {
            literal.push(',');
        }
        if element.get().starts_with('[') && !is_json(item) && max_dimensions > 1 {
            literal.push_str(&array_literal(item_type(item), element, max_dimensions - 1)?);
        } else {
            literal.push_str(json_to_text(item, element)?.as_deref().map(quote_element).as_deref().unwrap_or("NULL"));
        }
    }
    literal.push('}');
    Ok(literal)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(ty: &SqlType, value: &Value) -> String {
        let mut out = Vec::new();
        write(ty, Cell::from(value), &Zone::UTC, &mut out);
        String::from_utf8(out).expect("UTF-8")
    }

    #[test]
    fn encodes_values_as_json() {
        for (ty, value, expected) in [
            (SqlType::Int8, Value::Int8(i64::MAX), "9223372036854775807"),
            (SqlType::Numeric(Some((10, 2))), Value::Numeric(-1250, 2), "-12.50"),
            (SqlType::Float8, Value::Float8(f64::NAN), "\"NaN\""),
            (SqlType::Float8, Value::Float8(1e20), "1e+20"),
            (SqlType::Text, Value::Text("a\"\n".into()), "\"a\\\"\\n\""),
            (SqlType::Jsonb, Value::Text("{\"a\": 1}".into()), "{\"a\": 1}"),
            (SqlType::Timestamp(None), Value::Timestamp(1_500_000), "\"1970-01-01T00:00:01.5\""),
            (SqlType::TimestampTz(None), Value::TimestampTz(0), "\"1970-01-01T00:00:00+00:00\""),
            (SqlType::Bytea, Value::Bytea(vec![255]), "\"\\\\xff\""),
            (SqlType::Array(Box::new(SqlType::Int4)), Value::Array(vec![Value::Int4(1), Value::Null]), "[1,null]"),
        ] {
            let json_text = json(&ty, &value);
            assert_eq!(json_text, expected);
            assert!(serde_json::from_str::<serde_json::Value>(&json_text).is_ok(), "{json_text}");
        }
    }

    #[test]
    fn parses_parameters_by_type() {
        let raw = |json: &str| RawValue::from_string(json.to_owned()).expect("valid JSON");
        let read = |ty: &SqlType, json: &str| RawParam::Json(raw(json)).value(ty, &Zone::UTC).ok();
        let array = SqlType::Array(Box::new(SqlType::Int4));
        let text = |text: &str| Some(Value::Text(text.into()));
        assert_eq!(read(&SqlType::Int4, "5"), Some(Value::Int4(5)));
        assert_eq!(read(&SqlType::Int4, "\"5\""), Some(Value::Int4(5)));
        assert_eq!(read(&SqlType::Text, "5"), text("5"));
        assert_eq!(read(&SqlType::Text, "\"n\\n\""), text("n\n"));
        assert_eq!(read(&array, "[1, null]"), Some(Value::Array(vec![Value::Int4(1), Value::Null])));
        assert_eq!(read(&SqlType::Jsonb, "{\"b\": [1]}"), text("{\"b\": [1]}"));
        assert_eq!(read(&SqlType::Int4, "{}"), None);
        assert_eq!(read(&SqlType::Int4, "1.5"), None);
        let exact = SqlType::Numeric(Some((38, 20)));
        let digits = Some(Value::Numeric(12_345_678_901_234_567_890, 20));
        assert_eq!(read(&exact, "0.12345678901234567890"), digits, "no digit is lost");
        assert_eq!(read(&SqlType::Numeric(None), "\"NaN\""), text("NaN"));
        assert_eq!(read(&array, "[[1], [null]]"), text(r#"{{"1"},{NULL}}"#));
        assert_eq!(read(&array, "[[1], 2]"), None);
        let strings = ["NULL", "", "a\\\"b"].map(|text| Value::Text(text.into()));
        let text_array = SqlType::Array(Box::new(SqlType::Text));
        assert_eq!(read(&text_array, r#"["NULL", "", "a\\\"b"]"#), Some(Value::Array(strings.into())));

        // In a document, a string stays a JSON string for `jsonb`.
        let field = |ty: &SqlType, json: &str| RawParam::Document(raw(json)).value(ty, &Zone::UTC).ok();
        assert_eq!(field(&SqlType::Jsonb, "\"x\""), text("\"x\""));
        assert_eq!(field(&SqlType::Text, "\"x\""), text("x"));
        assert_eq!(field(&SqlType::Jsonb, "null"), Some(Value::Null));

        let url = |ty: &SqlType, texts: &[&str]| {
            RawParam::UrlValues(texts.iter().map(|text| (*text).to_owned()).collect()).value(ty, &Zone::UTC).ok()
        };
        assert_eq!(url(&array, &["1", "2"]), Some(Value::Array(vec![Value::Int4(1), Value::Int4(2)])));
        assert_eq!(url(&array, &["1"]), Some(Value::Array(vec![Value::Int4(1)])));
        assert_eq!(url(&array, &["{1,2}"]), Some(Value::Array(vec![Value::Int4(1), Value::Int4(2)])));
        assert_eq!(url(&SqlType::Int4, &["1", "2"]), None);
    }
}
