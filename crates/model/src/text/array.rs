//! The text format of arrays: `{1,2,NULL,"a b",{…}}`.
//!
//! Invariant: as in PostgreSQL, an element is quoted if and only if it is empty, spells NULL, or contains a brace,
//! quote, backslash, comma or whitespace.

mod dimensions;

pub use dimensions::ArrayValue;

use super::{excerpt, parse_in, to_text_in};
use crate::{Error, ErrorKind, Result, SqlType, TextBudget, Value, Zone};

/// The maximum number of dimensions, as in PostgreSQL.
const MAX_DEPTH: usize = 6;

fn malformed(text: &str, detail: &str) -> Error {
    Error::new(ErrorKind::InvalidText, format!("malformed array literal: \"{}\"", excerpt(text))).detail(detail)
}

fn too_many_dimensions() -> Error {
    Error::new(ErrorKind::ProgramLimit, format!("number of array dimensions exceeds the maximum allowed ({MAX_DEPTH})"))
}

/// Parses an array with elements of type `item`, using the given session time zone.
///
/// # Errors
/// 22P02, or any error from parsing an element.
pub fn parse_array(item: &SqlType, text: &str, zone: &Zone) -> Result<Vec<Value>> {
    let mut reader = Reader { text, rest: text.trim_ascii(), zone, budget: TextBudget::default() };
    // Skip explicit bounds (`[0:2]={…}`). Subscripts always start at 1.
    if reader.rest.starts_with('[') {
        let Some((_, body)) = reader.rest.split_once('=') else {
            return Err(malformed(text, "Missing \"=\" after array dimensions."));
        };
        reader.rest = body.trim_ascii_start();
    }
    let values = reader.array(item, 0)?;
    if !reader.rest.trim_ascii().is_empty() {
        return Err(malformed(text, "Junk after closing right brace."));
    }
    Ok(values)
}

struct Reader<'a> {
    text: &'a str,
    rest: &'a str,
    zone: &'a Zone,
    budget: TextBudget,
}

impl Reader<'_> {
    fn syntax_error(&self, detail: &str) -> Error {
        malformed(self.text, detail)
    }

    fn skip_space(&mut self) {
        self.rest = self.rest.trim_ascii_start();
    }

    fn eat(&mut self, c: char) -> bool {
        self.skip_space();
        match self.rest.strip_prefix(c) {
            Some(rest) => {
                self.rest = rest;
                true
            }
            None => false,
        }
    }

    fn array(&mut self, item: &SqlType, depth: usize) -> Result<Vec<Value>> {
        if depth >= MAX_DEPTH {
            return Err(too_many_dimensions());
        }
        if !self.eat('{') {
            return Err(self.syntax_error("Array value must start with \"{\" or dimension information."));
        }
        let mut values = Vec::new();
        if self.eat('}') {
            return Ok(values);
        }
        loop {
            self.skip_space();
            if self.rest.starts_with('{') {
                let inner = match item {
                    SqlType::Array(inner) => inner,
                    _ => return Err(self.syntax_error("Unexpected \"{\" character.")),
                };
                values.push(Value::Array(self.array(inner, depth + 1)?));
            } else {
                let element = self.element(item)?;
                values.push(self.budget.admit(element)?);
            }
            if self.eat('}') {
                return Ok(values);
            }
            if !self.eat(',') {
                return Err(self.syntax_error("Unexpected end of input."));
            }
        }
    }

    fn element(&mut self, item: &SqlType) -> Result<Value> {
        let mut raw = String::new();
        let quoted = self.eat('"');
        let mut escaped = false;
        // The length of `raw` without trailing unquoted whitespace.
        let mut trimmed_len = 0;
        let mut chars = self.rest.char_indices();
        let end = loop {
            let Some((offset, c)) = chars.next() else { return Err(self.syntax_error("Unexpected end of input.")) };
            match c {
                '\\' => {
                    let Some((_, next)) = chars.next() else {
                        return Err(self.syntax_error("Unexpected end of input."));
                    };
                    raw.push(next);
                    trimmed_len = raw.len();
                    escaped = true;
                }
                '"' if quoted => break offset + 1,
                '"' => return Err(self.syntax_error("Incorrectly quoted array element.")),
                ',' | '}' if !quoted => break offset,
                '{' if !quoted => return Err(self.syntax_error("Unexpected \"{\" character.")),
                c => {
                    raw.push(c);
                    if quoted || !c.is_ascii_whitespace() {
                        trimmed_len = raw.len();
                    }
                }
            }
        };
        self.rest = &self.rest[end..];
        raw.truncate(trimmed_len);
        if quoted {
            return parse_in(item, &raw, self.zone);
        }
        if raw.is_empty() {
            return Err(self.syntax_error("Unexpected \",\" or \"}\" character."));
        }
        if !escaped && raw.eq_ignore_ascii_case("null") { Ok(Value::Null) } else { parse_in(item, &raw, self.zone) }
    }
}

