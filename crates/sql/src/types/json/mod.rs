//! The types `json`, `jsonb` and `jsonpath`.
//!
//! Invariant: no parsed document and no [`Jsonb`] has more than [`MAX_DEPTH`] levels of arrays and objects.

mod cursor;
pub(crate) mod edit;
mod jsonb;
pub(crate) mod order;
pub(crate) mod path;
mod printer;

pub(crate) use atoll_model::text::json::{Document, Escapes, Kind, Node, quoted_size, write_quoted};
pub use atoll_model::text::json::{MAX_DEPTH, validate};
pub(crate) use cursor::Cursor;

pub use jsonb::{Container, Jsonb, Member};
pub use path::JsonPath;
pub(crate) use printer::pretty;

use atoll_model::text::json::{check_depth, too_deep};
use atoll_model::{Error, ErrorKind, Result};

/// The first byte of the binary formats of `jsonb` and `jsonpath`. The text format follows it.
const FORMAT_VERSION: u8 = 1;

/// Why reading the binary form of a [`Jsonb`] cannot fail.
const INTACT: &str = "a value builds its own offset tables";

/// Reads a path element as an array index. As in PostgreSQL, whitespace may precede the number but not follow it.
pub(crate) fn parse_index(step: &str) -> Option<i32> {
    step.trim_start_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r']).parse().ok()
}

/// Returns the position of an array element, or `None` if it is out of range. A negative index counts from the end.
pub(crate) fn resolve_index(index: i32, length: usize) -> Option<usize> {
    let distance = index.unsigned_abs() as usize;
    if index < 0 { length.checked_sub(distance) } else { (distance < length).then_some(distance) }
}

/// Returns the text in the binary format of `jsonb` or `jsonpath`.
fn decode_text<'a>(bytes: &'a [u8], type_name: &str) -> Result<&'a str> {
    match bytes.split_first() {
        Some((&FORMAT_VERSION, text)) => std::str::from_utf8(text)
            .ok()
            .filter(|text| !text.contains('\0'))
            .ok_or_else(|| Error::new(ErrorKind::InvalidEncoding, "invalid byte sequence for encoding \"UTF8\"")),
        Some((version, _)) => {
            Err(Error::new(ErrorKind::InvalidBinary, format!("unsupported {type_name} version number {version}")))
        }
        None => Err(Error::new(ErrorKind::InvalidBinary, "insufficient data left in message")),
    }
}

/// Appends the binary format of the `jsonb` or `jsonpath` value whose text `write` produces.
fn encode_text(out: &mut Vec<u8>, write: impl FnOnce(&mut String)) {
    let mut text = String::new();
    write(&mut text);
    out.push(FORMAT_VERSION);
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
pub(crate) mod tests;
