//! Escape sequences in `E'…'`, `U&'…'` and `U&"…"`.
//!
//! Invariant: a decoded value is valid UTF-8 without zero bytes.

use super::string::{Quoting, continuation, unterminated};
use super::token::error_near;
use crate::syntax::tree::Position;
use atoll_model::{Error, ErrorKind, Result};
use std::ops::RangeInclusive;

const HIGH_SURROGATES: RangeInclusive<u32> = 0xD800..=0xDBFF;
const LOW_SURROGATES: RangeInclusive<u32> = 0xDC00..=0xDFFF;
const CODE_POINTS: RangeInclusive<u32> = 1..=0x10_FFFF;

const INVALID_ESCAPE: &str = "invalid Unicode escape";
const INVALID_PAIR: &str = "invalid Unicode surrogate pair";
const INVALID_VALUE: &str = "invalid Unicode escape value";

/// Reads the `E'…'` token at `start`. Returns its value and its end.
pub(super) fn backslash_string(text: &str, start: usize) -> Result<(String, usize)> {
    let bytes = text.as_bytes();
    let mut value = Vec::new();
    let mut offset = start + 2;
    loop {
        match &bytes[offset..] {
            [] | [b'\\'] => return Err(unterminated(text, start, Quoting::String)),
            [b'\'', b'\'', ..] => {
                value.push(b'\'');
                offset += 2;
            }
            [b'\'', ..] => match continuation(bytes, offset + 1) {
                Some(next) => offset = next,
                None => return Ok((validate(&value)?, offset + 1)),
            },
            [b'\\', b'u' | b'U', ..] => {
                let (character, end) = backslash_character(text, offset)?;
                value.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                offset = end;
            }
            [b'\\', escaped, ..] => {
                let (byte, length) = backslash_byte(*escaped, &bytes[offset + 1..]);
                value.push(byte);
                offset += 1 + length;
            }
            [byte, ..] => {
                value.push(*byte);
                offset += 1;
            }
        }
    }
}

/// Decodes the `sequence` after a backslash, which starts with `first`. Returns the byte and the sequence's length.
fn backslash_byte(first: u8, sequence: &[u8]) -> (u8, usize) {
    match sequence {
        [b'0'..=b'7', ..] => {
            let (value, length) = digits(sequence, 8, 3);
            // PostgreSQL drops the ninth bit.
            (value as u8, length)
        }
        [b'x', digit, ..] if digit.is_ascii_hexdigit() => {
            let (value, length) = digits(&sequence[1..], 16, 2);
            (value as u8, length + 1)
        }
        [b'b', ..] => (0x08, 1),
        [b'f', ..] => (0x0C, 1),
        [b'n', ..] => (b'\n', 1),
        [b'r', ..] => (b'\r', 1),
        [b't', ..] => (b'\t', 1),
        _ => (first, 1),
    }
}

/// Decodes the `\u` or `\U` escape at `start`, or the surrogate pair that begins there. Returns its end too.
fn backslash_character(text: &str, start: usize) -> Result<(char, usize)> {
    let (code, end) = backslash_code(text, start)?;
    if !HIGH_SURROGATES.contains(&code) {
        let message = if LOW_SURROGATES.contains(&code) { INVALID_PAIR } else { INVALID_VALUE };
        let character = char::from_u32(code).filter(|character| *character != '\0');
        return character.map(|character| (character, end)).ok_or_else(|| error_near(message, text, start..end));
    }
    if !matches!(&text.as_bytes()[end..], [b'\\', b'u' | b'U', ..]) {
        let length = text[end..].chars().next().map_or(0, char::len_utf8);
        return Err(error_near(INVALID_PAIR, text, end..end + length));
    }
    let (low, pair_end) = backslash_code(text, end)?;
    let character = surrogate_pair(code, low).ok_or_else(|| error_near(INVALID_PAIR, text, end..pair_end))?;
    Ok((character, pair_end))
}

