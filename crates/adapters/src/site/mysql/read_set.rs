//! Tracks the rows that a `ReadCommitted` statement has read, to detect whether a row has changed by the time it is
//! locked.
//!
//! The server does not expose row versions, so values are compared. A row with the same values counts as unchanged,
//! even if it was updated in between.
//!
//! While the transaction only reads, a statement uses one snapshot. That snapshot is retained until the statement ends
//! and is queried for the rows being locked ([`ReadSet::snapshot`]). Once the transaction writes, each scan has its own
//! snapshot, and a hash of each key and row that the scan returned is recorded.
//!
//! Invariant: a row is reported as unchanged only if it equals what the statement read, or the statement did not read
//! it. If that is unknown, the row is reported as changed.

use super::site_connection::SiteConnection;
use atoll_model::{Row, Value, hash_values};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// The maximum number of rows recorded for one statement.
const MAX_ROWS: usize = 1_000_000;

/// The rows that a statement has read.
#[derive(Default)]
pub(super) struct ReadSet {
    /// True if the statement has read anything.
    has_read: bool,
    /// The transaction that holds the snapshot in which the statement has read.
    snapshot: Option<Arc<SiteConnection>>,
    /// True if some rows were read but not recorded.
    is_incomplete: bool,
    /// The row hash by key hash, or `None` if there was no row.
    rows: HashMap<u64, Option<u64>>,
}

/// The earlier read, if any, of a row that the statement has just locked.
pub(super) enum PriorRead {
    /// The row's hash ([`row_hash`]), or `None` if there was no row.
    Row(Option<u64>),
    /// The row must be looked up in the retained snapshot.
    InSnapshot,
    /// The statement has not read the row.
    NotRead,
    /// The statement may have read the row, but there is no record of it.
    Unknown,
}

/// Returns the hash under which a row's values are recorded. It distinguishes equal values with different texts, such as
/// `1.0` and `1.00`.
pub(super) fn row_hash(row: &Row) -> u64 {
    let mut hasher = DefaultHasher::new();
    let mut others = Vec::with_capacity(row.len());
    for (position, value) in row.iter().enumerate() {
        match value {
            Value::Exact(exact) => (position, exact.text()).hash(&mut hasher),
            other => others.push(other),
        }
    }
    hash_values(&others).hash(&mut hasher);
    hasher.finish()
}

/// Returns the hash of a fragment id and a key.
pub(super) fn key_hash(fragment: atoll_model::FragmentId, key: &[Value]) -> u64 {
    let fragment = Value::Int8(i64::from(fragment.0));
    hash_values(&std::iter::once(&fragment).chain(key).collect::<Vec<_>>())
}

impl ReadSet {
    /// Records that the statement has read in a snapshot. `None` means that the snapshot could not be retained.
    pub(super) fn retain_snapshot(&mut self, snapshot: Option<Arc<SiteConnection>>) {
        self.has_read = true;
        self.is_incomplete |= snapshot.is_none();
        self.snapshot = snapshot;
    }

    /// Returns the retained snapshot's transaction.
    pub(super) fn snapshot(&self) -> Option<Arc<SiteConnection>> {
        self.snapshot.clone()
    }

    /// Records a row that was read, or the absence of one.
    pub(super) fn record_read(&mut self, key: u64, row: Option<u64>) {
        self.has_read = true;
        if self.rows.len() < MAX_ROWS || self.rows.contains_key(&key) {
            self.rows.insert(key, row);
        } else {
            self.is_incomplete = true;
        }
    }

    /// Records the current value of a row that the statement has written or locked.
    pub(super) fn record_current(&mut self, key: u64, row: Option<u64>) {
        if self.has_read {
            self.record_read(key, row);
        }
    }

    /// Discards the records and the snapshot after a rollback, which may have undone recorded writes.
    pub(super) fn invalidate(&mut self) {
        self.rows.clear();
        self.snapshot = None;
        self.is_incomplete = self.has_read;
    }

    /// Returns what the statement had read for a key.
    pub(super) fn prior_read(&self, key: u64) -> PriorRead {
        match self.rows.get(&key) {
            _ if !self.has_read => PriorRead::NotRead,
            Some(row) => PriorRead::Row(*row),
            None if self.snapshot.is_some() => PriorRead::InSnapshot,
            None if self.is_incomplete => PriorRead::Unknown,
            None => PriorRead::NotRead,
        }
    }
}
