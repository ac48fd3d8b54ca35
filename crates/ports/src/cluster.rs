//! The query layer's interface to the node: the catalog, cluster state and [`Transaction`]s.

mod parent_changes;
mod private;
mod rules;
mod services;
pub mod slots;
mod snapshot;
mod transaction;

pub use parent_changes::{ParentChange, ParentChanges, ParentChangesCodec, PostponedChanges, TableNumbers};
pub use private::PrivateObjects;
pub use rules::{DeferredTrigger, DueTriggers, RowRules, TriggerEventCodec};
pub use services::{AdvisoryLocks, Cluster, ClusterViews, Maintenance, SequenceAllocator, SiteInfo};
pub use snapshot::{SavedSnapshot, SnapshotAt, SnapshotId, SnapshotIds};
pub use transaction::{
    Attaching, CatalogAccess, CommitControl, CopiedRows, DeferredConstraints, FoundRow, FragmentKeys, FragmentRef,
    FragmentVersion, KeyLock, LocalReplicas, OnConflict, OnlyStatement, Publishing, ReadPlacement, ReadTracking,
    RowLocks, RowReads, RowWrites, Savepoints, SchemaChanges, SharedLock, SiteUpdate, SnapshotControl, Staleness,
    StatementShipping, TableLock, TableLocks, Transaction, TransactionActivity, TransactionIds, TransactionSettings,
    UniqueLookup, UsedRegions, WriteMode,
};

use crate::branch_options::Isolation;
use crate::site::PreparedBranch;
use atoll_model::{Error, FragmentId, NodeId, RelationName, SiteId, Timestamp};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::time::Duration;

/// A release with formats that its predecessor would misread. A cluster writes them only once
/// [all its nodes run it](Maintenance::all_nodes_run).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Release {
    /// Release 0.6.0.
    V0_6,
}

/// Returns the error for a statement that needs all nodes to run this release.
pub fn awaits_upgrade() -> Error {
    Error::unsupported("this statement is not supported until the upgrade of the cluster is complete")
        .hint("Upgrade and start all nodes first.")
}

/// What a node of a primary has found when it checked whether a standby has been promoted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FenceCheck {
    /// The cluster is a standby, or archives no log.
    #[default]
    NotPrimary,
    /// No check is needed now.
    Idle,
    /// The first check since the node has started is running.
    Starting,
    /// No standby can become a primary before this time.
    Clear(tokio::time::Instant),
    /// The repository could not be read.
    Failed,
    /// This other cluster has been promoted. Only [`FenceCheck::NotPrimary`] replaces this.
    Superseded(atoll_model::ClusterId),
}

/// The identity of a data directory, which distinguishes the directory from its copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataDirectory {
    /// An ID that no two data directories share while both are in use, even if one is a copy of the other. It changes
    /// when the machine restarts.
    pub id: u64,
    /// The last time that a standalone server started with a changed `id`, in microseconds since the Unix epoch.
    pub relocated_at: Option<i64>,
}

/// A transaction that a client has prepared.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PreparedTransaction {
    /// The identifier that the client has chosen.
    pub gid: String,
    /// The transaction's public ID if it has one, or else its number on the node that ran it.
    pub transaction: u64,
    /// The time at which it was prepared, in microseconds since the Unix epoch.
    pub prepared_at: i64,
    /// The [key](atoll_model::Role::key) of the role that prepared it.
    pub owner: String,
    /// The database in which it ran.
    pub database: atoll_model::DatabaseId,
}

/// The state of a cluster node, as observed by this node.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// The node's ID.
    pub node: NodeId,
    /// True if this is the local node.
    pub is_local: bool,
    /// The address at which other nodes reach it.
    pub address: String,
    /// The failure detector's verdict: `alive`, `suspect`, `down` or `left`.
    pub state: &'static str,
    /// The epoch in which the node is the coordinator, which manages cross-node locks, recovery and backfills. `None`
    /// if the node is not the coordinator.
    pub coordinator_epoch: Option<u64>,
    /// True if the node is the Raft leader of the replicated catalog.
    pub is_raft_leader: bool,
    /// True if the node counts toward the cluster's majority.
    pub is_voter: bool,
    /// True if the node has the lease on the timestamps. Only that node and the timestamp servers know this.
    pub holds_timestamp_lease: bool,
    /// The node's failure domain, if it has one.
    pub zone: Option<String>,
    /// The node's region, if it has one.
    pub region: Option<String>,
    /// True if the node only votes, and stores no rows.
    pub is_witness: bool,
    /// The number of catalog log entries that the node has yet to receive, as last reported by the leader. `None` if it
    /// cannot reach the leader.
    pub lag: Option<u64>,
    /// The round-trip time to the node, if measured.
    pub round_trip: Option<Duration>,
    /// The round-trip times that the node has measured to other nodes.
    pub round_trips: std::collections::BTreeMap<NodeId, Duration>,
    /// The time since the node started.
    pub uptime: Duration,
    /// The number of the node's incarnations that ended without a clean shutdown.
    pub crashes: u32,
}

