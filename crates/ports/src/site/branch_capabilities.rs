//! What only some [branches](super::Branch) can do. The contract in [`crate::site`] applies to these calls too.

use super::range_scan::RangeScan;
use super::row_change::RowChange;
use super::row_stream::RowStream;
use super::steps::{Step, StepResult};
use crate::calls::{CallCommit, CallOutcome, ShippedCall};
use crate::digest::Digest;
use crate::exchange::BranchViews;
use crate::group::{MemberId, PhysicalRequest, PhysicalResponse, VoteRequest};
use crate::query::{SiteExpr, SiteQuery};
use crate::replica::Replica;
use crate::row_lock::{LockMode, LockWait, LockedRow};
use crate::scan::{BatchStream, KeyRange, ScanFilter, ScanRequest};
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, Result, Value};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Reads that depend on the embedded engine's row format, row versions and column segments.
#[dyn_async]
pub trait EmbeddedReads: Send + Sync {
    /// Replaces the snapshot of embedded data with the commits up to `at`, without a request. In `ReadCommitted`, this
    /// lasts until the next statement. At other levels, call it first.
    ///
    /// Each read then waits for the commits in progress that the snapshot may contain. It fails with `SnapshotTooOld`
    /// if the row versions were discarded. External databases, leaderless tables and metadata ignore the timestamp.
    fn read_at(&self, at: CommitTime);

    /// Like [`Branch::scan`](super::Branch::scan), for a caller that needs rows. The request may repeat a column.
    ///
    /// # Errors
    /// As [`Branch::get`](super::Branch::get).
    fn scan_rows(&self, replica: &Replica, request: ScanRequest) -> Result<RowStream>;

    /// Like [`EmbeddedReads::scan_rows`], for many ranges in any fragments that the table of `replica` has at its site.
    /// All chunks are decoded.
    ///
    /// # Errors
    /// As [`Branch::get`](super::Branch::get).
    fn scan_ranges(&self, replica: &Replica, scan: RangeScan) -> Result<RowStream>;

    /// Like [`Branch::scan`](super::Branch::scan), but returns only the rows that pass `filter`. The limit counts rows
    /// before the filter. Batches may have any size, including zero. Only this scan reads column segments, and may
    /// therefore return `jsonb` values in the [binary form](atoll_model::jsonb).
    ///
    /// # Errors
    /// As [`Branch::get`](super::Branch::get).
    fn scan_filtered(&self, replica: &Replica, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream>;

    /// Freezes a [view](crate::exchange::ReplicaView) of each replica, and registers it on the node that stores the
    /// rows. Returns `None` for an external database, and for a node that runs another plan format or holds too many
    /// views.
    ///
    /// # Errors
    /// As [`Branch::get`](super::Branch::get).
    async fn share_views(&self, replicas: &[Replica], plan_format: &str) -> Result<Option<BranchViews>>;

    /// Returns a number that uniquely identifies the state of the replica that the current statement sees. Returns
    /// `None` if the site does not track versions or a newer state exists. Backups store these numbers, so one must
    /// never recur for another state, even after a restart or with a restored disk.
    ///
    /// # Errors
    /// As [`Branch::get`](super::Branch::get).
    async fn version(&self, replica: &Replica) -> Result<Option<u64>>;
}

/// Writes and commits directly at a node's store.
#[dyn_async]
pub trait EmbeddedWrites: Send + Sync {
    /// Like [`Branch::apply`](super::Branch::apply), for a request to a leaderless table that must take effect only
    /// once.
    ///
    /// # Errors
    /// As `apply`, or a `UniqueViolation` of [`REQUEST_CONSTRAINT`](atoll_model::leaderless::REQUEST_CONSTRAINT) if
    /// another transaction has executed the request.
    async fn apply_once(&self, replica: &Replica, changes: Vec<RowChange>, request: &str) -> Result<()>;

