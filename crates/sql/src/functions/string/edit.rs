//! Functions that rewrite a string: case mapping, trimming, padding, repetition and replacement.
//!
//! Invariant: no function takes time proportional to the product of its arguments' lengths, unless its result is that
//! long.

use super::build::{append, collect};
use super::ctype::{Class, Locale};
use super::slice::{non_negative, split_after};
use crate::functions::registry::{Registry, scalar_functions};
use atoll_model::{Result, check_value_size};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "lower" (text: &str) => lower(text)?;
        "upper" (text: &str) => upper(text)?;
        "initcap" (text: &str) => initcap(text)?;
        "ltrim1" (text: &str) => text.trim_start_matches(' ');
        "rtrim1" (text: &str) => text.trim_end_matches(' ');
        "btrim1" (text: &str) => text.trim_matches(' ');
        "ltrim" (text: &str, characters: &str) => text.trim_start_matches(any_of(characters));
        "rtrim" (text: &str, characters: &str) => text.trim_end_matches(any_of(characters));
        "btrim" (text: &str, characters: &str) => text.trim_matches(any_of(characters));
        "lpad" | "lpad(text,int4)" (text: &str, length: i32, fill: Option<&str>) => pad_left(text, length, fill)?;
        "rpad" | "rpad(text,int4)" (text: &str, length: i32, fill: Option<&str>) => pad_right(text, length, fill)?;
        "repeat" (text: &str, count: i32) => repeat(text, count)?;
        "replace_text" (text: &str, from: &str, to: &str) => replace(text, from, to)?;
        "translate" (text: &str, from: &str, to: &str) => translate(text, from, to)?;
        "text_reverse" (text: &str) => text.chars().rev().collect::<String>();
    }
}

fn lower(text: &str) -> Result<String> {
    if text.is_ascii() {
        return Ok(text.to_ascii_lowercase());
    }
    collect(text.len(), text.chars().map(|c| Locale::Unicode.lower(c)))
}

fn upper(text: &str) -> Result<String> {
    if text.is_ascii() {
        return Ok(text.to_ascii_uppercase());
    }
    collect(text.len(), text.chars().map(|c| Locale::Unicode.upper(c)))
}

fn initcap(text: &str) -> Result<String> {
    let locale = Locale::Unicode;
    let mut in_word = false;
    let characters = text.chars().map(|c| {
        let mapped = if in_word { locale.lower(c) } else { locale.upper(c) };
        in_word = locale.is(Class::Alnum, mapped);
        mapped
    });
    collect(text.len(), characters)
}

/// Returns a test for membership in a set of characters.
fn any_of(characters: &str) -> impl Fn(char) -> bool {
    // Unlike `collect`, `extend` does not buffer duplicates.
    let mut set = BTreeSet::<char>::new();
    set.extend(characters.chars());
    move |c| set.contains(&c)
}

/// Returns the string clipped to `length` characters, and the padding that extends it to that length.
fn padding<'a>(text: &'a str, length: i32, fill: Option<&str>) -> Result<(&'a str, String)> {
    let fill = fill.unwrap_or(" ");
    let (text, _) = split_after(text, non_negative(length));
    if fill.is_empty() {
        return Ok((text, String::new()));
    }
    let missing = non_negative(length) - text.chars().count();
    let fill_length = fill.chars().count();
    let copies = missing / fill_length;
    let remainder = split_after(fill, missing % fill_length).0;
    check_value_size(copies.saturating_mul(fill.len()).saturating_add(remainder.len() + text.len()))?;
    Ok((text, fill.repeat(copies) + remainder))
}

fn pad_left(text: &str, length: i32, fill: Option<&str>) -> Result<String> {
    padding(text, length, fill).map(|(text, padding)| padding + text)
}

fn pad_right(text: &str, length: i32, fill: Option<&str>) -> Result<String> {
    padding(text, length, fill).map(|(text, padding)| [text, padding.as_str()].concat())
}

fn repeat(text: &str, count: i32) -> Result<String> {
    let count = non_negative(count);
    check_value_size(text.len().saturating_mul(count))?;
    Ok(text.repeat(count))
}

fn replace(text: &str, from: &str, to: &str) -> Result<String> {
    if from.is_empty() {
        return Ok(text.to_owned());
    }
    let mut out = String::with_capacity(text.len());
    for (index, part) in text.split(from).enumerate() {
        if index > 0 {
            append(&mut out, to)?;
        }
        append(&mut out, part)?;
    }
    Ok(out)
}

/// A character of `from` without a counterpart in `to` is deleted. If it occurs twice, the first occurrence counts.
pub(in crate::functions) fn translate(text: &str, from: &str, to: &str) -> Result<String> {
    let mut replacements = to.chars();
    let mut mapping = BTreeMap::new();
    for c in from.chars() {
        let replacement = replacements.next();
        mapping.entry(c).or_insert(replacement);
    }
    collect(text.len(), text.chars().filter_map(|c| mapping.get(&c).copied().unwrap_or(Some(c))))
}

#[cfg(test)]
mod tests {
    use super::super::outcome;
    use super::*;

    #[test]
    fn initcap_starts_a_word_after_each_non_alphanumeric_character() {
        assert_eq!(outcome(initcap("ǆa éÉ 1a a_b ٣a ßa")), "Ǆa Éé 1a A_B ٣a ßa");
    }

    #[test]
    fn padding_clips_and_cycles() {
        assert_eq!(outcome(pad_left("é", 4, Some("xü"))), "xüxé");
        assert_eq!(outcome(pad_right("é", 3, None)), "é  ");
        assert_eq!(outcome(pad_left("abc", 2, None)), "ab");
        assert_eq!(outcome(pad_left("abc", -1, None)), "");
        assert_eq!(outcome(pad_left("a", i32::MAX, Some(""))), "a");
        assert_eq!(outcome(pad_left("a", i32::MAX, None)), "54000");
    }

    #[test]
    fn replacements_do_not_overlap() {
        assert_eq!(outcome(replace("aaa", "aa", "b")), "ba");
        assert_eq!(outcome(replace("a", "", "b")), "a");
        assert_eq!(outcome(translate("abca", "aab", "xy")), "xcx");
    }
}
