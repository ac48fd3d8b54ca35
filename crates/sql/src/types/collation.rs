//! Collations.
//!
//! Invariant: values carry no collation. The binder makes a plan compare the collation keys of strings instead.

use atoll_model::{CollationRef, DatabaseLocale, Error, ErrorKind, Result};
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
        atoll_collation::check_locale(locale)
    }
}
