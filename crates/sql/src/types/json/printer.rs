//! The text format of `jsonb`, on one line or indented.

use std::borrow::Cow;
use std::fmt;

use super::{Jsonb, encode_text, write_quoted};
use crate::stack::grow;
use atoll_model::text::json::{INDENT, write_container};
use atoll_model::{Result, check_value_size};

/// Returns the text of `jsonb_pretty`.
///
/// # Errors
/// 54000 if it is too large.
pub(crate) fn pretty(value: &Jsonb) -> Result<String> {
    check_value_size(value.text_size().saturating_add(line_breaks_size(value, 0)))?;
    let mut out = String::new();
    write_value(value, Some(0), &mut out);
    Ok(out)
}

/// Returns the size of the line breaks and the indentation within a value whose own line is indented by `indent`.
fn line_breaks_size(value: &Jsonb, indent: usize) -> usize {
    let add_line = |size: usize, child: &Jsonb| {
        size.saturating_add(1 + indent + INDENT).saturating_add(line_breaks_size(child, indent + INDENT))
    };
    match value {
        Jsonb::Array(elements) => grow(|| elements.iter().fold(1 + indent, add_line)),
        Jsonb::Object(members) => grow(|| members.iter().map(|member| &member.1).fold(1 + indent, add_line)),
        _ => 0,
    }
}

/// `indent` is the indentation of the current line, or `None` to write no line breaks.
fn write_value(value: &Jsonb, indent: Option<usize>, out: &mut String) {
    if let (Some(text), None) = (value.kept_text(), indent) {
        out.push_str(text);
        return;
    }
    match value {
        Jsonb::Null => out.push_str("null"),
        Jsonb::Bool(true) => out.push_str("true"),
        Jsonb::Bool(false) => out.push_str("false"),
        Jsonb::Number(number) => number.write(out),
        Jsonb::String(text) => write_quoted(text, out),
        Jsonb::Array(elements) => {
            let items = elements.iter().map(|element| (None, element));
            grow(|| write_container(['[', ']'], items, write_value, indent, out));
        }
        Jsonb::Object(members) => {
            let items = members.iter().map(|(key, value)| (Some(&**key), value));
            grow(|| write_container(['{', '}'], items, write_value, indent, out));
        }
    }
}

impl Jsonb {
    /// Writes the text format.
    pub fn write(&self, out: &mut String) {
        write_value(self, None, out);
    }

    /// Appends the binary format.
    pub fn encode(&self, out: &mut Vec<u8>) {
        encode_text(out, |text| self.write(text));
    }

    /// Returns the contents of a string, or the text format of any other value.
    pub(crate) fn unquoted(&self) -> Cow<'_, str> {
        self.as_str().map_or_else(|| Cow::Owned(self.to_string()), Cow::Borrowed)
    }
}

/// Writes the text format.
impl fmt::Display for Jsonb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        self.write(&mut text);
        f.write_str(&text)
    }
}

impl fmt::Debug for Jsonb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
