//! The components that transactions and background tasks share.
//!
//! Invariant: replica groups stop when the last reference to the context is dropped.

use crate::active_transactions::ActiveTransactions;
use crate::admission::Admission;
use crate::catalog::CatalogManager;
use crate::commit_order::CommitOrder;
use crate::coordinator::Coordinator;
use crate::deadlocks::{DeadlockDetector, WaiterDirectory};
use crate::fragment_versions::FragmentVersions;
use crate::home::Home;
use crate::leaderless::Replicator;
use crate::meter::Meters;
use crate::notifications::NotificationHub;
use crate::prepared_lookup::PreparedLookup;
use crate::reader_gates::ReaderGates;
use crate::role::ClusterRole;
use crate::sequence_ranges::SequenceRanges;
use crate::sequences::Sequences;
use crate::serving::ServingReplicas;
use crate::sites::Sites;
use crate::snapshot_registry::SnapshotRegistry;
use crate::table_locks::TableLockManager;
use crate::writer_gate::WriterGate;
use atoll_model::{Error, Result};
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
    pub(crate) meters: Meters,
    pub(crate) writer_gate: WriterGate,
    pub(crate) prepared: PreparedLookup,
    pub(crate) reader_gates: Arc<ReaderGates>,
    pub(crate) notifications: NotificationHub,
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
