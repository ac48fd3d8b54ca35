//! The query layer's interface to a transaction.
//!
//! A [`Transaction`] is addressed in terms of tables and fragments, not sites. It chooses the replica to read, writes
//! to all replicas, enforces uniqueness across fragments, enforces foreign keys, and moves rows whose fragment changes.

use super::{DeferredTrigger, ParentChanges, ReplicaAccess, RowRules, SnapshotAt, SnapshotId, SnapshotIds};
use crate::branch_options::BranchOptions;
use crate::calls::{CallCommit, CallOutcome, CallStatement};
use crate::change_log::LogicalMessage;
use crate::counters::TransactionCounters;
use crate::exchange::SharedViews;
use crate::leaderless::SessionClock;
use crate::mailbox::ChannelCommand;
use crate::query::{SiteExpr, SiteQuery};
use crate::row_lock::{LockMode, LockWait, LockedRow};
use crate::scan::{BatchStream, ScanFilter, ScanRequest};
use crate::shipping::{ShippedQuery, ShippedResult, ShippedTable};
use crate::site::{RangeScan, RowChange, RowStream};
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, CatalogCommand, ColumnMask, EntryTable, IndexId, NodeId, Result, Row, SiteId, Table, Timestamp, Value,
};
use std::sync::Arc;

/// The position of a fragment, and the keys of some of its rows.
pub type FragmentKeys = (usize, Vec<Vec<Value>>);

/// A unique index, or `None` for the primary key, and the values to find in it.
pub type UniqueLookup = (Option<IndexId>, Vec<Value>);

/// The row that a [`UniqueLookup`] has found, if any, with the position of its fragment.
pub type FoundRow = Option<(usize, Row)>;

/// What the caller of a [`UniqueLookup`] does with a row that it finds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnConflict {
    /// It ignores the row, which need not stay locked.
    Skip,
    /// It may update the row, which stays locked.
    Update,
}

/// The mode of a table lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TableLock {
    /// Allows the transaction to write rows.
    Write,
    /// Allows the transaction to change the table's definition, and blocks all other writers.
    Exclusive,
}

/// The modes of `LOCK` that conflict with [`TableLock::Exclusive`], and otherwise differ from [`TableLock::Write`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SharedLock {
    /// Conflicts with nothing else.
    RowShare,
    /// Conflicts with itself and with `Share`.
    ShareUpdateExclusive,
    /// Conflicts with writers, but not with itself.
    Share,
}

/// A site-local version of a fragment's contents.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FragmentVersion {
    /// The site.
    pub site: SiteId,
    /// The version number on that site.
    pub number: u64,
}

/// What it would take for a statement to read this node's members of some replica groups, from the least to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LocalReplicas {
    /// A request to each leader.
    Idle,
    /// Those requests, and probably a wait for recent commits.
    Behind,
    /// A group has no usable member on this node, or the transaction must read from the leaders.
    Unavailable,
}

/// A fragment of a table in the transaction's catalog snapshot.
#[derive(Clone, Debug)]
pub struct FragmentRef {
    /// The table.
    pub table: Arc<Table>,
    /// Position in `table.fragments`.
    pub position: usize,
}

/// A transaction. Several tasks may call it concurrently for the partitions of one query, but statements run one at a
/// time. Dropping it rolls it back.
#[dyn_async]
pub trait Transaction: Send + Sync {
    /// Returns the transaction's ID, for views and logs.
    fn id(&self) -> u64;

    /// Returns the ID for `pg_current_xact_id()`. If the transaction has not written yet, that exceeds every stored
    /// `xmin`, and is below the IDs that later transactions of any node store or stream.
    ///
    /// # Errors
    /// Any error from reserving IDs on the home site, or from reaching the other nodes.
    async fn public_id(&self) -> Result<u64>;

    /// Returns true if [`Transaction::public_id`] has been called.
    fn has_public_id(&self) -> bool;

    /// Keeps `pg_xact_status` from reporting an abort, for a transaction whose effects do not depend on its commit.
    ///
    /// # Errors
    /// Any error from the home site.
    async fn mark_outcome_unknown(&self) -> Result<()>;