impl NodeInfo {
    /// The state of a node whose heartbeats are arriving.
    pub const ALIVE: &'static str = "alive";
    /// The state of a node whose heartbeats have stopped for a long time.
    pub const DOWN: &'static str = "down";
    /// The state of a node that has shut down cleanly.
    pub const LEFT: &'static str = "left";
}

/// A request to move a fragment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveRequest {
    /// The table's name.
    pub table: RelationName,
    /// The fragment's name.
    pub fragment: String,
    /// The source site. May be `None` if the fragment has only one replica.
    pub from: Option<String>,
    /// The target site.
    pub to: String,
    /// True if the call waits for the move to finish.
    pub wait: bool,
}

/// A request to move fragments between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebalanceRequest {
    /// The node to drain, or `None` to balance all nodes.
    pub drained_node: Option<NodeId>,
    /// True if the drained node is then removed from the cluster.
    pub remove: bool,
    /// True if the call waits for completion.
    pub wait: bool,
}

/// The status of a current or recent replica backfill.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MoveInfo {
    /// The table.
    pub table: String,
    /// The fragment. Empty for a change of the table's layout, which `target` then describes.
    pub fragment: String,
    /// The site of the replica being replaced, or `None` for a stale replica that is catching up.
    pub source: Option<String>,
    /// The site of the replica being backfilled.
    pub target: String,
    /// The current phase.
    pub state: Cow<'static, str>,
    /// The number of rows scanned in the current pass.
    pub rows: u64,
    /// The estimated total number of rows.
    pub rows_estimated: u64,
    /// The number of rows that had to be written.
    pub rows_written: u64,
    /// The start time, in microseconds since the Unix epoch.
    pub started_at: Option<i64>,
    /// The last error that delayed or ended the backfill.
    pub last_error: Option<String>,
}

/// The status of a transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TransactionInfo {
    /// The transaction's ID, if it began in this process.
    pub id: Option<u64>,
    /// The name under which its branches are prepared. Set once a multi-participant commit has started.
    pub name: Option<String>,
    /// The current state.
    pub state: TransactionState,
    /// The participating sites. All embedded sites count as one.
    pub participants: Vec<String>,
    /// The participants that have not yet applied the decision.
    pub pending: Vec<String>,
    /// The start time of the transaction, or of its commit if only that is known, in microseconds since the Unix epoch.
    pub started_at: Option<i64>,
    /// The isolation level.
    pub isolation: Option<Isolation>,
    /// True if the transaction has written anything.
    pub has_writes: bool,
}

/// A transaction's node (`None` for the local node) and its ID on that node.
pub type NodeTransactionId = (Option<NodeId>, u64);

/// A replica that a statement has read or written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReplicaAccess {
    /// The replica's fragment.
    pub fragment: FragmentId,
    /// The replica's site.
    pub site: SiteId,
    /// True if the statement wrote to it.
    pub writes: bool,
    /// True if the site is a replica group, and the statement chose to read a member near this node instead of the leader.
    pub is_at_follower: bool,
}

/// The state of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TransactionState {
    /// Open.
    Active,
    /// In the prepare phase of two-phase commit.
    Preparing,
    /// Committed, but not yet applied by all participants.
    Committed,
    /// Being rolled back.
    RollingBack,
}

impl TransactionState {
    /// Returns the name shown in system views.
    pub fn name(self) -> &'static str {
        match self {
            TransactionState::Active => "active",
            TransactionState::Preparing => "preparing",
            TransactionState::Committed => "committed",
            TransactionState::RollingBack => "rolling back",
        }
    }
}

/// A prepared branch on a site, or a site that could not be queried.
#[derive(Clone, Debug)]
pub struct InDoubt {
    /// The site.
    pub site: String,
    /// The branch, or `None` if the site could not be queried.
    pub branch: Option<PreparedBranch>,
    /// The branch's transaction, if the branch name is in Atoll's format.
    pub transaction: Option<String>,
    /// The server that prepared the branch.
    pub owner: Option<&'static str>,
    /// The commit decision, or `None` if this node has no record of it.
    pub decision: Option<&'static str>,
    /// The reason why the site could not be queried.
    pub problem: Option<String>,
}

/// A finished multi-site transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EndedTransaction {
    /// The transaction's name.
    pub name: String,
    /// True if it committed.
    pub committed: bool,
    /// The participating sites. All embedded sites count as one.
    pub participants: Vec<String>,
    /// The time at which its commit started, in microseconds since the Unix epoch.
    pub started_at: Option<i64>,
    /// The time at which the last participant applied the decision.
    pub ended_at: i64,
    /// The reason for a rollback, or a note on how the transaction was resolved.
    pub reason: Option<String>,
    /// The cluster-wide commit timestamp. If one commit finished before another began, or both wrote the same row, the
    /// later one has the greater timestamp. `None` if no timestamp was available, and on a standalone server.
    #[serde(skip)]
    pub timestamp: Option<Timestamp>,
}
