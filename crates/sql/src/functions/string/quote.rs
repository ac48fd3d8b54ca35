//! Quoting of identifiers and literals, and `parse_ident`.
//!
//! Invariant: `parse_ident` reverses `quote_ident` for every non-empty name.

use super::build::text_array;
use super::cast::to_text;
use crate::functions::registry::{Registry, scalar_functions};
use crate::syntax::quote_identifier;
use crate::types::{Datum, Settings};
use atoll_model::{Error, Result, check_value_size, quote};
use std::borrow::Cow;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "quote_ident" (name: &str) => checked(quote_identifier(name).into_owned())?;
        "quote_ident_always" (name: &str) => checked(quote_always(name).into_owned())?;
        "quote_literal" | "quote_literal(anyelement)" (value: &Datum) => literal(value, call.settings())?;
        "quote_nullable" | "quote_nullable(anyelement)" (value: &Datum) => literal(value, call.settings())?;
        "parse_ident" (text: &str, strict: bool) => text_array(parse_qualified_name(text, strict)?)?;
    }
}

/// Quotes an identifier as `quote_all_identifiers` requires.
pub(super) fn quote_always(name: &str) -> Cow<'_, str> {
    Cow::Owned(quote::identifier(name))
}

fn checked(text: String) -> Result<String> {
    check_value_size(text.len())?;
    Ok(text)
}

fn literal(value: &Datum, settings: &Settings) -> Result<String> {
    if value.is_null() { Ok("NULL".to_owned()) } else { checked(quote::portable_string(&to_text(value, settings))) }
}

/// Splits a qualified name into identifiers. Unless `strict` is set, any text may follow the last one.
fn parse_qualified_name(text: &str, strict: bool) -> Result<Vec<String>> {
    let invalid = || Error::invalid_value(format!("string is not a valid identifier: \"{text}\""));
    let mut names = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_ascii_start();
        let (name, after) = if let Some(quoted) = rest.strip_prefix('"') {
            quoted_identifier(quoted).ok_or_else(|| invalid().detail("String has unclosed double quotes."))?
        } else if rest.starts_with(is_identifier_start) {
            plain_identifier(rest)
        } else if rest.starts_with('.') {
            return Err(invalid().detail("No valid identifier before \".\"."));
        } else if names.is_empty() {
            return Err(invalid());
        } else {
            return Err(invalid().detail("No valid identifier after \".\"."));
        };
        if name.is_empty() {
            return Err(invalid().detail("Quoted identifier must not be empty."));
        }
        check_value_size(names.len() * size_of::<Datum>())?;
        names.push(name);
        let after = after.trim_ascii_start();
        match after.strip_prefix('.') {
            Some(next) => rest = next,
            None if strict && !after.is_empty() => return Err(invalid()),
            None => return Ok(names),
        }
    }
}

fn is_identifier_start(c: char) -> bool {
    c == '_' || c.is_ascii_alphabetic() || !c.is_ascii()
}

/// Returns the identifier at the start of `text` in lowercase, and the text after it.
fn plain_identifier(text: &str) -> (String, &str) {
    let rest = text.trim_start_matches(|c: char| is_identifier_start(c) || c.is_ascii_digit() || c == '$');
    (text[..text.len() - rest.len()].to_ascii_lowercase(), rest)
}

/// Returns the identifier that follows an opening quote, and the text after the closing quote.
fn quoted_identifier(mut text: &str) -> Option<(String, &str)> {
    let mut name = String::new();
    loop {
        let (part, rest) = text.split_once('"')?;
        name.push_str(part);
        let Some(rest) = rest.strip_prefix('"') else { return Some((name, rest)) };
        name.push('"');
        text = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::super::outcome;
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    fn parse(text: &str, strict: bool) -> String {
        outcome(parse_qualified_name(text, strict).map(|names| names.join("/")))
    }

    #[test]
    fn only_unquoted_ascii_letters_are_folded() {
        assert_eq!(parse(" ÉA$1 . \"x\"\"Y\" ()", false), "Éa$1/x\"Y");
        for text in ["", "a.", ".a", "a..b", "\"a", "\"\"", "a b", "1a"] {
            assert_eq!(parse(text, true), "22023", "{text}");
        }
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn parsing_reverses_quoting(name in "[aAé1_$\". ]{1,8}") {
            prop_assert_eq!(parse(&quote_identifier(&name), true), name);
        }
    }
}
