//! Locks the rows of changes, and reads their latest versions.
//!
//! Invariant: rows are locked in the order of their fragments and keys, so that two statements on the same rows do not
//! deadlock.

use super::change::{Change, compare_keys, max_chunk_bytes};
use crate::row_id;
use atoll_model::{ColumnMask, Result, Table, Value};
use atoll_ports::cluster::{FragmentKeys, Transaction};
use atoll_ports::scheduler;
use atoll_ports::site::LockMode;
use atoll_ports::work;
use std::sync::Arc;

/// Rows in the first lock call, from which the size of the other rows is estimated.
const FIRST_LOCK_ROWS: usize = 256;
/// The most rows for which a lock call spans fragments. With more, a request for each fragment hardly matters.
const MAX_SCATTERED_ROWS: usize = 4096;

/// Returns true if a row leaves the region of its fragment when the column at `position` gets a value.
///
/// Such a row needs the strongest lock at once. An upgrade would deadlock with a transaction that inserts a child
/// meanwhile, and then updates the row.
pub(crate) fn leaves_region(table: &Table, fragment: usize, position: usize, value: &Value) -> bool {
    table.region_column() == Some(table.columns[position].id)
        && !matches!(value, Value::Text(region) if table.fragments[fragment].bounds.region() == Some(region.as_str()))
}

/// Locks rows of one table, in calls whose size follows that of the earlier rows.
pub(super) struct Locker<'a> {
    txn: &'a dyn Transaction,
    table: &'a Arc<Table>,
    needed: ColumnMask,
    locked_rows: usize,
    /// The size of the old and the new versions of those rows.
    bytes: usize,
}

impl<'a> Locker<'a> {
    pub(super) fn new(txn: &'a dyn Transaction, table: &'a Arc<Table>, needed: ColumnMask) -> Self {
        Locker { txn, table, needed, locked_rows: 0, bytes: 0 }
    }

    /// Returns the number of further rows that probably have this size.
    pub(super) fn rows_in(&self, bytes: usize) -> usize {
        match self.bytes.checked_div(self.locked_rows) {
            None => FIRST_LOCK_ROWS,
            Some(average) => (bytes / average.max(1)).clamp(1, 8 * self.locked_rows.max(FIRST_LOCK_ROWS)),
        }
    }

    /// Locks the rows whose latest version is unknown. `has_room` gets the size that each call has added. If it
    /// returns false for any but a single row, this stops and returns false.
    pub(super) async fn lock(
        &mut self,
        changes: &mut [Change],
        has_room: &mut (dyn FnMut(usize) -> bool + Send),
    ) -> Result<bool> {
        let mut pending: Vec<(usize, Vec<Value>, &mut Change)> = Vec::new();
        for change in changes.iter_mut().filter(|change| change.old.is_none()) {
            scheduler::step();
            let (position, key) = row_id::locate(&change.id, self.table, self.txn).await?;
            pending.push((position, key, change));
        }
        // The write upgrades the lock of each row that needs it.
        let is_removed = |(position, _, change): &(usize, Vec<Value>, &mut Change)| match &change.assigned {
            Some(assigned) => assigned.iter().any(|(at, value)| leaves_region(self.table, *position, *at, value)),
            None => true,
        };
        let mode = if pending.iter().all(is_removed) { LockMode::Exclusive } else { LockMode::NoKeyExclusive };
        pending.sort_by(|(a, a_key, _), (b, b_key, _)| a.cmp(b).then_with(|| compare_keys(a_key, b_key)));
        let total_rows = pending.len();
        let mut pending = pending.into_iter().peekable();
        while let Some(&(first, ..)) = pending.peek() {
            let chunk_rows = self.rows_in(max_chunk_bytes());
            let mut sets: Vec<FragmentKeys> = Vec::new();
            let mut chunk = Vec::new();
            while chunk.len() < chunk_rows
                && let Some((position, key, change)) =
                    pending.next_if(|(position, ..)| *position == first || total_rows <= MAX_SCATTERED_ROWS)
            {
                match sets.last_mut().filter(|(last, _)| *last == position) {
                    Some((_, keys)) => keys.push(key),
                    None => sets.push((position, vec![key])),
                }
                chunk.push(change);
            }
            let rows = work::aside(self.txn.lock_in_fragments(self.table, &sets, mode, self.needed)).await?;
            self.locked_rows += chunk.len();
            let mut bytes = 0;
            for (change, locked) in chunk.into_iter().zip(rows) {
                change.is_stale = locked.changed || locked.row.is_none();
                change.old = locked.row;
                // The statement has counted the assigned values.
                bytes += change.bytes().saturating_sub(change.assigned_bytes());
            }
            self.bytes += bytes;
            if !has_room(bytes) && total_rows > 1 {
                return Ok(false);
            }
            // Free locks are granted without a wait, so a large statement would occupy its thread until it has all.
            if self.locked_rows > FIRST_LOCK_ROWS {
                scheduler::yield_now().await;
            }
        }
        Ok(true)
    }
}
