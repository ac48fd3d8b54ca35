//! Reads JSON objects and converts them to rows.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead};
use std::sync::Arc;

use memchr::memchr2;
use serde_json::value::RawValue;

use super::encoding;
use super::layout::{JSON_ARRAY, TEXT_ARRAY, TableColumn, find_column};
use super::numbers::json_integer;
use super::records::MAX_RECORD_BYTES;
use super::values::{BadRow, Kind, Replacement, ValueRules};

/// Maximum number of skipped keys that are reported.
const MAX_SKIPPED_KEYS: usize = 20;
/// Maximum number of characters reported for a skipped key.
const MAX_KEY_CHARS: usize = 64;

/// Returns true if a JSON file that starts with `head` contains an array or multi-line objects, instead of one object
/// per line.
pub fn spans_lines(head: &[u8]) -> bool {
    let head = head.trim_ascii_start();
    let line = head.split(|b| *b == b'\n').next().unwrap_or_default();
    line.starts_with(b"[") || line.trim_ascii_end() == b"{"
}

/// Streams the elements of a JSON array, or consecutive objects, holding only one in memory at a time.
pub struct Objects<R> {
    input: R,
    /// The 1-based number of the next element.
    pub number: u64,
    /// True while inside an array.
    in_array: bool,
}

impl<R: BufRead> Objects<R> {
    /// Creates a reader for a file for which [`spans_lines`] is true.
    pub fn new(input: R) -> Self {
        Self { input, number: 1, in_array: false }
    }

    /// Appends the next element and a newline to `out`. Returns its number, or `None` at the end.
    pub fn next(&mut self, out: &mut Vec<u8>) -> io::Result<Option<u64>> {
        let invalid = |reason: String| Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        loop {
            match self.input.fill_buf()?.first() {
                None if self.in_array => return invalid("unterminated JSON array; the file is truncated".into()),
                None => return Ok(None),
                Some(b'[') if !self.in_array => self.in_array = true,
                Some(b']') if self.in_array => self.in_array = false,
                Some(b',') => {}
                Some(space) if space.is_ascii_whitespace() => {}
                Some(_) => break,
            }
            self.input.consume(1);
        }
        let start = out.len();
        let number = self.number;
        let mut scan = ValueScanner::default();
        while !scan.ended {
            let buffer = self.input.fill_buf()?;
            if buffer.is_empty() {
                return invalid(format!("object {number} is unterminated; the file is truncated"));
            }
            let length = scan.advance(buffer);
            out.extend_from_slice(&buffer[..length]);
            self.input.consume(length);
            if out.len() - start > MAX_RECORD_BYTES {
                return invalid(format!("object {number} is longer than {} MiB", MAX_RECORD_BYTES >> 20));
            }
        }
        out.push(b'\n');
        self.number += 1;
        Ok(Some(number))
    }
}

/// Finds the end of one JSON value. It does not distinguish kinds of brackets, because the parser checks that they
/// match.
#[derive(Default)]
struct ValueScanner {
    started: bool,
    depth: usize,
    quoted: bool,
    escaped: bool,
    ended: bool,
}

impl ValueScanner {
    /// Returns the number of bytes of `buffer` that belong to the value.
    fn advance(&mut self, buffer: &[u8]) -> usize {
        let mut offset = 0;
        while offset < buffer.len() && !self.ended {
            if self.quoted && !self.escaped {
                match memchr2(b'"', b'\\', &buffer[offset..]) {
                    Some(skipped) => offset += skipped,
                    None => return buffer.len(),
                }
            }
            match buffer[offset] {
                _ if self.escaped => self.escaped = false,
                b'\\' if self.quoted => self.escaped = true,
                b'"' => {
                    self.quoted = !self.quoted;
                    self.ended = !self.quoted && self.depth == 0;
                }
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth > 0 => {
                    self.depth -= 1;
                    self.ended = self.depth == 0;
                }
                // The delimiter after a number or keyword is not part of it.
                b',' | b']' | b'}' | b' ' | b'\t' | b'\r' | b'\n' if self.depth == 0 => {
                    self.ended = true;
                    if self.started {
                        return offset;
                    }
                }
                _ => {}
            }
            self.started = true;
            offset += 1;
        }
        offset
    }
}

/// Converts JSON objects to CSV rows that have all columns of the table, in order. A missing key is NULL, unless
/// the path has a value.
pub struct JsonRows {
    /// The table's columns.
    pub columns: Vec<TableColumn>,
    /// The first keys that were skipped.
    pub skipped: BTreeSet<String>,
    /// The values that the file's path gives to the columns.
    pub path_values: Vec<Option<Arc<str>>>,
    rules: ValueRules,
    ignore_extra: bool,
}

