//! Branches (a transaction's part at one participant) and their request types. See [`crate::site`] for the contract.

use super::{RowStream, scan_rows_in_batches};
use crate::calls::{CallOutcome, ShippedCall};
use crate::digest::{self, Digest};
use crate::exchange::BranchViews;
use crate::group::{MemberId, PhysicalRequest, PhysicalResponse, VoteRequest};
use crate::prepared_name::PreparedName;
use crate::query::{SiteExpr, SiteQuery};
use crate::replica::Replica;
use crate::row_lock::{LockMode, LockWait, LockedRow};
use crate::scan::{BatchStream, KeyRange, ScanFilter, ScanRequest};
use crate::shipping::{ShippedQuery, ShippedResult};
use atoll_macros::dyn_async;
use atoll_model::{CommitTime, Error, IndexId, Result, Row, Table, Timestamp, Value};
use futures::StreamExt as _;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A change to one row. Rows are complete, with one value for each live column.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RowChange {
    /// Inserts a row.
    Insert(Row),
    /// Replaces a row. The key may change.
    Update {
        /// The current row.
        old: Row,
        /// The new row.
        new: Row,
    },
    /// Deletes a row.
    Delete(Row),
}

/// The unique values of a row to which a foreign key refers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ParentLookup<R = Replica> {
    /// The replica of the parent table.
    pub replica: R,
    /// The unique index, or `None` for the primary key.
    pub index: Option<IndexId>,
    /// The values in that index.
    pub values: Vec<Value>,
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

/// A difference between a replica's physical schema and the table definition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Drift {
    /// The affected column, index or table on the site.
    pub object: String,
    /// A description of the actual and expected state.
    pub detail: String,
    /// True if the replica's rows can still be read.
    pub readable: bool,
}

/// How a commit of embedded data gets its timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CommitTiming {
    /// The caller has chosen the timestamp. It must delay reads at or after it until the commit returns.
    At(CommitTime),
    /// The site chooses a timestamp above this floor, and above those of its earlier reads and commits.
    After(CommitTime),
}

/// A transaction's part at one participant. Several tasks may call it concurrently.
#[dyn_async]
pub trait Branch: Send + Sync {
    /// Returns the timestamp of the current snapshot.
    fn snapshot(&self) -> Timestamp;

    /// Takes a new snapshot in `ReadCommitted`, and does nothing at other levels. An engine may defer the snapshot
    /// until the first read.
    fn begin_statement(&self);

    /// Replaces the snapshot of embedded data with the commits up to `at`, without a request. In `ReadCommitted`, this
    /// lasts until the next statement. At other levels, call it first.
    ///
    /// Each read then waits for the commits in progress that the snapshot may contain. It fails with `SnapshotTooOld`
    /// if the row versions were discarded. External databases, leaderless tables and metadata ignore the timestamp.
    fn read_at(&self, _at: CommitTime) {}

    /// Takes a deferred snapshot immediately, so that the snapshots of several sites are consistent. Does nothing if no
    /// snapshot is pending (see [`crate::site`]).
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn take_snapshot(&self) -> Result<()>;

    /// Looks up a row by key in the branch's view. [`LockedRow::changed`] does not report changes to rows that were
    /// only read with this method.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io` or `SiteUnavailable`. This also applies to all methods below.
    async fn get(&self, replica: &Replica, key: &[Value]) -> Result<Option<Row>>;

    /// Scans rows in the branch's view and returns batches of the requested columns.
    ///
    /// # Errors
    /// As above.
    fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream>;

    /// Like [`Branch::scan`], for a caller that needs rows. The request may repeat a column.
    ///
    /// # Errors
    /// As above.
    fn scan_rows(&self, replica: &Replica, request: ScanRequest) -> Result<RowStream> {
        scan_rows_in_batches(request, |request| self.scan(replica, request))
    }

    /// Like [`Branch::scan`], but returns only the rows that pass `filter`. The limit counts rows before the filter.
    /// Batches may have any size, including zero. Only this scan reads column segments, and may therefore return
    /// `jsonb` values in the [binary form](atoll_model::jsonb).
    ///
    /// # Errors
    /// As above.
    fn scan_filtered(&self, replica: &Replica, mut request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        let input = filter.input_columns(&request.columns);
        let columns = std::mem::replace(&mut request.columns, input);
        let batches = self.scan(replica, request)?.map(move |batch| {
            let batch = batch?;
            filter.rows_read.fetch_add(batch.num_rows() as u64, Ordering::Relaxed);
            filter.apply(batch, &columns)
        });
        Ok(batches.boxed())
    }

