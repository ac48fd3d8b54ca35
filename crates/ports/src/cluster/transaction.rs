//! A transaction over tables, as the query layer sees it.
//!
//! A [`Transaction`] knows tables and fragments, not sites: it chooses the copy to read, writes every copy, keeps keys unique over
//! fragments, enforces foreign keys, and moves rows whose fragment changes.

use super::Use;
use crate::leaderless::SessionClock;
use crate::query::{SiteExpr, SiteQuery};
use crate::session::BatchStream;
use crate::site::{BranchOptions, LockMode, LockWait, LockedRow, RowChange, ScanRequest};
use atoll_macros::dyn_async;
use atoll_model::{Catalog, CatalogCommand, IndexId, Result, Row, SiteId, Table, Timestamp, Value};
use std::sync::Arc;

/// What a transaction wants with a whole table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TableLock {
    /// It will write rows.
    Write,
    /// It changes the definition: no other may write.
    Exclusive,
}

/// One state of a fragment, as a site counts them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Version {
    /// The site.
    pub site: SiteId,
    /// Its number there.
    pub number: u64,
}

/// One fragment of a table, as of the transaction's catalog.
#[derive(Clone, Debug)]
pub struct FragmentRef {
    /// The table.
    pub table: Arc<Table>,
    /// Position in `table.fragments`.
    pub at: usize,
}

/// A transaction. Calls may come from several tasks at once (partitions of one query), but statements come one at a time.
/// Dropping it rolls it back.
#[dyn_async]
pub trait Transaction: Send + Sync {
    /// Its number, for views and logs.
    fn id(&self) -> u64;

    /// How it was begun.
    fn options(&self) -> BranchOptions;

    /// The catalog that it sees: the committed one as of the statement's start, with the transaction's own DDL applied.
    fn catalog(&self) -> Arc<Catalog>;

    /// Starts a statement: in `ReadCommitted`, takes a new snapshot and catalog.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn begin_statement(&self) -> Result<()>;

    /// The next statement is the only one, and changes and locks nothing.
    fn reads_once(&self);

    /// It is one of this session's, and writes to leaderless tables under this request id from now on.
    fn belongs_to(&self, session: &Arc<SessionClock>, request: Option<&str>);

    /// Applies DDL within the transaction. Takes the cluster's DDL lock and the exclusive locks of the tables concerned, which are
    /// held to the end. Builds the entries of new indexes. Visible to others at commit, atomically with the data.
    ///
    /// # Errors
    /// Those of [`Catalog::apply`]; `LockTimeout`; `UniqueViolation` from a new index.
    async fn apply(&self, command: CatalogCommand) -> Result<()>;

    /// Takes what [`apply`](Transaction::apply) would take for changing these tables, so that what is found out about their rows from now on stays true until they
    /// are changed. In `ReadCommitted`, what is read next is what is committed then.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`; `SerializationFailure` when the catalog has changed since a stricter transaction began.
    async fn lock_definitions(&self, tables: &[Arc<Table>]) -> Result<()>;

    /// Locks a table as a whole.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`; `SerializationFailure`, marked as before any effect, when the definition has changed since the
    /// statement began. The lock is held then, so after another `begin_statement` the definition is the one that stays.
    async fn lock_table(&self, table: &Arc<Table>, lock: TableLock) -> Result<()>;

    /// The row with this key (values of `Table::key`, in its order) in one fragment.
    ///
    /// # Errors
    /// Those of the site: as for every call below.
    async fn get(&self, fragment: &FragmentRef, key: &[Value]) -> Result<Option<Row>>;

    /// As [`Transaction::get`], of the only row that the statement reads: its snapshot need not go with those of others. Of columns
    /// other than those `wanted` (positions in the table) it may show NULL.
    ///
    /// # Errors
    /// As above.
    async fn get_alone(&self, fragment: &FragmentRef, key: &[Value], wanted: &[usize]) -> Result<Option<Row>>;

    /// Scans one fragment; the copy is chosen by the table's `read_balance`. Also tells the site it chose.
    ///
    /// # Errors
    /// As above.
    fn scan(&self, fragment: &FragmentRef, request: ScanRequest) -> Result<(SiteId, BatchStream)>;

