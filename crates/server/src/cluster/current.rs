//! The `Cluster` that a node's sessions use. It delegates to the [`Node`] of the current term.
//!
//! Each term has a new `Node`. Sessions outlive terms, and begin their next transaction on the new one.

use std::sync::Arc;

use arc_swap::ArcSwap;
use atoll_model::leaderless::Clock;
use atoll_model::{Catalog, CatalogVersion, FragmentId, Regions, RelationId};
use atoll_node::Node;
use atoll_ports::backup::{BackupSource, JobStore};
use atoll_ports::cluster::{AdvisoryLocks, ClusterViews, Maintenance, SequenceAllocator, SiteInfo};
use atoll_ports::cluster::{Cluster, DataDirectory, NodeInfo, Transaction};
use atoll_ports::monitor::Monitor;
use atoll_ports::site::BranchOptions;
use atoll_ports::splits::Splitter;

/// The `Node` of the current or most recent term.
pub struct CurrentNode(ArcSwap<Node>);

impl CurrentNode {
    /// Creates the handle with the node of the first term.
    pub fn new(node: Arc<Node>) -> Arc<CurrentNode> {
        Arc::new(CurrentNode(ArcSwap::new(node)))
    }

    /// Replaces the node when a new term begins.
    pub fn replace(&self, node: Arc<Node>) {
        node.inherit_sessions(&self.node());
        self.0.store(node);
    }

    /// Returns the current node.
    pub fn node(&self) -> Arc<Node> {
        self.0.load_full()
    }
}

impl Cluster for CurrentNode {
    fn catalog(&self) -> Arc<Catalog> {
        self.0.load().catalog()
    }

    fn catalog_version(&self) -> CatalogVersion {
        self.0.load().catalog_version()
    }

    fn begin(&self, options: BranchOptions) -> Arc<dyn Transaction> {
        self.0.load().begin(options)
    }

    fn blocks_readers(&self, relation: RelationId) -> bool {
        self.0.load().blocks_readers(relation)
    }

    fn is_cluster_coordinator(&self) -> bool {
        self.0.load().is_cluster_coordinator()
    }

    fn term(&self) -> u64 {
        self.0.load().term()
    }

    fn nodes(&self) -> Vec<NodeInfo> {
        self.0.load().nodes()
    }

    fn regions(&self) -> Arc<Regions> {
        self.0.load().regions()
    }

    fn data_directory(&self) -> Option<DataDirectory> {
        self.0.load().data_directory()
    }

    fn is_fully_replicated(&self, fragment: FragmentId, clock: &Clock) -> bool {
        self.0.load().is_fully_replicated(fragment, clock)
    }

    fn sites(&self) -> Arc<dyn SiteInfo> {
        self.0.load().sites()
    }

    fn sequences(&self) -> Arc<dyn SequenceAllocator> {
        self.0.load().sequences()
    }

    fn advisory_locks(&self) -> Arc<dyn AdvisoryLocks> {
        self.0.load().advisory_locks()
    }

    fn maintenance(&self) -> Arc<dyn Maintenance> {
        self.0.load().maintenance()
    }

    fn change_log(&self) -> Arc<dyn atoll_ports::change_log::ChangeCapture> {
        self.0.load().change_log()
    }

    fn slots(&self) -> Arc<dyn atoll_ports::slots::ReplicationSlots> {
        self.0.load().slots()
    }

    fn views(&self) -> Arc<dyn ClusterViews> {
        self.0.load().views()
    }

    fn backups(&self) -> Arc<dyn BackupSource> {
        self.0.load().backups()
    }

    fn job_store(&self) -> Arc<dyn JobStore> {
        self.0.load().job_store()
    }

    fn monitor(&self) -> Arc<dyn Monitor> {
        self.0.load().monitor()
    }

    fn splitter(&self) -> Arc<dyn Splitter> {
        self.0.load().splitter()
    }
}
