//! The interface to the sites that store rows.
//!
//! Sites that share a journal, such as all embedded sites of one process, form one *participant* of a transaction. A
//! [`Branch`] is a transaction's part at one participant, so a transaction that spans several [`Site`]s of one process
//! commits with a single durable write.
//!
//! Every implementation must satisfy this contract, which a conformance suite in `adapters` checks:
//!
//! * A branch reads one snapshot plus its own writes. In `ReadCommitted`, [`Branch::begin_statement`] takes a new
//!   snapshot. Once such a branch has locked or written, an engine without per-statement snapshots may take one per
//!   call instead.
//! * A commit is durable before [`Branch::commit`] returns, unless the branch was begun with `synchronous_commit` off.
//!   No reader sees a commit that a crash could still undo.
//! * An update or delete requires at least a [`LockMode::NoKeyExclusive`] lock on the row, acquired with
//!   [`Branch::lock`]. An insert acquires its own locks.
//! * After a locking or writing call fails, the only valid operations are [`Branch::rollback_to`] an earlier savepoint
//!   and [`Branch::rollback`]. A failed call is never partially committed: unless it had no effect, [`Branch::commit`]
//!   and [`Branch::prepare`] roll back and fail with that call's error or `InFailedTransaction`.
//! * When the connection to a site is lost, every call on its branches fails with `SiteUnavailable`, not just the
//!   first. A statement makes several calls concurrently, and any of their errors may reach the client.
//! * Dropping a branch rolls it back without blocking.
//! * A prepared branch and its locks survive crashes of either side until [`Site::finish`].
//! * An unreachable site fails immediately with `SiteUnavailable`, and resumes working automatically when it is
//!   reachable again.

mod branch;
mod commit_waits;
mod guarded;
mod lock_timeout;
mod row_stream;

pub use crate::branch_options::{BranchOptions, Isolation, ReadConsistency};
pub use crate::prepared_name::PreparedName;
pub use crate::replica::{FragmentStatistics, Replica};
pub use crate::row_lock::{LockMode, LockWait, LockedRow};
pub use crate::scan::{Condition, KeyRange, RowTest, ScanAdvisor, ScanFilter, ScanRequest};
pub use atoll_model::ParticipantId;
pub use branch::{Branch, CommitTiming, Drift, Meta, Misplaced, ParentLookup, PlacementCheck, RowChange};
pub use commit_waits::{COMMIT_IN_PROGRESS, CommitWaits};
pub use guarded::GuardedInsert;
pub use lock_timeout::LockTimeout;
pub use row_stream::{RowChunk, RowStream, scan_rows_in_batches};

use crate::group::{LogRequest, LogResponse, ResolveRequest, ResolveResponse};
use crate::query::SiteQuery;
use crate::statistics::{ReplicaSample, SampleEffort, SegmentUsage};
use atoll_macros::dyn_async;
use atoll_model::{
    ClusterId, CommitTime, Error, FragmentId, NewSequence, Result, Row, SiteEngine, SiteId, SqlType, Value,
};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A site's limit on concurrent branches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capacity {
    /// The maximum number of open branches.
    pub branches: usize,
    /// How long a new branch waits for a free slot.
    pub wait_timeout: Duration,
}

/// A site that stores rows.
#[dyn_async]
pub trait Site: Send + Sync + fmt::Debug {
    /// Returns the site's ID in the catalog.
    fn id(&self) -> SiteId;

    /// Returns the site's engine.
    fn engine(&self) -> SiteEngine;

    /// Returns the participant that the site belongs to.
    fn participant(&self) -> ParticipantId;

    /// Returns true if the site is currently known to be unreachable.
    fn is_down(&self) -> bool {
        false
    }

    /// Returns the limit on concurrent branches, or `None` if there is none.
    fn capacity(&self) -> Option<Capacity> {
        None
    }

    /// Begins a branch, which covers all sites of the participant.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>>;

