//! The rows that a branch on another node has locked for writing. Locking them again needs no request.
//!
//! Invariant: a cached row is the latest version. No other transaction can change it, and each of the branch's own
//! writes and rollbacks updates or clears the cache.

use atoll_model::{Row, SqlType, UNCONSTRAINED_SCALE, Value};
use atoll_ports::site::{LockMode, LockedRow, Replica, RowChange};
use std::sync::Arc;

/// The maximum number of rows that a branch caches.
pub(super) const MAX_CACHED_ROWS: usize = 256;
/// The maximum size of those rows.
const MAX_CACHED_BYTES: usize = 128 << 10;

#[derive(Default)]
pub(super) struct LockedRowCache {
    entries: Vec<Entry>,
    /// The size of the rows that were added since the cache was last empty.
    bytes: usize,
    generation: u64,
}

struct Entry {
    replica: Replica,
    key: Vec<Value>,
    mode: LockMode,
    result: LockedRow,
    is_written: bool,
}

impl Entry {
    fn holds(&self, mode: LockMode) -> bool {
        mode == self.mode || mode == LockMode::NoKeyExclusive
    }

    fn has_needed_values(&self, replica: &Replica) -> bool {
        let mut values = self.result.row.iter().flatten().enumerate();
        !values.any(|(position, value)| value.is_unread() && replica.needed.contains(position))
    }
}

impl LockedRowCache {
    /// Returns a number that changes with each write and rollback.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Adds the result of a request that was sent in `generation`.
    pub(super) fn insert(&mut self, generation: u64, replica: &Replica, mode: LockMode, result: &LockedRow) {
        let Some(row) = result.row.as_ref().filter(|_| result.locked && !mode.is_shared()) else { return };
        let bytes: usize = row.iter().map(Value::size).sum();
        if generation != self.generation || bytes > MAX_CACHED_BYTES || replica.table.leaderless().is_some() {
            return;
        }
        if self.entries.len() == MAX_CACHED_ROWS || self.bytes + bytes > MAX_CACHED_BYTES {
            self.entries.clear();
            self.bytes = 0;
        }
        // A write would update only one of two entries for a row, even if they differ in the table's definition.
        let key = replica.table.key_of(row);
        self.entries.retain(|entry| entry.replica.fragment != replica.fragment || entry.key != key);
        self.bytes += bytes;
        self.entries.push(Entry { replica: replica.clone(), key, mode, result: result.clone(), is_written: false });
    }

    /// Returns the result of locking a row, if the branch already holds that lock and has read the needed values.
    pub(super) fn locked(&self, replica: &Replica, key: &[Value], mode: LockMode) -> Option<&LockedRow> {
        let entry = &self.entries[self.position(replica, key)?];
        (entry.holds(mode) && entry.has_needed_values(replica)).then_some(&entry.result)
    }

    /// Returns true if the branch is known to hold a lock.
    pub(super) fn holds(&self, replica: &Replica, key: &[Value], mode: LockMode) -> bool {
        self.position(replica, key).is_some_and(|position| self.entries[position].holds(mode))
    }

    /// Returns a row that the branch has updated. Every snapshot of the branch has that version.
    pub(super) fn written(&self, replica: &Replica, key: &[Value]) -> Option<&Row> {
        let entry = &self.entries[self.position(replica, key)?];
        entry.result.row.as_ref().filter(|_| entry.is_written && entry.has_needed_values(replica))
    }

    /// Applies a [buffered](super::buffering) change, which keeps the key of its row.
    pub(super) fn apply(&mut self, replica: &Replica, change: RowChange) {
        self.generation += 1;
        let (old, new) = match change {
            RowChange::Insert(_) => return,
            RowChange::Update { old, new } => {
                let is_exact =
                    new.iter().zip(&replica.table.columns).all(|(value, own)| is_stored_as_is(value, &own.ty));
                (old, is_exact.then_some(new))
            }
            RowChange::Delete(old) => (old, None),
        };
        match (self.position(replica, &replica.table.key_of(&old)), new) {
            (None, _) => self.clear(),
            (Some(position), None) => drop(self.entries.swap_remove(position)),
            (Some(position), row) => {
                let entry = &mut self.entries[position];
                (entry.result, entry.is_written) = (LockedRow { locked: true, row, changed: false }, true);
            }
        }
    }

    /// Records a new snapshot, which has the versions that are locked.
    pub(super) fn begin_statement(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.result.changed = false);
    }

    pub(super) fn clear(&mut self) {
        *self = LockedRowCache { generation: self.generation + 1, ..LockedRowCache::default() };
    }

    fn position(&self, replica: &Replica, key: &[Value]) -> Option<usize> {
        self.entries.iter().rposition(|entry| {
            let own = &entry.replica;
            (own.site, own.fragment) == (replica.site, replica.fragment)
                && Arc::ptr_eq(&own.table, &replica.table)
                && entry.key == key
        })
    }
}

/// Returns false if the store would return a value with another scale.
fn is_stored_as_is(value: &Value, ty: &SqlType) -> bool {
    match (value, ty) {
        (Value::Numeric(_, scale), SqlType::Numeric(limits)) => {
            *scale == limits.map_or(UNCONSTRAINED_SCALE, |(_, own)| own)
        }
        (Value::Array(elements), SqlType::Array(ty)) => elements.iter().all(|element| is_stored_as_is(element, ty)),
        _ => true,
    }
}
