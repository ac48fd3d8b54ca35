//! The second B-tree of an index or a primary key, which has its strings in the order of their collations.
//!
//! The first B-tree stays in byte order, and serves equality, uniqueness, locks and foreign keys. Only embedded sites
//! store the second, and they compute its sort keys from the row.
//!
//! Invariant: the second B-tree is a nameless entry of [`crate::Table::indexes`] without [`crate::Index::columns`], so
//! only code that asks for it can read it. It is removed with its owner.

use crate::{ColumnId, IndexId, Value};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The version of the sort keys that this release computes. Raise it when the recorded keys of the crate `collation`
/// change. Such a release also needs a new catalog format, and must not write keys while a node of an earlier release
/// still reads them.
pub const SORT_KEY_VERSION: u32 = 1;

/// The layout of the second B-tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollatedOrder {
    /// The declared index, or `None` for the primary key.
    pub owner: Option<IndexId>,
    /// The columns of the owner's B-tree, each with the ICU locale of its strings if it has one.
    pub columns: Vec<(ColumnId, Option<String>)>,
    /// The [`SORT_KEY_VERSION`] of the entries.
    pub version: u32,
}

impl CollatedOrder {
    /// Returns true if this release can read and maintain the entries.
    pub fn is_current(&self) -> bool {
        self.version == SORT_KEY_VERSION
    }

    /// Returns the string in a column that has a locale, or `None` for NULL. A hidden column has the
    /// [sort key](crate::HiddenValue::SortKey) of an expression, which encloses the string.
    pub fn text_of(value: &Value) -> Option<Cow<'_, str>> {
        match value {
            Value::Text(text) => Some(Cow::Borrowed(text.as_str())),
            Value::Bytea(key) => Some(String::from_utf8_lossy(key.strip_prefix(&[1])?.strip_suffix(&[0, 0])?)),
            _ => None,
        }
    }
}
