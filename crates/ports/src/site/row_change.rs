//! The unit in which rows are written to a site.

use atoll_model::Row;
use serde::{Deserialize, Serialize};

/// A change to one row. Rows are complete, with one value for each live column.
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
