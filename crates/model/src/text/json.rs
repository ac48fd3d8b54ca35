//! The text formats of `json`, which is validated and stored verbatim, and `jsonb`, which is normalized.
//!
//! Invariant: normalized text matches PostgreSQL's `jsonb` output. Keys are sorted by length and then by bytes, and the
//! last duplicate key wins. Numbers keep their digits and have no exponent. The separators are `": "` and `", "`. Equal
//! values therefore have equal texts.

use super::excerpt;
use crate::{Error, ErrorKind, Result};
use std::fmt::Write as _;

/// The maximum nesting depth, which keeps recursion well within the stack.
const MAX_DEPTH: usize = 512;
/// The maximum exponent of a number that can be expanded to plain notation.
const MAX_EXPONENT: i64 = 1_000;
/// The maximum number of digits that expanding exponents may add to one `jsonb` value.
const MAX_ADDED_DIGITS: i64 = 32 << 20;

pub(super) enum Node<'a> {
    Word(&'static str),
    Number(&'a str),
    Text(String),
    Array(Vec<Node<'a>>),
    Object(Vec<(String, Node<'a>)>),
}

/// Checks that `text` is valid JSON.
///
/// # Errors
/// 22P02.
pub fn check_json(text: &str) -> Result<()> {
    read(text, false).map(|_| ())
}

/// Returns the text that PostgreSQL would print for this `jsonb` value.
///
/// # Errors
/// 22P02 for invalid JSON, 22003 for an exponent that is out of range, and 54000 if the exponents expand to too many
/// digits.
pub fn normalise_jsonb(text: &str) -> Result<String> {
    let node = read(text, true)?;
    let mut out = String::with_capacity(text.len() + text.len() / 8);
    print(&node, &mut out)?;
    Ok(out)
}

pub(super) fn read(text: &str, strict: bool) -> Result<Node<'_>> {
    let mut reader = Reader { text, offset: 0, strict, added_digits: 0 };
    let node = reader.value(0)?;
    reader.skip_whitespace();
    if reader.offset < text.len() {
        return Err(reader.syntax_error());
    }
    Ok(node)
}

/// The top-level components of a `json` value, as slices of the original text.
#[derive(Debug, PartialEq, Eq)]
pub enum JsonParts<'a> {
    /// The elements of an array.
    Items(Vec<&'a str>),
    /// The members of an object, in input order.
    Members(Vec<(String, &'a str)>),
    /// A value that is neither an array nor an object.
    Scalar,
}

/// Splits an array or object into its top-level components.
///
/// # Errors
/// 22P02.
pub fn json_parts(text: &str) -> Result<JsonParts<'_>> {
    let mut reader = Reader { text, offset: 0, strict: false, added_digits: 0 };
    let part = |reader: &mut Reader<'_>| {
        reader.skip_whitespace();
        let start = reader.offset;
        reader.value(1)?;
        Ok(&text[start..reader.offset])
    };
    let parts = if reader.eat(b'[') {
        let mut items = vec![];
        while !reader.eat(b']') {
            if !items.is_empty() {
                reader.expect(b',')?;
            }
            items.push(part(&mut reader)?);
        }
        JsonParts::Items(items)
    } else if reader.eat(b'{') {
        let mut members = vec![];
        while !reader.eat(b'}') {
            if !members.is_empty() {
                reader.expect(b',')?;
            }
            reader.skip_whitespace();
            let key = reader.string()?;
            reader.expect(b':')?;
            members.push((key, part(&mut reader)?));
        }
        JsonParts::Members(members)
    } else {
        reader.value(0)?;
        JsonParts::Scalar
    };
    reader.skip_whitespace();
    if reader.offset < text.len() { Err(reader.syntax_error()) } else { Ok(parts) }
}

struct Reader<'a> {
    text: &'a str,
    offset: usize,
    /// True for `jsonb`, which rejects `\u0000` and unpaired surrogates.
    strict: bool,
    /// Sum of the magnitudes of the exponents read so far.
    added_digits: i64,
}

impl<'a> Reader<'a> {
    fn syntax_error(&self) -> Error {
        let rest = &self.text[self.offset.min(self.text.len())..];
        let detail = match rest.chars().next() {
            None => "The input string ended unexpectedly.".to_string(),
            Some(_) => format!("Unexpected input at \"{}\".", excerpt(rest)),
        };
        Error::new(ErrorKind::InvalidText, "invalid input syntax for type json").detail(detail)
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset).copied()
    }

    fn skip_whitespace(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.offset += 1;
        }
    }

    fn eat(&mut self, b: u8) -> bool {
        self.skip_whitespace();
        let found = self.peek() == Some(b);
        self.offset += usize::from(found);
        found
    }

    fn expect(&mut self, b: u8) -> Result<()> {
        if self.eat(b) { Ok(()) } else { Err(self.syntax_error()) }
    }

    fn value(&mut self, depth: usize) -> Result<Node<'a>> {
        if depth > MAX_DEPTH {
            return Err(Error::new(ErrorKind::ProgramLimit, format!("json nested deeper than {MAX_DEPTH} levels")));
        }
        self.skip_whitespace();
        match self.peek() {
            Some(b'{') => {
                self.offset += 1;
                let mut members = Vec::new();
                if self.eat(b'}') {
                    return Ok(Node::Object(members));
                }
                loop {
                    self.skip_whitespace();
                    let key = self.string()?;
                    self.expect(b':')?;
                    members.push((key, self.value(depth + 1)?));
                    if self.eat(b'}') {
                        return Ok(Node::Object(members));
                    }
                    self.expect(b',')?;
                }
            }
            Some(b'[') => {
                self.offset += 1;
                let mut items = Vec::new();
                if self.eat(b']') {
                    return Ok(Node::Array(items));
                }
                loop {
                    items.push(self.value(depth + 1)?);
                    if self.eat(b']') {
                        return Ok(Node::Array(items));
                    }
                    self.expect(b',')?;
                }
            }
            Some(b'"') => Ok(Node::Text(self.string()?)),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ => {
                for word in ["true", "false", "null"] {
                    if self.text[self.offset..].starts_with(word) {
                        self.offset += word.len();
                        return Ok(Node::Word(word));
                    }
                }
                Err(self.syntax_error())
            }
        }
    }

    fn digits(&mut self) -> Result<()> {
        let start = self.offset;
        while matches!(self.peek(), Some(b'0'..=b'9')) {
            self.offset += 1;
        }
        if self.offset == start { Err(self.syntax_error()) } else { Ok(()) }
    }

    fn number(&mut self) -> Result<Node<'a>> {
        let start = self.offset;
        self.offset += usize::from(self.peek() == Some(b'-'));
        if self.peek() == Some(b'0') {
            self.offset += 1;
        } else {
            self.digits()?;
        }
        if self.peek() == Some(b'.') {
            self.offset += 1;
            self.digits()?;
        }
        if matches!(self.peek(), Some(b'e' | b'E')) {
            self.offset += 1;
            self.offset += usize::from(matches!(self.peek(), Some(b'+' | b'-')));
            let exponent = self.offset;
            self.digits()?;
            // Larger exponents are rejected when the number is printed.
            self.added_digits += self.text[exponent..self.offset].parse::<i64>().unwrap_or(0).min(MAX_EXPONENT);
            if self.strict && self.added_digits > MAX_ADDED_DIGITS {
                return Err(Error::new(ErrorKind::ProgramLimit, "jsonb value is too large")
                    .detail(format!("Its exponents expand to more than {MAX_ADDED_DIGITS} digits."))
                    .hint("Use the type json, which stores numbers as they are written."));
            }
        }
        if self.peek().is_some_and(|b| b.is_ascii_alphanumeric()) {
            return Err(self.syntax_error());
        }
        Ok(Node::Number(&self.text[start..self.offset]))
    }

    fn string(&mut self) -> Result<String> {
        if self.peek() != Some(b'"') {
            return Err(self.syntax_error());
        }
        self.offset += 1;
        let mut out = String::new();
        loop {
            let start = self.offset;
            while self.peek().is_some_and(|b| b != b'"' && b != b'\\' && b >= 0x20) {
                self.offset += 1;
            }
            // Both ends are at ASCII bytes or the end of the text, so they are character boundaries.
            out.push_str(&self.text[start..self.offset]);
            match self.peek() {
                Some(b'"') => {
                    self.offset += 1;
                    return Ok(out);
                }
                Some(b'\\') => self.escape(&mut out)?,
                _ => return Err(self.syntax_error()),
            }
        }
    }

    fn escape(&mut self, out: &mut String) -> Result<()> {
        self.offset += 1;
        let c = self.peek().ok_or_else(|| self.syntax_error())?;
        out.push(match c {
            b'"' | b'\\' | b'/' => c as char,
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            b'u' => {
                self.offset += 1;
                let unit = self.hex()?;
                out.push(self.unicode(unit)?);
                return Ok(());
            }
            _ => return Err(self.syntax_error()),
        });
        self.offset += 1;
        Ok(())
    }

    fn hex(&mut self) -> Result<u32> {
        let digits = self.text.as_bytes().get(self.offset..self.offset + 4).ok_or_else(|| self.syntax_error())?;
        let mut unit = 0;
        for d in digits {
            unit = unit * 16 + (*d as char).to_digit(16).ok_or_else(|| self.syntax_error())?;
        }
        self.offset += 4;
        Ok(unit)
    }

    /// Decodes a `\u` escape with the code unit `unit`. A high surrogate is combined with the low surrogate in the next
    /// escape.
    fn unicode(&mut self, unit: u32) -> Result<char> {
        let code = match unit {
            0xd800..=0xdbff if self.text[self.offset..].starts_with("\\u") => {
                let before = self.offset;
                self.offset += 2;
                match self.hex()? {
                    low @ 0xdc00..=0xdfff => 0x10000 + ((unit - 0xd800) << 10) + (low - 0xdc00),
                    _ => {
                        self.offset = before;
                        unit
                    }
                }
            }
            unit => unit,
        };
        if self.strict && code == 0 {
            return Err(Error::new(ErrorKind::InvalidText, "unsupported Unicode escape sequence")
                .detail("\\u0000 cannot be converted to text."));
        }
        match char::from_u32(code) {
            Some(c) => Ok(c),
            None if self.strict => Err(self.syntax_error()),
            None => Ok(char::REPLACEMENT_CHARACTER),
        }
    }
}