    /// Reads or writes the encoded keys and values of an embedded member of a replica group.
    ///
    /// # Errors
    /// As [`Branch::apply`](super::Branch::apply).
    async fn physical(&self, member: MemberId, request: PhysicalRequest) -> Result<PhysicalResponse>;

    /// Declares that a replicated log decides the commit before the site sees it. A site in this process then keeps the
    /// locks after a failed commit, until [`Branch::rollback`](super::Branch::rollback). Unless the branch is
    /// serializable, the site also accepts its writes to rows that prepared transactions have read. A site on another
    /// node ignores this call.
    fn protect_commit(&self);

    /// Lets a one-phase commit return before it is durable. Only a site in this process does so.
    fn skip_sync(&self);

    /// Decides the timestamp of [`Branch::commit`](super::Branch::commit) at an embedded site, without a request.
    /// Otherwise a standalone server uses its own clock, and a commit in a cluster is visible at all timestamps.
    fn set_commit_timing(&self, timing: CommitTiming);
}

/// Operations that an external database runs on a whole table.
#[dyn_async]
pub trait ExternalTables: Send + Sync {
    /// Makes the participant search a replica for rows that do not belong to its fragment.
    ///
    /// # Errors
    /// As [`Branch::get`](super::Branch::get).
    async fn misplaced(&self, replica: &Replica) -> Result<PlacementCheck>;

    /// Computes the digest on the site itself. Returns `None` if the site cannot do so for this table.
    ///
    /// # Errors
    /// As [`Branch::get`](super::Branch::get).
    async fn native_digest(&self, replica: &Replica, range: &KeyRange) -> Result<Option<Digest>>;

    /// Deletes all rows of an adopted replica, for TRUNCATE. Other replicas get a new fragment ID and are purged
    /// instead.
    ///
    /// # Errors
    /// `NotSupported` if the engine does not support adoption, or as [`Branch::apply`](super::Branch::apply).
    async fn clear(&self, replica: &Replica) -> Result<()>;
}

/// Running a query at the site.
pub trait QueryPushdown: Send + Sync {
    /// Executes a query in the branch's view and returns batches of its output columns.
    ///
    /// # Errors
    /// As [`Pushdown::statement`](super::Pushdown::statement), and as [`Branch::get`](super::Branch::get).
    fn query(&self, query: SiteQuery) -> Result<BatchStream>;
}

/// Updating a row in an external database, without reading it first.
#[dyn_async]
pub trait UpdatePushdown: Send + Sync {
    /// Updates the row with `key` in one request instead of [`Branch::lock`](super::Branch::lock) followed by
    /// [`Branch::apply`](super::Branch::apply). Returns true if the row exists.
    ///
    /// `set` pairs column positions with expressions over the current row (source 0). The columns must not be part of
    /// the primary key or a unique index.
    ///
    /// # Errors
    /// As `lock` and `apply`, or any error from evaluating the expressions.
    async fn update_row(&self, replica: &Replica, key: &[Value], set: &[(usize, SiteExpr)]) -> Result<bool>;

    /// Like [`UpdatePushdown::update_row`], but returns the change, or `None` if the row does not exist.
    ///
    /// # Errors
    /// As `update_row`.
    async fn update_returning(
        &self,
        replica: &Replica,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<RowChange>>;
}

/// Which changes [`Shipping::apply_buffered`] may send with a later request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Buffering {
    /// Those that can neither violate a constraint nor wait for a lock.
    IfInfallible,
    /// All of them. The caller is about to commit, and the commit must fail if they do.
    EvenIfFallible,
}

/// Saving round trips to another node, which then does several steps in one request.
#[dyn_async]
pub trait Shipping: Send + Sync {
    /// Runs a [shipped call](crate::calls). Only a branch on another node accepts one.
    ///
    /// # Errors
    /// As [`Branch::get`](super::Branch::get). The errors of the statement are part of the outcome.
    async fn run_call(&self, call: &ShippedCall) -> Result<CallOutcome>;

