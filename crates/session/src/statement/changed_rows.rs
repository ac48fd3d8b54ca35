//! Counts the rows that a session's statements have changed. After DDL, many small changes count as a large one.

use atoll_query::row::MIN_LARGE_CHANGE_ROWS;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
pub(crate) struct ChangedRows {
    total: AtomicU64,
    /// The latest transaction that was found to hold the locks of DDL, and the total before that statement.
    locked_since: Mutex<Option<(u64, u64)>>,
}

impl ChangedRows {
    /// Adds the rows of a statement. Returns true if the caller must call `check_changed_rows`, which is rare enough
    /// not to slow down small statements.
    pub(crate) fn add(&self, rows: u64) -> bool {
        let before = self.total.fetch_add(rows, Ordering::Relaxed);
        before % MIN_LARGE_CHANGE_ROWS + rows >= MIN_LARGE_CHANGE_ROWS
    }

    /// Returns the rows since the first call in a transaction, including the `last_rows` that preceded that call.
    pub(super) fn since_first_check(&self, transaction: u64, last_rows: u64) -> u64 {
        let total = self.total.load(Ordering::Relaxed);
        let mut locked_since = self.locked_since.lock();
        let known = locked_since.take().filter(|(own, _)| *own == transaction);
        let start = known.map_or(total.saturating_sub(last_rows), |(_, start)| start);
        *locked_since = Some((transaction, start));
        total.saturating_sub(start)
    }
}
