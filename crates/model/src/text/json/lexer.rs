//! Splits JSON text into tokens.
//!
//! Invariant: a token is a non-empty slice of the text on character boundaries. Its first byte determines its kind.

use crate::output::excerpt;
use crate::{Error, ErrorKind, Result};

/// Returns the error for malformed JSON.
pub(super) fn invalid_json(detail: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidText, "invalid input syntax for type json").detail(detail)
}

fn invalid_token(token: &str) -> Error {
    invalid_json(format!("Token \"{}\" is invalid.", excerpt(token)))
}

/// Returns true for the characters that may separate tokens.
pub(super) fn is_whitespace(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

/// Returns the token at the start of `text`, or an empty string if `text` is empty.
///
/// # Errors
/// 22P02 if the token is malformed.
pub(super) fn first_token(text: &str) -> Result<&str> {
    match text.as_bytes().first() {
        None => Ok(""),
        Some(b'{' | b'}' | b'[' | b']' | b',' | b':') => Ok(&text[..1]),
        Some(b'"') => string(text),
        Some(b'-' | b'0'..=b'9') => number(text),
        Some(_) => match &text[..word_length(text).max(1)] {
            keyword @ ("true" | "false" | "null") => Ok(keyword),
            other => Err(invalid_token(other)),
        },
    }
}

/// Returns the length of the leading letters and digits, which an error message shows as one token.
fn word_length(text: &str) -> usize {
    text.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_' || !byte.is_ascii()).count()
}

fn number(text: &str) -> Result<&str> {
    let bytes = text.as_bytes();
    let digits = |start: usize| bytes[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let mut end = usize::from(bytes[0] == b'-');
    let integer = if bytes.get(end) == Some(&b'0') { 1 } else { digits(end) };
    let mut valid = integer > 0;
    end += integer;
    if bytes.get(end) == Some(&b'.') {
        let fraction = digits(end + 1);
        valid &= fraction > 0;
        end += 1 + fraction;
    }
    if matches!(bytes.get(end), Some(b'e' | b'E')) {
        end += 1 + usize::from(matches!(bytes.get(end + 1), Some(b'+' | b'-')));
        let exponent = digits(end);
        valid &= exponent > 0;
        end += exponent;
    }
    let junk = word_length(&text[end..]);
    if valid && junk == 0 { Ok(&text[..end]) } else { Err(invalid_token(&text[..end + junk])) }
}

fn string(text: &str) -> Result<&str> {
    let bytes = text.as_bytes();
    let mut position = 1;
    while let Some(&byte) = bytes.get(position) {
        match byte {
            b'"' => return Ok(&text[..=position]),
            b'\\' => position += 1 + escape_length(&text[position + 1..])?,
            0..=0x1f => return Err(invalid_json(format!("Character with value 0x{byte:02x} must be escaped."))),
            _ => position += 1,
        }
    }
    Err(invalid_token(text))
}

/// Checks the text after a backslash and returns the length of the escape. The caller reports a premature end.
fn escape_length(text: &str) -> Result<usize> {
    match text.chars().next() {
        None | Some('"' | '\\' | '/' | 'b' | 'f' | 'n' | 'r' | 't') => Ok(1),
        Some('u') if text.bytes().skip(1).take(4).all(|byte| byte.is_ascii_hexdigit()) => Ok(5),
        Some('u') => Err(invalid_json("\"\\u\" must be followed by four hexadecimal digits.")),
        Some(other) => Err(invalid_json(format!("Escape sequence \"\\{other}\" is invalid."))),
    }
}
