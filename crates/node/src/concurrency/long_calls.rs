//! The calls that may wait for a lock and have not returned at once. They show since when a session has been blocked.

use super::table_locks::DDL_LOCK;
use atoll_model::RelationId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The oldest long call of a transaction, as one node reports it to another.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LongCall {
    pub(crate) duration: Duration,
    /// The lock that the transaction has used last. It locks a table before any of its rows.
    pub(crate) last_lock: RelationId,
}

impl LongCall {
    /// Returns the table or other object that the last lock belongs to, if its ID shows that.
    pub(crate) fn object(self) -> Option<RelationId> {
        let id = self.last_lock.0;
        Some(RelationId(id % DDL_LOCK.0)).filter(|object| object.0 != 0 && id < 2 * DDL_LOCK.0)
    }
}

/// The starts of the long calls, by transaction.
#[derive(Default)]
pub(crate) struct LongCalls(Mutex<BTreeMap<u64, Vec<Instant>>>);

/// Removes a call on drop.
pub(crate) struct LongCallGuard<'a> {
    calls: &'a LongCalls,
    txn: u64,
    started_at: Instant,
}

impl LongCalls {
    pub(crate) fn register(&self, txn: u64, started_at: Instant) -> LongCallGuard<'_> {
        self.0.lock().entry(txn).or_default().push(started_at);
        LongCallGuard { calls: self, txn, started_at }
    }

    /// Returns the duration of a transaction's oldest long call.
    pub(crate) fn longest(&self, txn: u64) -> Option<Duration> {
        self.0.lock().get(&txn)?.iter().min().map(Instant::elapsed)
    }
}

impl Drop for LongCallGuard<'_> {
    fn drop(&mut self) {
        let mut calls = self.calls.0.lock();
        let Some(starts) = calls.get_mut(&self.txn) else { return };
        if let Some(position) = starts.iter().position(|start| *start == self.started_at) {
            starts.swap_remove(position);
        }
        if starts.is_empty() {
            calls.remove(&self.txn);
        }
    }
}
