//! Code points, Unicode escapes and normalization.
//!
//! Invariant: no result contains a NUL character.

use super::build::collect;
use crate::functions::registry::{Registry, scalar_functions};
use atoll_model::{Error, ErrorKind, Result};
use std::ops::RangeInclusive;
use unicode_normalization::{UnicodeNormalization, is_nfc, is_nfd, is_nfkc, is_nfkd};

const MAX_CODE_POINT: u32 = 0x10_FFFF;
const HIGH_SURROGATES: RangeInclusive<u32> = 0xD800..=0xDBFF;
const LOW_SURROGATES: RangeInclusive<u32> = 0xDC00..=0xDFFF;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "ascii" (text: &str) => text.chars().next().map_or(0, u32::from).cast_signed();
        "chr" (code: i32) => character(code)?.to_string();
        "unistr" (text: &str) => unescape(text)?;
        "unicode_normalize_func" (text: &str, form: &str) => Form::parse(form)?.normalize(text)?;
        "unicode_is_normalized" (text: &str, form: &str) => Form::parse(form)?.matches(text);
    }
}

fn character(code: i32) -> Result<char> {
    let unrepresentable = |problem: &str| {
        Error::new(ErrorKind::ProgramLimit, format!("requested character {problem} for encoding: {code}"))
    };
    match u32::try_from(code) {
        Err(_) => Err(Error::invalid_value("character number must be positive")),
        Ok(0) => Err(Error::new(ErrorKind::ProgramLimit, "null character not permitted")),
        Ok(code @ 1..=MAX_CODE_POINT) => char::from_u32(code).ok_or_else(|| unrepresentable("not valid")),
        Ok(_) => Err(unrepresentable("too large")),
    }
}

/// Replaces the escapes in `text`. Two escapes in a row may form a UTF-16 surrogate pair.
fn unescape(mut text: &str) -> Result<String> {
    let invalid_pair = || Error::new(ErrorKind::Syntax, "invalid Unicode surrogate pair");
    let mut out = String::with_capacity(text.len());
    while let Some((plain, escape)) = text.split_once('\\') {
        out.push_str(plain);
        let (mut code, mut rest) = read_escape(escape)?;
        if HIGH_SURROGATES.contains(&code) {
            let (low, after) = read_escape(rest.strip_prefix('\\').ok_or_else(invalid_pair)?)?;
            if !LOW_SURROGATES.contains(&low) {
                return Err(invalid_pair());
            }
            code = 0x1_0000 + ((code & 0x3FF) << 10) + (low & 0x3FF);
            rest = after;
        }
        out.push(char::from_u32(code).ok_or_else(invalid_pair)?);
        text = rest;
    }
    Ok(out + text)
}

/// Returns the code point of the escape that follows a backslash, and the text after the escape.
fn read_escape(text: &str) -> Result<(u32, &str)> {
    let (start, end) = match text.as_bytes().first() {
        Some(b'\\') => return Ok((u32::from('\\'), &text[1..])),
        Some(b'u') => (1, 5),
        Some(b'+') => (1, 7),
        Some(b'U') => (1, 9),
        _ => (0, 4),
    };
    let parse = |digits: &str| digits.chars().try_fold(0_u32, |code, c| Some(code * 16 + c.to_digit(16)?));
    match text.get(start..end).and_then(parse) {
        Some(code @ 1..=MAX_CODE_POINT) => Ok((code, &text[end..])),
        Some(code) => Err(Error::invalid_value(format!("invalid Unicode code point: {code:04X}"))),
        None => Err(Error::new(ErrorKind::Syntax, "invalid Unicode escape")
            .hint(r"Unicode escapes must be \XXXX, \+XXXXXX, \uXXXX, or \UXXXXXXXX.")),
    }
}

/// A Unicode normalization form.
#[derive(Clone, Copy)]
enum Form {
    C,
    D,
    Kc,
    Kd,
}

impl Form {
    fn parse(name: &str) -> Result<Form> {
        match name.to_ascii_uppercase().as_str() {
            "NFC" => Ok(Form::C),
            "NFD" => Ok(Form::D),
            "NFKC" => Ok(Form::Kc),
            "NFKD" => Ok(Form::Kd),
            _ => Err(Error::invalid_value(format!("invalid normalization form: {name}"))),
        }
    }

    fn normalize(self, text: &str) -> Result<String> {
        match self {
            Form::C => collect(text.len(), text.nfc()),
            Form::D => collect(text.len(), text.nfd()),
            Form::Kc => collect(text.len(), text.nfkc()),
            Form::Kd => collect(text.len(), text.nfkd()),
        }
    }

    fn matches(self, text: &str) -> bool {
        match self {
            Form::C => is_nfc(text),
            Form::D => is_nfd(text),
            Form::Kc => is_nfkc(text),
            Form::Kd => is_nfkd(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::outcome;
    use super::*;

    #[test]
    fn chr_rejects_codes_without_a_character() {
        let results = [233, 0, -1, 0xD800, 0x11_0000].map(|code| outcome(character(code)));
        assert_eq!(results, ["é", "54000", "22023", "54000", "54000"]);
    }

    #[test]
    fn escapes_are_validated() {
        assert_eq!(outcome(unescape(r"\d83d\+00de00\\\u0061\U00000062c")), "😀\\abc");
        for text in [r"\", r"\00é", r"\d800", r"\dc00", r"\d800\\", r"\d800\x", r"\u+061"] {
            assert_eq!(outcome(unescape(text)), "42601", "{text}");
        }
        for text in [r"\0000", r"\+110000", r"\UFFFFFFFF", r"\d800\0000"] {
            assert_eq!(outcome(unescape(text)), "22023", "{text}");
        }
    }
}