fn print(node: &Node<'_>, out: &mut String) -> Result<()> {
    match node {
        Node::Word(word) => out.push_str(word),
        Node::Number(text) => print_number(text, out)?,
        Node::Text(text) => print_text(text, out),
        Node::Array(items) => {
            out.push('[');
            for (i, item) in items.iter().enumerate() {
                if i > 0 {
                    out.push_str(", ");
                }
                print(item, out)?;
            }
            out.push(']');
        }
        Node::Object(members) => {
            let mut sorted: Vec<&(String, Node<'_>)> = members.iter().collect();
            // The sort is stable, so the last of any duplicate keys stays last and is the one printed.
            sorted.sort_by(|a, b| a.0.len().cmp(&b.0.len()).then_with(|| a.0.as_bytes().cmp(b.0.as_bytes())));
            out.push('{');
            let mut first = true;
            for (i, (key, value)) in sorted.iter().enumerate() {
                if sorted.get(i + 1).is_some_and(|next| next.0 == *key) {
                    continue;
                }
                if !first {
                    out.push_str(", ");
                }
                first = false;
                print_text(key, out);
                out.push_str(": ");
                print(value, out)?;
            }
            out.push('}');
        }
    }
    Ok(())
}

pub(super) fn print_text(text: &str, out: &mut String) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if (c as u32) < 0x20 => {
                // Writing to a String cannot fail.
                let _ = write!(out, "\\u{:04x}", c as u32);
            }
            c => out.push(c),
        }
    }
    out.push('"');
}