    /// Returns the transaction's share of the statistics counters.
    fn counters(&self) -> &TransactionCounters;

    /// Returns the `xmin` of the rows that the transaction writes. Call it after locking a table that stores one.
    fn row_version(&self) -> u32;

    /// Returns the options with which the transaction began, and its current lock timeout.
    fn options(&self) -> BranchOptions;

    /// Returns the catalog that was committed when the statement started, with the transaction's own DDL applied.
    fn catalog(&self) -> Arc<Catalog>;

    /// Returns the latest committed catalog, with the transaction's own DDL applied.
    fn latest_catalog(&self) -> Arc<Catalog>;

    /// Starts a statement. In `ReadCommitted`, this takes a new snapshot and catalog.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn begin_statement(&self) -> Result<()>;

    /// Above `ReadCommitted`, takes the transaction's snapshot and the latest catalog, unless it has a snapshot.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn fix_snapshot(&self) -> Result<()>;

    /// Like [`Transaction::fix_snapshot`], but reads of `sites` see this very moment, whatever their engine. The caller
    /// must have paused commits.
    ///
    /// # Errors
    /// `SiteUnavailable`.
    async fn pin_snapshots(&self, sites: &[SiteId]) -> Result<()>;

    /// Returns true if later statements keep the current snapshot and catalog.
    fn has_fixed_snapshot(&self) -> bool;

    /// Returns true if the transaction has been given an [earlier snapshot](Transaction::set_snapshot).
    fn has_earlier_snapshot(&self) -> bool;

    /// Like [`Transaction::fix_snapshot`], for an earlier snapshot. An exported one comes with its catalog. A time uses
    /// the latest catalog, and reads of fragments that are newer than that time fail.
    ///
    /// # Errors
    /// 25001 if the transaction has a snapshot, 22023 if the exporter has ended, and `SnapshotTooOld` beyond the
    /// retention.
    async fn set_snapshot(&self, at: SnapshotAt) -> Result<()>;

    /// Makes the current snapshot available to transactions on all nodes, until this one ends.
    ///
    /// # Errors
    /// `NotSupported` if the transaction reads each site separately, and `ProgramLimit`.
    async fn export_snapshot(&self) -> Result<SnapshotId>;

    /// Describes the snapshot of the current statement, as far as it concerns the tables of a database.
    ///
    /// # Errors
    /// `NotSupported` if the snapshot or the commits to a table have no timestamps. `SerializationFailure` if the
    /// transactions that it does not see are no longer known.
    async fn snapshot_ids(&self, database: atoll_model::DatabaseId) -> Result<Arc<SnapshotIds>>;

    /// Returns false if an index is newer than the snapshot, which therefore lacks its entries.
    fn can_use_index(&self, table: atoll_model::RelationId, index: IndexId) -> bool;

    /// Returns the entry table of a global index, if it is complete in the snapshot. `None` stands for the primary key.
    /// The caller must ask again after it has read entries, because the index may have been dropped or invalidated
    /// before the snapshot was taken.
    fn global_index(&self, table: &Arc<Table>, index: Option<IndexId>) -> Option<EntryTable>;

    /// Returns the definition through which AS OF SYSTEM TIME must read a table that has since been moved or split. It
    /// has the same columns, but other fragments.
    fn earlier_layout(&self, table: &Arc<Table>) -> Option<Arc<Table>>;

    /// Declares whether the statement calls [`Transaction::site_for_read`] for all its fragments before the first read.
    /// If so, it needs no timestamp at a single participant. A false value holds until the next statement.
    fn set_reads_announced(&self, are_announced: bool);

    /// Declares that the next statement is the transaction's only one, and that it neither writes nor locks.
    fn set_single_read(&self);

    /// Declares that the next statement is the transaction's only one, and that the client has already asked for the
    /// commit. Its timestamp may then precede the end of the statement.
    fn set_single_write(&self);

    /// Attaches the transaction to a session's clock, which tracks the leaderless writes that the session has observed.
    /// Also sets the request ID for subsequent writes to leaderless tables.
    fn attach_session(&self, session: &Arc<SessionClock>, request: Option<&str>);

