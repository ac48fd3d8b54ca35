//! Splits date, time and interval input into tokens.
//!
//! Invariant: a token is not empty, and consists of ASCII characters without upper-case letters or white space.

use super::{InputError, InputResult, Keyword, require};
use crate::datetime::{is_space, split_digits, split_while};
use std::borrow::Cow;

const MAX_TOKENS: usize = 25;

/// The shape of a token. Its meaning depends on the other tokens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TokenKind {
    /// Digits with at most one decimal point.
    Number,
    /// Digits and colons.
    Time,
    /// Parts joined by punctuation, such as a date or a zone name.
    Compound,
    /// A sign and digits, such as a zone offset or a field of an interval.
    Signed,
    /// Letters with an optional sign.
    Word,
}

#[derive(Debug)]
pub(super) struct Token<'a> {
    pub(super) kind: TokenKind,
    pub(super) text: Cow<'a, str>,
}

/// Splits `text`. The tokens and one separator for each may have at most `capacity` bytes.
pub(super) fn tokenize(text: &str, capacity: usize) -> InputResult<Vec<Token<'_>>> {
    tokenize_at_most(text, capacity, MAX_TOKENS)
}

/// Like [`tokenize`], with another limit on the number of tokens than PostgreSQL's.
pub(super) fn tokenize_at_most(text: &str, capacity: usize, max_tokens: usize) -> InputResult<Vec<Token<'_>>> {
    let mut tokens = Vec::new();
    let mut used = 0;
    let mut rest = text.trim_start_matches(is_ignored);
    while !rest.is_empty() {
        let (kind, after) = scan(rest)?;
        let source = &rest[..rest.len() - after.len()];
        let text = if source.contains(|c: char| c.is_ascii_uppercase() || is_space(c)) {
            Cow::Owned(source.chars().filter(|c| !is_space(*c)).map(|c| c.to_ascii_lowercase()).collect::<String>())
        } else {
            Cow::Borrowed(source)
        };
        used += text.len() + 1;
        require(tokens.len() < max_tokens && used <= capacity)?;
        tokens.push(Token { kind, text });
        rest = after.trim_start_matches(is_ignored);
    }
    Ok(tokens)
}

/// Returns true for the characters that only separate tokens.
fn is_ignored(c: char) -> bool {
    is_space(c) || (c.is_ascii_punctuation() && !matches!(c, '+' | '-' | '.'))
}

/// Returns the kind of the first token, and the text after it.
fn scan(text: &str) -> InputResult<(TokenKind, &str)> {
    match text.as_bytes().first() {
        Some(b'0'..=b'9') => Ok(scan_digits(text)),
        Some(b'.') => Ok((TokenKind::Number, split_digits(&text[1..]).1)),
        Some(b'a'..=b'z' | b'A'..=b'Z') => Ok(scan_letters(text)),
        Some(b'+' | b'-') => scan_after_sign(text[1..].trim_start_matches(is_space)),
        _ => Err(InputError::Syntax),
    }
}

fn scan_digits(text: &str) -> (TokenKind, &str) {
    let rest = split_digits(text).1;
    let separator = match rest.chars().next() {
        Some(':') => return (TokenKind::Time, rest.trim_start_matches(|c: char| matches!(c, '0'..='9' | ':' | '.'))),
        Some(separator @ ('-' | '/' | '.')) => separator,
        _ => return (TokenKind::Number, rest),
    };
    let (digits, rest) = split_digits(&rest[1..]);
    if digits.is_empty() {
        (TokenKind::Compound, rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == separator))
    } else if rest.starts_with(separator) {
        (TokenKind::Compound, rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == separator))
    } else if separator == '.' {
        (TokenKind::Number, rest)
    } else {
        (TokenKind::Compound, rest)
    }
}

fn scan_letters(text: &str) -> (TokenKind, &str) {
    let (word, rest) = split_while(text, |c| c.is_ascii_alphabetic());
    let is_compound = match rest.chars().next() {
        Some('-' | '/' | '.') => true,
        // This distinguishes a POSIX zone such as `EST5EDT` from a keyword before a number, as in `T0405`.
        Some('+' | '0'..='9') => Keyword::parse(&word.to_ascii_lowercase()).is_none(),
        _ => false,
    };
    if is_compound {
        (TokenKind::Compound, rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "+-/_.:".contains(c)))
    } else {
        (TokenKind::Word, rest)
    }
}

fn scan_after_sign(text: &str) -> InputResult<(TokenKind, &str)> {
    match text.chars().next() {
        Some('0'..='9') => {
            Ok((TokenKind::Signed, text.trim_start_matches(|c: char| matches!(c, '0'..='9' | ':' | '.' | '-'))))
        }
        Some('a'..='z' | 'A'..='Z') => {
            Ok((TokenKind::Word, text.trim_start_matches(|c: char| c.is_ascii_alphabetic())))
        }
        _ => Err(InputError::Syntax),
    }
}
