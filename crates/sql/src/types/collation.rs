//! Collations.
//!
//! Invariant: values carry no collation. The binder makes a plan compare the collation keys of strings instead.

use atoll_model::{CollationProvider, CollationRef, DatabaseLocale, Error, ErrorKind, Result};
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
    /// The locale that `upper`, `lower`, `initcap` and ILIKE follow, or `None` if they map case like `C.UTF-8`.
    pub case_locale: Option<SmolStr>,
}

impl Collation {
    /// The locale of the provider `builtin` that compares bytewise, but has Unicode's full case mapping.
    pub const UNICODE_FAST: &str = "PG_UNICODE_FAST";

    /// Returns the object ID and the name of each collation in `pg_catalog`.
    pub fn built_in() -> impl Iterator<Item = (u32, &'static str)> {
        let rows = include_str!("../../data/collations.tsv").lines().skip(1).filter_map(|line| line.split_once('\t'));
        let newer = CollationRef::NEWER.into_iter().map(|(oid, name, _)| (oid, name));
        rows.filter_map(|(oid, name)| Some((oid.parse().ok()?, name))).chain(newer)
    }

    /// Returns the provider and the locale of a collation in `pg_catalog`.
    pub fn origin(name: &str) -> (CollationProvider, &str) {
        let newer = CollationRef::NEWER.into_iter().find(|newer| newer.1 == name);
        match (name.strip_suffix("-x-icu"), newer) {
            (Some(locale), _) | (_, Some((_, "unicode", locale))) => (CollationProvider::Icu, locale),
            (_, Some((_, _, locale))) => (CollationProvider::Builtin, locale),
            _ if name == "ucs_basic" => (CollationProvider::Libc, "C"),
            _ => (CollationProvider::Libc, name),
        }
    }

    /// Returns a collation in `pg_catalog`.
    pub fn named(name: &str) -> Option<Collation> {
        Collation::built_in().find(|(_, other)| *other == name).map(|(_, name)| Collation::standard(name))
    }

    /// Returns the rules of a user-defined collation.
    pub fn defined(collation: &atoll_model::Collation) -> Collation {
        let reference = CollationRef::Defined(collation.id);
        let rules = Collation::new(reference, collation.name.as_str(), collation.provider(), &collation.locale);
        Collation { deterministic: collation.deterministic, ..rules }
    }

    /// Returns the collation `C`.
    pub(crate) fn bytewise() -> Collation {
        Collation::standard("C")
    }

    fn standard(name: &str) -> Collation {
        let (provider, locale) = Collation::origin(name);
        Collation::new(CollationRef::BuiltIn(name.to_owned()), name, provider, locale)
    }

    fn new(reference: CollationRef, name: &str, provider: CollationProvider, locale: &str) -> Collation {
        let is_icu = provider == CollationProvider::Icu;
        let case_locale = (is_icu || locale == Collation::UNICODE_FAST).then(|| locale.into());
        let locale = is_icu.then(|| locale.into());
        Collation { reference, name: name.into(), locale, deterministic: true, case_locale }
    }

    /// Returns the default collation of a database, unless it compares bytewise.
    pub fn of_database(locale: &DatabaseLocale) -> Option<Collation> {
        let order = SmolStr::from(locale.order.as_deref()?);
        let case_locale = locale.case_locale().map(SmolStr::from);
        Some(Collation { locale: Some(order), case_locale, ..Collation::standard(DEFAULT) })
    }

    /// Returns true if the collation compares and maps case like `C`.
    pub fn is_plain(&self) -> bool {
        self.locale.is_none() && self.case_locale.is_none()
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
