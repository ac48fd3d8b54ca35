//! Registry of open transactions. It feeds the system views and determines when data that DDL has made obsolete is no
//! longer needed.

use super::long_calls::LongCalls;
use super::reader_gates::Ticket;
use super::snapshot_registry::ExportedSnapshot;
use crate::cluster::term;
use atoll_model::{CatalogVersion, CommitTime, RelationId};
use atoll_ports::cluster::TransactionInfo;
use atoll_ports::site::{Branch, ParticipantId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

const SHARDS: usize = 16;

/// The node's read-only view of an open transaction.
pub(crate) trait ActiveTransaction: Send + Sync {
    fn number(&self) -> u64;

    /// Returns the number of the transaction that this one works for, or else its own.
    fn principal(&self) -> u64;

    fn open_branches(&self) -> Vec<(ParticipantId, Arc<dyn Branch>)>;

    /// Returns the participants at which the transaction cannot take a snapshot until other commits are applied.
    fn commit_waits(&self) -> Vec<ParticipantId>;

    /// Returns the cluster-wide locks that the transaction holds, and the one that it waits for.
    fn cluster_locks(&self) -> (Vec<term::ClusterLock>, Option<term::ClusterLock>);

    /// Records that another transaction blocks the request for a cluster-wide lock, which then counts as a lock wait.
    fn record_cluster_lock_conflict(&self);

    /// Returns true if the request for a cluster-wide lock is known to be blocked.
    fn has_cluster_lock_conflict(&self) -> bool;

    /// Returns the ID of the table lock or DDL lock that the transaction has used last, or zero.
    fn last_lock(&self) -> RelationId;

    /// Returns true if the transaction has an access, or is queued for it ahead of the gate with this ticket.
    fn precedes(&self, access: term::wire::Access, ticket: Ticket) -> bool;

    /// Returns true if deadlock detection ignores the transaction's table locks and its catalog lock.
    fn is_yielding(&self) -> bool;

    /// Returns the version of the catalog that the transaction sees.
    fn catalog_version(&self) -> CatalogVersion;

    /// Returns true if the transaction began to write before this change log was turned on or widened.
    fn bypasses_log(&self, log: RelationId) -> bool;

    /// Returns the timestamp of the oldest snapshot that the transaction may still read.
    fn oldest_snapshot(&self) -> Option<CommitTime>;

    /// On a standalone server, makes a long transaction read from the undo log. A snapshot of the store itself keeps
    /// old versions without a limit, and slows down the scans of other transactions.
    fn release_store_snapshot(&self);

    /// Returns one of the transaction's exported snapshots.
    fn exported_snapshot(&self, number: u32) -> Option<ExportedSnapshot>;

    fn info(&self) -> TransactionInfo;
}

/// Transactions by number.
type Shard = Mutex<BTreeMap<u64, Weak<dyn ActiveTransaction>>>;

/// Open transactions by number. Numbers are assigned in start order.
pub(crate) struct ActiveTransactions {
    next: AtomicU64,
    shards: [Shard; SHARDS],
    pub(crate) long_calls: LongCalls,
}

impl ActiveTransactions {
    pub(crate) fn new() -> Self {
        ActiveTransactions { next: AtomicU64::new(1), shards: Default::default(), long_calls: LongCalls::default() }
    }

    fn shard(&self, id: u64) -> &Shard {
        &self.shards[id as usize % SHARDS]
    }

    /// Registers the transaction that `make` constructs.
    ///
    /// `make` reads the catalog while the shard is locked. A caller that publishes a catalog and then finds no older
    /// transaction registered can therefore rely on every later transaction seeing that catalog.
    pub(crate) fn begin<T: ActiveTransaction + 'static>(&self, make: impl FnOnce(u64) -> Arc<T>) -> Arc<T> {
        let id = self.next.fetch_add(1, Ordering::SeqCst);
        let mut shard = self.shard(id).lock();
        let txn = make(id);
        shard.insert(id, Arc::downgrade(&txn) as Weak<dyn ActiveTransaction>);
        txn
    }

    pub(crate) fn get(&self, id: u64) -> Option<Arc<dyn ActiveTransaction>> {
        self.shard(id).lock().get(&id)?.upgrade()
    }

    /// Returns the number under which a transaction appears in the wait-for graph.
    pub(crate) fn principal_of(&self, id: u64) -> u64 {
        self.get(id).map_or(id, |txn| txn.principal())
    }

    pub(crate) fn end(&self, id: u64) {
        self.shard(id).lock().remove(&id);
    }

    /// Returns a number greater than that of any transaction started so far.
    pub(crate) fn boundary(&self) -> u64 {
        self.next.fetch_add(1, Ordering::SeqCst)
    }

    /// Returns the number of the oldest open transaction.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.shards.iter().filter_map(|s| s.lock().keys().min().copied()).min()
    }

    /// Returns the number of open transactions.
    pub(crate) fn count(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    /// Returns the oldest catalog version that an open transaction sees, at most `latest`. The caller must read
    /// `latest`, the current version, before the call.
    pub(crate) fn oldest_catalog(&self, latest: CatalogVersion) -> CatalogVersion {
        // The version of a transaction that is being dropped is unknown.
        if self.all().len() < self.count() {
            return CatalogVersion(0);
        }
        self.all().iter().map(|txn| txn.catalog_version()).min().unwrap_or(latest).min(latest)
    }

    pub(crate) fn all(&self) -> Vec<Arc<dyn ActiveTransaction>> {
        let mut all: Vec<_> =
            self.shards.iter().flat_map(|s| s.lock().values().filter_map(Weak::upgrade).collect::<Vec<_>>()).collect();
        all.sort_by_key(|t| t.number());
        all
    }
}
