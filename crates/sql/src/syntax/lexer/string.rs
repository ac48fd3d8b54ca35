//! Quoted text in which a backslash has no special meaning.
//!
//! Invariant: the value borrows from the text unless it has doubled quotes or several parts.

use atoll_model::{Error, Result};
use std::borrow::Cow;

use super::token::error_near;

/// The kind of quoted text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Quoting {
    String,
    Identifier,
    Binary,
    Hexadecimal,
}

/// Reads the token at `start`, whose opening quote follows `prefix` bytes. Returns its value and its end.
pub(super) fn quoted(text: &str, start: usize, prefix: usize, quoting: Quoting) -> Result<(Cow<'_, str>, usize)> {
    let bytes = text.as_bytes();
    let quote = bytes[start + prefix];
    let mut value = Cow::Borrowed("");
    let mut offset = start + prefix + 1;
    loop {
        let length = memchr::memchr(quote, &bytes[offset..]).ok_or_else(|| unterminated(text, start, quoting))?;
        let close = offset + length;
        value += &text[offset..close];
        if matches!(quoting, Quoting::String | Quoting::Identifier) && bytes.get(close + 1) == Some(&quote) {
            value.to_mut().push(char::from(quote));
            offset = close + 2;
        } else if quoting == Quoting::Identifier {
            if value.is_empty() {
                return Err(error_near("zero-length delimited identifier", text, start..close + 1));
            }
            return Ok((value, close + 1));
        } else if let Some(next) = continuation(bytes, close + 1) {
            offset = next;
        } else {
            return Ok((value, close + 1));
        }
    }
}

/// Returns the offset at which a string continues after the closing quote before `offset`. Two strings form one
/// constant if only white space with a line break, and `--` comments, separate them.
pub(super) fn continuation(bytes: &[u8], mut offset: usize) -> Option<usize> {
    let mut has_line_break = false;
    loop {
        match &bytes[offset..] {
            [b'\n' | b'\r', ..] => {
                has_line_break = true;
                offset += 1;
            }
            [first, ..] if first.is_ascii_whitespace() => offset += 1,
            [b'-', b'-', ..] => offset += memchr::memchr2(b'\n', b'\r', &bytes[offset..])?,
            [b'\'', ..] if has_line_break => return Some(offset + 1),
            _ => return None,
        }
    }
}

/// Returns the error for quoted text that starts at `start` and is never closed.
pub(super) fn unterminated(text: &str, start: usize, quoting: Quoting) -> Error {
    let message = match quoting {
        Quoting::String => "unterminated quoted string",
        Quoting::Identifier => "unterminated quoted identifier",
        Quoting::Binary => "unterminated bit string literal",
        Quoting::Hexadecimal => "unterminated hexadecimal string literal",
    };
    error_near(message, text, start..text.len())
}