impl JsonRows {
    /// Creates a converter. With `ignore_extra`, it skips keys that match no column.
    pub fn new(columns: Vec<TableColumn>, rules: ValueRules, ignore_extra: bool) -> Self {
        Self { columns, skipped: BTreeSet::new(), path_values: Vec::new(), rules, ignore_extra }
    }

    /// Appends the row to `out`, without a line end. After an error, `out` may contain a part of it.
    pub fn convert(&mut self, object: &[u8], out: &mut Vec<u8>) -> Result<(), BadRow> {
        let values = self.values(object)?;
        for (i, (column, raw)) in self.columns.iter().zip(values).enumerate() {
            if i > 0 {
                out.push(b',');
            }
            if let (None, Some(Some(value))) = (raw, self.path_values.get(i)) {
                write_quoted(value, out);
            }
            let Some(raw) = raw.filter(|raw| *raw != "null") else {
                continue;
            };
            let kind = Kind::of(&column.data_type);
            let value = match kind {
                Kind::Json => raw.to_owned(),
                _ if matches!(column.data_type.as_str(), "ARRAY" | TEXT_ARRAY) && raw.starts_with('[') => {
                    array_literal(raw, false)?
                }
                _ if column.data_type == JSON_ARRAY && raw.starts_with('[') => array_literal(raw, true)?,
                _ if raw.starts_with('"') => {
                    let text = unquoted(raw)?;
                    match self.rules.replacement(kind, &column.data_type, &text)? {
                        None => text,
                        Some(Replacement::Null) => continue,
                        Some(Replacement::Number(number)) => number,
                    }
                }
                Kind::Integer => json_integer(raw).unwrap_or_else(|| raw.to_owned()),
                _ => raw.to_owned(),
            };
            write_quoted(&value, out);
        }
        Ok(())
    }

    /// Returns the JSON text of each column's value.
    fn values<'a>(&mut self, object: &'a [u8]) -> Result<Vec<Option<&'a str>>, BadRow> {
        let text = std::str::from_utf8(object)
            .map_err(|_| BadRow::malformed(format!("not valid UTF-8; {}", encoding::HINT)))?;
        let mut object: BTreeMap<String, &RawValue> =
            serde_json::from_str(text).map_err(|e| BadRow::malformed(format!("not a JSON object: {e}")))?;
        let mut values: Vec<Option<&str>> =
            self.columns.iter().map(|column| object.remove(&column.name).map(RawValue::get)).collect();
        let mut has_extra = false;
        for (key, raw) in object {
            match find_column(&self.columns, &key) {
                Some(i) if values[i].is_none() => values[i] = Some(raw.get()),
                _ if self.ignore_extra => {
                    has_extra = true;
                    if self.skipped.len() < MAX_SKIPPED_KEYS {
                        self.skipped.insert(key.chars().take(MAX_KEY_CHARS).collect());
                    }
                }
                _ => {
                    let reason = format!("the table has no column \"{key}\"; skip extra keys with --ignore-extra");
                    return Err(BadRow::malformed(reason));
                }
            }
        }
        // A wrapper such as {"data": [...]} must not become a row of NULLs.
        if has_extra && values.iter().all(Option::is_none) {
            return Err(BadRow::malformed("no key of the object matches a column of the table"));
        }
        Ok(values)
    }
}

fn write_quoted(value: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    out.extend_from_slice(value.replace('"', "\"\"").as_bytes());
    out.push(b'"');
}

fn unquoted(raw: &str) -> Result<String, BadRow> {
    serde_json::from_str(raw).map_err(|e| BadRow::malformed(e.to_string()))
}

