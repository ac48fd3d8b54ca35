//! What only some [sites](super::Site) can do.

use super::branch::Branch;
use super::guarded::GuardedInsert;
use crate::branch_options::BranchOptions;
use crate::group::{LogRequest, LogResponse, MemberWatch, ResolveRequest, ResolveResponse};
use crate::query::SiteQuery;
use crate::replica::Replica;
use crate::scan::ScanAdvisor;
use crate::statistics::{ReplicaSample, SampleEffort, SegmentUsage};
use atoll_macros::dyn_async;
use atoll_model::vector_search::GraphStatus;
use atoll_model::{ClusterId, ColumnId, CommitTime, FragmentId, IndexId, NewSequence, Result, SiteId, SqlType};
use std::sync::Arc;

/// Estimates of a replica's size and contents, for the optimizer.
#[dyn_async]
pub trait Estimation: Send + Sync {
    /// Brings the [size](super::Site::statistics) of a fragment's replica up to date, if this site caches it.
    ///
    /// # Errors
    /// `SiteUnavailable`, or `LockTimeout` during DDL in an external database.
    async fn refresh_size(&self, fragment: FragmentId) -> Result<()>;

    /// Summarizes the committed rows of a replica, and brings its [size](super::Site::statistics) up to date.
    ///
    /// # Errors
    /// As [`Branch::get`], or the error of a segment build.
    async fn sample(&self, replica: &Replica, effort: SampleEffort) -> Result<ReplicaSample>;

    /// Returns the advisor for a replica, if it has column segments in this process.
    fn scan_advisor(&self, replica: &Replica) -> Option<Arc<dyn ScanAdvisor>>;
}

/// Running queries at the site, which avoids transferring all rows.
pub trait Pushdown: Send + Sync {
    /// Translates a query into the site's SQL dialect.
    ///
    /// # Errors
    /// `NotSupported`, with the reason, if the site cannot run the query or its result would differ from the engine's.
    fn statement(&self, query: &SiteQuery) -> Result<String>;
}

/// Reading the tables and lock waits of an external database, or of a replica group's external members.
#[dyn_async]
pub trait Introspection: Send + Sync {
    /// Lists the tables in one of the external database's schemas.
    ///
    /// # Errors
    /// `NotSupported` if the engine has no schemas, `InvalidSchema`, or `SiteUnavailable`.
    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>>;

    /// Returns the current (waiter, holder) pairs of lock waits, as [`Branch::lock_owner`] IDs. Used for participants
    /// that must be polled. Others report waits through [`Branch::blocked_by`].
    ///
    /// # Errors
    /// `SiteUnavailable`, or `InsufficientPrivilege` if the server restricts this information.
    async fn waits(&self) -> Result<Vec<(u64, u64)>>;
}

/// Checks and claims of a database that others can configure, restore or write to.
#[dyn_async]
pub trait ExternalDatabase: Send + Sync {
    /// Checks that the site can be a member of a replica group. It must be writable, commit durably, and not be the
    /// target of the database's own replication.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`, with the problem and the statements that fix it, or `SiteUnavailable`.
    async fn check_member(&self) -> Result<()>;

    /// Checks that an adopted table can be the replica of a group member. The server must not modify written rows or
    /// depend on the order of writes.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the table has triggers or foreign keys or is referenced by one. `SiteUnavailable`.
    async fn check_member_table(&self, replica: &Replica) -> Result<()>;

    /// Returns the current maximum size of a statement including its values, in bytes, or `None` if there is no such
    /// setting.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn statement_limit(&self) -> Result<Option<usize>>;

    /// Reads the ownership marker `name`. A marker is a short text that an external database stores next to Atoll's
    /// tables. It shows which Atoll server uses the database, and whether the database was emptied or restored.
    async fn read_ownership_marker(&self, name: &str) -> Result<StoredOwnershipMarker>;

    /// Atomically and durably replaces the marker `old` (`None` for no marker) with `new`. Returns false if the site
    /// holds a different marker.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, or `SiteUnavailable`, after which the marker may have been replaced.
    async fn swap_ownership_marker(&self, name: &str, old: Option<&str>, new: &str) -> Result<bool>;

    /// Names the cluster that uses the database. From then on, the site [claims](ExternalDatabase::claim_schema) its
    /// schema before it creates a table, and drops no table in the schema of another cluster.
    fn set_cluster(&self, cluster: ClusterId);

    /// Reserves the site's schema for the tables of this cluster.
    ///
    /// # Errors
    /// `ObjectInUse` if the schema belongs to another cluster, or `SiteUnavailable`.
    async fn claim_schema(&self) -> Result<()>;
}

/// The embedded engine, on any node.
#[dyn_async]
pub trait EmbeddedStore: Send + Sync {
    /// Executes a request on this embedded site as a member of `group`. Requests and responses can have any size.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a later epoch was promised, and `SiteUnavailable` for any other outdated fence. After an
    /// error the outcome is unknown until the next seal.
    async fn member_log(&self, group: SiteId, request: LogRequest) -> Result<LogResponse>;