    /// Begins a branch that [reads at](Branch::read_at) a timestamp. With [`ReadConsistency::Follower`], any member of
    /// a replica group may serve it.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn begin_at(&self, options: BranchOptions, at: CommitTime) -> Result<Arc<dyn Branch>> {
        let branch = self.begin(options).await?;
        branch.read_at(at);
        Ok(branch)
    }

    /// On a standalone server, returns a timestamp whose snapshot has all acknowledged commits and no future ones. It
    /// is not before the wall clock.
    ///
    /// # Errors
    /// `NotSupported` unless the site is embedded in this process.
    async fn now(&self) -> Result<CommitTime> {
        Err(Error::unsupported("this site has no commit timestamps"))
    }

    /// Lets the store of an embedded site in this process discard the row versions that only snapshots before `horizon`
    /// need, and the oldest ones beyond `disk_limit` bytes. A later call may lower the horizon.
    fn retain(&self, _horizon: CommitTime, _disk_limit: Option<u64>) {}

    /// Reads the committed row with `key` in a transaction of its own. Columns whose positions are not in the
    /// projection may be returned as NULL.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn read(&self, replica: &Replica, key: &[Value], _projection: &[usize]) -> Result<Option<Row>> {
        let options = BranchOptions { read_only: true, ..BranchOptions::default() };
        self.begin(options).await?.get(replica, key).await
    }

    /// Durably inserts rows in a transaction of its own. Returns false, and changes nothing, if a condition of the
    /// insert does not hold.
    ///
    /// # Errors
    /// After any error the outcome is unknown, and the request may still be executed later.
    async fn insert_guarded(&self, replica: &Replica, insert: GuardedInsert) -> Result<bool> {
        insert.execute(self, replica).await
    }

    /// Executes a request on this embedded site as a member of `group`. Requests and responses can have any size.
    ///
    /// # Errors
    /// `CoordinatorChanged` if a later epoch was promised, and `SiteUnavailable` for any other outdated fence. After an
    /// error the outcome is unknown until the next seal.
    async fn member_log(&self, _group: SiteId, _request: LogRequest) -> Result<LogResponse> {
        Err(Error::unsupported("this site has no node log"))
    }

    /// Returns the approximate round-trip time to the site, if measured.
    fn round_trip(&self) -> Option<Duration> {
        None
    }

    /// Returns the approximate size of a fragment's replica on this site, for the optimizer and system views.
    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics;

    /// Brings the [size](Site::statistics) of a fragment's replica up to date, if this site caches it.
    ///
    /// # Errors
    /// `SiteUnavailable`, or `LockTimeout` during DDL in an external database.
    async fn refresh_size(&self, _fragment: FragmentId) -> Result<()> {
        Ok(())
    }

    /// Summarizes the committed rows of a replica, and brings its [size](Site::statistics) up to date.
    ///
    /// # Errors
    /// As [`Branch::get`], or the error of a segment build.
    async fn sample(&self, _replica: &Replica, _effort: SampleEffort) -> Result<ReplicaSample> {
        Err(Error::unsupported("sampling is not supported by this site"))
    }

    /// Returns the advisor for a replica, if it has column segments in this process.
    fn scan_advisor(&self, _replica: &Replica) -> Option<Arc<dyn ScanAdvisor>> {
        None
    }

    /// Reports that this site, as the leader of a group, inserts `rows` at once, so that it builds column segments.
    /// The writes to a group's member do not cause builds by themselves, because followers are rarely scanned.
    fn note_load(&self, _replica: &Replica, _rows: usize) {}

    /// Lists the replicas on an embedded site that have column segments.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn segment_usage(&self) -> Result<Vec<SegmentUsage>> {
        Ok(vec![])
    }

    /// Permanently deletes a fragment's rows and index entries. Called once no transaction can need them. May take a
    /// long time, and must be idempotent because it is repeated after a crash.
    ///
    /// # Errors
    /// `Io`.
    async fn purge(&self, fragment: FragmentId) -> Result<()>;

    /// Deletes the entries of a dropped index, if this process stores the site. No transaction may still use it.
    ///
    /// # Errors
    /// As [`Site::purge`].
    async fn purge_index(&self, _fragment: FragmentId, _index: atoll_model::IndexId) -> Result<()> {
        Ok(())
    }

    /// Returns true if the site can execute pushed-down queries, which avoids transferring all rows.
    fn supports_query_pushdown(&self) -> bool {
        false
    }

    /// Translates a query into the site's SQL dialect.
    ///
    /// # Errors
    /// `NotSupported`, with the reason, if the site cannot run the query or its result would differ from the engine's.
    fn statement(&self, query: &SiteQuery) -> Result<String> {
        let _ = query;
        Err(Error::unsupported("query pushdown is not supported by this site"))
    }

    /// Returns true if the site's branches support [`Branch::update_row`].
    fn supports_update_row(&self) -> bool {
        false
    }

    /// Lists the tables in one of the external database's schemas.
    ///
    /// # Errors
    /// `NotSupported` if the engine has no schemas, `InvalidSchema`, or `SiteUnavailable`.
    async fn tables(&self, schema: &str) -> Result<Vec<SiteTable>> {
        Err(Error::unsupported(format!(
            "listing the tables in schema \"{schema}\" is not supported for engine {}",
            self.engine().name()
        )))
    }

    /// Returns the current (waiter, holder) pairs of lock waits, as [`Branch::lock_owner`] IDs. Used for participants
    /// that must be polled. Others report waits through [`Branch::blocked_by`].
    ///
    /// # Errors
    /// `SiteUnavailable`, or `InsufficientPrivilege` if the server restricts this information.
    async fn waits(&self) -> Result<Vec<(u64, u64)>> {
        Ok(vec![])
    }

    /// Lists the prepared branches at this site's participant, regardless of which transaction coordinator prepared
    /// them.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn in_doubt(&self) -> Result<Vec<PreparedName>>;

    /// Like [`Site::in_doubt`], with the details that the engine provides for each branch.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn prepared(&self) -> Result<Vec<PreparedBranch>> {
        let names = self.in_doubt().await?;
        Ok(names.into_iter().map(|name| PreparedBranch { name, prepared_at: None }).collect())
    }

    /// Durably commits or rolls back a prepared branch. All later snapshots include its committed writes.
    ///
    /// # Errors
    /// After any error the outcome is unknown, and the caller must retry.
    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome>;

    /// Commits a prepared branch at a timestamp that was chosen after the prepare. External databases ignore it.
    ///
    /// # Errors
    /// As [`Site::finish`].
    async fn finish_at(&self, name: &PreparedName, _at: CommitTime) -> Result<FinishOutcome> {
        self.finish(name, true).await
    }

    /// Asks a group of embedded members about its commits.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn resolve(&self, _request: ResolveRequest) -> Result<ResolveResponse> {
        Err(Error::unsupported("this site keeps no commit outcomes"))
    }

    /// Checks that the site can be a member of a replica group. It must be writable, commit durably, and not be the
    /// target of the database's own replication.
    ///
    /// # Errors
    /// `NotInPrerequisiteState`, with the problem and the statements that fix it, or `SiteUnavailable`.
    async fn check_member(&self) -> Result<()> {
        Ok(())
    }

    /// Checks that a site in this process can store `bytes` more, and then still has room for replica groups to
    /// maintain their logs. Other sites always pass.
    ///
    /// # Errors
    /// `DiskFull`.
    fn check_free_space(&self, _bytes: u64) -> Result<()> {
        Ok(())
    }

    /// Returns the current maximum size of a statement including its values, in bytes, or `None` if there is no such
    /// setting.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn statement_limit(&self) -> Result<Option<usize>> {
        Ok(None)
    }

    /// Checks that an adopted table can be the replica of a group member. The server must not modify written rows or
    /// depend on the order of writes.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if the table has triggers or foreign keys or is referenced by one. `SiteUnavailable`.
    async fn check_member_table(&self, _replica: &Replica) -> Result<()> {
        Ok(())
    }

    /// Fences node incarnations that have been declared ended but whose processes may still be running, so that an
    /// external database or another node accepts no more requests from them. On return, their unprepared work has been
    /// rolled back. Local sites always reject such incarnations.
    async fn fence_incarnations(&self, _target: FenceTarget) -> Result<()> {
        Ok(())
    }

    /// Reads the ownership marker `name`. A marker is a short text that an external database stores next to Atoll's
    /// tables. It shows which Atoll server uses the database, and whether the database was emptied or restored.
    async fn read_ownership_marker(&self, _name: &str) -> Result<StoredOwnershipMarker> {
        Ok(StoredOwnershipMarker::Inaccessible)
    }

    /// Atomically and durably replaces the marker `old` (`None` for no marker) with `new`. Returns false if the site
    /// holds a different marker.
    ///
    /// # Errors
    /// `InsufficientPrivilege`, or `SiteUnavailable`, after which the marker may have been replaced.
    async fn swap_ownership_marker(&self, _name: &str, _old: Option<&str>, _new: &str) -> Result<bool> {
        Err(Error::unsupported("ownership markers are not supported by this site engine"))
    }

    /// Names the cluster that uses an external database. From then on, the site [claims](Site::claim_schema) its schema
    /// before it creates a table, and drops no table in the schema of another cluster.
    fn set_cluster(&self, _cluster: ClusterId) {}

    /// Reserves the site's schema for the tables of this cluster.
    ///
    /// # Errors
    /// `ObjectInUse` if the schema belongs to another cluster, or `SiteUnavailable`.
    async fn claim_schema(&self) -> Result<()> {
        Ok(())
    }
}

