//! The backslash escapes of advanced syntax, and the cursor from which all parts of a pattern are read.
//!
//! Invariant: an ASCII letter after a backslash is a known escape or an error. Any other non-digit stands for itself.

use super::error::{PatternError, PatternResult};
use super::tree::Assertion;
use crate::functions::string::ctype::Class;

const MAX_CODE: u32 = 0x7FFF_FFFE;
const MAX_DIGITS: usize = 255;

/// The unread part of a pattern.
#[derive(Clone, Copy)]
pub(super) struct Cursor<'a> {
    pub(super) rest: &'a str,
}

impl Cursor<'_> {
    pub(super) fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    pub(super) fn advance(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    /// Skips `prefix` if it comes next.
    pub(super) fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    /// Reads a digit if one comes next.
    pub(super) fn digit(&mut self, radix: u32) -> Option<u32> {
        let digit = self.peek()?.to_digit(radix)?;
        self.advance();
        Some(digit)
    }

    /// Skips everything up to and including the next `end`, or else the whole rest.
    pub(super) fn skip_past(&mut self, end: char) {
        self.rest = self.rest.split_once(end).map_or("", |(_, rest)| rest);
    }
}

/// The meaning of an escape.
pub(super) enum Escape {
    Code(u32),
    Class { class: Class, negated: bool },
    Assertion(Assertion),
    Reference(usize),
}

/// Reads the escape that follows a backslash. `capture_count` is the number of groups opened so far.
pub(super) fn read(cursor: &mut Cursor<'_>, capture_count: usize) -> PatternResult<Escape> {
    if cursor.peek().is_some_and(|c| c.is_ascii_digit()) {
        return read_numeric(cursor, capture_count);
    }
    let c = cursor.advance().ok_or(PatternError::Escape)?;
    Ok(match c {
        'a' => Escape::Code(0x07),
        'b' => Escape::Code(0x08),
        'B' => Escape::Code(u32::from('\\')),
        'c' => Escape::Code(u32::from(cursor.advance().ok_or(PatternError::Escape)?) & 0x1F),
        'e' => Escape::Code(0x1B),
        'f' => Escape::Code(0x0C),
        'n' => Escape::Code(0x0A),
        'r' => Escape::Code(0x0D),
        't' => Escape::Code(0x09),
        'v' => Escape::Code(0x0B),
        'u' => read_hexadecimal(cursor, 4, 4)?,
        'U' => read_hexadecimal(cursor, 8, 8)?,
        'x' => read_hexadecimal(cursor, 1, MAX_DIGITS)?,
        'd' | 'D' => Escape::Class { class: Class::Digit, negated: c == 'D' },
        's' | 'S' => Escape::Class { class: Class::Space, negated: c == 'S' },
        'w' | 'W' => Escape::Class { class: Class::Word, negated: c == 'W' },
        'A' => Escape::Assertion(Assertion::TextStart),
        'Z' => Escape::Assertion(Assertion::TextEnd),
        'm' => Escape::Assertion(Assertion::WordStart),
        'M' => Escape::Assertion(Assertion::WordEnd),
        'y' => Escape::Assertion(Assertion::WordBoundary),
        'Y' => Escape::Assertion(Assertion::NotWordBoundary),
        _ if c.is_ascii_alphabetic() => return Err(PatternError::Escape),
        _ => Escape::Code(u32::from(c)),
    })
}

/// Reads at most `max_digits` digits, and returns their value and their number. The value wraps, as in PostgreSQL.
fn read_digits(cursor: &mut Cursor<'_>, radix: u32, max_digits: usize) -> (u32, usize) {
    let digits = std::iter::from_fn(|| cursor.digit(radix)).take(max_digits);
    digits.fold((0_u32, 0), |(value, count), digit| (value.wrapping_mul(radix).wrapping_add(digit), count + 1))
}

fn read_hexadecimal(cursor: &mut Cursor<'_>, min_digits: usize, max_digits: usize) -> PatternResult<Escape> {
    let (code, digits) = read_digits(cursor, 16, max_digits);
    if digits >= min_digits && code <= MAX_CODE { Ok(Escape::Code(code)) } else { Err(PatternError::Escape) }
}

/// A number is a back reference if it has one digit or names a group. Otherwise, or after a leading 0, it is octal.
fn read_numeric(cursor: &mut Cursor<'_>, capture_count: usize) -> PatternResult<Escape> {
    let mut after = *cursor;
    let (number, digits) = read_digits(&mut after, 10, MAX_DIGITS);
    let number = number as usize;
    if cursor.peek() != Some('0') && (digits == 1 || (1..=capture_count).contains(&number)) {
        *cursor = after;
        return Ok(Escape::Reference(number));
    }
    // An octal escape is at most \377.
    let max_digits = if matches!(cursor.peek(), Some('0'..='3')) { 3 } else { 2 };
    match read_digits(cursor, 8, max_digits) {
        (_, 0) => Err(PatternError::Escape),
        (code, _) => Ok(Escape::Code(code)),
    }
}
