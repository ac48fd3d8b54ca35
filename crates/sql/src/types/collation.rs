//! Collations, and their ICU collators.
//!
//! Invariant: values carry no collation. The binder makes a plan compare the collation keys of strings instead.

use atoll_model::{CollationRef, DatabaseLocale, Error, ErrorKind, Result};
use icu_collator::options::{AlternateHandling, CaseLevel, CollatorOptions, MaxVariable, Strength};
use icu_collator::{Collator, CollatorBorrowed};
use icu_locale_core::Locale;
use smol_str::SmolStr;

const DEFAULT: &str = "default";

/// The rules by which strings are compared.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Collation {
    /// The identity in the catalog.
    pub reference: CollationRef,
    /// The name, for messages.
    pub name: SmolStr,
    /// The ICU locale, or `None` if strings are compared bytewise.
    pub locale: Option<SmolStr>,
    /// True if only identical strings are equal.
    pub deterministic: bool,
    /// True if `upper`, `lower`, `initcap` and ILIKE follow the locale, if there is one.
    pub maps_case: bool,
}

impl Collation {
    /// Returns the object ID and the name of each collation in `pg_catalog`.
    pub fn built_in() -> impl Iterator<Item = (u32, &'static str)> {
        let rows = include_str!("../../data/collations.tsv").lines().skip(1).filter_map(|line| line.split_once('\t'));
        rows.filter_map(|(oid, name)| Some((oid.parse().ok()?, name)))
    }

    /// Returns a collation in `pg_catalog`.
    pub fn named(name: &str) -> Option<Collation> {
        let (_, name) = Collation::built_in().find(|(_, other)| *other == name)?;
        Some(Collation::standard(name, name.strip_suffix("-x-icu").map(SmolStr::new_static)))
    }

    /// Returns the collation `C`.
    pub(crate) fn bytewise() -> Collation {
        Collation::standard("C", None)
    }

    fn standard(name: &'static str, locale: Option<SmolStr>) -> Collation {
        let reference = CollationRef::BuiltIn(name.to_owned());
        Collation { reference, name: SmolStr::new_static(name), locale, deterministic: true, maps_case: true }
    }

    /// Returns the default collation of a database, unless it compares bytewise.
    pub fn of_database(locale: &DatabaseLocale) -> Option<Collation> {
        let order = locale.order.as_deref()?;
        // The C library's locales map case like `C.UTF-8`, apart from those with a dotless i.
        let maps_case = locale.icu || ["tr_", "az_"].into_iter().any(|language| locale.ctype.starts_with(language));
        Some(Collation { maps_case, ..Collation::standard(DEFAULT, Some(order.into())) })
    }

    /// Returns true for the collation `default`.
    pub(crate) fn is_default(&self) -> bool {
        matches!(&self.reference, CollationRef::BuiltIn(name) if name == DEFAULT)
    }

    /// Returns true if the operating system's locale with this name compares strings bytewise.
    pub fn is_bytewise_locale(locale: &str) -> bool {
        ["C", "POSIX", "C.UTF-8", "C.utf8"].iter().any(|other| other.eq_ignore_ascii_case(locale))
    }

    /// Returns the error for a collation that was not found.
    pub fn undefined(name: &str) -> Error {
        match name.as_bytes() {
            [b'a'..=b'z', b'a'..=b'z', b'_', b'A'..=b'Z', b'A'..=b'Z', ..] => {
                Error::unsupported(format!("collation \"{name}\" is not supported"))
                    .hint(format!("Use an ICU collation, such as \"{}-x-icu\".", &name[..2]))
            }
            b"unicode" | b"pg_c_utf8" | b"pg_unicode_fast" => {
                Error::unsupported(format!("collation \"{name}\" is not supported"))
                    .hint("Use \"und-x-icu\" for the Unicode order, or \"C\" for the order of code points.")
            }
            _ => {
                let message = format!("collation \"{name}\" for encoding \"UTF8\" does not exist");
                Error::new(ErrorKind::UndefinedObject, message)
            }
        }
    }

    /// Checks an ICU locale.
    ///
    /// # Errors
    /// 22023 if it is malformed, and 0A000 if it has an unsupported setting.
    pub fn check_locale(locale: &str) -> Result<()> {
        collator(locale).map(|_| ())
    }
}

/// Creates the collator for a locale such as `de-u-co-phonebk` or `de@collation=phonebook`.
pub(crate) fn collator(name: &str) -> Result<CollatorBorrowed<'static>> {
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
    Collator::try_new((&locale).into(), options).map_err(|_| invalid())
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