/// The result of [`Site::read_ownership_marker`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredOwnershipMarker {
    /// The site holds this marker.
    Present(String),
    /// The site holds no marker with that name.
    Absent,
    /// The server is read-only, the role cannot read markers, or the engine does not support them.
    Inaccessible,
}

/// The node incarnations to fence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FenceTarget {
    /// One incarnation.
    Incarnation(u32),
    /// All incarnations except the caller's.
    AllOthers,
}

/// A prepared branch on a site.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PreparedBranch {
    /// The branch's name.
    pub name: PreparedName,
    /// The time at which it was prepared, in microseconds since the Unix epoch, if the engine reports it.
    pub prepared_at: Option<i64>,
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

/// The result of [`Site::finish`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FinishOutcome {
    /// The branch existed and was resolved as requested.
    Resolved,
    /// No such branch exists. It was already resolved or never prepared.
    Missing,
}

impl GuardedInsert {
    /// Executes the insert through a branch. See [`Site::insert_guarded`].
    ///
    /// # Errors
    /// Any error of the branch.
    pub async fn execute(self, site: &(impl Site + ?Sized), replica: &Replica) -> Result<bool> {
        let branch = site.begin(BranchOptions::default()).await?;
        let keys = [replica.table.key_of(&self.guard)];
        let mut locked = branch.lock(replica, &keys, LockMode::Exclusive, LockWait::Wait).await?;
        if locked.pop().and_then(|locked| locked.row) != Some(self.guard) {
            return Ok(false);
        }
        if let Some(key) = &self.predecessor
            && branch.get(replica, key).await?.is_none()
        {
            return Ok(false);
        }
        branch.apply(replica, self.rows.into_iter().map(RowChange::Insert).collect()).await?;
        branch.commit().await.map(|_| true)
    }
}
