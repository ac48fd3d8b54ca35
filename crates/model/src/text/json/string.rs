//! Quoting and unquoting of JSON strings.
//!
//! Invariant: a decoded string never contains U+0000, because `text` cannot.

use crate::{Error, ErrorKind, Result};
use std::borrow::Cow;
use std::fmt::Write;

/// Returns the two-character escape sequence of a byte, if it has one.
fn short_escape(byte: u8) -> Option<&'static str> {
    match byte {
        b'"' => Some("\\\""),
        b'\\' => Some("\\\\"),
        0x08 => Some("\\b"),
        0x0c => Some("\\f"),
        b'\n' => Some("\\n"),
        b'\r' => Some("\\r"),
        b'\t' => Some("\\t"),
        _ => None,
    }
}

fn needs_escape(byte: u8) -> bool {
    byte < b' ' || byte == b'"' || byte == b'\\'
}

/// Writes `text` as a JSON string.
pub fn write_quoted(text: &str, out: &mut String) {
    out.push('"');
    let mut rest = text;
    while let Some(position) = rest.bytes().position(needs_escape) {
        out.push_str(&rest[..position]);
        let byte = rest.as_bytes()[position];
        match short_escape(byte) {
            Some(escape) => out.push_str(escape),
            None => _ = write!(out, "\\u{byte:04x}"),
        }
        rest = &rest[position + 1..];
    }
    out.push_str(rest);
    out.push('"');
}

/// Returns the number of bytes that [`write_quoted`] writes.
pub fn quoted_size(text: &str) -> usize {
    let escaped = text.bytes().filter(|byte| needs_escape(*byte));
    text.len() + 2 + escaped.map(|byte| if short_escape(byte).is_some() { 1 } else { 5 }).sum::<usize>()
}

/// Decodes a string token, including its quotes, that the lexer has accepted.
///
/// # Errors
/// 22P02 for an unpaired surrogate, 22P05 for `\u0000`.
pub(super) fn unquote(token: &str) -> Result<Cow<'_, str>> {
    let mut rest = &token[1..token.len() - 1];
    if !rest.contains('\\') {
        return Ok(Cow::Borrowed(rest));
    }
    let mut out = String::with_capacity(rest.len());
    while let Some(position) = rest.find('\\') {
        out.push_str(&rest[..position]);
        rest = &rest[position..];
        if rest.starts_with("\\u") {
            decode_code_points(std::iter::from_fn(|| take_code_unit(&mut rest)), "json", &mut out)?;
        } else {
            out.push(unescape(char::from(rest.as_bytes()[1])));
            rest = &rest[2..];
        }
    }
    out.push_str(rest);
    Ok(Cow::Owned(out))
}

/// Removes a leading `\uXXXX` from `rest` and returns its value.
fn take_code_unit(rest: &mut &str) -> Option<u32> {
    let (digits, tail) = rest.strip_prefix("\\u")?.split_at_checked(4)?;
    *rest = tail;
    u32::from_str_radix(digits, 16).ok()
}

/// Returns the character that a backslash followed by `letter` stands for.
pub fn unescape(letter: char) -> char {
    match letter {
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        other => other,
    }
}

/// Appends the characters of adjacent Unicode escapes, and combines surrogate pairs.
///
/// # Errors
/// 22P02 for an unpaired surrogate, 22P05 for zero, 42601 above U+10FFFF.
pub fn decode_code_points(codes: impl IntoIterator<Item = u32>, type_name: &str, out: &mut String) -> Result<()> {
    let invalid = |detail: &str| {
        Error::new(ErrorKind::InvalidText, format!("invalid input syntax for type {type_name}")).detail(detail)
    };
    let unpaired = || invalid("Unicode low surrogate must follow a high surrogate.");
    let mut codes = codes.into_iter();
    while let Some(first) = codes.next() {
        let code = match first {
            0 => {
                return Err(Error::new(ErrorKind::UntranslatableCharacter, "unsupported Unicode escape sequence")
                    .detail("\\u0000 cannot be converted to text."));
            }
            0xd800..=0xdbff => match codes.next() {
                Some(low @ 0xdc00..=0xdfff) => 0x10000 + ((first & 0x3ff) << 10) + (low & 0x3ff),
                Some(0xd800..=0xdbff) => {
                    return Err(invalid("Unicode high surrogate must not follow a high surrogate."));
                }
                _ => return Err(unpaired()),
            },
            0xdc00..=0xdfff => return Err(unpaired()),
            _ => first,
        };
        out.push(char::from_u32(code).ok_or_else(|| Error::new(ErrorKind::Syntax, "invalid Unicode code point"))?);
    }
    Ok(())
}
