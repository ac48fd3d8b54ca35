//! The services that a [`Cluster`](Cluster) provides, one trait for each kind of caller.
//!
//! Invariant: no method has a default, so an implementation cannot omit one unnoticed.

use super::slots::ReplicationSlots;
use super::transaction::Transaction;
use super::{
    DataDirectory, EndedTransaction, InDoubt, MoveInfo, MoveRequest, NodeInfo, NodeTransactionId, PreparedTransaction,
    RebalanceRequest, Release, TransactionInfo,
};
use crate::advisory::AdvisoryLock;
use crate::backup::{BackupSource, JobStore};
use crate::branch_options::BranchOptions;
use crate::group::{GroupElection, GroupInfo};
use crate::leaderless::{LeaderlessReplicaInfo, LostUpdate};
use crate::monitor::Monitor;
use crate::query::SiteQuery;
use crate::repair::Repair;
use crate::replica::{FragmentStatistics, Replica};
use crate::scan::ScanAdvisor;
use crate::scrub::{Damage, ScrubInfo};
use crate::site::SiteTable;
use crate::splits::Splitter;
use crate::statistics::{SegmentUsage, TableEstimate, TableStatistics};
use crate::verify::VerifyEvent;
use atoll_macros::dyn_async;
use atoll_model::leaderless::Clock;
use atoll_model::vector_search::GraphStatus;
use atoll_model::{Catalog, CatalogVersion, FragmentId, RelationId, RelationName, Result, SiteId, Table};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use std::sync::Arc;

/// The node, as the query layer sees it.
///
/// The services that its methods return belong to the current term. Request a service again for each operation instead
/// of storing it.
pub trait Cluster: Send + Sync {
    /// Returns the latest committed catalog.
    fn catalog(&self) -> Arc<Catalog>;

    /// Returns the version of that catalog. Unlike cloning the catalog, this writes to no memory that threads share.
    fn catalog_version(&self) -> CatalogVersion;

    /// Begins a transaction. This is cheap because branches are opened on first use.
    fn begin(&self, options: BranchOptions) -> Arc<dyn Transaction>;

    /// Returns true if a transaction holds or awaits the lock of
    /// [`TableLocks::exclude_readers`](super::TableLocks::exclude_readers).
    fn blocks_readers(&self, relation: RelationId) -> bool;

    /// Returns true if this node is the cluster coordinator, which runs the cluster-wide tasks. A node in minority mode
    /// is not: the majority runs those tasks, and may have changed the catalog.
    fn is_cluster_coordinator(&self) -> bool;

    /// Returns the current cluster term, or 0 on a standalone server. Advisory locks are lost when the term ends.
    fn term(&self) -> u64;

    /// Returns the nodes of the cluster, for `atoll.nodes`. Empty on a standalone server.
    fn nodes(&self) -> Vec<NodeInfo>;

    /// Returns the regions of the nodes. This is cheap, and sends no message.
    fn regions(&self) -> Arc<atoll_model::Regions>;

    /// Returns the identity of this server's data directory, if known.
    fn data_directory(&self) -> Option<DataDirectory>;

    /// Returns true if all replicas of a leaderless fragment are known to have every change that the clock covers.
    fn is_fully_replicated(&self, fragment: FragmentId, clock: &Clock) -> bool;

    /// Returns the properties of sites.
    fn sites(&self) -> Arc<dyn SiteInfo>;

    /// Returns the allocator of sequence values.
    fn sequences(&self) -> Arc<dyn SequenceAllocator>;

    /// Returns the advisory lock service.
    fn advisory_locks(&self) -> Arc<dyn AdvisoryLocks>;

    /// Returns the administrative commands.
    fn maintenance(&self) -> Arc<dyn Maintenance>;

    /// Returns the captured changes of the change log.
    fn change_log(&self) -> Arc<dyn crate::change_log::ChangeCapture>;

    /// Returns the replication slots.
    fn slots(&self) -> Arc<dyn ReplicationSlots>;

    /// Returns the source of the system views.
    fn views(&self) -> Arc<dyn ClusterViews>;

    /// Returns the service that observes the sessions and resources of all nodes.
    fn monitor(&self) -> Arc<dyn Monitor>;

