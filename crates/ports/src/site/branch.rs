//! Branches (a transaction's part at one participant). See [`crate::site`] for the contract.

use super::branch_capabilities::{
    EmbeddedReads, EmbeddedWrites, ExternalTables, LargeCommits, QueryPushdown, Shipping, UpdatePushdown, Voting,
};
use super::index_steps::IndexSteps;
use super::row_change::RowChange;
use crate::prepared_name::PreparedName;
use crate::replica::Replica;
use crate::row_lock::{LockMode, LockWait, LockedRow};
use crate::scan::{BatchStream, ScanRequest};
use atoll_macros::dyn_async;
use atoll_model::{IndexId, Result, Row, Table, Timestamp, Value};
use serde::{Deserialize, Serialize};
use std::time::Duration;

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

/// A transaction's part at one participant. Several tasks may call it concurrently.
#[dyn_async]
pub trait Branch: Send + Sync {
    /// Returns the timestamp of the current snapshot.
    fn snapshot(&self) -> Timestamp;

    /// Takes a new snapshot in `ReadCommitted`, and does nothing at other levels. An engine may defer the snapshot
    /// until the first read.
    fn begin_statement(&self);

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
    /// `DataCorrupted`, `Io` or `SiteUnavailable`. This also applies to all other requests.
    async fn get(&self, replica: &Replica, key: &[Value]) -> Result<Option<Row>>;

    /// Scans rows in the branch's view and returns batches of the requested columns.
    ///
    /// # Errors
    /// As above.
    fn scan(&self, replica: &Replica, request: ScanRequest) -> Result<BatchStream>;

    /// Locks rows by key and returns their latest versions. One lock covers all replicas of a row at a participant.
    /// Keys without a row need not be locked; use [`Branch::find_unique`] for that.
    ///
    /// At an embedded site, a key without values stands for the fragment's [`KeyLock`](crate::cluster::KeyLock).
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

    /// Compares the replica's physical schema with the table definition, on sites where it can be changed externally.
    /// An embedded site compares its large values, indexes and column segments with the rows instead, and discards
    /// damaged segments.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn drift(&self, replica: &Replica) -> Result<Vec<Drift>>;

    /// Returns the participant's ID for the owner of this branch's locks, or 0 if it has none.
    fn lock_owner(&self) -> u64;

    /// Returns the owners of the locks that the branch is waiting for, if the participant is in this process. See
    /// [`Introspection::waits`](super::Introspection::waits). A read can also wait for
    /// [`COMMIT_IN_PROGRESS`](super::COMMIT_IN_PROGRESS).
    fn blocked_by(&self) -> Vec<u64>;

    /// Changes the timeout of later lock waits. A rollback to a savepoint does not undo this.
    fn set_lock_timeout(&self, timeout: Duration);

    /// Creates a savepoint.
    fn savepoint(&self) -> u64;

    /// Undoes all writes since `savepoint`. Also undoes the locks and lock upgrades since then, if the engine can. The
    /// release may be asynchronous, but needs no further call on the branch.
    fn rollback_to(&self, savepoint: u64);

    /// Declares that the caller will not roll back to `savepoint` or a later one, so the site may free them.
    fn release(&self, savepoint: u64);

    /// Returns true if the branch has written anything.
    fn has_writes(&self) -> bool;

    /// Returns true if the branch has locked rows or values, even if a savepoint rollback has since released them.
    /// Writes at other participants may depend on these locks, so they must be held until the commit is decided.
    ///
    /// The read set of a serializable branch counts as a lock if [`Branch::prepare`] validates and protects it.
    fn has_locks(&self) -> bool;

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

    /// Rolls back the branch and releases its locks.
    fn rollback(&self);

    /// Returns the node's metadata store, if this participant holds it.
    fn meta(&self) -> Option<&dyn Meta>;

    /// Returns `Some` if the rows may be in the embedded engine, also through a replica group.
    fn embedded_reads(&self) -> Option<&dyn EmbeddedReads>;

    /// Returns `Some` for the embedded sites of any node.
    fn embedded_writes(&self) -> Option<&dyn EmbeddedWrites>;

    /// Returns `Some` if the branch may build indexes of the embedded engine, also through a replica group.
    fn index_steps(&self) -> Option<&dyn IndexSteps>;

    /// Returns `Some` if the rows may be in an external database, also through a replica group.
    fn external_tables(&self) -> Option<&dyn ExternalTables>;

    /// Returns `Some` if the branch may accept pushed-down queries. See [`Site::pushdown`](super::Site::pushdown).
    fn query_pushdown(&self) -> Option<&dyn QueryPushdown>;

    /// Returns `Some` if the branch accepts pushed-down updates.
    fn update_pushdown(&self) -> Option<&dyn UpdatePushdown>;

    /// Returns `Some` if the branch may be on another node.
    fn shipping(&self) -> Option<&dyn Shipping>;

    /// Returns `Some` if the participant may be a node's store or a replica group.
    fn large_commits(&self) -> Option<&dyn LargeCommits>;

    /// Returns `Some` if the participant may be a replica group.
    fn voting(&self) -> Option<&dyn Voting>;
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