/// Writes an array.
pub(super) fn write_array(item: &SqlType, items: &[Value], zone: &Zone, out: &mut Vec<u8>) {
    out.push(b'{');
    for (i, value) in items.iter().enumerate() {
        if i > 0 {
            out.push(b',');
        }
        match value {
            Value::Null => out.extend_from_slice(b"NULL"),
            Value::Array(inner) => {
                let inner_type = match item {
                    SqlType::Array(t) => t,
                    other => other,
                };
                write_array(inner_type, inner, zone, out);
            }
            value => write_quoted_element(to_text_in(item, value, zone).as_bytes(), out),
        }
    }
    out.push(b'}');
}

/// Writes the text of one array element, quoting it if necessary.
pub fn write_quoted_element(text: &[u8], out: &mut Vec<u8>) {
    let special = |b: &u8| matches!(b, b'{' | b'}' | b'"' | b'\\' | b',' | b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c);
    if !text.is_empty() && !text.eq_ignore_ascii_case(b"null") && !text.iter().any(special) {
        return out.extend_from_slice(text);
    }
    out.push(b'"');
    for b in text {
        if matches!(b, b'"' | b'\\') {
            out.push(b'\\');
        }
        out.push(*b);
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::super::{parse, to_text};
    use super::*;
    use proptest::prelude::*;

    fn texts(values: &[&str]) -> Vec<Value> {
        values.iter().map(|v| Value::Text((*v).to_string())).collect()
    }

    #[test]
    fn parses_and_formats_arrays() {
        let int = SqlType::Array(Box::new(SqlType::Int4));
        let text = SqlType::Array(Box::new(SqlType::Text));
        assert_eq!(
            parse(&int, " { 1 ,NULL, -2 } ").ok(),
            Some(Value::Array(vec![Value::Int4(1), Value::Null, Value::Int4(-2)]))
        );
        assert_eq!(parse(&int, "{}").ok(), Some(Value::Array(vec![])));
        assert_eq!(parse(&int, "[0:1]={7,8}").ok(), Some(Value::Array(vec![Value::Int4(7), Value::Int4(8)])));
        let special_elements = texts(&["", "null", "a b", "q\"\\", "x,y", "plain"]);
        let written = to_text(&text, &Value::Array(special_elements.clone()));
        assert_eq!(written, "{\"\",\"null\",\"a b\",\"q\\\"\\\\\",\"x,y\",plain}");
        assert_eq!(parse(&text, &written).ok(), Some(Value::Array(special_elements)));
        let nested = SqlType::Array(Box::new(int.clone()));
        assert_eq!(parse(&nested, "{{1,2},{3}}").map(|v| to_text(&nested, &v)).ok().as_deref(), Some("{{1,2},{3}}"));
        for bad in ["", "1,2", "{1", "{1,}", "{,1}", "{1}x", "{\"1}", "{{1}}", "{1 2}"] {
            assert!(parse(&int, bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn text_elements_round_trip(items in prop::collection::vec("[^\0]{0,12}", 0..6)) {
            let ty = SqlType::Array(Box::new(SqlType::Text));
            let value = Value::Array(items.into_iter().map(Value::Text).collect());
            prop_assert_eq!(parse(&ty, &to_text(&ty, &value)).ok(), Some(value));
        }

        #[test]
        fn parsing_never_panics(any in ".{0,40}", almost_valid in "[{},\"\\\\ 0-9nul\\[\\]=]{0,40}") {
            for item in [SqlType::Int4, SqlType::Text, SqlType::Array(Box::new(SqlType::Text))] {
                let _ = (parse_array(&item, &any, &Zone::UTC), parse_array(&item, &almost_valid, &Zone::UTC));
            }
        }
    }
}
