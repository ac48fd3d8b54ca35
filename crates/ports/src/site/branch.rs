//! A transaction's part at one participant, and what is asked of it. Its contract is at the head of [`crate::site`].

use super::{PreparedName, Replica};
use crate::digest::{self, Digest};
use crate::query::{SiteExpr, SiteQuery};
use crate::session::BatchStream;
use atoll_macros::dyn_async;
use atoll_model::{Error, IndexId, Result, Row, Table, Timestamp, Value};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// Which entries of an order to read. Bounds are prefixes of the key: `Included([1])` of a key `(a, b)` takes every `b`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyRange {
    /// Lower bound.
    pub lower: Bound<Vec<Value>>,
    /// Upper bound.
    pub upper: Bound<Vec<Value>>,
}

impl KeyRange {
    /// Everything.
    pub const ALL: KeyRange = KeyRange { lower: Bound::Unbounded, upper: Bound::Unbounded };

    /// All entries that begin with these values.
    pub fn prefix(values: Vec<Value>) -> Self {
        KeyRange { lower: Bound::Included(values.clone()), upper: Bound::Included(values) }
    }
}

/// A scan of one copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScanRequest {
    /// Positions in `Table::columns` to return, in this order; may be empty (only the number of rows counts).
    pub columns: Vec<usize>,
    /// The order to follow: `None`: the key's; otherwise an index's.
    pub index: Option<IndexId>,
    /// Which part of it, in terms of the key's or the index's columns. NULLs are last in an index.
    pub range: KeyRange,
    /// Backwards.
    pub reverse: bool,
    /// Stop after so many rows.
    pub limit: Option<usize>,
    /// Rows per batch.
    pub batch_size: usize,
}

/// Strength of a row lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LockMode {
    /// `FOR SHARE`, and a child's hold on its parent's row.
    Shared,
    /// `FOR UPDATE`, and every write.
    Exclusive,
}

/// What to do when a lock is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LockWait {
    /// Wait up to `lock_timeout`.
    Wait,
    /// Fail at once with 55P03.
    NoWait,
    /// Leave the row out.
    SkipLocked,
}

/// A locked row.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockedRow {
    /// False with `SkipLocked` when another holds it: the other fields say nothing then.
    pub locked: bool,
    /// The newest committed row (or the branch's own), which now nobody else can change; `None`: there is none.
    pub row: Option<Row>,
    /// Whether it differs from the one in the statement's snapshot: in `ReadCommitted` the caller evaluates the statement anew
    /// (in the stricter levels `lock` has failed with 40001).
    pub changed: bool,
}

/// A change of one row. Rows are whole: one value for each live column.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RowChange {
    /// A new row.
    Insert(Row),
    /// A row in the place of another; the key may differ.
    Update {
        /// The row as it is.
        old: Row,
        /// The row as it shall be.
        new: Row,
    },
    /// No more row.
    Delete(Row),
}

/// What a participant says of a copy's rows and its fragment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Belonging {
    /// All of them belong to it.
    All,
    /// Some do not.
    AllBut(Misplaced),
    /// It cannot tell as Atoll does, so that whoever asks has to look at each row.
    Unknown,
}

/// Rows of a copy that do not belong to its fragment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Misplaced {
    /// How many.
    pub rows: u64,
    /// The key of one of them.
    pub key: Vec<Value>,
    /// That row's values of the columns by which the table is fragmented.
    pub place: Vec<Value>,
}

/// What a copy's storage is otherwise than the table's definition says.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Drift {
    /// The column, index or table of the site that it is about.
    pub object: String,
    /// What is there, and what should be.
    pub detail: String,
    /// Whether rows of the copy can be read in spite of it.
    pub readable: bool,
}

/// A transaction's part at one participant. Calls may come from several tasks at once.
#[dyn_async]
pub trait Branch: Send + Sync {
    /// The timestamp of the current snapshot.
    fn snapshot(&self) -> Timestamp;

    /// Takes a new snapshot in `ReadCommitted`; otherwise does nothing. An engine may put off taking it to the first read.
    fn begin_statement(&self);

