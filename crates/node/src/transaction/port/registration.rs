//! Implements [`ActiveTransaction`]: what the rest of the node may ask of a running transaction.

use crate::cluster::term::wire::Access;
use crate::cluster::term::{ClusterLock, Resource};
use crate::concurrency::active_transactions::ActiveTransaction;
use crate::concurrency::reader_gates::Ticket;
use crate::concurrency::snapshot_registry::ExportedSnapshot;
use crate::transaction::branches::BranchList;
use crate::transaction::{Txn, timestamp};
use atoll_model::{CatalogVersion, CommitTime, RelationId, clock};
use atoll_ports::cluster::{TransactionActivity as _, TransactionInfo, TransactionState};
use atoll_ports::site::ParticipantId;
use atoll_protocol::locks::Mode;
use std::sync::atomic::Ordering;

impl ActiveTransaction for Txn {
    fn number(&self) -> u64 {
        self.id
    }

    fn principal(&self) -> u64 {
        self.principal.get().copied().unwrap_or(self.id)
    }

    fn open_branches(&self) -> BranchList {
        self.branch_set.all()
    }

    fn commit_waits(&self) -> Vec<ParticipantId> {
        self.branch_set.commit_waits()
    }

    fn cluster_locks(&self) -> (Vec<ClusterLock>, Option<ClusterLock>) {
        let (mut held, awaited) = self.lock_set.cluster_locks();
        if self.catalog_view().holds_catalog_lock() {
            held.push((Resource::Catalog, Mode::Exclusive));
        }
        held.extend(self.locker().gate_locks());
        (held, awaited)
    }

    fn record_cluster_lock_conflict(&self) {
        if let Some(awaited) = self.lock_set.awaited.lock().as_mut() {
            awaited.has_conflict = true;
        }
    }

    fn has_cluster_lock_conflict(&self) -> bool {
        self.lock_set.has_cluster_lock_conflict()
    }

    fn last_lock(&self) -> RelationId {
        RelationId(self.lock_set.last_used.load(Ordering::Relaxed))
    }

    fn precedes(&self, access: Access, ticket: Ticket) -> bool {
        self.lock_set.accesses.lock().precedes(access, ticket)
    }

    fn is_yielding(&self) -> bool {
        self.is_yielding.load(Ordering::Relaxed)
    }

    fn catalog_version(&self) -> CatalogVersion {
        let exported = self.snapshot_state.timestamp.lock().exports.first().map(|first| first.catalog.version());
        let of_snapshot = self.snapshot_state.catalog.get().map(|earlier| earlier.0.version());
        let own = exported.or(of_snapshot).unwrap_or_else(|| self.catalog_state.lock().committed_version());
        self.snapshot_state.timestamp.lock().earlier_catalog_version().map_or(own, |earlier| earlier.min(own))
    }

    fn oldest_snapshot(&self) -> Option<CommitTime> {
        self.snapshot_state.timestamp.lock().oldest
    }

    fn release_store_snapshot(&self) {
        timestamp::release_store_snapshot(self);
    }

    fn exported_snapshot(&self, number: u32) -> Option<ExportedSnapshot> {
        self.snapshot_state.timestamp.lock().exports.get(number.checked_sub(1)? as usize).cloned()
    }

    fn bypasses_log(&self, log: RelationId) -> bool {
        self.capture_state.lock().bypasses_log(log, &self.node.catalog.latest())
    }

    fn info(&self) -> TransactionInfo {
        let age = i64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(i64::MAX);
        let participants = self.branch_set.all().iter().map(|(p, _)| self.node.coordinator.name_of(*p)).collect();
        TransactionInfo {
            id: Some(self.id),
            name: None,
            state: TransactionState::Active,
            participants,
            pending: vec![],
            started_at: Some(clock::now().saturating_sub(age)),
            isolation: Some(self.options.isolation),
            has_writes: self.has_writes(),
        }
    }
}