/// Reads the number in the `\uXXXX` or `\UXXXXXXXX` at `start`. Returns its end too.
fn backslash_code(text: &str, start: usize) -> Result<(u32, usize)> {
    let bytes = text.as_bytes();
    let required = if bytes[start + 1] == b'u' { 4 } else { 8 };
    let (code, length) = digits(&bytes[start + 2..], 16, required);
    if length < required {
        return Err(error_at(ErrorKind::InvalidEscapeSequence, INVALID_ESCAPE, text, start)
            .hint(r"Unicode escapes must be \uXXXX or \UXXXXXXXX."));
    }
    Ok((code, start + 2 + length))
}

/// Decodes the `body` of a `U&` token, which starts at `body_start` in `text`.
pub(super) fn unicode_escapes(body: &str, escape: char, text: &str, body_start: usize) -> Result<String> {
    let error = |message: &'static str, rest: &str| {
        error_at(ErrorKind::Syntax, message, text, body_start + body.len() - rest.len())
    };
    let mut value = String::with_capacity(body.len());
    let mut high_surrogate = None;
    let mut rest = body;
    while let Some(first) = rest.chars().next() {
        let after = &rest[first.len_utf8()..];
        let (code, remainder) = if first != escape {
            (u32::from(first), after)
        } else if let Some(remainder) = after.strip_prefix(escape) {
            (u32::from(escape), remainder)
        } else {
            let (hexadecimal, required) = after.strip_prefix('+').map_or((after, 4), |long| (long, 6));
            let (code, length) = digits(hexadecimal.as_bytes(), 16, required);
            if length < required {
                return Err(error(INVALID_ESCAPE, rest).hint(r"Unicode escapes must be \XXXX or \+XXXXXX."));
            }
            (code, &hexadecimal[length..])
        };
        if !CODE_POINTS.contains(&code) {
            return Err(error(INVALID_VALUE, rest));
        }
        match high_surrogate.take() {
            Some(high) => value.push(surrogate_pair(high, code).ok_or_else(|| error(INVALID_PAIR, rest))?),
            None if HIGH_SURROGATES.contains(&code) => high_surrogate = Some(code),
            None => value.push(char::from_u32(code).ok_or_else(|| error(INVALID_PAIR, rest))?),
        }
        rest = remainder;
    }
    if high_surrogate.is_some() { Err(error(INVALID_PAIR, rest)) } else { Ok(value) }
}

/// Reads at most `limit` digits, which must fit into 32 bits. Returns their value and their count.
fn digits(bytes: &[u8], radix: u32, limit: usize) -> (u32, usize) {
    let digits = bytes.iter().take(limit).map_while(|byte| char::from(*byte).to_digit(radix));
    digits.fold((0, 0), |(value, count), digit| (value * radix + digit, count + 1))
}

fn surrogate_pair(high: u32, low: u32) -> Option<char> {
    let code = 0x1_0000 + ((high & 0x3FF) << 10) + (low & 0x3FF);
    char::from_u32(code).filter(|_| LOW_SURROGATES.contains(&low))
}

/// Checks the bytes that octal and hexadecimal escapes have produced.
fn validate(bytes: &[u8]) -> Result<String> {
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let rest = &bytes[valid.find('\0').unwrap_or(valid.len())..];
    let length = match rest.first() {
        None => return Ok(valid.to_owned()),
        Some(0xC0..=0xDF) => 2,
        Some(0xE0..=0xEF) => 3,
        Some(0xF0..=0xF7) => 4,
        Some(_) => 1,
    };
    Err(invalid_encoding(&rest[..rest.len().min(length)]))
}

/// Returns the error for the bytes of an invalid character.
pub(super) fn invalid_encoding(bytes: &[u8]) -> Error {
    let bytes: Vec<String> = bytes.iter().map(|byte| format!("0x{byte:02x}")).collect();
    Error::new(ErrorKind::InvalidEncoding, format!("invalid byte sequence for encoding \"UTF8\": {}", bytes.join(" ")))
}

fn error_at(kind: ErrorKind, message: &'static str, text: &str, offset: usize) -> Error {
    Error::new(kind, message).position(Position(offset as u32).in_characters(text))
}