    /// Adds a session's private objects to the transaction's catalog, and lets its DDL change them. If there are any,
    /// call this before the first statement. Further calls have no effect.
    fn attach_private(&self, objects: &Arc<super::PrivateObjects>);

    /// Returns the catalog that a statement's commands would produce, or `None` if only running them can tell. First
    /// creates the replica groups that they need.
    ///
    /// # Errors
    /// Any error from [`Catalog::apply`] for the first command.
    async fn preview(&self, commands: Vec<CatalogCommand>) -> Result<Option<Catalog>>;

    /// Locks the footprint of a DDL statement until the transaction ends. Returns true if the transaction has switched
    /// to a newer catalog, against which the caller must bind and lock the statement again.
    ///
    /// # Errors
    /// As [`lock_definitions`](Transaction::lock_definitions).
    async fn lock_footprint(&self, footprint: &atoll_model::Footprint) -> Result<bool>;

    /// Applies DDL within the transaction and builds any new indexes. Locks the affected tables exclusively until the
    /// transaction ends. Unless the transaction has [locked a footprint](Transaction::lock_footprint), it also excludes
    /// all other DDL. The change becomes visible at commit, atomically with the data.
    ///
    /// # Errors
    /// Any error from [`Catalog::apply`], `LockTimeout`, or `UniqueViolation` from a new index.
    async fn apply(&self, command: CatalogCommand) -> Result<()>;

    /// Like [`apply`](Transaction::apply), and gives the new objects an owner and that role's default privileges.
    ///
    /// # Errors
    /// As `apply`.
    async fn apply_as(&self, command: CatalogCommand, owner: Option<String>) -> Result<()>;

    /// Acquires the locks that [`apply`](Transaction::apply) would need to alter these tables, so that their rows
    /// cannot change between validation and the DDL. In `ReadCommitted`, subsequent reads see everything committed up
    /// to this point.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`, or `SerializationFailure` if the catalog has changed since the start of a transaction
    /// with a stricter isolation level.
    async fn lock_definitions(&self, tables: &[Arc<Table>]) -> Result<()>;

    /// Makes the external databases build an [invalid](atoll_model::Index::invalid) index while writes continue.
    ///
    /// # Errors
    /// As `lock_table`, and `UniqueViolation`.
    async fn build_external_index(&self, table: &Arc<Table>, index: IndexId) -> Result<()>;

    /// Keeps ALTER SEQUENCE from moving the sequence to a new counter until the transaction ends.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`.
    async fn lock_sequence(&self, sequence: atoll_model::RelationId) -> Result<()>;

    /// Checks that the snapshot has all committed rows of a table, which the transaction has locked exclusively.
    ///
    /// # Errors
    /// `SerializationFailure` if it does not.
    async fn check_sees_all_rows(&self, table: &Arc<Table>) -> Result<()>;

    /// Waits for the transactions that have locked a table on the nodes of a cluster, without making new ones wait. A
    /// request for the exclusive lock would block those until it is granted, even if it has timed out.
    ///
    /// # Errors
    /// `LockTimeout`.
    async fn wait_for_writers(&self, table: atoll_model::RelationId) -> Result<()>;

    /// Acquires a table lock.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`. `SerializationFailure`, marked as before any effect, if the table's definition has
    /// changed since the statement began. In that case the lock is held, so the definition is stable after another
    /// `begin_statement`.
    async fn lock_table(&self, table: &Arc<Table>, lock: TableLock) -> Result<()>;

    /// Like [`Transaction::lock_table`], in a mode that only `LOCK` uses. With `no_wait`, it waits for no writer.
    ///
    /// # Errors
    /// As [`Transaction::lock_table`].
    async fn lock_table_shared(&self, table: &Arc<Table>, lock: SharedLock, no_wait: bool) -> Result<()>;

    /// Like [`Transaction::lock_for_reading`], but returns false instead of waiting. It sends no request.
    fn try_lock_for_reading(&self, relation: atoll_model::RelationId) -> bool;

    /// Acquires a lock on a table or view that conflicts only with [`Transaction::exclude_readers`].
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`.
    async fn lock_for_reading(&self, relation: atoll_model::RelationId) -> Result<()>;

    /// Waits for the other readers of a table or view on all nodes, and blocks new ones until the transaction ends.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`.
    async fn exclude_readers(&self, relation: atoll_model::RelationId, no_wait: bool) -> Result<()>;

