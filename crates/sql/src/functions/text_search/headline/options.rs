//! The options of `ts_headline`.
//!
//! Invariant: `min_words` and `max_words` are positive.

use atoll_model::text::parse_i32;
use atoll_model::{Error, ErrorKind, Result};

pub(super) struct Options {
    pub(super) min_words: usize,
    pub(super) max_words: usize,
    /// An excerpt should not end with a word of at most this many bytes.
    pub(super) short_word: usize,
    pub(super) max_fragments: usize,
    pub(super) highlight_all: bool,
    pub(super) start: String,
    pub(super) stop: String,
    pub(super) delimiter: String,
}

impl Options {
    pub(super) fn parse(text: &str) -> Result<Options> {
        let mut min_words = 15;
        let mut max_words = 35;
        let mut short_word = 3;
        let mut max_fragments = 0;
        let [mut start, mut stop, mut delimiter] = ["<b>", "</b>", " ... "].map(String::from);
        let mut highlight_all = false;
        let mut rest = text.trim_start_matches(is_separator);
        while !rest.is_empty() {
            let (name, value, after) = entry(rest)
                .ok_or_else(|| Error::new(ErrorKind::Syntax, format!("invalid parameter list format: \"{text}\"")))?;
            match name.to_ascii_lowercase().as_str() {
                "minwords" => min_words = parse_i32(&value)?,
                "maxwords" => max_words = parse_i32(&value)?,
                "shortword" => short_word = parse_i32(&value)?,
                "maxfragments" => max_fragments = parse_i32(&value)?,
                "startsel" => start = value,
                "stopsel" => stop = value,
                "fragmentdelimiter" => delimiter = value,
                "highlightall" => {
                    highlight_all = ["1", "on", "true", "t", "y", "yes"].contains(&value.to_ascii_lowercase().as_str());
                }
                _ => return Err(Error::invalid_value(format!("unrecognized headline parameter: \"{name}\""))),
            }
            rest = after.trim_start_matches(is_separator);
        }
        let rules = [
            (min_words < max_words, "MinWords should be less than MaxWords"),
            (min_words > 0, "MinWords should be positive"),
            (short_word >= 0, "ShortWord should be >= 0"),
            (max_fragments >= 0, "MaxFragments should be >= 0"),
        ];
        if let Some((_, message)) = rules.into_iter().find(|(holds, _)| !holds && !highlight_all) {
            return Err(Error::invalid_value(message));
        }
        let [min_words, max_words] = [min_words, max_words].map(|count: i32| count.max(1) as usize);
        let [short_word, max_fragments] = [short_word, max_fragments].map(|count: i32| count.max(0) as usize);
        Ok(Options { min_words, max_words, short_word, max_fragments, highlight_all, start, stop, delimiter })
    }
}

fn is_separator(c: char) -> bool {
    c == ',' || c.is_ascii_whitespace()
}

/// Reads `name = value`, and returns the text after it too.
fn entry(text: &str) -> Option<(&str, String, &str)> {
    let (name, rest) = text.split_once('=')?;
    let name = name.trim_end().trim_matches('"');
    let rest = rest.trim_start();
    let mut characters = rest.strip_prefix('E').filter(|rest| rest.starts_with('\'')).unwrap_or(rest).chars();
    let quote = characters.next()?;
    if !matches!(quote, '\'' | '"') {
        let (value, after) = rest.split_once(is_separator).unwrap_or((rest, ""));
        return Some((name, value.into(), after));
    }
    let mut value = String::new();
    loop {
        let c = characters.next()?;
        if (c == quote || (c, quote) == ('\\', '\'')) && characters.as_str().starts_with(c) {
            characters.next();
        } else if c == quote {
            return Some((name, value, characters.as_str()));
        }
        value.push(c);
    }
}
