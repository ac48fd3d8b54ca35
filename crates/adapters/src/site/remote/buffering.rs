//! Decides which writes to the embedded engine can travel with a branch's next request.
//!
//! Invariant: a write that `cannot_fail` takes no new lock, checks no unique value, and is far below the size limits
//! of keys and transactions. Only a failure of the site, or its lack of disk space or memory, can make the write fail.

use super::locked_rows::LockedRowCache;
use atoll_model::{ColumnId, Row, Table, Value, probes};
use atoll_ports::site::{LockMode, Replica, RowChange};

/// The size of a branch's changes beyond which it buffers no more of them.
const MAX_BRANCH_BYTES: usize = 128 << 10;

/// The maximum size of the values in one index entry of a buffered row.
const MAX_ENTRY_BYTES: usize = 4 << 10;

pub(super) fn max_branch_bytes() -> usize {
    probes::threshold("remote branch: buffered bytes", 16, MAX_BRANCH_BYTES)
}

/// Returns the approximate size of a change.
pub(super) fn size(change: &RowChange) -> usize {
    match change {
        RowChange::Insert(row) | RowChange::Delete(row) => row.iter().map(Value::size).sum(),
        RowChange::Update { old, new } => old.iter().chain(new).map(Value::size).sum(),
    }
}

/// Returns true if neither the values of a change nor another transaction can make it fail or wait.
pub(super) fn cannot_fail(replica: &Replica, change: &RowChange, locked: &LockedRowCache) -> bool {
    let table = &*replica.table;
    // During an index build, a row can enter the index although its indexed values stay.
    if table.leaderless().is_some() || table.indexes.iter().any(|index| index.invalid) {
        return false;
    }
    let mut unique = table.indexes.iter().filter(|index| index.unique);
    match change {
        RowChange::Insert(new) => table.has_hidden_key() && unique.next().is_none() && has_short_entries(table, new),
        RowChange::Update { old, new } => {
            let keeps = |columns: &[ColumnId]| values(table, old, columns).eq(values(table, new, columns));
            keeps(&table.key) && unique.all(|index| keeps(&index.columns)) && has_short_entries(table, new)
        }
        RowChange::Delete(old) => {
            unique.next().is_none() && locked.holds(replica, &table.key_of(old), LockMode::Exclusive)
        }
    }
}

fn has_short_entries(table: &Table, row: &Row) -> bool {
    let bytes = |columns: &[ColumnId]| values(table, row, columns).map(Value::size).sum::<usize>();
    table.indexes.iter().all(|index| bytes(&index.columns) + bytes(&table.key) <= MAX_ENTRY_BYTES)
}

fn values<'a>(table: &'a Table, row: &'a Row, columns: &'a [ColumnId]) -> impl Iterator<Item = &'a Value> {
    columns.iter().filter_map(move |column| row.get(table.position(*column)?))
}
