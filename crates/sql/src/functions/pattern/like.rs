//! LIKE and ILIKE. Patterns use the backslash as their escape character, and `like_escape` converts to that form.
//!
//! Invariant: only the last `%` is ever retried, so the time is at most the product of the two lengths.

use super::interrupt::InterruptTimer;
use crate::functions::Environment;
use crate::functions::kernel::Kernel;
use crate::functions::registry::{Registry, scalar_functions};
use crate::functions::string::ctype::Locale;
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result, check_value_size};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "textlike" | "namelike" (text: &str, pattern: &str) => like(text, pattern, call.environment)?;
        "textnlike" | "namenlike" (text: &str, pattern: &str) => !like(text, pattern, call.environment)?;
        "texticlike" (text: &str, pattern: &str) => ilike(text, pattern, Locale::Unicode, call.environment)?;
        "texticnlike" (text: &str, pattern: &str) => !ilike(text, pattern, Locale::Unicode, call.environment)?;
        "nameiclike" (name: &str, pattern: &str) => ilike(name, pattern, Locale::Ascii, call.environment)?;
        "nameicnlike" (name: &str, pattern: &str) => !ilike(name, pattern, Locale::Ascii, call.environment)?;
        "bytealike" (bytes: &[u8], pattern: &[u8]) => is_match(bytes, pattern, Unit::Byte, call.environment)?;
        "byteanlike" (bytes: &[u8], pattern: &[u8]) => !is_match(bytes, pattern, Unit::Byte, call.environment)?;
        "like_escape" (pattern: &str, escape: &str) => convert_text_escapes(pattern, escape)?;
        "like_escape_bytea" (pattern: &[u8], escape: &[u8]) => convert_escapes(pattern, escape, Unit::Byte)?;
    }
}

/// What `_` matches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Byte,
    Character,
}

impl Unit {
    /// Splits off the first unit.
    fn split(self, bytes: &[u8]) -> Option<(&[u8], &[u8])> {
        let first = *bytes.first()?;
        // The first byte of a multibyte character has one leading 1 bit for each byte.
        let length = if self == Unit::Character { first.leading_ones().max(1) } else { 1 };
        bytes.split_at_checked(length as usize)
    }
}

fn like(text: &str, pattern: &str, environment: &dyn Environment) -> Result<bool> {
    is_match(text.as_bytes(), pattern.as_bytes(), Unit::Character, environment)
}

fn ilike(text: &str, pattern: &str, locale: Locale, environment: &dyn Environment) -> Result<bool> {
    like(fold(text, locale, &mut String::new()), fold(pattern, locale, &mut String::new()), environment)
}

/// Prepares ILIKE or NOT ILIKE with a constant pattern.
pub(in crate::functions) fn prepare<'a>(
    key: &str,
    pattern: &str,
    environment: &'a dyn Environment,
) -> Option<Kernel<'a>> {
    let is_negated = match key {
        "texticlike" => false,
        "texticnlike" => true,
        _ => return None,
    };
    let mut buffer = String::new();
    let pattern = fold(pattern, Locale::Unicode, &mut buffer).to_owned();
    Some(Box::new(move |text: &Datum| -> Result<Datum> {
        let matches = like(fold(text.get()?, Locale::Unicode, &mut buffer), &pattern, environment)?;
        Ok(Datum::Bool(matches != is_negated))
    }))
}

/// Returns a text in lower case. It replaces the contents of `buffer`.
fn fold<'b>(text: &str, locale: Locale, buffer: &'b mut String) -> &'b str {
    buffer.clear();
    if text.is_ascii() {
        buffer.push_str(text);
        buffer.make_ascii_lowercase();
    } else {
        buffer.extend(text.chars().map(|c| locale.lower(c)));
    }
    buffer
}

/// The outcome of matching the part of a pattern that precedes its first `%`.
enum Segment<'a> {
    Mismatch,
    /// The text is too short, so no later start can match either.
    Exhausted,
    /// The part matches. Holds the rest of the text, and the rest of the pattern from the `%` on.
    Match(&'a [u8], &'a [u8]),
}

fn is_match(text: &[u8], pattern: &[u8], unit: Unit, environment: &dyn Environment) -> Result<bool> {
    let Segment::Match(mut text, mut pattern) = match_segment(text, pattern, unit)? else { return Ok(false) };
    let mut timer = InterruptTimer::new(environment);
    while !pattern.is_empty() {
        if text.is_empty() {
            return Ok(pattern.iter().all(|&byte| byte == b'%'));
        }
        // The order within a run of wildcards does not matter, so each `_` takes its character first.
        while let [wildcard @ (b'%' | b'_'), rest @ ..] = pattern {
            if *wildcard == b'_' {
                let Some((_, after)) = unit.split(text) else { return Ok(false) };
                text = after;
            }
            pattern = rest;
        }
        if pattern.is_empty() {
            return Ok(true);
        }
        let Some(rest) = find_segment(text, pattern, unit, &mut timer)? else { return Ok(false) };
        (text, pattern) = rest;
    }
    Ok(true)
}

