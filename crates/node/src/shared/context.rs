//! The components that transactions and background tasks share.
//!
//! Invariant: replica groups stop when the last reference to the context is dropped.

use super::catalog::CatalogManager;
use super::commit_order::CommitOrder;
use super::fence::Fence;
use super::fragment_versions::FragmentVersions;
use super::home::Home;
use super::meter::Meters;
use super::notifications::NotificationHub;
use super::prepared_lookup::PreparedLookup;
use super::recent_transactions::RecentTransactions;
use super::sequence_ranges::SequenceRanges;
use super::sequences::Sequences;
use super::serving::ServingReplicas;
use super::spill_space::NodeSpillSpace;
use super::transaction_status::TransactionStatuses;
use crate::cluster::role::ClusterRole;
use crate::concurrency::active_transactions::ActiveTransactions;
use crate::concurrency::admission::Admission;
use crate::concurrency::deadlocks::{DeadlockDetector, WaiterDirectory};
use crate::concurrency::reader_gates::ReaderGates;
use crate::concurrency::snapshot_registry::SnapshotRegistry;
use crate::concurrency::table_locks::TableLockManager;
use crate::concurrency::writer_gate::WriterGate;
use crate::coordinator::Coordinator;
use crate::sites::leaderless::Replicator;
use crate::sites::registry::Sites;
use atoll_model::{Error, Result};
use atoll_ports::progress::RunningTasks;
use std::sync::{Arc, OnceLock, Weak};

/// A background service that reacts to catalog changes.
pub(crate) trait CatalogObserver: Send + Sync {
    /// Called after a new catalog has been published on this node. It must not block.
    fn catalog_changed(self: Arc<Self>);
}

/// The shared components of a node. It has no behaviour of its own.
pub(crate) struct NodeContext {
    pub(crate) role: Arc<ClusterRole>,
    pub(crate) home: Home,
    pub(crate) catalog: CatalogManager,
    pub(crate) sites: Arc<Sites>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) table_locks: TableLockManager,
    pub(crate) active: ActiveTransactions,
    pub(crate) snapshots: SnapshotRegistry,
    pub(crate) admission: Admission,
    pub(crate) sequences: Sequences,
    pub(crate) sequence_ranges: SequenceRanges,
    pub(crate) waiters: WaiterDirectory,
    pub(crate) fragment_versions: FragmentVersions,
    pub(crate) serving: ServingReplicas,
    pub(crate) commits: CommitOrder,
    pub(crate) fence: Fence,
    pub(crate) meters: Meters,
    pub(crate) spill: NodeSpillSpace,
    pub(crate) writer_gate: WriterGate,
    pub(crate) prepared: PreparedLookup,
    pub(crate) statuses: TransactionStatuses,
    pub(crate) recent: RecentTransactions,
    pub(crate) reader_gates: Arc<ReaderGates>,
    pub(crate) notifications: NotificationHub,
    pub(crate) index_builds: RunningTasks,
    pub(crate) replicator: Option<Arc<Replicator>>,
    /// Set once, when the node opens.
    pub(crate) observers: OnceLock<Vec<Weak<dyn CatalogObserver>>>,
}

impl NodeContext {
    pub(crate) fn deadlocks(&self) -> DeadlockDetector<'_> {
        DeadlockDetector {
            coordinator: &self.coordinator,
            home: &*self.home.site,
            table_locks: &self.table_locks,
            active: &self.active,
            waiters: &self.waiters,
            term: self.role.term.as_deref(),
        }
    }

    pub(crate) fn replicator(&self) -> Result<&Arc<Replicator>> {
        self.replicator.as_ref().ok_or_else(|| Error::unsupported("this node does not support leaderless tables"))
    }
}

impl Drop for NodeContext {
    fn drop(&mut self) {
        self.sites.hosts.stop();
    }
}
