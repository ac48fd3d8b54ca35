//! The syntax of JSON.
//!
//! Invariant: no parsed document has more than [`MAX_DEPTH`] levels of arrays and objects.

mod document;
mod kind;
mod lexer;
mod string;

pub use document::{Document, Escapes, Node, validate};
pub use kind::{Kind, MAX_DEPTH, check_depth, too_deep};
pub use string::{decode_code_points, quoted_size, unescape, write_quoted};

use crate::Result;

/// The number of spaces by which [`write_container`] indents each level.
pub const INDENT: usize = 4;

/// Writes an array or object in the text format of `jsonb`. The items of an object have keys. `indent` is the
/// indentation of the current line, or `None` to write no line breaks.
#[inline]
pub fn write_container<'a, T>(
    [open, close]: [char; 2],
    items: impl Iterator<Item = (Option<&'a str>, T)>,
    write_value: impl Fn(T, Option<usize>, &mut String),
    indent: Option<usize>,
    out: &mut String,
) {
    let break_line = |indent: Option<usize>, out: &mut String| {
        if let Some(indent) = indent {
            out.push('\n');
            out.extend(std::iter::repeat_n(' ', indent));
        }
    };
    let inner = indent.map(|indent| indent + INDENT);
    out.push(open);
    for (position, (key, value)) in items.enumerate() {
        if position > 0 {
            out.push_str(if indent.is_some() { "," } else { ", " });
        }
        break_line(inner, out);
        if let Some(key) = key {
            write_quoted(key, out);
            out.push_str(": ");
        }
        write_value(value, inner, out);
    }
    break_line(indent, out);
    out.push(close);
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
    let document = Document::parse(text, Escapes::Any)?;
    let root = document.root();
    // A key that `text` cannot represent keeps its quotes and escapes.
    let name = |key: Node<'_>| key.unquoted().map_or_else(|_| key.text().to_owned(), String::from);
    Ok(match root.kind() {
        Kind::Array => JsonParts::Items(root.children().map(|item| &text[item.range()]).collect()),
        Kind::Object => {
            JsonParts::Members(root.members().map(|(key, value)| (name(key), &text[value.range()])).collect())
        }
        _ => JsonParts::Scalar,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;
    use crate::text::{check_json, normalise_jsonb};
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
        assert_eq!(check_json(&deep).map_err(|e| e.kind()), Err(ErrorKind::StatementTooComplex));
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