    /// Looks up a row in one fragment. `key` holds the values of `Table::key`, in order.
    ///
    /// # Errors
    /// Any error from the site. This also applies to all methods below.
    async fn get(&self, fragment: &FragmentRef, key: &[Value]) -> Result<Option<Row>>;

    /// Like [`Transaction::get`], but may leave large values unread. This and all other parameters called `needed` are
    /// [`Replica::needed`](crate::site::Replica::needed). The row may have NULL at the positions outside `projection`.
    ///
    /// # Errors
    /// As above.
    async fn get_columns(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>>;

    /// Like [`Transaction::get`], for the only row that the statement reads, so its snapshot need not be consistent
    /// with other reads. Columns whose positions are not in `projection` may be returned as NULL or unread.
    ///
    /// # Errors
    /// As above.
    async fn get_single_row(&self, fragment: &FragmentRef, key: &[Value], projection: &[usize]) -> Result<Option<Row>>;

    /// Scans one fragment on the replica chosen by the table's `read_balance`. Returns the chosen site and the rows.
    ///
    /// # Errors
    /// As above.
    fn scan(&self, fragment: &FragmentRef, request: ScanRequest) -> Result<(SiteId, BatchStream)>;

    /// Like [`Transaction::scan`], through [`EmbeddedReads::scan_rows`](crate::site::EmbeddedReads::scan_rows).
    ///
    /// # Errors
    /// As above.
    fn scan_rows(&self, fragment: &FragmentRef, request: ScanRequest, needed: ColumnMask) -> Result<RowStream>;

    /// Like [`Transaction::scan`], through [`EmbeddedReads::scan_ranges`](crate::site::EmbeddedReads::scan_ranges).
    /// All fragments must be [read at](Transaction::site_for_read) `site`.
    ///
    /// # Errors
    /// As above.
    fn scan_ranges(&self, table: &Arc<Table>, site: SiteId, scan: RangeScan, needed: ColumnMask) -> Result<RowStream>;

    /// Like [`Transaction::scan`], through [`EmbeddedReads::scan_filtered`](crate::site::EmbeddedReads::scan_filtered).
    ///
    /// # Errors
    /// As above.
    fn scan_filtered(&self, fragment: &FragmentRef, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream>;

    /// Executes a pushed-down query on a site that stores all of its sources.
    ///
    /// # Errors
    /// As [`QueryPushdown::query`](crate::site::QueryPushdown::query).
    fn query(&self, site: SiteId, query: SiteQuery) -> Result<BatchStream>;

    /// Returns the site that a scan of this fragment would read. The choice is fixed for the rest of the statement.
    fn site_for_read(&self, fragment: &FragmentRef) -> SiteId;

    /// Returns true if each of the statement's reads at a site takes a round trip.
    fn is_remote(&self, site: SiteId) -> bool;

    /// Predicts [`Transaction::use_local_replicas`], without a request.
    fn local_replicas(&self, groups: &[SiteId]) -> LocalReplicas;

    /// Lets this node's members of `groups` serve the statement's lookups and scans. The snapshot is the same as at the
    /// leaders. Returns false, and leaves the reads to those, if a member cannot serve it soon.
    ///
    /// # Errors
    /// Those of taking the snapshot.
    async fn use_local_replicas(&self, groups: &[SiteId]) -> Result<bool>;

    /// Like [`Transaction::site_for_read`], but predicts the node that would hold the fragment's view. Returns `None`
    /// outside a cluster, and for external and leaderless tables.
    fn view_node(&self, fragment: &FragmentRef) -> Option<NodeId>;

    /// Opens the statement's snapshots, and shares a view of each fragment with the tasks of a distributed plan. See
    /// [`EmbeddedReads::share_views`](crate::site::EmbeddedReads::share_views).
    ///
    /// # Errors
    /// As a scan of the fragments.
    async fn share_views(&self, fragments: &[FragmentRef], plan_format: &str) -> Result<Arc<dyn SharedViews>>;

    /// Runs a [shipped query](crate::shipping) at the replica group that stores all of its tables.
    ///
    /// # Errors
    /// As its scans and locks.
    async fn run_shipped(&self, site: SiteId, tables: &[ShippedTable], query: &ShippedQuery) -> Result<ShippedResult>;

    /// Returns true if a branch at a replica group is all that a statement needs to know of the transaction.
    fn can_ship_call(&self, site: SiteId) -> bool;

    /// Runs a [shipped call](crate::calls) at a replica group, where it may write to `relations`.
    /// [`Transaction::can_ship_call`] must have allowed that for this statement. Returns `None` if the transaction
    /// cannot lend its branch now. Unless the call is answered, the statement must begin again.
    ///
    /// With `commit`, the statement must be the whole transaction, and its success may already be committed. The caller
    /// must then report no error, and still call [`Transaction::commit`].
    ///
    /// # Errors
    /// `Deadlock`, or the failure of the group. `StatementCompletionUnknown` if the call may have committed.
    async fn ship_call(
        &self,
        site: SiteId,
        relations: &[atoll_model::RelationId],
        statement: CallStatement,
        commit: Option<CallCommit>,
    ) -> Result<Option<CallOutcome>>;

    /// Declares that the statement needs state that only the node of its session has.
    ///
    /// # Errors
    /// In a shipped call, one that no routine can catch. The call is then declined.
    fn require_own_node(&self) -> Result<()>;

    /// Returns and clears the sorted list of replicas that the statement has accessed.
    fn take_replica_accesses(&self) -> Vec<ReplicaAccess>;

    /// Returns true if the transaction is known to wait for a table lock or a row lock. Another node reports a wait
    /// only after a delay, and an external database never does.
    fn is_waiting_for_lock(&self) -> bool;

    /// Starts recording the fragments that the statement reads.
    fn start_recording_reads(&self);

    /// Returns the recorded fragments, without duplicates.
    fn recorded_reads(&self) -> Vec<FragmentRef>;

    /// Returns the versions of `fragments` in the statement's snapshot. Equal versions imply equal rows.
    ///
    /// Requires a `ReadCommitted` transaction that has written nothing and has called
    /// [`Transaction::start_recording_reads`]. Returns `None` if a version is unknown, for example because a fragment
    /// may be changing concurrently.
    ///
    /// # Errors
    /// Any error from the sites.
    async fn versions(&self, fragments: &[FragmentRef]) -> Result<Option<Vec<FragmentVersion>>>;

    /// Locks rows of a fragment by key on all of its replicas.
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

    /// Like [`Transaction::lock`], but may leave large values unread.
    ///
    /// # Errors
    /// As `lock`.
    async fn lock_columns(
        &self,
        fragment: &FragmentRef,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>>;

    /// Locks the only row that a statement reads, and returns its latest version. Returns `None` if the row is missing
    /// or skipped. Unlike [`Transaction::lock`], this neither locks nor waits for a key that the snapshot lacks.
    ///
    /// # Errors
    /// As `get` and `lock`.
    async fn lock_single_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Option<Row>>;

    /// Like [`Transaction::lock`], for the rows of several fragments. Their nodes are asked concurrently. If that would
    /// wait, the rows are locked in the given order instead, which is also that of the result.
    ///
    /// # Errors
    /// As `lock`.
    async fn lock_in_fragments(
        &self,
        table: &Arc<Table>,
        sets: &[FragmentKeys],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>>;

    /// Finds the latest row with `values` in a unique index (`None` for the primary key). Searches the whole table, and
    /// returns the fragment's position and the row. The values stay locked until the transaction ends, unless a row has
    /// them and they are not its primary key.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>>;

    /// Like [`Transaction::find_unique`], for ON CONFLICT. Above `ReadCommitted`, it rejects a row that has changed
    /// since the snapshot.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_conflict(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<FoundRow>;

    /// Like [`Transaction::find_conflict`] for each lookup, with one concurrent request to each node. Returns `None` if
    /// that saves no round trips, or would wait.
    ///
    /// # Errors
    /// As `lock`.
    async fn try_find_unique(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<Option<Vec<FoundRow>>>;

    /// Like [`Transaction::find_unique`], for a row that would conflict with `row` under an exclusion constraint.
    ///
    /// # Errors
    /// As `lock`.
    async fn find_excluding(
        &self,
        table: &Arc<Table>,
        exclusion: &atoll_model::Exclusion<'_>,
        row: &[Value],
    ) -> Result<Option<(usize, Row)>>;

    /// Returns the position of the fragment that a row belongs to. Looks up the parent row for derived fragmentation.
    ///
    /// # Errors
    /// `CheckViolation` if no fragment accepts the row, and `ForeignKeyViolation` if the parent row does not exist.
    async fn place(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize>;

    /// Writes each row to all replicas of its fragment, checks table-wide uniqueness and foreign keys, and applies
    /// cascades. The caller handles NOT NULL, CHECK, defaults and types, and must have locked the rows to update or
    /// delete. [`LockMode::NoKeyExclusive`] is sufficient, because the write upgrades the lock if necessary.
    ///
    /// An old row may have unread values, which its new row can repeat at the same positions.
    ///
    /// # Errors
    /// `UniqueViolation`, `ForeignKeyViolation`, `CheckViolation` (no fragment), `ReadOnlyTransaction`, `OutOfMemory`.
    async fn write(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()>;

    /// Like [`Transaction::write`], for updates of only the hidden columns of an index. The rows keep their `xmin`.
    ///
    /// # Errors
    /// As `write`.
    async fn write_index_values(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()>;

    /// Declares the tables whose rows DDL copies or removes, until the next call. Replication slots skip such rows.
    fn set_copy_targets(&self, tables: Vec<atoll_model::RelationId>);

    /// Tells replication slots that the transaction has emptied the partition at a position. The caller has locked the
    /// table against writes, and has declared it a [copy target](Transaction::set_copy_targets) for the deletions.
    ///
    /// # Errors
    /// As `write`.
    async fn log_truncation(
        &self,
        table: &Arc<Table>,
        partition: usize,
        cascades: bool,
        restarts_identity: bool,
    ) -> Result<()>;

    /// Adds a message to the change stream when the transaction commits, if a replication slot exists.
    ///
    /// # Errors
    /// As `write`.
    async fn log_message(&self, message: LogicalMessage) -> Result<()>;

    /// Inserts stored rows into all replicas of a fragment, for RESTORE and the copy of a database. It maintains global
    /// indexes and the change log, but checks no foreign key, and no key in another fragment.
    ///
    /// # Errors
    /// As `write`.
    async fn load(&self, fragment: &FragmentRef, rows: Vec<Row>) -> Result<()>;

    /// Like [`Transaction::write`], with rules for the rows that foreign key actions change.
    ///
    /// # Errors
    /// As `write`, and those of the rules.
    async fn write_with(&self, table: &Arc<Table>, changes: Vec<RowChange>, rules: Option<&dyn RowRules>)
    -> Result<()>;

    /// Lets new rows of a table refer to its later rows, until [`Transaction::check_self_references`].
    fn postpone_self_references(&self, table: &Table);

    /// Runs the checks that [`Transaction::postpone_self_references`] has postponed.
    ///
    /// # Errors
    /// `ForeignKeyViolation`, and those of locking the referenced rows.
    async fn check_self_references(&self, table: &Table) -> Result<()>;

    /// Runs the foreign key actions and checks that [partial](RowRules::is_partial) writes have postponed.
    ///
    /// # Errors
    /// As `write_with`.
    async fn complete_writes(&self, postponed: Vec<ParentChanges>, rules: &dyn RowRules) -> Result<()>;

    /// Keeps the event of a constraint trigger if that trigger is currently deferred, and returns true if so.
    ///
    /// # Errors
    /// `OutOfMemory`.
    fn defer_trigger(&self, trigger: DeferredTrigger) -> Result<bool>;

    /// Returns true if events of deferred triggers are pending. The transaction cannot commit until they are taken.
    fn has_deferred_triggers(&self) -> bool;

    /// Returns the tables that have pending events.
    fn deferred_trigger_tables(&self) -> Vec<atoll_model::RelationId>;

    /// Takes all pending events, or those whose triggers are no longer deferred. A rollback to an earlier savepoint
    /// makes them pending again.
    fn take_deferred_triggers(&self, all: bool) -> Vec<DeferredTrigger>;

    /// Returns the unavailable site that caused a call to fail, if its replicas are being marked stale as a result. The
    /// transaction can then be retried after
    /// [`Maintenance::wait_until_marked_stale`](super::Maintenance::wait_until_marked_stale).
    fn failed_replica_site(&self) -> Option<SiteId>;

    /// Updates the row with `key` in a single request to its site. `set` pairs column positions with expressions over
    /// the current row.
    ///
    /// Returns whether the row exists. Returns `None` without doing anything if this is not possible, in which case the
    /// caller must lock the row and use [`Transaction::write`].
    ///
    /// # Errors
    /// As `lock` and `write`, or any error from evaluating the expressions.
    async fn update_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<bool>>;

    /// Sets the named deferrable constraints (`None` for all) to deferred or immediate. Making a constraint immediate
    /// also runs its pending checks.
    ///
    /// # Errors
    /// `UndefinedObject`, `WrongObjectType` if a constraint is not deferrable, or `ForeignKeyViolation`.
    async fn set_constraints(&self, names: Option<&[atoll_model::RelationName]>, deferred: bool) -> Result<()>;

    /// Lets rows conflict under deferrable unique and exclusion constraints until the commit. Unlike after SET
    /// CONSTRAINTS, each write is still checked, and only those with a conflict are checked again.
    fn tolerate_transient_conflicts(&self);

    /// Records a LISTEN, UNLISTEN or NOTIFY, which takes effect at commit. A rollback to a savepoint discards it.
    ///
    /// # Errors
    /// `ProgramLimit`, or `CannotConnectNow` for a notification that could not reach the other nodes.
    fn queue_channel_command(&self, command: ChannelCommand) -> Result<()>;

    /// Changes the timeout of later lock waits. A rollback to a savepoint does not undo this.
    fn set_lock_timeout(&self, timeout: std::time::Duration);
    /// Makes a transaction that began as read-write reject further writes, or accept them again. A rollback to a
    /// savepoint does not undo this.
    fn set_read_only(&self, is_read_only: bool);
    /// Creates a savepoint.
    fn savepoint(&self) -> u64;

    /// Undoes all writes, row locks and DDL since `savepoint`. Table locks are retained.
    fn rollback_to(&self, savepoint: u64);

    /// Forgets `savepoint` and all later ones, and keeps the changes since.
    fn release(&self, savepoint: u64);

    /// Returns true if the transaction has written anything.
    fn has_writes(&self) -> bool;

    /// Like [`Transaction::has_writes`], but a write that has changed no row may also count. A new replication slot
    /// waits for such a transaction.
    fn has_attempted_writes(&self) -> bool;

    /// Returns the default groups in which the transaction has written.
    fn written_default_groups(&self) -> Vec<SiteId>;

    /// Returns true if the transaction has written events to a topic that has consumers.
    fn has_events(&self) -> bool;

    /// Takes the rows written to a broker-backed topic. They do not count as [writes](Transaction::has_writes), and the
    /// caller must send them before committing.
    fn take_broker_rows(&self) -> Option<(Arc<Table>, Vec<Row>)>;

    /// Ends the transaction if it has only read, so that [`Transaction::commit`] would have nothing to write or check.
    /// Returns false, and has no effect, if it needs that call.
    fn end_if_read_only(&self) -> bool;

    /// Commits.
    ///
    /// # Errors
    /// `SerializationFailure` (rolled back); `StatementCompletionUnknown` (indeterminate); `DiskFull`.
    async fn commit(&self) -> Result<Timestamp>;

    /// Ends the transaction, and keeps its changes and locks until a client
    /// [finishes](super::Maintenance::finish_prepared) it. After an error, the caller must roll it back.
    ///
    /// # Errors
    /// `NotSupported`, `DuplicateObject`, or as [`Transaction::commit`].
    async fn prepare(&self, gid: &str, owner: &str, database: atoll_model::DatabaseId) -> Result<()>;

    /// Rolls back.
    fn rollback(&self);
}