    /// Takes the snapshot now that the next read would take: for reads of several sites, whose snapshots have to fit each other.
    /// Does nothing where there is none to take (see [`crate::site`]).
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn take_snapshot(&self) -> Result<()>;

    /// The row with this key in the branch's view. [`LockedRow::changed`] does not tell of changes to what only this has read.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`, `SiteUnavailable`: as for every call below.
    async fn get(&self, at: &Replica, key: &[Value]) -> Result<Option<Row>>;

    /// Rows in the branch's view, as batches whose columns are those asked for.
    ///
    /// # Errors
    /// As above.
    fn scan(&self, at: &Replica, request: ScanRequest) -> Result<BatchStream>;

    /// The answer to a query in the branch's view, as batches whose columns are its outputs.
    ///
    /// # Errors
    /// As [`Site::statement`](super::Site::statement), and as above.
    fn query(&self, query: SiteQuery) -> Result<BatchStream> {
        let _ = query;
        Err(Error::unsupported("a site that only scans is not supported"))
    }

    /// Locks rows by key and reads what they are now. A row's lock is one for all its copies at a participant. A key without a row
    /// need not be locked: that is what [`Branch::find_unique`] is for.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`, `SerializationFailure`.
    async fn lock(&self, at: &Replica, keys: &[Vec<Value>], mode: LockMode, wait: LockWait) -> Result<Vec<LockedRow>>;