/// Finds the first match of the part of `pattern` that precedes its first `%`. The pattern starts with a literal.
/// Returns the rest of the text and of the pattern.
fn find_segment<'a>(
    mut text: &'a [u8],
    pattern: &'a [u8],
    unit: Unit,
    timer: &mut InterruptTimer<'_>,
) -> Result<Option<(&'a [u8], &'a [u8])>> {
    let (first, _) = split_literal(pattern)?;
    // In UTF-8, the first byte of a character never occurs inside another character.
    while let Some(offset) = memchr::memchr(first, text) {
        match match_segment(&text[offset..], pattern, unit)? {
            Segment::Match(text, pattern) => return Ok(Some((text, pattern))),
            Segment::Exhausted => break,
            Segment::Mismatch => text = &text[offset + 1..],
        }
        timer.tick(pattern.len())?;
    }
    Ok(None)
}

/// Matches the part of `pattern` that precedes its first `%`. Without a `%`, it must match the whole text.
fn match_segment<'a>(mut text: &'a [u8], mut pattern: &'a [u8], unit: Unit) -> Result<Segment<'a>> {
    loop {
        (text, pattern) = match (text, pattern) {
            (_, [b'%', ..]) | ([], []) => return Ok(Segment::Match(text, pattern)),
            (_, []) => return Ok(Segment::Mismatch),
            ([], _) => return Ok(Segment::Exhausted),
            (_, [b'_', rest @ ..]) => (unit.split(text).unwrap_or_default().1, rest),
            ([byte, after @ ..], _) => match split_literal(pattern)? {
                (literal, rest) if literal == *byte => (after, rest),
                _ => return Ok(Segment::Mismatch),
            },
        };
    }
}

/// Splits off a literal byte. As in PostgreSQL, a trailing backslash is an error only if matching reaches it.
fn split_literal(pattern: &[u8]) -> Result<(u8, &[u8])> {
    match pattern {
        [] | [b'\\'] => {
            Err(Error::new(ErrorKind::InvalidEscapeSequence, "LIKE pattern must not end with escape character"))
        }
        [b'\\', byte, rest @ ..] | [byte, rest @ ..] => Ok((*byte, rest)),
    }
}

fn convert_text_escapes(pattern: &str, escape: &str) -> Result<String> {
    let converted = convert_escapes(pattern.as_bytes(), escape.as_bytes(), Unit::Character)?;
    String::from_utf8(converted).map_err(|_| Error::internal("converted LIKE pattern is not valid UTF-8"))
}

/// Rewrites a pattern with the given escape character, or none, so that its escape character is the backslash.
fn convert_escapes(mut pattern: &[u8], escape: &[u8], unit: Unit) -> Result<Vec<u8>> {
    if unit.split(escape).is_some_and(|(_, rest)| !rest.is_empty()) {
        return Err(invalid_escape_string());
    }
    let mut out = Vec::with_capacity(pattern.len());
    let mut is_escaped = false;
    while let Some((character, rest)) = unit.split(pattern) {
        let is_escape = !is_escaped && character == escape;
        let converted: &[u8] = match character {
            _ if is_escape => br"\",
            [b'\\'] if !is_escaped => br"\\",
            _ => character,
        };
        check_value_size(out.len() + converted.len())?;
        out.extend_from_slice(converted);
        is_escaped = is_escape;
        pattern = rest;
    }
    Ok(out)
}

/// Returns the error for an ESCAPE clause with more than one character.
pub(super) fn invalid_escape_string() -> Error {
    Error::new(ErrorKind::InvalidEscapeSequence, "invalid escape string")
        .hint("Escape string must be empty or one character.")
}

#[cfg(test)]
mod tests {
    use super::super::testing::Session;
    use super::*;
    use crate::functions::string::outcome;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    #[test]
    fn trailing_escape_is_an_error_only_if_reached() {
        let cases = [("ab", r"a\"), ("a", r"a\"), ("b", r"a\"), ("a", r"%\"), ("", r"%\"), ("a%", r"a\%")];
        let results = cases.map(|(text, pattern)| outcome(like(text, pattern, &Session::default())));
        assert_eq!(results, ["22025", "false", "false", "22025", "false", "true"]);
    }

    #[test]
    fn many_wildcards_take_no_exponential_time() {
        assert_eq!(outcome(like(&"a".repeat(1000), &("%a".repeat(100) + "b"), &Session::default())), "false");
    }

    #[test]
    fn escapes_become_backslashes() {
        assert_eq!(outcome(convert_text_escapes(r"é%\ééé\", "é")), r"\%\\\é\\");
        assert_eq!(outcome(convert_text_escapes(r"a\", "")), r"a\\");
        assert_eq!(outcome(convert_text_escapes("a", "ab")), "22025");
    }

    fn by_definition(text: &[char], pattern: &[char]) -> bool {
        match pattern {
            [] => text.is_empty(),
            ['%', rest @ ..] => (0..=text.len()).any(|skipped| by_definition(&text[skipped..], rest)),
            [c, rest @ ..] => {
                text.first().is_some_and(|first| *c == '_' || first == c) && by_definition(&text[1..], rest)
            }
        }
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn like_follows_its_definition(text in "[aéè]{0,6}", pattern in "[aé%_]{0,6}") {
            let expected = by_definition(&text.chars().collect::<Vec<_>>(), &pattern.chars().collect::<Vec<_>>());
            prop_assert_eq!(like(&text, &pattern, &Session::default()).ok(), Some(expected));
        }
    }
}
