//! The rows on which a session's cursors are positioned, for WHERE CURRENT OF.
//!
//! Invariant: a statement gets the address of the latest version of the cursor's row, even if that has another key.

use atoll_model::{Error, RelationId, Result};
use atoll_query::row::RowTracker;
use atoll_sql::types::Datum;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// The row on which a cursor is positioned.
#[derive(Clone)]
pub(crate) struct CurrentRow {
    pub(crate) tracker: Option<Arc<RowTracker>>,
    /// The index of the result row in the tracker.
    pub(crate) index: usize,
}

/// The current row of a declared cursor, or the reason why statements cannot refer to it.
pub(crate) type SharedRow = Mutex<Result<Option<CurrentRow>>>;

/// The current rows of the declared cursors, by name. An entry ends with its cursor.
#[derive(Default)]
pub(crate) struct DeclaredRows(HashMap<String, Weak<SharedRow>>);

impl DeclaredRows {
    pub(super) fn get(&self, cursor: &str) -> Option<Arc<SharedRow>> {
        self.0.get(cursor).and_then(Weak::upgrade)
    }

    pub(crate) fn add(&mut self, cursor: &str, row: &Arc<SharedRow>) {
        self.0.retain(|_, other| other.strong_count() > 0);
        self.0.insert(cursor.to_owned(), Arc::downgrade(row));
    }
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
    tracker.zip(table).and_then(|(tracker, table)| tracker.address(index, table)).ok_or_else(|| {
        invalid(&format!("a simply updatable scan of table \"{table_name}\""))
            .hint("Lock exactly one reference to the table with FOR UPDATE.")
    })
}