    /// The newest row (committed or the branch's own) with these values in a unique index (`None`: the key itself), after having
    /// locked the values, so that the answer stays true until the branch ends: for this copy, and against all others that look for
    /// or bring the same values at this participant, whatever the fragment. Used before inserting when uniqueness spans fragments,
    /// for ON CONFLICT and for foreign keys.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_unique(
        &self,
        at: &Replica,
        index: Option<IndexId>,
        values: &[Value],
        mode: LockMode,
    ) -> Result<Option<Row>>;

    /// Applies changes in order. Checks keys and unique indexes within this copy's fragment; index entries of all deletes and
    /// updates of one call are removed before the new ones are checked.
    ///
    /// # Errors
    /// `UniqueViolation` (with the constraint and PostgreSQL's detail), `OutOfMemory` when the transaction grows beyond its limit.
    async fn apply(&self, at: &Replica, changes: Vec<RowChange>) -> Result<()>;

    /// As [`Branch::apply`] to a leaderless table, for a request that is to count once.
    ///
    /// # Errors
    /// The same; `UniqueViolation` of [`REQUEST_CONSTRAINT`](atoll_model::leaderless::REQUEST_CONSTRAINT): another transaction has done it.
    async fn apply_once(&self, at: &Replica, _changes: Vec<RowChange>, _request: &str) -> Result<()> {
        Err(Error::unsupported(format!("request ids at this copy of table \"{}\" are not supported", at.table.name)))
    }

    /// Gives columns of the row with this key, by their positions, the values of expressions over the row as it is (source 0), in one
    /// request: what [`Branch::lock`] and [`Branch::apply`] do in two. The columns are not part of the key or of a unique index. Whether
    /// there is such a row.
    ///
    /// # Errors
    /// As `lock` and `apply`; of the expressions; `NotSupported` by a site that does not say [`Site::updates_rows`](super::Site::updates_rows).
    async fn update_row(&self, at: &Replica, key: &[Value], set: &[(usize, SiteExpr)]) -> Result<bool> {
        let _ = (key, set);
        Err(Error::unsupported(format!("an update of table \"{}\" in one request is not supported", at.table.name)))
    }

    /// Fills a new index from the rows that are there.
    ///
    /// # Errors
    /// `UniqueViolation`.
    async fn build_index(&self, at: &Replica, index: IndexId) -> Result<()>;

    /// Makes the copy's storage fit the table's definition. `before`: the definition until now, by which it was made; `None`: a new
    /// copy, whose storage may be there already, but empty. Indexes that are new on a table that is not are
    /// left to [`Branch::build_index`]. Undone with the branch.
    ///
    /// # Errors
    /// `NotSupported`, with the reason: the engine cannot hold such a table; `DatatypeMismatch`: an adopted table is another;
    /// `DuplicateTable`: where a new copy should be is one with rows.
    async fn define(&self, at: &Replica, before: Option<&Table>) -> Result<()>;

    /// Has the participant itself look for rows of a copy that do not belong to its fragment.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn misplaced(&self, at: &Replica) -> Result<Belonging> {
        let _ = at;
        Ok(Belonging::Unknown)
    }

    /// The digest of the rows in a range of the key, which is the same for the same rows at every engine (see [`crate::digest`]).
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn digest(&self, at: &Replica, range: &KeyRange) -> Result<Digest> {
        match self.own_digest(at, range).await? {
            Some(digest) => Ok(digest),
            None => digest::of_scan(at, self.scan(at, digest::whole_rows(at, range))?).await,
        }
    }

    /// The digest as the site itself computes it; `None`: it cannot, for this table.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn own_digest(&self, at: &Replica, range: &KeyRange) -> Result<Option<Digest>> {
        let _ = (at, range);
        Ok(None)
    }

    /// The number of the copy's state that the running statement sees, if the site counts them: no other state of it gets that number. `None`: it does not, or there is
    /// a newer one.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn version(&self, at: &Replica) -> Result<Option<u64>> {
        let _ = at;
        Ok(None)
    }

    /// Compares the copy's storage with the table's definition, where somebody else can have changed it.
    ///
    /// # Errors
    /// As [`Branch::get`].
    async fn drift(&self, at: &Replica) -> Result<Vec<Drift>> {
        let _ = at;
        Ok(vec![])
    }

    /// Deletes all rows of an adopted copy, for TRUNCATE: other copies are given a new id instead, and purged.
    ///
    /// # Errors
    /// `NotSupported` by an engine whose tables cannot be adopted; as [`Branch::apply`].
    async fn clear(&self, at: &Replica) -> Result<()> {
        Err(Error::unsupported(format!("TRUNCATE of an adopted copy of table \"{}\" is not supported", at.table.name)))
    }

    /// The node's own values, where this participant keeps them.
    fn meta(&self) -> Option<&dyn Meta>;

    /// The number under which the participant knows the owner of the branch's locks; 0: it has none.
    fn lock_owner(&self) -> u64;

    /// Owners of locks for which the branch waits now, where the participant is in this process; see [`Site::waits`](super::Site::waits).
    fn blocked_by(&self) -> Vec<u64>;

    /// Marks a place to return to.
    fn savepoint(&self) -> u64;

    /// Undoes what was written since. Locks stay.
    fn rollback_to(&self, savepoint: u64);

    /// Whether anything was written.
    fn has_writes(&self) -> bool;

    /// Whether it has locked rows or values, on which what the transaction writes elsewhere may rest: then the locks have to last until
    /// that is decided. True also when the locks are gone with a savepoint.
    fn has_locks(&self) -> bool;

    /// Commits. One-phase: this is the only participant with writes.
    ///
    /// # Errors
    /// `SerializationFailure` (determinate: rolled back); `StatementCompletionUnknown` (indeterminate); `DiskFull`.
    async fn commit(&self) -> Result<Timestamp>;

    /// First phase of two: what the branch has done is durable and can be committed whatever happens. It ends for this transaction;
    /// [`Site::finish`](super::Site::finish) decides what becomes of it.
    ///
    /// # Errors
    /// As `commit`, and then there is nothing to finish, except after `SiteUnavailable`, when there may be. `NotSupported`: the
    /// participant does not take part in two phases; its own `commit`, made last, can be the decision.
    async fn prepare(&self, name: &PreparedName) -> Result<()>;

    /// Rolls back and gives the locks back.
    fn rollback(&self);
}

/// Small values of the node's own (the catalog, sequence positions, decisions), kept atomically with the rest of a branch.
pub trait Meta {
    /// Stores a value, or removes it.
    fn put(&self, key: &[u8], value: Option<Vec<u8>>);

    /// Reads a value.
    ///
    /// # Errors
    /// As [`Branch::get`].
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// All values whose keys begin so, with their keys, in order.
    ///
    /// # Errors
    /// As [`Branch::get`].
    fn list(&self, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>>;

    /// From now on the branch's commit waits for the disk, whatever it was begun with.
    fn require_durable(&self);
}
