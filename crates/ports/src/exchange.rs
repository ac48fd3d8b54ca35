//! What a query needs to run on several nodes: views of its snapshot, and the connections between the nodes.
//!
//! A task on another node cannot open the statement's snapshot itself, because a read timestamp does not show the
//! transaction's own writes. Instead, each branch freezes a *view* of the replicas that the statement reads, and
//! registers it under a token on the node that stores the rows.
//!
//! Invariant: a token resolves to the view that it was issued for, or to an error.

use crate::replica::{FragmentStatistics, Replica};
use crate::scan::{BatchStream, ScanAdvisor, ScanFilter, ScanRequest};
use crate::transport::Transport;
use atoll_model::ParticipantId;
use atoll_model::{Error, NodeId, Result};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The name of a view on the node that holds it. No other view has the same token, even after a restart.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ViewToken {
    /// The random ID of the registry.
    pub registry: u64,
    /// The number of the view in that registry.
    pub number: u64,
}

/// The rows of one replica as a branch saw them at one moment, including its own writes.
///
/// Later writes, statements, rollbacks and leader changes do not affect a view. Its scans join the read set of a
/// serializable branch.
pub trait ReplicaView: Send + Sync {
    /// Returns the replica. In a replica group, the site and the table's ID are those of the member. The table may
    /// lack its list of fragments.
    fn replica(&self) -> &Replica;

    /// Returns the approximate size of the replica.
    fn statistics(&self) -> FragmentStatistics;

    /// See [`Estimation::scan_advisor`](crate::site::Estimation::scan_advisor).
    fn scan_advisor(&self) -> Option<Arc<dyn ScanAdvisor>>;

    /// See [`EmbeddedReads::scan_filtered`](crate::site::EmbeddedReads::scan_filtered).
    ///
    /// # Errors
    /// `DatatypeMismatch`, `DataCorrupted` or `Io`.
    fn scan_filtered(&self, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream>;
}

/// The views that one node holds.
pub trait ViewRegistry: Send + Sync {
    /// Declares that this node runs plans of `format`. It shares views only with callers that name the same format.
    fn set_plan_format(&self, format: &str);

    /// Returns the view of a token. The view remains readable after the token has ended.
    ///
    /// # Errors
    /// `SiteUnavailable` if the token has ended, or was issued by another node or process.
    fn resolve(&self, token: ViewToken) -> Result<Arc<dyn ReplicaView>>;
}

/// The result of [`EmbeddedReads::share_views`](crate::site::EmbeddedReads::share_views).
pub struct BranchViews {
    /// The participant of the embedded sites that hold the views.
    pub holder: ParticipantId,
    /// One token for each requested replica, in order.
    pub tokens: Vec<ViewToken>,
    /// Keeps the tokens valid until it is dropped. It need not be polled, and completes only if the tokens are lost
    /// or a scan of a view has met a damaged file.
    pub guard: BoxFuture<'static, Error>,
}

/// The node and the token through which a fragment is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ViewLocation {
    /// The node that holds the view.
    pub node: NodeId,
    /// The view's token on that node.
    pub token: ViewToken,
}

/// The views of one plan. Their tokens end when this value is dropped.
pub trait SharedViews: Send + Sync {
    /// Returns one entry for each requested fragment, in order. It is `None` if the fragment has no view.
    fn locations(&self) -> &[Option<ViewLocation>];

    /// Ties the tokens to the plan's result, so that they end when that stream ends or is dropped.
    ///
    /// The stream fails instead of waiting for a node that has lost its views. It reports the loss of a node as a scan
    /// would, so that the statement is retried in the same cases.
    fn guard(&self, batches: BatchStream) -> BatchStream;
}

/// Returns the current address of a node, if it is a member of the cluster.
pub type NodeAddressFn = Arc<dyn Fn(NodeId) -> Option<String> + Send + Sync>;

/// The parts of a cluster node that the exchange uses.
#[derive(Clone)]
pub struct ExchangeLinks {
    /// This node.
    pub node: NodeId,
    /// The connections to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The addresses of the nodes.
    pub address: NodeAddressFn,
    /// The views on this node.
    pub views: Arc<dyn ViewRegistry>,
    /// The runtime for statements. Requests arrive on the threads of consensus, where tasks must not run.
    pub statements: tokio::runtime::Handle,
}
