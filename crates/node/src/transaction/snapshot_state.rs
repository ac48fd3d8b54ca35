//! A transaction's snapshots and its read timestamp. The handlers in `snapshots` and `timestamp` choose them.

use std::sync::{Arc, OnceLock, Weak};

use atoll_model::{CatalogVersion, CommitTime, SiteId, costly_invariant};
use atoll_ports::cluster::SnapshotIds;
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::{Branch, ParticipantId};
use parking_lot::Mutex;

use super::snapshot_catalog::SnapshotCatalog;
use crate::concurrency::snapshot_registry::{ExportedSnapshot, RecentSnapshot, Snapshot};
use crate::coordinator::LedgerTime;
use crate::metadata::indexed_catalog::IndexedCatalog;

/// A transaction's snapshots of embedded data.
#[derive(Default)]
pub(super) struct ReadTimestamp {
    pub(super) current: Option<Arc<Snapshot>>,
    /// Whether the current snapshots use a timestamp. Their first use decides, because the cluster can switch.
    pub(super) is_enabled: Option<bool>,
    /// The first timestamp. A cursor can read at it after its statement has ended.
    pub(super) oldest: Option<CommitTime>,
    pub(super) exports: Vec<ExportedSnapshot>,
    /// True if a replication slot starts at the snapshot.
    pub(super) is_pinned: bool,
    /// The oldest catalog whose replicas the snapshot reads, if it has earlier layouts.
    pub(super) layout_version: Option<CatalogVersion>,
    /// The oldest snapshot that a statement has saved.
    saved: Weak<Snapshot>,
    /// The last snapshot whose IDs were requested.
    pub(super) described: Option<(CommitTime, Arc<SnapshotIds>)>,
}

impl ReadTimestamp {
    /// Sets the current snapshot, unless a concurrent task has, and returns it.
    pub(super) fn install(&mut self, snapshot: Snapshot) -> Arc<Snapshot> {
        let current = self.current.get_or_insert_with(|| Arc::new(snapshot)).clone();
        let oldest = *self.oldest.get_or_insert(current.at);
        costly_invariant!(oldest <= current.at, "the snapshot at {} does not precede that at {oldest}", current.at);
        current
    }

    /// Makes a saved snapshot the current one, and keeps what it reads.
    pub(super) fn hold(&mut self, snapshot: &Arc<Snapshot>) {
        self.current = Some(snapshot.clone());
        self.oldest = Some(self.oldest.map_or(snapshot.at, |oldest| oldest.min(snapshot.at)));
        // Statements nest, so an earlier one that still runs outlasts this one.
        if self.saved.strong_count() == 0 {
            self.saved = Arc::downgrade(snapshot);
        }
    }

    /// Returns the oldest catalog whose replicas a snapshot reads, if that may precede the transaction's own.
    pub(super) fn earlier_catalog_version(&self) -> Option<CatalogVersion> {
        let saved = self.saved.upgrade().and_then(|saved| Some(saved.statement_catalog.as_ref()?.version()));
        self.layout_version.or(saved)
    }

    /// Returns true if the snapshot cannot be replaced, even if no branch has used it.
    pub(super) fn is_final(&self) -> bool {
        self.current.as_ref().is_some_and(|current| current.is_adopted() || self.is_pinned || !self.exports.is_empty())
    }
}

/// The state of the current snapshots, which are per statement or per transaction.
#[derive(Default)]
pub(super) struct SnapshotSet {
    /// Participants from which the statement will read.
    pub(super) planned_participants: Vec<ParticipantId>,
    /// Whether the statement announces all its reads before the first, once it has declared that.
    pub(super) are_reads_announced: Option<bool>,
    /// Participants whose snapshots are taken and mutually consistent.
    pub(super) open_participants: Vec<ParticipantId>,
    /// A logical time that precedes all of the snapshots. It comes from the transaction coordinator's ledger, its
    /// record of the commits that span participants.
    pub(super) since: Option<LedgerTime>,
}

impl SnapshotSet {
    /// Returns true if the statement was planned to read from exactly one participant.
    pub(super) fn has_single_participant(&self) -> bool {
        self.planned_participants.len() == 1
    }

    /// Records the start time before the first snapshot is taken.
    pub(super) fn begin(&mut self, now: impl FnOnce() -> LedgerTime) {
        if self.since.is_none() {
            self.since = Some(now());
        }
    }
}

/// The snapshots that a transaction has opened or is opening.
#[derive(Default)]
pub(super) struct SnapshotState {
    pub(super) snapshot_set: Mutex<SnapshotSet>,
    pub(super) timestamp: Mutex<ReadTimestamp>,
    /// Set once DDL has made the transaction's catalog newer than its snapshot.
    pub(super) catalog: OnceLock<SnapshotCatalog>,
    /// The catalog that was current just after a branch took its own snapshot, if it was newer than the transaction's.
    pub(super) later_catalog: RareMutex<Option<Arc<IndexedCatalog>>>,
    /// The branches on this node's members of replica groups, which serve the reads of the current statement.
    pub(super) local_branches: RareMutex<Vec<(SiteId, Arc<dyn Branch>)>>,
    /// The snapshot that the reader accepts instead of a new one.
    pub(super) recent: RareMutex<Option<Arc<RecentSnapshot>>>,
    /// Held while snapshots are opened, so that concurrent scans open them only once.
    pub(super) opening: tokio::sync::Mutex<()>,
}

impl SnapshotState {
    /// Resets the state for a statement that takes its own snapshots.
    pub(super) fn renew(&self, now: LedgerTime) {
        let mut set = self.snapshot_set.lock();
        let mut timestamp = self.timestamp.lock();
        set.planned_participants.clear();
        set.open_participants.clear();
        (set.are_reads_announced, set.since) = (None, Some(now));
        (timestamp.current, timestamp.is_enabled) = (None, None);
    }

    /// Returns the snapshot of embedded data, if one has been taken.
    pub(super) fn current(&self) -> Option<Arc<Snapshot>> {
        self.timestamp.lock().current.clone()
    }

    pub(super) fn local_branch(&self, group: SiteId) -> Option<Arc<dyn Branch>> {
        self.local_branches
            .if_used(|branches| branches.iter().find(|(own, _)| *own == group).map(|(_, branch)| branch.clone()))?
    }

    pub(super) fn has_recent(&self) -> bool {
        self.recent.is_used_and(Option::is_some)
    }

    /// Makes the next timestamp a new one.
    pub(super) fn refuse_recent(&self) {
        self.recent.if_used(Option::take);
    }

    /// Discards a timestamp at which nothing more will be read.
    pub(super) fn discard_timestamp(&self) {
        self.timestamp.lock().current = None;
    }
}