    /// Returns the service that splits and merges fragments.
    fn splitter(&self) -> Arc<dyn Splitter>;

    /// Returns the source of backups.
    fn backups(&self) -> Arc<dyn BackupSource>;

    /// Returns the durable state of background jobs.
    fn job_store(&self) -> Arc<dyn JobStore>;
}

/// Properties of sites that the planner and the catalog views need.
#[dyn_async]
pub trait SiteInfo: Send + Sync {
    /// Returns the approximate size of a fragment, based on the replica that would be read.
    fn statistics(&self, table: &Table, fragment: FragmentId) -> FragmentStatistics;

    /// Like [`SiteInfo::statistics`], but asks a replica first. If none responds promptly, returns the last known size.
    async fn current_size(&self, table: &Table, fragment: FragmentId) -> Option<FragmentStatistics>;

    /// Returns this node's cached statistics about the values of a table.
    fn table_statistics(&self, table: &Arc<Table>) -> Option<Arc<TableStatistics>>;

    /// Returns the size and the cached statistics of a table, cheaply enough for each run of a statement. Starts to
    /// collect statistics in the background if they are missing or outdated.
    fn table_estimate(&self, table: &Arc<Table>) -> TableEstimate;

    /// Like [`SiteInfo::table_statistics`], but collects missing or outdated statistics, and waits briefly for them.
    async fn load_statistics(&self, table: &Arc<Table>) -> Option<Arc<TableStatistics>>;

    /// Builds the column segments of a committed table, and replaces this node's statistics for it.
    ///
    /// # Errors
    /// As [`Estimation::sample`](crate::site::Estimation::sample).
    async fn analyze(&self, table: &Arc<Table>) -> Result<()>;

    /// See [`Estimation::scan_advisor`](crate::site::Estimation::scan_advisor).
    fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>>;

    /// Lists the replicas on a site that have column segments, or none if the site does not respond.
    async fn segment_usage(&self, site: SiteId) -> Vec<SegmentUsage>;

    /// Describes the graphs that a site has for vector indexes, or none if the site does not respond.
    async fn graph_statuses(&self, site: SiteId) -> Vec<GraphStatus>;

    /// Returns true if this node considers `site` to be down.
    fn is_down(&self, site: SiteId) -> bool;

    /// Returns true if a site supports query pushdown. See
    /// [`Site::pushdown`](crate::site::Site::pushdown).
    fn supports_query_pushdown(&self, site: SiteId) -> bool;

    /// Returns the SQL text that `site` would execute for `query`.
    ///
    /// # Errors
    /// As [`Pushdown::statement`](crate::site::Pushdown::statement).
    fn statement(&self, site: SiteId, query: &SiteQuery) -> Result<String>;

    /// Lists the tables in a schema of an external database, for adoption.
    ///
    /// # Errors
    /// As [`Introspection::tables`](crate::site::Introspection::tables).
    async fn site_tables(&self, site: SiteId, schema: &str) -> Result<Vec<SiteTable>>;
}

/// The allocator of sequence values and hidden row IDs, for DML and the sequence functions.
#[dyn_async]
pub trait SequenceAllocator: Send + Sync {
    /// Allocates `count` values of a sequence, `increment` apart, and returns the first. Values are never reused, even
    /// after a crash or rollback.
    ///
    /// # Errors
    /// `SequenceExhausted`, `UndefinedTable`.
    async fn next_values(&self, sequence: RelationId, count: u32) -> Result<i64>;

    /// Sets a sequence's position, as `setval` does. The next value is `value`, or its successor if `called` is true.
    ///
    /// # Errors
    /// `UndefinedTable`, or `InvalidParameterValue` if `value` is out of bounds.
    async fn set_sequence(&self, sequence: RelationId, value: i64, called: bool) -> Result<()>;

    /// Returns a sequence's `last_value` and whether any value has been allocated.
    ///
    /// # Errors
    /// `UndefinedTable`.
    async fn sequence_position(&self, sequence: RelationId) -> Result<(i64, bool)>;

    /// Allocates `count` consecutive hidden keys for a table without a primary key and returns the first.
    fn row_ids(&self, count: u32) -> i64;
}