/// Writes a number with its exponent expanded, as `numeric` does: `1.50e1` becomes `15.0`.
pub(super) fn print_number(text: &str, out: &mut String) -> Result<()> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let exponent: i64 = exponent
        .parse()
        .ok()
        .filter(|e: &i64| e.abs() <= MAX_EXPONENT)
        .ok_or_else(|| Error::new(ErrorKind::NumericOutOfRange, "value overflows numeric format"))?;
    let (negative, mantissa) = match mantissa.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, mantissa),
    };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits: String = [whole, fraction].concat();
    // The position of the decimal point relative to the first digit. String lengths always fit in an `i64`.
    let point = whole.len() as i64 + exponent;
    let scale = (fraction.len() as i64 - exponent).max(0) as usize;
    let zero = digits.bytes().all(|b| b == b'0');
    if negative && !zero {
        out.push('-');
    }
    let digit =
        |index: i64| usize::try_from(index).ok().and_then(|i| digits.as_bytes().get(i)).map_or('0', |b| *b as char);
    let whole: String = (0..point).map(digit).collect();
    let whole = whole.trim_start_matches('0');
    out.push_str(if whole.is_empty() { "0" } else { whole });
    if scale > 0 {
        out.push('.');
        out.extend((0..scale as i64).map(|i| digit(point + i)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The right-hand sides were printed by PostgreSQL 15.
    #[test]
    fn normalises_as_postgres_does() {
        for (text, expected) in [
            ("{}", "{}"),
            (" [ ] ", "[]"),
            ("{\"bb\":1,\"a\":[1,2, null],\"bb\":{\"x\":true}}", "{\"a\": [1, 2, null], \"bb\": {\"x\": true}}"),
            ("1.10", "1.10"),
            ("-0", "0"),
            ("1e2", "100"),
            ("1.5e-3", "0.0015"),
            ("1.50e1", "15.0"),
            ("12345678901234567890.5", "12345678901234567890.5"),
            ("\"a\\u0041\\n\\/\\ud83d\\ude00\"", "\"aA\\n/😀\""),
        ] {
            assert_eq!(normalise_jsonb(text).ok().as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn json_parts_preserves_original_text() -> Result<()> {
        assert_eq!(json_parts("[1.0 , {\"b\":[ ]},\"x\"]")?, JsonParts::Items(vec!["1.0", "{\"b\":[ ]}", "\"x\""]));
        let members = json_parts("{\"b\" : {\"x\":1}, \"a\\n\":null}")?;
        assert_eq!(members, JsonParts::Members(vec![("b".into(), "{\"x\":1}"), ("a\n".into(), "null")]));
        assert_eq!((json_parts("[]")?, json_parts("{ }")?), (JsonParts::Items(vec![]), JsonParts::Members(vec![])));
        assert_eq!(json_parts(" 1 ")?, JsonParts::Scalar);
        for bad in ["[1 2]", "[1,]", "{\"a\":1", "[]]", ""] {
            assert!(json_parts(bad).is_err(), "{bad}");
        }
        Ok(())
    }

    #[test]
    fn rejects_invalid_json() {
        for bad in [
            "",
            "{",
            "[1,]",
            "{\"a\"}",
            "{a:1}",
            "01",
            "1.",
            "-",
            "tru",
            "\"\u{1}\"",
            "\"\\x\"",
            "1 2",
            "nul",
            "\"\\u12\"",
            "1x",
        ] {
            assert!(check_json(bad).is_err(), "{bad}");
        }
        assert!(check_json("\"\\u0000\"").is_ok());
        assert!(normalise_jsonb("\"\\u0000\"").is_err());
        assert!(normalise_jsonb("\"\\ud800\"").is_err());
        assert_eq!(normalise_jsonb("1e99999999999").map_err(|e| e.kind()), Err(ErrorKind::NumericOutOfRange));
        let deep = "[".repeat(100_000);
        assert_eq!(check_json(&deep).map_err(|e| e.kind()), Err(ErrorKind::ProgramLimit));
    }

    #[test]
    fn expansion_of_exponents_is_bounded() {
        for number in ["1e1000", "1e-1000"] {
            let many = format!("[{}]", vec![number; 40_000].join(","));
            assert_eq!(normalise_jsonb(&many).map_err(|e| e.kind()), Err(ErrorKind::ProgramLimit));
            assert!(check_json(&many).is_ok());
            assert!(normalise_jsonb(number).is_ok());
        }
    }

    proptest! {
        #[test]
        fn normalising_twice_changes_nothing(text in "[\\[\\]{}:,\"a-c0-9.eE+\\- \\\\untrflsu]{0,40}") {
            if let Ok(once) = normalise_jsonb(&text) {
                prop_assert_eq!(normalise_jsonb(&once).ok(), Some(once));
            }
        }

        #[test]
        fn parsing_never_panics(text in ".{0,60}") {
            let _ = (check_json(&text), normalise_jsonb(&text));
        }
    }
}
