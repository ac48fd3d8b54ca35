//! The rules of the extension `unaccent`.
//!
//! Invariant: each rule replaces one character outside ASCII.

use crate::functions::string::build::append;
use atoll_model::Result;
use std::collections::HashMap;
use std::sync::LazyLock;

static RULES: LazyLock<HashMap<char, &str>> = LazyLock::new(|| {
    let rows = include_str!("../../../data/unaccent.tsv").lines().skip(1).filter_map(|line| line.split_once('\t'));
    rows.flat_map(|(replacement, characters)| characters.chars().map(move |c| (c, replacement))).collect()
});

/// Removes diacritics, and expands ligatures and symbols.
pub(in crate::functions) fn apply(text: &str) -> Result<String> {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match if c.is_ascii() { None } else { RULES.get(&c) } {
            Some(replacement) => append(&mut out, replacement)?,
            None => out.push(c),
        }
    }
    Ok(out)
}
