//! Caches the row that a branch changed last. A transaction often reads a row right after changing it, and the write
//! can return the new row to save that round trip.
//!
//! Writes return the row only if recent ones were read back, and only in tables that Atoll created. In an adopted
//! table, a trigger may change the row after the write has returned.
//!
//! Invariant: the cached row is the row as the branch sees it. The branch holds its lock, and clears the cache at its
//! next write or rollback to a savepoint.

use super::layout::Layout;
use atoll_model::{Row, Table, Value};
use parking_lot::Mutex;
use std::sync::Arc;

pub(super) struct ChangedRow {
    table: Arc<Table>,
    key: Vec<Value>,
    /// `None` if the write did not return the row.
    row: Option<Row>,
}

/// The row that a branch changed last.
#[derive(Default)]
pub(super) struct LastWriteCache(Mutex<Option<ChangedRow>>);

impl LastWriteCache {
    /// Caches a changed row.
    pub(super) fn store(&self, layout: &Layout, key: &[Value], row: Option<Row>) {
        if !layout.adopted {
            *self.0.lock() = Some(ChangedRow { table: layout.table.clone(), key: key.to_vec(), row });
        }
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the row with the given key if it is cached.
    pub(super) fn read(&self, layout: &Layout, key: &[Value]) -> Option<Row> {
        let changed = self.0.lock();
        let is_same_row = |changed: &&ChangedRow| Arc::ptr_eq(&changed.table, &layout.table) && changed.key == key;
        let changed = changed.as_ref().filter(is_same_row)?;
        layout.read_back.record_read_back();
        changed.row.clone()
    }
}
