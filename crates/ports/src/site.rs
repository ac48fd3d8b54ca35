//! The interface to the sites that store rows.
//!
//! Sites that share a journal, such as all embedded sites of one process, form one *participant* of a transaction. A
//! [`Branch`] is a transaction's part at one participant, so a transaction that spans several [`Site`]s of one process
//! commits with a single durable write.
//!
//! [`Site`] and [`Branch`] have the methods that every engine needs. Anything else is a *capability*: a trait such as
//! [`Pushdown`], which an accessor such as [`Site::pushdown`] returns. None of these traits has a default method, so a
//! wrapper cannot forget one. It returns the capability of the site that it wraps, or implements the trait to
//! intercept its calls. Most callers need no accessor, because `dyn Site` and `dyn Branch` have methods that use a
//! capability if it is there, and otherwise fall back or fail.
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
//! * Another task may roll a branch back at any time, as a failover does. Its writes and its commit then fail with
//!   `SerializationFailure`, so that the client retries.
//! * A prepared branch and its locks survive crashes of either side until [`Site::finish`].
//! * An unreachable site fails immediately with `SiteUnavailable`, and resumes working automatically when it is
//!   reachable again.

mod branch;
mod branch_capabilities;
mod capabilities;
mod commit_waits;
mod fallbacks;
mod guarded;
mod index_steps;
mod lock_timeout;
mod perform;
mod range_scan;
mod row_change;
mod row_stream;
mod steps;

pub use crate::branch_options::{BranchOptions, Isolation, ReadConsistency};
pub use crate::prepared_name::PreparedName;
pub use crate::replica::{FragmentStatistics, Replica};
pub use crate::row_lock::{LockMode, LockWait, LockedRow};
pub use crate::scan::{Condition, KeyRange, RowTest, ScanAdvisor, ScanFilter, ScanRequest};
pub use atoll_model::ParticipantId;
pub use branch::{Branch, Drift, Meta};
pub use branch_capabilities::{
    Buffering, CommitTiming, EmbeddedReads, EmbeddedWrites, ExternalTables, LargeCommits, Misplaced, PlacementCheck,
    QueryPushdown, Shipping, UpdatePushdown, Voting,
};
pub use capabilities::{
    EmbeddedStore, Estimation, ExternalDatabase, Introspection, LocalStore, Pushdown, ReplicaGroup, SiteColumn,
    SiteTable, StoredOwnershipMarker,
};
pub use commit_waits::{COMMIT_IN_PROGRESS, CommitWaits};
pub use guarded::GuardedInsert;
pub use index_steps::{IndexStep, IndexStepResult, IndexSteps};
pub use lock_timeout::{LockTimeout, NO_LOCK_WAIT};
pub use perform::perform_steps;
pub use range_scan::{RangeEnd, RangeScan, RangeSequence, SkipScan, SortOrder};
pub use row_change::RowChange;
pub use row_stream::{RowChunk, RowStream, scan_rows_in_batches};
pub use steps::{Step, StepAction, StepResult};

use atoll_macros::dyn_async;
use atoll_model::{CommitTime, FragmentId, Result, Row, SiteEngine, SiteId, Value};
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
    fn is_down(&self) -> bool;

    /// Returns the limit on concurrent branches, or `None` if there is none.
    fn capacity(&self) -> Option<Capacity>;

    /// Begins a branch, which covers all sites of the participant.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn begin(&self, options: BranchOptions) -> Result<Arc<dyn Branch>>;

    /// Reads the committed row with `key` in a transaction of its own. Columns whose positions are not in the
    /// projection may be returned as NULL or [unread](atoll_model::UnreadValue).
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn read(&self, replica: &Replica, key: &[Value], projection: &[usize]) -> Result<Option<Row>>;

    /// Returns the approximate round-trip time to the site, if measured.
    fn round_trip(&self) -> Option<Duration>;

    /// Returns the approximate size of a fragment's replica on this site, for the optimizer and system views.
    fn statistics(&self, fragment: FragmentId) -> FragmentStatistics;

    /// Permanently deletes a fragment's rows and index entries. Called once no transaction can need them. May take a
    /// long time, and must be idempotent because it is repeated after a crash.
    ///
    /// # Errors
    /// `Io`.
    async fn purge(&self, fragment: FragmentId) -> Result<()>;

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
    async fn prepared(&self) -> Result<Vec<PreparedBranch>>;

    /// Durably commits or rolls back a prepared branch. All later snapshots include its committed writes.
    ///
    /// # Errors
    /// After any error the outcome is unknown, and the caller must retry.
    async fn finish(&self, name: &PreparedName, commit: bool) -> Result<FinishOutcome>;

    /// Commits a prepared branch at a timestamp that was chosen after the prepare. External databases ignore it.
    ///
    /// # Errors
    /// As [`Site::finish`].
    async fn finish_at(&self, name: &PreparedName, at: CommitTime) -> Result<FinishOutcome>;

    /// Fences node incarnations that have been declared ended but whose processes may still be running, so that an
    /// external database or another node accepts no more requests from them. On return, their unprepared work has been
    /// rolled back. Local sites always reject such incarnations.
    async fn fence_incarnations(&self, target: FenceTarget) -> Result<()>;

    /// Returns the source of estimates, which every site with rows has.
    fn estimation(&self) -> Option<&dyn Estimation>;

    /// Returns `Some` if the site accepts pushed-down queries. For a replica group, this changes with its host.
    fn pushdown(&self) -> Option<&dyn Pushdown>;

    /// Returns `Some` for an external database and for a replica group.
    fn introspection(&self) -> Option<&dyn Introspection>;

    /// Returns `Some` for an external database.
    fn external_database(&self) -> Option<&dyn ExternalDatabase>;

    /// Returns `Some` for a site that a node stores.
    fn embedded_store(&self) -> Option<&dyn EmbeddedStore>;

    /// Returns `Some` for a site that this process stores.
    fn local_store(&self) -> Option<&dyn LocalStore>;

    /// Returns `Some` for a replica group.
    fn replica_group(&self) -> Option<&dyn ReplicaGroup>;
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

impl From<PreparedName> for PreparedBranch {
    fn from(name: PreparedName) -> Self {
        PreparedBranch { name, prepared_at: None }
    }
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
    /// Executes the insert through a branch. See [`EmbeddedStore::insert_guarded`].
    ///
    /// # Errors
    /// Any error of the branch.
    pub async fn execute(self, site: &dyn Site, replica: &Replica) -> Result<bool> {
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