/// The advisory locks of sessions.
#[dyn_async]
pub trait AdvisoryLocks: Send + Sync {
    /// Tries to acquire an advisory lock for a session on this node. Returns false if another session holds a
    /// conflicting lock.
    ///
    /// # Errors
    /// Any error from contacting the coordinator, or `OutOfMemory` if there are too many locks.
    async fn try_advisory_lock(&self, lock: AdvisoryLock) -> Result<bool>;

    /// Releases advisory locks on all nodes, even if the returned future is never awaited. Releasing a lock that is no
    /// longer held is harmless.
    fn release_advisory_locks(&self, locks: Vec<AdvisoryLock>) -> BoxFuture<'static, ()>;
}

/// Administrative commands that move, repair and verify data.
#[dyn_async]
pub trait Maintenance: Send + Sync {
    /// Moves a fragment and its co-located fragments to another site while they remain in use. Once started, the move
    /// continues even if the caller disconnects.
    ///
    /// # Errors
    /// Any error from [`Catalog::apply`](atoll_model::Catalog::apply), or, if the call waits, the error that ended the
    /// move.
    async fn move_fragment(&self, request: MoveRequest) -> Result<()>;

    /// Lists the transactions that clients have prepared.
    ///
    /// # Errors
    /// `CannotConnectNow` or `CoordinatorChanged` if this node reaches no majority.
    async fn prepared_transactions(&self) -> Result<Vec<PreparedTransaction>>;

    /// Implements `pg_xact_status`. Returns `None` if the outcome is no longer known.
    ///
    /// # Errors
    /// `InvalidParameterValue` for an ID in the future, and those of [`Maintenance::prepared_transactions`].
    async fn transaction_status(&self, id: u64) -> Result<Option<&'static str>>;

    /// Commits or rolls back a prepared transaction, for a role that is connected to `database`.
    ///
    /// # Errors
    /// `UndefinedObject` or `InsufficientPrivilege`. After `SiteUnavailable`, the call must be repeated.
    async fn finish_prepared(
        &self,
        gid: &str,
        role: &str,
        database: atoll_model::DatabaseId,
        commit: bool,
    ) -> Result<()>;

    /// Checks that this node's catalog cannot be outdated.
    ///
    /// # Errors
    /// `CannotConnectNow` if this node reaches no majority.
    fn check_majority(&self) -> Result<()>;

    /// Returns true if no node can run an earlier release than `release`, now or later.
    fn all_nodes_run(&self, release: Release) -> bool;

    /// Tells this node the result of a check, on which its commits depend.
    fn report_fence(&self, check: super::FenceCheck);

    /// Reports [`FenceCheck::Superseded`](super::FenceCheck::Superseded) to all nodes. Unlike a change of the catalog,
    /// this waits for no transaction.
    async fn stop_commits(&self, by: atoll_model::ClusterId);

    /// Deletes the rows of this node's private tables that were dropped, or whose session is no longer open.
    ///
    /// # Errors
    /// Any error from the node's store.
    async fn purge_private(&self, is_open: Box<dyn Fn(u64) -> bool + Send + Sync>) -> Result<()>;

    /// Cancels a move and drops the new replica.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the fragment is not being moved.
    async fn cancel_move(&self, table: &RelationName, fragment: &str) -> Result<()>;

    /// Rebuilds a replica or accepts data loss. Returns a message for each fragment that was changed.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if there is no up-to-date replica to rebuild from, or nothing is lost.
    /// `SiteUnavailable`.
    async fn repair(&self, repair: Repair) -> Result<Vec<String>>;

    /// Adds the node that is waiting to join at `address` (`host:port`). Returns once it has an embedded site.
    ///
    /// # Errors
    /// - `DuplicateObject` if a node with the same ID exists.
    /// - `NotInPrerequisiteState` if the node is not waiting to join, or there is no cluster.
    /// - `SiteUnavailable` if the node is unreachable or the operation times out.
    async fn add_node(&self, address: &str) -> Result<()>;

    /// Moves fragments between embedded sites until the nodes are roughly balanced or the drained node is empty. Once
    /// started, rebalancing continues even if the caller disconnects.
    ///
    /// # Errors
    /// `UndefinedObject` if the node does not exist, `NotInPrerequisiteState` if its fragments cannot be placed
    /// elsewhere, or the error that ended a move.
    async fn rebalance(&self, request: RebalanceRequest) -> Result<()>;