    /// Asks the host of a replica group to [vote](Voting::vote) as soon as the next call has succeeded and written. That
    /// call must be the branch's first work, and must be started before this method returns. Its outcome is sent
    /// before the vote begins. If it is declined, the branch cannot be used again.
    ///
    /// Returns the commit timestamp, or `None` if the host will not vote.
    ///
    /// # Errors
    /// As [`Voting::vote`].
    async fn commit_next_call(&self, vote: VoteRequest, terms: CallCommit) -> Result<Option<CommitTime>>;

    /// Locks a row if the branch's view has it, and otherwise returns `None` without locking or waiting for its key. A
    /// branch on another node needs one request for that.
    ///
    /// # Errors
    /// As [`Branch::lock`](super::Branch::lock).
    async fn lock_existing(
        &self,
        replica: &Replica,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Option<LockedRow>>;

    /// Like [`Branch::apply`](super::Branch::apply), for a replica in the embedded engine. A branch on another node
    /// may send the changes with its next request, if `when` allows it.
    ///
    /// # Errors
    /// As `apply`. If the site cannot store buffered changes, as when its disk is full, the branch is rolled back. All
    /// its later requests then fail with that error.
    async fn apply_buffered(&self, replica: &Replica, changes: Vec<RowChange>, when: Buffering) -> Result<()>;

    /// Performs steps in order. A branch on another node sends them in one request.
    ///
    /// # Errors
    /// As [`perform_steps`](super::perform_steps).
    async fn run_steps(&self, steps: &[Step]) -> Result<Vec<StepResult>>;
}

/// Doing the long part of a large commit beforehand, while no timeout runs and nothing else waits for it.
#[dyn_async]
pub trait LargeCommits: Send + Sync {
    /// Returns true if the branch has written or locked so much that it should [build](Self::build_commit) its commit.
    fn is_large(&self) -> bool;

    /// Ends the branch's statements, and stores its writes so that a commit is quick. Nothing is visible or decided.
    /// Afterwards, the branch may only insert a few new rows or store metadata, and then end. It can prepare or vote
    /// with other participants only if `may_prepare` is true. After a failed or cancelled call, it must be rolled back.
    ///
    /// # Errors
    /// `DiskFull` if a replica cannot hold the writes, or a determinate error of
    /// [`Branch::commit`](super::Branch::commit).
    async fn build_commit(&self, may_prepare: bool) -> Result<()>;

    /// Returns the time that a prepare or commit may need beyond the usual timeout, because the branch is large.
    fn commit_allowance(&self) -> Duration;
}

/// A replica group's part in a commit.
#[dyn_async]
pub trait Voting: Send + Sync {
    /// Prepares or commits a branch in a group of embedded members, and returns the group's proposal for the commit
    /// timestamp. [`ReplicaGroup::resolve`](super::ReplicaGroup::resolve) recovers a lost response.
    ///
    /// # Errors
    /// As [`Branch::commit`](super::Branch::commit). After a determinate error, the branch is rolled back.
    async fn vote(&self, request: VoteRequest) -> Result<CommitTime>;
}

/// The result of a participant's check that a replica's rows belong to its fragment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PlacementCheck {
    /// All rows belong to the fragment.
    AllPlaced,
    /// Some rows do not belong to the fragment.
    SomeMisplaced(Misplaced),
    /// The participant cannot evaluate the bounds as Atoll does, so the caller must check each row.
    Unknown,
}

/// The rows of a replica that do not belong to its fragment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Misplaced {
    /// The number of misplaced rows.
    pub rows: u64,
    /// The key of one of them.
    pub key: Vec<Value>,
    /// That row's fragmentation key values.
    pub fragmentation_key: Vec<Value>,
}

/// How a commit of embedded data gets its timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CommitTiming {
    /// The caller has chosen the timestamp. It must delay reads at or after it until the commit returns.
    At(CommitTime),
    /// The site chooses a timestamp above this floor, and above those of its earlier reads and commits.
    After(CommitTime),
}