    /// Executes a query in the branch's view and returns batches of its output columns.
    ///
    /// # Errors
    /// As [`Site::statement`](super::Site::statement), and as above.
    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let _ = query;
        Err(Error::unsupported("query pushdown is not supported by this site"))
    }

    /// Freezes a [view](crate::exchange::ReplicaView) of each replica, and registers it on the node that stores the
    /// rows. Returns `None` for an external database, and for a node that runs another plan format or holds too many
    /// views.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn share_views(&self, _replicas: &[Replica], _plan_format: &str) -> Result<Option<BranchViews>> {
        Ok(None)
    }

    /// Runs a [shipped query](crate::shipping), given one replica of each of its tables. Only a branch on another node
    /// accepts one.
    ///
    /// # Errors
    /// As [`Branch::lock`].
    async fn run_shipped(&self, _tables: &[Replica], _query: &ShippedQuery) -> Result<ShippedResult> {
        Ok(ShippedResult::default())
    }

    /// Runs a [shipped call](crate::calls). Only a branch on another node accepts one.
    ///
    /// # Errors
    /// As [`Branch::get`]. The errors of the statement are part of the outcome.
    async fn run_call(&self, _call: &ShippedCall) -> Result<CallOutcome> {
        Ok(CallOutcome::default())
    }

    /// Returns true if a branch on another node needs no request to lock this row for an update.
    fn has_cached_lock(&self, _replica: &Replica, _key: &[Value]) -> bool {
        false
    }

    /// Locks rows by key and returns their latest versions. One lock covers all replicas of a row at a participant.
    /// Keys without a row need not be locked; use [`Branch::find_unique`] for that.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`, `SerializationFailure`.
    async fn lock(
        &self,
        replica: &Replica,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>>;

    /// Locks `values` in a unique index (`None` for the primary key) and returns the latest matching row, either
    /// committed or the branch's own.
    ///
    /// The result stays valid for this replica until the branch ends. The lock also applies to all other transactions
    /// that look up or insert the same values in any fragment at this participant. Used for uniqueness checks across
    /// fragments, ON CONFLICT and foreign keys.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_unique(
        &self,
        replica: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>>;

    /// Applies changes in order, checking the primary key and unique indexes within this replica's fragment. The old
    /// index entries of all deletes and updates in a call are removed before the new entries are checked.
    ///
    /// A delete, or an update that changes a unique key, first upgrades the row's lock to [`LockMode::Exclusive`].
    ///
    /// # Errors
    /// `UniqueViolation`, with the constraint name and PostgreSQL's DETAIL. `OutOfMemory` if the transaction exceeds
    /// its size limit.
    async fn apply(&self, replica: &Replica, changes: Vec<RowChange>) -> Result<()>;

    /// Like [`Branch::apply`], for a replica in the embedded engine. If the changes can neither violate a constraint nor
    /// wait for a lock, a branch on another node may send them with its next request.
    ///
    /// # Errors
    /// As `apply`. If the site cannot store buffered changes, as when its disk is full, the branch is rolled back. All
    /// its later requests then fail with that error.
    async fn apply_buffered(&self, replica: &Replica, changes: Vec<RowChange>) -> Result<()> {
        self.apply(replica, changes).await
    }

    /// Like [`Branch::apply`]. A branch on another node then takes key share locks on `parents` in the same request,
    /// until one is missing. Returns the number of parents that were found and locked.
    ///
    /// # Errors
    /// As `apply` and [`Branch::find_unique`].
    async fn apply_and_lock_parents(
        &self,
        replica: &Replica,
        changes: &[RowChange],
        _parents: &[ParentLookup],
    ) -> Result<usize> {
        self.apply(replica, changes.to_vec()).await.map(|()| 0)
    }

    /// Like [`Branch::apply`], for a request to a leaderless table that must take effect only once.
    ///
    /// # Errors
    /// As `apply`, or a `UniqueViolation` of [`REQUEST_CONSTRAINT`](atoll_model::leaderless::REQUEST_CONSTRAINT) if
    /// another transaction has executed the request.
    async fn apply_once(&self, replica: &Replica, _changes: Vec<RowChange>, _request: &str) -> Result<()> {
        Err(Error::unsupported(format!(
            "request IDs are not supported by this replica of table \"{}\"",
            replica.table.name
        )))
    }

    /// Updates the row with `key` in one request instead of [`Branch::lock`] followed by [`Branch::apply`]. Returns
    /// true if the row exists.
    ///
    /// `set` pairs column positions with expressions over the current row (source 0). The columns must not be part of
    /// the primary key or a unique index.
    ///
    /// # Errors
    /// As `lock` and `apply`, or any error from evaluating the expressions. `NotSupported` unless
    /// [`Site::supports_update_row`](super::Site::supports_update_row) is true.
    async fn update_row(&self, replica: &Replica, key: &[Value], set: &[(usize, SiteExpr)]) -> Result<bool> {
        let _ = (key, set);
        Err(Error::unsupported(format!(
            "updating table \"{}\" in a single request is not supported",
            replica.table.name
        )))
    }

    /// Like [`Branch::update_row`], but returns the change, or `None` if the row does not exist.
    ///
    /// # Errors
    /// As `update_row`.
    async fn update_returning(
        &self,
        _replica: &Replica,
        _key: &[Value],
        _set: &[(usize, SiteExpr)],
    ) -> Result<Option<RowChange>> {
        Err(Error::unsupported("updating a row in a single request is not supported by this site"))
    }

    /// Builds a new index from the existing rows. An external database builds an invalid index without blocking
    /// writers, unless it already has that index. A rollback need not undo such a build.
    ///
    /// # Errors
    /// `UniqueViolation`.
    async fn build_index(&self, replica: &Replica, index: IndexId) -> Result<()>;

    /// Creates or alters the replica's storage to match the table definition. The change is rolled back with the
    /// branch.
    ///
    /// `before` is the previous definition, or `None` for a new replica, whose storage may already exist if it is
    /// empty. New indexes on an existing table are left to [`Branch::build_index`].
    ///
    /// # Errors
    /// - `NotSupported`, with the reason, if the engine cannot store such a table.
    /// - `DatatypeMismatch` if an adopted table does not match the definition.
    /// - `DuplicateTable` if the storage for a new replica already contains rows.
    async fn define(&self, replica: &Replica, before: Option<&Table>) -> Result<()>;

    /// Makes the participant search a replica for rows that do not belong to its fragment.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn misplaced(&self, replica: &Replica) -> Result<PlacementCheck> {
        let _ = replica;
        Ok(PlacementCheck::Unknown)
    }

    /// Returns the digest of the rows in a key range. Equal rows have equal digests in every engine (see
    /// [`crate::digest`]).
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn digest(&self, replica: &Replica, range: &KeyRange) -> Result<Digest> {
        match self.native_digest(replica, range).await? {
            Some(digest) => Ok(digest),
            None => digest::of_scan(replica, self.scan(replica, digest::whole_rows(replica, range))?).await,
        }
    }

    /// Computes the digest on the site itself. Returns `None` if the site cannot do so for this table.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn native_digest(&self, replica: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        let _ = (replica, range);
        Ok(None)
    }

    /// Returns a number that uniquely identifies the state of the replica that the current statement sees. Returns
    /// `None` if the site does not track versions or a newer state exists.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn version(&self, replica: &Replica) -> Result<Option<u64>> {
        let _ = replica;
        Ok(None)
    }

    /// Compares the replica's physical schema with the table definition, on sites where it can be changed externally.
    /// An embedded site compares its indexes and column segments with the rows instead, and discards damaged segments.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn drift(&self, replica: &Replica) -> Result<Vec<Drift>> {
        let _ = replica;
        Ok(vec![])
    }

    /// Deletes all rows of an adopted replica, for TRUNCATE. Other replicas get a new fragment ID and are purged
    /// instead.
    ///
    /// # Errors
    /// `NotSupported` if the engine does not support adoption, or as [`Branch::apply`].
    async fn clear(&self, replica: &Replica) -> Result<()> {
        Err(Error::unsupported(format!(
            "TRUNCATE of an adopted replica of table \"{}\" is not supported",
            replica.table.name
        )))
    }

    /// Returns the node's metadata store, if this participant holds it.
    fn meta(&self) -> Option<&dyn Meta>;

    /// Returns the participant's ID for the owner of this branch's locks, or 0 if it has none.
    fn lock_owner(&self) -> u64;

    /// Returns the owners of the locks that the branch is waiting for, if the participant is in this process. See
    /// [`Site::waits`](super::Site::waits). A read can also wait for [`COMMIT_IN_PROGRESS`](super::COMMIT_IN_PROGRESS).
    fn blocked_by(&self) -> Vec<u64>;

    /// Changes the timeout of later lock waits. A rollback to a savepoint does not undo this.
    fn set_lock_timeout(&self, _timeout: Duration) {}
    /// Creates a savepoint.
    fn savepoint(&self) -> u64;

    /// Undoes all writes since `savepoint`. Also undoes the locks and lock upgrades since then, if the engine can. The
    /// release may be asynchronous, but needs no further call on the branch.
    fn rollback_to(&self, savepoint: u64);

    /// Declares that the caller will not roll back to `savepoint` or a later one, so the site may free them.
    fn release(&self, _savepoint: u64) {}

    /// Returns true if the branch has written anything.
    fn has_writes(&self) -> bool;

    /// Returns true if the branch has locked rows or values, even if a savepoint rollback has since released them.
    /// Writes at other participants may depend on these locks, so they must be held until the commit is decided.
    ///
    /// The read set of a serializable branch counts as a lock if [`Branch::prepare`] validates and protects it.
    fn has_locks(&self) -> bool;

    /// Declares that a replicated log decides the commit before the site sees it. A site in this process then keeps the
    /// locks after a failed commit, until [`Branch::rollback`]. Unless the branch is serializable, the site also
    /// accepts its writes to rows that prepared transactions have read. Other sites ignore this call.
    fn protect_commit(&self) {}

    /// Reads or writes the encoded keys and values of an embedded member of a replica group.
    ///
    /// # Errors
    /// As [`Branch::apply`].
    async fn physical(&self, _member: MemberId, _request: PhysicalRequest) -> Result<PhysicalResponse> {
        Err(Error::unsupported("this site has no node log"))
    }

    /// Returns the time that a prepare or commit may need beyond the usual timeout, because the branch is large.
    fn commit_allowance(&self) -> Duration {
        Duration::ZERO
    }

    /// Lets a one-phase commit return before it is durable. Only a site in this process does so.
    fn skip_sync(&self) {}

    /// Decides the timestamp of [`Branch::commit`] at an embedded site, without a request. Otherwise a standalone server
    /// uses its own clock, and a commit in a cluster is visible at all timestamps.
    fn set_commit_timing(&self, _timing: CommitTiming) {}

    /// Commits in one phase, for use when this is the only participant with writes.
    ///
    /// # Errors
    /// `SerializationFailure` (determinate: rolled back), `StatementCompletionUnknown` (indeterminate), or `DiskFull`.
    async fn commit(&self) -> Result<Timestamp>;

    /// Runs the first phase of two-phase commit. Afterwards the branch is durable and guaranteed to be committable. It
    /// is detached from this transaction and must be resolved with [`Site::finish`](super::Site::finish).
    ///
    /// # Errors
    /// As `commit`. Nothing is prepared after an error, except possibly after `SiteUnavailable`. `NotSupported` if the
    /// participant does not support two-phase commit. The caller can then prepare all other participants and commit
    /// this one last, so that its commit decides the transaction.
    async fn prepare(&self, name: &PreparedName) -> Result<()>;

    /// Prepares or commits a branch in a group of embedded members, and returns the group's proposal for the commit
    /// timestamp. [`Site::resolve`](super::Site::resolve) recovers a lost response.
    ///
    /// # Errors
    /// As `commit`. After a determinate error, the branch is rolled back.
    async fn vote(&self, _request: VoteRequest) -> Result<CommitTime> {
        Err(Error::unsupported("this site keeps no commit outcomes"))
    }

    /// Rolls back the branch and releases its locks.
    fn rollback(&self);
}

/// A store for the node's small metadata values (the catalog, sequence positions, commit decisions), which commit
/// atomically with the rest of a branch.
pub trait Meta {
    /// Stores a value, or removes it if `value` is `None`.
    fn put(&self, key: &[u8], value: Option<Vec<u8>>);

    /// Reads a value.
    ///
    /// # Errors
    /// As [`Branch::get`].
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Returns all entries whose keys start with `prefix`, in key order.
    ///
    /// # Errors
    /// As [`Branch::get`].
    fn list(&self, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>>;

    /// Makes the branch's commit durable regardless of `synchronous_commit`.
    fn require_durable(&self);
}