    /// The answer of one site, at which all sources are, to a query.
    ///
    /// # Errors
    /// As [`Branch::query`](crate::site::Branch::query).
    fn query(&self, site: SiteId, query: SiteQuery) -> Result<BatchStream>;

    /// The site whose copy a scan of this fragment would read now (the choice is kept for the statement).
    fn site_for_read(&self, fragment: &FragmentRef) -> SiteId;

    /// Takes the list of the copies that the statement has used, ascending.
    fn take_uses(&self) -> Vec<Use>;

    /// Has the fragments noted that the statement reads from now on.
    fn note_reads(&self);

    /// Those that were noted, each once.
    fn noted_reads(&self) -> Vec<FragmentRef>;

    /// The versions of fragments that the statement sees, if it belongs to a transaction in `ReadCommitted` that has written nothing and has
    /// [its reads noted](Transaction::note_reads): a fragment of the same version has the same rows. `None`: one is not known, as where somebody is changing it, or may be.
    ///
    /// # Errors
    /// Those of the sites.
    async fn versions(&self, fragments: &[FragmentRef]) -> Result<Option<Vec<Version>>>;

    /// Locks rows of a fragment by key, at all its copies.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`, `SerializationFailure`.
    async fn lock(
        &self,
        fragment: &FragmentRef,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
    ) -> Result<Vec<LockedRow>>;

    /// The newest row of the whole table with these values of a unique index (`None`: the primary key), the values being locked
    /// until the transaction ends: for ON CONFLICT. With the position of its fragment.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>>;

    /// The fragment where a row belongs (looks up the parent's row for derived fragmentation).
    ///
    /// # Errors
    /// `CheckViolation`: no fragment takes it; `ForeignKeyViolation`: no parent row.
    async fn place(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize>;

    /// Writes rows: finds each one's fragment, writes all copies, checks uniqueness over the whole table and foreign keys, cascades.
    /// NOT NULL, CHECK, defaults and types are the caller's. Rows to be updated or deleted have been locked.
    ///
    /// # Errors
    /// `UniqueViolation`, `ForeignKeyViolation`, `CheckViolation` (no fragment), `ReadOnlyTransaction`, `OutOfMemory`.
    async fn write(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()>;

    /// The site that was down when a call failed, if its copies are being set aside for that: the transaction succeeds if it is run again
    /// after [`Maintenance::set_aside`](super::Maintenance::set_aside).
    fn lost_copy(&self) -> Option<SiteId>;

    /// Changes the row of a fragment with this key at its site, in one request: columns, by their positions, get the values of expressions over
    /// the row as it is. Whether there is such a row; `None`, and nothing is done: lock it, and [`Transaction::write`].
    ///
    /// # Errors
    /// As `lock` and `write`, and of the expressions.
    async fn update_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<bool>>;

    /// Has constraints that can be deferred (`None`: all) checked when the transaction ends, or from now on with each write, and now for what was written.
    ///
    /// # Errors
    /// `UndefinedObject`; `WrongObjectType`: one cannot be deferred; `ForeignKeyViolation`.
    async fn set_constraints(&self, names: Option<&[String]>, deferred: bool) -> Result<()>;

    /// Marks a place to return to.
    fn savepoint(&self) -> u64;

    /// Undoes writes and DDL since. Locks stay.
    fn rollback_to(&self, savepoint: u64);

    /// Whether anything was written.
    fn has_writes(&self) -> bool;

    /// Whether events were written that consumers wait for.
    fn has_events(&self) -> bool;

    /// Takes what was written to a topic at a broker, which is no [write](Transaction::has_writes): whoever commits has to send it first.
    fn take_outgoing(&self) -> Option<(Arc<Table>, Vec<Row>)>;

    /// Commits.
    ///
    /// # Errors
    /// `SerializationFailure` (rolled back); `StatementCompletionUnknown` (indeterminate); `DiskFull`.
    async fn commit(&self) -> Result<Timestamp>;

    /// Rolls back.
    fn rollback(&self);
}
