//! The rows on which a session's cursors are positioned, for WHERE CURRENT OF.
//!
//! Invariant: a statement gets the address of the latest version of the cursor's row, even if that has another key.

use atoll_model::{Error, RelationId, Result};
use atoll_query::row::RowTracker;
use atoll_sql::types::Datum;
use std::sync::Arc;

/// The row on which a cursor is positioned.
#[derive(Clone)]
pub(crate) struct CurrentRow {
    pub(crate) tracker: Option<Arc<RowTracker>>,
    /// The index of the result row in the tracker.
    pub(crate) index: usize,
}

/// Returns the `ctid` of the row of a table behind a cursor's `row`, or NULL if it is deleted.
pub(crate) fn address(
    cursor: &str,
    row: Option<CurrentRow>,
    table: Option<RelationId>,
    table_name: &str,
) -> Result<Datum> {
    let invalid = |problem: &str| Error::with_sqlstate("24000", format!("cursor \"{cursor}\" is not {problem}"));
    let CurrentRow { tracker, index } = row.ok_or_else(|| invalid("positioned on a row"))?;
    let address = tracker.zip(table).map_or(Ok(None), |(tracker, table)| tracker.address(index, table))?;
    address.ok_or_else(|| {
        invalid(&format!("a simply updatable scan of table \"{table_name}\""))
            .hint("Lock exactly one reference to the table with FOR UPDATE.")
    })
}
