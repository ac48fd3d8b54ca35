//! The order of strings in ICU locales. Queries sort by the keys of this crate, and the embedded store writes them into
//! index entries.
//!
//! Invariant: the key of a string changes only with [`atoll_model::SORT_KEY_VERSION`]. Test: `keys_are_as_recorded`.

mod ascii;
#[cfg(test)]
mod tests;

use ascii::AsciiWeights;
use atoll_model::{Error, Result};
use icu_collator::options::{AlternateHandling, CaseLevel, CollatorOptions, MaxVariable, Strength};
use icu_collator::{Collator, CollatorBorrowed};
use icu_locale_core::Locale;
use std::cell::RefCell;

const MAX_CACHED_COLLATORS: usize = 16;

/// What computes the sort keys of one locale.
struct LocaleOrder {
    collator: CollatorBorrowed<'static>,
    ascii: Option<AsciiWeights>,
}

thread_local! {
    static COLLATORS: RefCell<Vec<(String, LocaleOrder)>> = RefCell::default();
}

/// Checks an ICU locale.
///
/// # Errors
/// 22023 if it is malformed, and 0A000 if it has an unsupported setting.
pub fn check_locale(locale: &str) -> Result<()> {
    collator(locale).map(drop)
}

/// Returns bytes that compare as the string does in a locale. Different strings can have the same key.
///
/// # Errors
/// As [`check_locale`].
pub fn sort_key(locale: &str, text: &str) -> Result<Vec<u8>> {
    COLLATORS.with_borrow_mut(|cache| {
        let position = match cache.iter().position(|(cached, _)| cached == locale) {
            Some(position) => position,
            None => {
                if cache.len() == MAX_CACHED_COLLATORS {
                    cache.clear();
                }
                let (parsed, collator) = collator(locale)?;
                let ascii = AsciiWeights::new(&parsed, &collator);
                cache.push((locale.to_owned(), LocaleOrder { collator, ascii }));
                cache.len() - 1
            }
        };
        let mut key = Vec::<u8>::with_capacity(2 * text.len() + 8);
        let order = &cache[position].1;
        if !order.ascii.as_ref().is_some_and(|ascii| ascii.write_sort_key(text, &mut key)) {
            let Ok(()) = order.collator.write_sort_key_to(text, &mut key);
        }
        Ok(key)
    })
}

/// Parses a locale such as `de-u-co-phonebk` or `de@collation=phonebook`, and creates its collator.
fn collator(name: &str) -> Result<(Locale, CollatorBorrowed<'static>)> {
    let invalid = || Error::invalid_value(format!("invalid ICU locale \"{name}\""));
    let locale = Locale::try_from_str(&language_tag(name)).map_err(|_| invalid())?;
    let mut options = CollatorOptions::default();
    for (key, value) in locale.extensions.unicode.keywords.iter() {
        match (key.as_str(), value.to_string().as_str()) {
            ("ks", "level1") => options.strength = Some(Strength::Primary),
            ("ks", "level2") => options.strength = Some(Strength::Secondary),
            ("ks", "level3") => options.strength = Some(Strength::Tertiary),
            ("ks", "level4") => options.strength = Some(Strength::Quaternary),
            ("ks", "identic") => options.strength = Some(Strength::Identical),
            ("ka", "shifted") => options.alternate_handling = Some(AlternateHandling::Shifted),
            ("ka", "noignore") => options.alternate_handling = Some(AlternateHandling::NonIgnorable),
            ("kc", "" | "true") => options.case_level = Some(CaseLevel::On),
            ("kv", "space") => options.max_variable = Some(MaxVariable::Space),
            ("kv", "punct") => options.max_variable = Some(MaxVariable::Punctuation),
            ("kv", "symbol") => options.max_variable = Some(MaxVariable::Symbol),
            ("kv", "currency") => options.max_variable = Some(MaxVariable::Currency),
            // The collator reads the first three from the locale, and always normalizes.
            ("co" | "kf" | "kn" | "kk", _) | ("kc", "false") => {}
            (key, _) => return Err(Error::unsupported(format!("ICU collation setting \"{key}\" is not supported"))),
        }
    }
    let collator = Collator::try_new((&locale).into(), options).map_err(|_| invalid())?;
    Ok((locale, collator))
}

/// Converts ICU's traditional form of a locale to a BCP 47 tag.
fn language_tag(name: &str) -> String {
    #[rustfmt::skip]
    const WORDS: [(&str, &str); 19] = [
        ("collation", "co"), ("colstrength", "ks"), ("colalternate", "ka"), ("colcaselevel", "kc"),
        ("colcasefirst", "kf"), ("colnumeric", "kn"), ("colnormalization", "kk"), ("colbackwards", "kb"),
        ("colreorder", "kr"), ("primary", "level1"), ("secondary", "level2"), ("tertiary", "level3"),
        ("quaternary", "level4"), ("identical", "identic"), ("non-ignorable", "noignore"), ("phonebook", "phonebk"),
        ("traditional", "trad"), ("yes", "true"), ("no", "false"),
    ];
    let (language, settings) = name.split_once('@').unwrap_or((name, ""));
    let language = language.split('.').next().filter(|language| !matches!(*language, "" | "root")).unwrap_or("und");
    let mut tag = language.replace('_', "-") + if settings.is_empty() { "" } else { "-u" };
    for word in settings.split_terminator([';', '=']) {
        let short = WORDS.iter().find(|(long, _)| long.eq_ignore_ascii_case(word));
        tag.extend(["-", short.map_or(word, |(_, short)| *short)]);
    }
    tag
}
