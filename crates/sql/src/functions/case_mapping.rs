//! `upper`, `lower` and `initcap` under an ICU collation or `pg_unicode_fast`.
//!
//! They use Unicode's full case mapping, which can change the number of characters.
//!
//! Invariant: no result changes between releases, because sites [derive](atoll_model::derived_values) index keys again
//! to remove their entries. Test: `case_mappings_do_not_change`.

use super::string::ctype::{Class, Locale};
use crate::types::Collation;
use atoll_model::{Result, check_value_size, unicode};
use unicode_normalization::char::is_combining_mark;

/// Applies the function with the given name by the rules of a locale.
pub(super) fn change_case(text: &str, locale: &str, function: &str) -> Result<String> {
    let language = locale.split(['-', '_', '@']).next().unwrap_or_default();
    let mapped = match function {
        "upper" => upper(text, language),
        "lower" => lower(text, language),
        _ if locale == Collation::UNICODE_FAST => runs(text).map(|run| title(run, language)).collect(),
        _ => words(text).map(|word| title(word, language)).collect(),
    };
    check_value_size(mapped.len()).map(|()| mapped)
}

fn has_dotless_i(language: &str) -> bool {
    matches!(language, "tr" | "az")
}

fn upper(text: &str, language: &str) -> String {
    if has_dotless_i(language) { unicode::to_uppercase(&text.replace('i', "İ")) } else { unicode::to_uppercase(text) }
}

fn lower(text: &str, language: &str) -> String {
    if has_dotless_i(language) {
        unicode::to_lowercase(&text.replace('I', "ı").replace('İ', "i"))
    } else {
        unicode::to_lowercase(text)
    }
}

/// Capitalizes the first letter or digit of a word.
fn title(word: &str, language: &str) -> String {
    let Some((start, first)) = word.char_indices().find(|&(_, c)| unicode::is_alphanumeric(c)) else {
        return word.to_owned();
    };
    let prefix = &word[..start];
    let lowered = lower(&word[start..], language);
    // The whole word is mapped, because the form of a sigma depends on its neighbors.
    let rest = &lowered[lower(&first.to_string(), language).len()..];
    let capital = match first {
        'i' | 'I' if language == "nl" && rest.starts_with('j') => return format!("{prefix}IJ{}", &rest[1..]),
        'Ǆ'..='ǆ' => "ǅ".to_owned(),
        'Ǉ'..='ǉ' => "ǈ".to_owned(),
        'Ǌ'..='ǌ' => "ǋ".to_owned(),
        'Ǳ'..='ǳ' => "ǲ".to_owned(),
        // Georgian has capital letters, but no title case.
        'ა'..='ჿ' => first.to_string(),
        _ => upper(&first.to_string(), language),
    };
    let (head, tail) = capital.split_at(capital.chars().next().map_or(0, char::len_utf8));
    [prefix, head, &unicode::to_lowercase(tail), rest].concat()
}

/// Splits a text into runs of letters and digits, and runs of other characters.
fn runs(mut text: &str) -> impl Iterator<Item = &str> {
    let is_part = |c: char| Locale::Unicode.is(Class::Alnum, c);
    std::iter::from_fn(move || {
        let is_word = is_part(text.chars().next()?);
        let (run, rest) = text.split_at(text.find(|c: char| is_part(c) != is_word).unwrap_or(text.len()));
        text = rest;
        Some(run)
    })
}

/// Splits a text at Unicode's word boundaries, as far as they concern scripts with case.
fn words(mut text: &str) -> impl Iterator<Item = &str> {
    let is_letter = |c: char| unicode::has_case_mapping(c) || unicode::is_lowercase(c) || is_combining_mark(c);
    let is_part = move |c: char| is_letter(c) || c.is_ascii_digit() || c == '_';
    std::iter::from_fn(move || {
        let mut previous = text.chars().next()?;
        let mut end = previous.len_utf8();
        let is_word = is_part(previous);
        while let Some(next) = text[end..].chars().next().filter(|_| is_word) {
            let after = text[end + next.len_utf8()..].chars().next().unwrap_or_default();
            let joins_letters = "'‘’.·".contains(next) && is_letter(previous) && is_letter(after);
            let joins_digits = "'‘’.,;".contains(next) && previous.is_ascii_digit() && after.is_ascii_digit();
            if !(is_part(next) || joins_letters || joins_digits) {
                break;
            }
            (previous, end) = (next, end + next.len_utf8());
        }
        let (word, rest) = text.split_at(end);
        text = rest;
        Some(word)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Never update the results. Other rules need another function, which the existing indexes do not call.
    #[test]
    fn case_mappings_do_not_change() -> Result<()> {
        // `initcap` finds words by the library's combining marks. Copy those to `unicode` before this changes.
        assert_eq!(unicode_normalization::UNICODE_VERSION, (18, 0, 0));
        for (function, locale, text, expected) in [
            ("lower", "en", "İZMIR ΟΔΟΣ", "i\u{307}zmir οδος"),
            ("lower", "tr-TR", "İZMIR", "izmır"),
            ("lower", "lt", "\u{cc}I", "\u{ec}i"),
            ("upper", "de", "maße iı", "MASSE II"),
            ("upper", "az", "izmır", "İZMIR"),
            ("upper", "el", "\u{3ac}", "\u{386}"),
            ("initcap", "nl", "ijs o'neil ǆ_x", "IJs O'neil ǅ_x"),
            ("initcap", Collation::UNICODE_FAST, "ijs o'neil", "Ijs O'Neil"),
        ] {
            assert_eq!(change_case(text, locale, function)?, expected, "{function} in {locale}");
        }
        Ok(())
    }
}