    /// Durably inserts rows in a transaction of its own. Returns false, and changes nothing, if a condition of the
    /// insert does not hold.
    ///
    /// # Errors
    /// After any error the outcome is unknown, and the request may still be executed later.
    async fn insert_guarded(&self, replica: &Replica, insert: GuardedInsert) -> Result<bool>;

    /// Lists the replicas on an embedded site that have column segments.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn segment_usage(&self) -> Result<Vec<SegmentUsage>>;

    /// Describes the graphs that an embedded site has for vector indexes.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn graph_statuses(&self) -> Result<Vec<GraphStatus>>;
}

/// The store of an embedded site in this process.
#[dyn_async]
pub trait LocalStore: Send + Sync {
    /// On a standalone server, returns a timestamp whose snapshot has all acknowledged commits and no future ones. It
    /// is not before the wall clock.
    ///
    /// # Errors
    /// Any I/O error from the store.
    async fn now(&self) -> Result<CommitTime>;

    /// Lets the store discard the row versions that only snapshots before `horizon` need, and the oldest ones beyond
    /// `disk_limit` bytes. A later call may lower the horizon.
    fn retain(&self, horizon: CommitTime, disk_limit: Option<u64>);

    /// Reports that this site, as the leader of a group, inserts `rows` at once, so that it builds column segments.
    /// The writes to a group's member do not cause builds by themselves, because followers are rarely scanned.
    fn note_load(&self, replica: &Replica, rows: usize);

    /// Builds the column segments that a replica lacks, as bulk work. Dropping the future stops the build. The store
    /// logs a failed build.
    ///
    /// # Errors
    /// Any error from opening the replica.
    async fn build_segments(&self, replica: &Replica) -> Result<()>;

    /// Makes the store keep graphs for the vector indexes of these replicas, and for no others. The replicas can be on
    /// any of its sites. The graphs are built in the background.
    ///
    /// # Errors
    /// Any I/O error from the store.
    fn keep_graphs(&self, replicas: &[Replica]) -> Result<()>;

    /// Returns a view of this site as a member of `group`.
    ///
    /// # Errors
    /// Any error from reading the store.
    fn watch_member(&self, group: SiteId) -> Result<Arc<dyn MemberWatch>>;

    /// Deletes the entries of a dropped index. No transaction may still use it.
    ///
    /// # Errors
    /// As [`Site::purge`](super::Site::purge).
    async fn purge_index(&self, fragment: FragmentId, index: IndexId) -> Result<()>;

    /// Deletes the values of a dropped column that are stored apart from their rows. No transaction may still use it.
    ///
    /// # Errors
    /// As [`Site::purge`](super::Site::purge).
    async fn purge_column(&self, fragment: FragmentId, column: ColumnId) -> Result<()>;

    /// Checks that the store can take `bytes` more, and then still has room for replica groups to maintain their logs.
    ///
    /// # Errors
    /// `DiskFull`.
    fn check_free_space(&self, bytes: u64) -> Result<()>;
}

/// The requests that only a replica group serves.
#[dyn_async]
pub trait ReplicaGroup: Send + Sync {
    /// Begins a branch that [reads at](super::EmbeddedReads::read_at) a timestamp. With
    /// [`Follower`](super::ReadConsistency::Follower) consistency, any member may serve it.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn begin_at(&self, options: BranchOptions, at: CommitTime) -> Result<Arc<dyn Branch>>;

    /// Asks a group of embedded members about its commits.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn resolve(&self, request: ResolveRequest) -> Result<ResolveResponse>;
}

/// The result of [`ExternalDatabase::read_ownership_marker`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredOwnershipMarker {
    /// The site holds this marker.
    Present(String),
    /// The site holds no marker with that name.
    Absent,
    /// The server is read-only, the role cannot read markers, or the engine does not support them.
    Inaccessible,
}

/// A table in an external database, as described by that database's catalog.
#[derive(Clone, Debug, Default)]
pub struct SiteTable {
    /// The table's name within its schema.
    pub name: String,
    /// The table's columns, in order.
    pub columns: Vec<SiteColumn>,
    /// The primary key columns.
    pub key: Option<Vec<String>>,
    /// The columns of each other unique index, excluding partial indexes and those on prefixes or expressions.
    pub unique: Vec<Vec<String>>,
    /// The reason why no relation of this kind can be adopted. The columns are then omitted.
    pub problem: Option<String>,
}

/// A column of a [`SiteTable`].
#[derive(Clone, Debug)]
pub struct SiteColumn {
    /// The column's name.
    pub name: String,
    /// The corresponding Atoll type, if there is one.
    pub ty: Option<SqlType>,
    /// The type's name in the external database.
    pub declared_type: String,
    /// NOT NULL.
    pub not_null: bool,
    /// The default expression, in PostgreSQL's dialect.
    pub default: Option<String>,
    /// The unnamed sequence that generates the column's values. Its `start` is the next value.
    pub sequence: Option<NewSequence>,
    /// The reason why Atoll cannot write or compare the column's values, if any.
    pub problem: Option<&'static str>,
}