    /// Waits until the replicas on an unavailable site have been marked stale.
    ///
    /// # Errors
    /// `SiteUnavailable` on timeout.
    async fn wait_until_marked_stale(&self, site: SiteId) -> Result<()>;

    /// Elects a leader for a replica group, using the given policy or else the group's own. Returns once that member is
    /// the leader.
    ///
    /// # Errors
    /// `UndefinedObject` if the group does not exist, `InvalidParameterValue` for an unknown policy, and
    /// `SiteUnavailable` if no member can lead.
    async fn elect(&self, group: &str, policy: Option<&str>) -> Result<GroupElection>;

    /// Commits or rolls back the prepared branches of the transaction `name`, whose commit decision has been lost.
    /// Returns the number of branches resolved.
    ///
    /// # Errors
    /// - `InvalidParameterValue` if `name` is malformed.
    /// - `UndefinedObject` if none of its branches is prepared.
    /// - `NotInPrerequisiteState` if the opposite decision was made, or recovery will resolve it automatically.
    /// - `SiteUnavailable` if a site cannot be queried.
    async fn resolve(&self, name: &str, commit: bool) -> Result<u64>;

    /// Cancels the rebuild of a group's member, or lets a cancelled one continue. Returns false if there is none.
    ///
    /// # Errors
    /// - `UndefinedObject` if a name is not that of the group or of a site.
    /// - `NotInPrerequisiteState` if commits wait for the rebuild, or a node runs an earlier release.
    async fn cancel_rebuild(&self, group: &str, member: &str, is_cancelled: bool) -> Result<bool>;

    /// Checks the stored data against the catalog and compares replicas with each other, for the given tables or all
    /// tables. Each table is read in its own read-only transaction, during which its definition cannot change. Dropping
    /// the stream cancels the check.
    ///
    /// # Errors
    /// The stream may yield `UndefinedTable` or `LockTimeout`. A problem with a single replica is reported as a finding
    /// instead.
    fn verify(&self, tables: Option<Vec<RelationName>>) -> BoxStream<'static, Result<VerifyEvent>>;
}

/// The data behind the `atoll.*` system views.
#[dyn_async]
pub trait ClusterViews: Send + Sync {
    /// Returns the replicas that are being backfilled or are stale, and recently finished moves, for `atoll.moves`.
    async fn moves(&self) -> Vec<MoveInfo>;

    /// Returns the replica groups, for `atoll.groups`. If a group's driver does not respond, that is reported as the
    /// group's problem.
    async fn groups(&self) -> Vec<GroupInfo>;

    /// Returns the replicas of leaderless tables, by fragment. Includes stand-ins, which store writes for a replica
    /// that is down.
    async fn leaderless_replicas(&self) -> Vec<LeaderlessReplicaInfo>;

    /// Returns the writes to a leaderless table that conflict resolution has discarded.
    async fn lost_updates(&self, table: RelationId) -> Vec<LostUpdate>;

    /// Returns the transactions that are open, or decided but not yet applied on every site, for `atoll.transactions`.
    async fn transactions(&self) -> Vec<TransactionInfo>;

    /// Returns true if a transaction of this node waits for a row lock or a table lock of the one with this ID.
    fn is_blocking(&self, transaction: u64) -> bool;

    /// Returns the findings of the scrub and the resets of damaged nodes, newest first, for `atoll.damage`.
    async fn damage(&self) -> Vec<Damage>;

    /// Returns the last scrubs, for `atoll.scrubs`.
    async fn scrubs(&self) -> Vec<ScrubInfo>;

    /// Returns the (waiter, holder) pairs of lock waits, for `atoll.waits`. Queries the other nodes and external
    /// databases.
    async fn waits(&self) -> Vec<(NodeTransactionId, NodeTransactionId)>;

    /// Returns the branches that are currently prepared, for `atoll.in_doubt`. Queries every site.
    async fn in_doubt(&self) -> Vec<InDoubt>;

    /// Returns recently finished multi-site transactions, newest first, for `atoll.transactions_log`.
    async fn transactions_log(&self) -> Vec<EndedTransaction>;
}
