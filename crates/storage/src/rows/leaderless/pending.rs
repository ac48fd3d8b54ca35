//! The log entries of a transaction, which are written only when it ends.
//!
//! From its first log entry on, the store keeps all writes of a transaction to that site in memory, and gives them the
//! timestamp of the commit. The first entries therefore wait here, and further rows form a [batch](super::batches).
//!
//! Invariant: exactly the changes that no savepoint has undone are logged.
//! Test: `large_transaction_logs_the_rows_that_it_keeps`.

use super::batches::BatchId;
use super::{LeaderlessReplica, TOMBSTONES, VERSIONS};
use crate::kv::Txn;
use atoll_model::leaderless::TransferItemKind;
use atoll_model::{Result, SiteId, probes};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// The size of the entries from which further rows go to batches.
const MAX_PENDING_BYTES: usize = 1 << 20;

/// The approximate overhead of an entry in memory.
const ENTRY_BYTES: usize = 64;

/// The changes of one transaction to leaderless tables that are not in their logs yet.
#[derive(Default)]
pub struct PendingLog(Mutex<State>);

#[derive(Default)]
struct State {
    /// By site and fragment.
    replicas: BTreeMap<(SiteId, u32), ReplicaChanges>,
    bytes: usize,
}

struct ReplicaChanges {
    replica: LeaderlessReplica,
    /// Rows and requests, of which some may have been rolled back.
    items: BTreeSet<(TransferItemKind, Vec<u8>)>,
    batch: Option<BatchId>,
}

impl PendingLog {
    /// Records the change of a row or of a request's record.
    pub(super) fn add(&self, replica: &LeaderlessReplica, txn: &Txn, kind: TransferItemKind, key: &[u8]) -> Result<()> {
        replica.note_local_change(txn);
        let mut guard = self.0.lock();
        let State { replicas, bytes } = &mut *guard;
        let new = || ReplicaChanges { replica: replica.clone(), items: BTreeSet::new(), batch: None };
        let own = replicas.entry((replica.site, replica.fragment)).or_insert_with(new);
        let max_bytes = probes::threshold("rows: bytes of pending leaderless log entries", 1, MAX_PENDING_BYTES);
        if kind == TransferItemKind::Row && *bytes >= max_bytes {
            let batch = *own.batch.get_or_insert_with(|| replica.begin_batch(txn));
            return replica.add_to_batch(txn, batch, key);
        }
        if own.items.insert((kind, key.to_vec())) {
            *bytes += ENTRY_BYTES + key.len();
        }
        Ok(())
    }

    /// Writes the entries. The caller must commit or prepare the transaction next, or else roll it back.
    ///
    /// # Errors
    /// As [`Txn::put`].
    pub fn finish(&self, txn: &Txn) -> Result<()> {
        let state = std::mem::take(&mut *self.0.lock());
        state.replicas.values().try_for_each(|changes| changes.log(txn))
    }
}

impl ReplicaChanges {
    fn log(&self, txn: &Txn) -> Result<()> {
        let replica = &self.replica;
        let space = &replica.space;
        for (kind, key) in &self.items {
            let is_row = *kind == TransferItemKind::Row;
            // Tombstones and records expire by their timestamps.
            let expiring = if is_row { replica.key(TOMBSTONES, key) } else { replica.record_key(*kind, key) };
            let has_expiring = txn.has_written(space, &expiring)?;
            let is_kept = has_expiring || (is_row && txn.has_written(space, &replica.key(VERSIONS, key))?);
            if !is_kept {
                continue;
            }
            replica.put_local_entry(txn, *kind as u8, key)?;
            // The earlier write of a large transaction stores an earlier timestamp.
            if has_expiring && let Some(stored) = txn.latest(space, &expiring)? {
                txn.require_commit_timestamp();
                txn.put(space, &expiring, stored.payload())?;
            }
        }
        self.batch.map_or(Ok(()), |batch| replica.log_batch(txn, batch))
    }
}
