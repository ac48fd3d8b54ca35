//! The unit in which rows are written to a site.

use atoll_model::{Row, Value};
use serde::{Deserialize, Serialize};

/// A change to one row. Rows are complete, with one value for each live column.
///
/// A change for the embedded engine may have the [unread values](atoll_model::UnreadValue) of the locked row. The new
/// row of an update can repeat them, unless its key differs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RowChange {
    /// Inserts a row.
    Insert(Row),
    /// Replaces a row. The key may change.
    Update {
        /// The current row.
        old: Row,
        /// The new row.
        new: Row,
    },
    /// Deletes a row.
    Delete(Row),
}

impl RowChange {
    /// Returns true if the old row has an [unread value](atoll_model::UnreadValue). Only then can the new row have one.
    #[inline]
    pub fn has_unread_values(&self) -> bool {
        match self {
            RowChange::Insert(_) => false,
            RowChange::Update { old, .. } | RowChange::Delete(old) => old.iter().any(Value::is_unread),
        }
    }
}