/// Converts a JSON array to a PostgreSQL array literal. If the elements are JSON too, strings keep their quotes.
fn array_literal(raw: &str, has_json_elements: bool) -> Result<String, BadRow> {
    let quoted = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    let items: Vec<&RawValue> = serde_json::from_str(raw).map_err(|e| BadRow::malformed(e.to_string()))?;
    let mut out = String::from("{");
    for (i, item) in items.iter().map(|i| i.get()).enumerate() {
        if i > 0 {
            out.push(',');
        }
        match item.as_bytes().first() {
            _ if item == "null" => out.push_str("NULL"),
            Some(b'[') => out.push_str(&array_literal(item, has_json_elements)?),
            Some(b'"') if !has_json_elements => out.push_str(&quoted(&unquoted(item)?)),
            Some(b'"' | b'{') => out.push_str(&quoted(item)),
            _ => out.push_str(item),
        }
    }
    out.push('}');
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `text` through a buffer of the given size, and returns its elements and the final error.
    fn objects(text: &str, buffer: usize) -> (Vec<String>, String) {
        let mut objects = Objects::new(io::BufReader::with_capacity(buffer, text.as_bytes()));
        let mut elements = Vec::new();
        loop {
            let mut element = Vec::new();
            match objects.next(&mut element) {
                Ok(Some(number)) => {
                    elements.push(String::from_utf8(element).expect("UTF-8").trim_end().to_owned());
                    assert_eq!(number, elements.len() as u64);
                }
                Ok(None) => return (elements, String::new()),
                Err(error) => return (elements, error.to_string()),
            }
        }
    }

    #[test]
    fn splits_array_into_elements() {
        let element = r#"{"a": "]},{\"[\\", "b": [1, {"c": 2}]}"#;
        for buffer in [1, 2, 7, 1000] {
            for text in [
                format!("[{element},{element}]"),
                format!("\n[\n {element}\n,\n {element},\n]\n"),
                format!("{element}\n{element}"),
            ] {
                assert_eq!(objects(&text, buffer), (vec![element.to_owned(); 2], String::new()), "{text}");
            }
            let others = ["1", "null", "\"x,\"", "[2]", "{}"].map(str::to_owned).to_vec();
            assert_eq!(objects("[1,null , \"x,\",[2],{}]", buffer), (others, String::new()));
            assert_eq!(objects("[]", buffer), (vec![], String::new()));
            for truncated in ["[{}", "[{},", "[{},{\"a\":"] {
                let (elements, error) = objects(truncated, buffer);
                assert!(elements == ["{}"] && error.contains("truncated"), "{truncated}: {error}");
            }
        }
        assert_eq!(objects("]]", 9).0.len(), 2, "malformed input must not cause an endless loop");
    }

    #[test]
    fn detects_one_object_per_line() {
        for (head, spans) in [
            ("[{\"a\":1},", true),
            ("\n [\n", true),
            ("{\r\n  \"a\"", true),
            ("{\"a\":1}\n", false),
            ("", false),
            ("oops\n[", false),
        ] {
            assert_eq!(spans_lines(head.as_bytes()), spans, "{head}");
        }
    }

    fn rows(columns: &[(&str, &str)], ignore_extra: bool) -> JsonRows {
        let column = |&(name, data_type): &(&str, &str)| TableColumn {
            name: name.into(),
            data_type: data_type.into(),
            nullable: true,
        };
        JsonRows::new(columns.iter().map(column).collect(), ValueRules::default(), ignore_extra)
    }

    fn convert(rows: &mut JsonRows, object: &str) -> Result<String, String> {
        let mut out = Vec::new();
        rows.convert(object.as_bytes(), &mut out).map_err(|bad| bad.reason)?;
        Ok(String::from_utf8(out).expect("UTF-8"))
    }

    #[test]
    fn json_becomes_csv_without_losing_anything() {
        let mut rows = rows(&[("a", "numeric"), ("b", "text"), ("c", "jsonb"), ("d", "ARRAY")], false);
        let mut row = |object: &str| convert(&mut rows, object);
        assert_eq!(
            row(r#"{"b":"x\"y\n","a":12345678901234567890.123,"c":{"k":[1]},"d":["p,q",null,"\"",[1]]}"#),
            Ok("\"12345678901234567890.123\",\"x\"\"y\n\",\"{\"\"k\"\":[1]}\",\
                \"{\"\"p,q\"\",NULL,\"\"\\\"\"\"\",{1}}\""
                .into())
        );
        assert_eq!(row(r#"{"b":null}"#), Ok(",,,".into()));
        assert_eq!(row(r#"{"a":"","b":""}"#), Ok(",\"\",,".into()));
        assert!(row(r#"{"e":1}"#).is_err_and(|e| e.contains("no column \"e\"") && e.contains("--ignore-extra")));
        assert!(row("[1]").is_err() && row("{").is_err() && row(r#"{"b":"x","B":"y"}"#).is_err());
    }

    #[test]
    fn json_elements_keep_their_types() {
        let mut rows = rows(&[("a", JSON_ARRAY)], false);
        assert_eq!(convert(&mut rows, r#"{"a":["1",1,{},null]}"#), Ok(r#""{""\""1\"""",1,""{}"",NULL}""#.into()));
    }

    #[test]
    fn extra_keys_and_integral_numbers_are_accepted() {
        let mut rows = rows(&[("id", "integer"), ("full_name", "text")], true);
        assert_eq!(convert(&mut rows, r#"{"id":1.000,"fullName":1.0,"x":[]}"#), Ok("\"1\",\"1.0\"".into()));
        assert_eq!(convert(&mut rows, r#"{"ID":"2.0"}"#), Ok("\"2\",".into()));
        assert!(convert(&mut rows, r#"{"id":"1.000"}"#).is_err());
        assert!(convert(&mut rows, r#"{"x":{"id":1}}"#).is_err());
        assert_eq!(rows.skipped, BTreeSet::from(["x".to_owned()]));
    }
}
