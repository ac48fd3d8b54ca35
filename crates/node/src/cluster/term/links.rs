//! The services that a term needs from the server.
//!
//! Invariant: one instance serves one membership of this node in one term.

use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result, Timestamp};
use atoll_ports::cluster::Release;
use atoll_ports::site::Site;
use atoll_ports::transport::RpcStream;
use atoll_protocol::Incarnation;
use atoll_protocol::reset::Ledger;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// The coordinator that the election register names.
#[derive(Clone, Copy, Debug)]
pub struct ElectedCoordinator {
    /// The coordinator's node.
    pub node: NodeId,
    /// The coordinator's epoch, which equals the term's if this coordinator began the term.
    pub epoch: u64,
    /// True if it was just elected because the previous coordinator had stopped responding.
    pub is_failover: bool,
}

/// Communication between the nodes of a term, and fencing of failed nodes. The server implements it when it wires up a
/// node.
#[dyn_async]
pub trait Links: Send + Sync {
    /// Returns this node's ID.
    fn me(&self) -> NodeId;

    /// Returns true if no node can run an earlier release than `release`, now or later.
    fn all_nodes_run(&self, release: Release) -> bool;

    /// Returns true if the nodes may be in several regions, so that messages can take much longer.
    fn is_distant(&self) -> bool;

    /// Returns true if this node should lead no replica group, because its disk is hung, slow, nearly full or
    /// damaged.
    fn is_disk_degraded(&self) -> bool;

    /// Returns true if this node's replica of the metadata waits for its store, although the disk is healthy.
    fn is_store_busy(&self) -> bool;

    /// Returns true if this node begins the term, and false if it joins it.
    fn begins_term(&self) -> bool;

    /// Returns the latest known coordinator.
    fn coordinator(&self) -> ElectedCoordinator;

    /// Returns the node of [`Links::coordinator`].
    fn coordinator_node(&self) -> NodeId {
        self.coordinator().node
    }

    /// Resolves when [`Links::coordinator`] has a later epoch than `epoch`.
    async fn wait_until_replaced(&self, epoch: u64);

    /// Returns the replicated metadata for the coordinator of `epoch`. Reads and commits fail once it is replaced.
    fn coordinator_home(&self, epoch: u64) -> Arc<dyn Site>;

    /// Returns the term's number, which increases from term to term.
    fn epoch(&self) -> u64;

    /// Sends a request to the [`crate::Node`] on another node and returns its response.
    ///
    /// # Errors
    /// The remote error, or a transport error.
    async fn call(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes>;

    /// Opens a stream to the [`crate::Node`] on another node.
    ///
    /// # Errors
    /// A transport error.
    async fn open_stream(&self, node: NodeId, request: Bytes) -> Result<RpcStream>;

    /// Returns the remaining time during which this node is certain to be a member of the term.
    fn remaining_lease(&self) -> Duration;

    /// Resolves when a majority of the voters has renewed this node's lease.
    async fn wait_for_lease(&self);

    /// Waits until the lease of a node whose writer was [fenced](Links::fence) has ended.
    ///
    /// # Errors
    /// `SiteUnavailable`, after which the call can be retried.
    async fn revoke_lease(&self, node: NodeId) -> Result<()>;

    /// Returns true if this node has learned that it was fenced, or that a later term has begun.
    fn is_fenced(&self) -> bool;

    /// Resolves when a node's process appears to have exited.
    async fn wait_until_stopped(&self, node: NodeId);

    /// Resolves when no active node counts this incarnation as a member any more.
    async fn wait_until_superseded(&self);

    /// Waits until this node has applied all earlier commits to the replicated metadata.
    ///
    /// # Errors
    /// `SiteUnavailable` if it cannot catch up.
    async fn wait_until_caught_up(&self) -> Result<()>;

    /// Returns the writer ID under which this node commits to the replicated metadata.
    fn writer_id(&self) -> u64;

    /// Returns a timestamp that is unique in the cluster and greater than every timestamp generated before this call.
    ///
    /// # Errors
    /// `SiteUnavailable` if no timestamp is available now.
    async fn timestamp(&self) -> Result<Timestamp>;

    /// Returns the time in microseconds since the Unix epoch. One node's wrong clock does not affect it.
    fn cluster_time(&self) -> u64;

    /// Makes the replicated metadata reject further commits from `writer`.
    ///
    /// # Errors
    /// `SiteUnavailable`, after which the call can be retried.
    async fn fence(&self, writer: u64) -> Result<()>;

    /// Makes this node's sites reject all incarnations numbered up to `up_to`, except those in `incarnations`.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the term has ended.
    async fn admit_only(&self, incarnations: &[Incarnation], up_to: u32) -> Result<()>;

    /// Returns true if a node is known to have a damaged store.
    fn is_damaged(&self, node: NodeId) -> bool;

    /// Returns this node's copy of the cluster's record of damaged nodes.
    fn resets(&self) -> Arc<Ledger>;

    /// Adds the spare node at `address` (`host:port`) to the cluster, and waits until it has a site.
    ///
    /// # Errors
    /// - `DuplicateObject` if a node with its ID already exists.
    /// - `NotInPrerequisiteState` if the node is not waiting to join.
    /// - `SiteUnavailable` if it is unreachable or takes too long.
    async fn add_node(&self, address: &str) -> Result<()>;

    /// Permanently removes a drained node from the cluster.
    ///
    /// # Errors
    /// `ObjectInUse` if it is the last node, or `SiteUnavailable`, after which the call can be retried.
    async fn remove_node(&self, node: NodeId) -> Result<()>;
}
