//! User-defined collations, and references to collations.

use crate::{PersistentMap, RelationId, RelationName};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A user-defined collation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collation {
    /// The collation's ID.
    pub id: RelationId,
    /// The collation's name.
    pub name: RelationName,
    /// True if the provider is ICU. Otherwise strings are compared bytewise.
    pub icu: bool,
    /// True if the provider is `builtin`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub builtin: bool,
    /// The locale, as it was written.
    pub locale: String,
    /// True if only identical strings are equal.
    pub deterministic: bool,
}

impl Collation {
    /// Returns the provider.
    pub fn provider(&self) -> CollationProvider {
        match (self.icu, self.builtin) {
            (true, _) => CollationProvider::Icu,
            (_, true) => CollationProvider::Builtin,
            _ => CollationProvider::Libc,
        }
    }
}

/// The source of a collation's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CollationProvider {
    /// PostgreSQL's own locales, which compare bytewise.
    Builtin,
    /// ICU.
    Icu,
    /// The locales of the C library that compare bytewise.
    Libc,
}

impl CollationProvider {
    /// Returns the name in CREATE COLLATION.
    pub fn name(self) -> &'static str {
        match self {
            CollationProvider::Builtin => "builtin",
            CollationProvider::Icu => "icu",
            CollationProvider::Libc => "libc",
        }
    }
}

/// The collation of a column or an index key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CollationRef {
    /// A collation in `pg_catalog`, such as `C` or `de-x-icu`.
    BuiltIn(String),
    /// A user-defined collation.
    Defined(RelationId),
}

impl CollationRef {
    /// The object ID, the name and the locale of each collation that PostgreSQL 16 to 18 have added to `pg_catalog`.
    pub const NEWER: [(u32, &str, &str); 3] =
        [(811, "pg_c_utf8", "C.UTF-8"), (963, "unicode", "und"), (6411, "pg_unicode_fast", "PG_UNICODE_FAST")];

    pub(crate) fn needs_format_12(&self) -> bool {
        matches!(self, CollationRef::BuiltIn(name) if CollationRef::NEWER.iter().any(|newer| newer.1 == name))
    }
}

collection! {
    /// The user-defined collations of all schemas.
    Collations(PersistentMap<RelationId, Arc<Collation>>)
}

impl Collations {
    /// Looks up a user-defined collation by name.
    pub fn named(&self, name: &RelationName) -> Option<&Arc<Collation>> {
        self.values().find(|collation| collation.name == *name)
    }

    /// Returns true if only identical strings are equal in a collation. `None` stands for the default.
    pub fn is_deterministic(&self, collation: Option<&CollationRef>) -> bool {
        let Some(CollationRef::Defined(id)) = collation else { return true };
        self.get(id).is_none_or(|collation| collation.deterministic)
    }

    /// Returns true unless an ICU collation is given.
    pub(crate) fn is_bytewise(&self, collation: Option<&CollationRef>) -> bool {
        match collation {
            None => true,
            Some(CollationRef::BuiltIn(name)) => !name.ends_with("-x-icu") && name != "unicode",
            Some(CollationRef::Defined(id)) => self.get(id).is_none_or(|collation| !collation.icu),
        }
    }
}
