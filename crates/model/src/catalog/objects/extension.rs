//! Installed extensions and user-defined collations.
//!
//! Invariant: an extension is installed at most once in each database. Its types and functions are not in the catalog,
//! because they are built into the `sql` crate.

use crate::{PersistentMap, RelationId, RelationName};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The extensions whose most used functions exist in `public` without CREATE EXTENSION.
pub const PRELOADED_EXTENSIONS: [&str; 2] = ["pgcrypto", "uuid-ossp"];

/// An installed extension.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension {
    /// The extension's ID.
    pub id: RelationId,
    /// The name, with the schema that holds the extension's objects.
    pub name: RelationName,
}

/// A user-defined collation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collation {
    /// The collation's ID.
    pub id: RelationId,
    /// The collation's name.
    pub name: RelationName,
    /// True if the provider is ICU. Otherwise strings are compared bytewise.
    pub icu: bool,
    /// The locale, as it was written.
    pub locale: String,
    /// True if only identical strings are equal.
    pub deterministic: bool,
}

/// The collation of a column or an index key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CollationRef {
    /// A collation in `pg_catalog`, such as `C` or `de-x-icu`.
    BuiltIn(String),
    /// A user-defined collation.
    Defined(RelationId),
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
            Some(CollationRef::BuiltIn(name)) => !name.ends_with("-x-icu"),
            Some(CollationRef::Defined(id)) => self.get(id).is_none_or(|collation| !collation.icu),
        }
    }
}
