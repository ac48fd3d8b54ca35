//! The evaluator's access to stored rows, sequences and the session. These are the calls that may have to wait.

use crate::algebra::{
    ColumnId, Expr, LockStrength, LockWait, Modify, Order, Path, Relation, Search, Searching, Table, UniqueKey,
};
use crate::catalog::Function;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Result};
use std::sync::Arc;
use std::task::Poll;

/// Identifies a row within its table for the duration of a statement. The backend chooses the encoding.
pub type RowId = Arc<[u8]>;

/// A row of a table.
#[derive(Clone, Debug, Default)]
pub struct StoredRow {
    /// The identity. A scan returns it only if [`ScanRequest::identifies_rows`] is true.
    pub id: Option<RowId>,
    /// The values of the requested columns, or of all columns if the call has no such list.
    pub values: Vec<Datum>,
}

/// The values that a column has in all rows that a scan is interested in. No value here is NULL.
#[derive(Clone, PartialEq, Debug)]
pub enum Restriction {
    /// The column equals one of these values.
    OneOf(Vec<Datum>),
    /// The column is greater than the value, or equal to it if the flag is true.
    Above(Datum, bool),
    /// The column is less than the value, or equal to it if the flag is true.
    Below(Datum, bool),
    /// The column is NULL.
    IsNull,
    /// The column is not NULL.
    IsNotNull,
    /// The column starts with this text.
    StartsWith(String),
    /// The key at this position of an inverted index has the terms.
    Terms(usize, crate::functions::terms::Terms),
    /// The rows are wanted by their distance from a vector, if [`ScanRequest::order`] names the same column. A
    /// [graph](crate::algebra::Graph) may approximate that order. This restriction admits all rows.
    Near(atoll_model::vector_search::VectorSearch),
    /// The condition holds or fails with an error, if its only parameter is the value of the column. It does not wait.
    Passes(Arc<Expr>),
}

impl Searching for (usize, Restriction) {
    fn search(&self) -> Option<(usize, Search)> {
        let search = match &self.1 {
            Restriction::StartsWith(prefix) if prefix.is_empty() => return None,
            Restriction::Passes(_) => return None,
            Restriction::OneOf(_) | Restriction::IsNull => Search::Points,
            Restriction::Above(..) | Restriction::Below(..) | Restriction::StartsWith(_) => Search::Range,
            Restriction::IsNotNull => Search::NotNull,
            Restriction::Terms(..) => Search::Terms,
            Restriction::Near(_) => Search::Near,
        };
        Some((self.0, search))
    }
}

/// A request to read a table. The backend may ignore the paths, the restrictions, the order and the expected number of
/// rows.
#[derive(Clone, Debug)]
pub struct ScanRequest<'r> {
    /// The table.
    pub table: &'r Table,
    /// The indexes of the columns to return.
    pub columns: &'r [usize],
    /// See [`Scan::needed`](crate::algebra::Scan::needed).
    pub needed: ColumnMask,
    /// True if each row must have its ID.
    pub identifies_rows: bool,
    /// See [`Scan::paths`](crate::algebra::Scan::paths).
    pub paths: &'r [Path],
    /// Conditions by [column](crate::algebra::Bound::column).
    /// A value has the column's type, except that integers can have another width.
    pub restrictions: Vec<(usize, Restriction)>,
    /// Further restrictions from a disjunction. Unless this is empty, each wanted row satisfies one of the lists.
    pub alternatives: Vec<Vec<(usize, Restriction)>>,
    /// The columns or computed values by which the rows will be sorted.
    pub order: Vec<(usize, Order)>,
    /// The number of rows after which the evaluator is likely to stop.
    pub expected_rows: Option<usize>,
}

/// A running scan.
#[dyn_async]
pub trait TableRows: Send {
    /// Returns the number of leading keys of [`ScanRequest::order`] by which the rows are sorted, or more for all.
    fn sorted_prefix(&self) -> usize {
        0
    }

    /// Returns the position of the scan's path in [`ScanRequest::paths`], if every row is known to satisfy all
    /// restrictions on the exact keys that the path searches, and to be in its index.
    fn exact_path(&self) -> Option<usize> {
        None
    }

    /// Discards up to `count` rows, and returns their number. That is 0 at the end, or if the scan cannot skip rows.
    /// Otherwise the caller must repeat the call until it has skipped all `count` rows.
    ///
    /// # Errors
    /// Those of the storage.
    async fn skip_rows(&mut self, _count: usize) -> Result<usize> {
        Ok(0)
    }

    /// Returns true if the scan is known to have no further rows.
    fn is_finished(&self) -> bool {
        false
    }

    /// Overwrites `row` with the next row, and returns false if there is none. Returns `None` if the caller must call
    /// [`TableRows::next_rows`] instead, as when the scan has to wait.
    ///
    /// # Errors
    /// Those of the storage.
    fn try_next(&mut self, _row: &mut StoredRow) -> Result<Option<bool>> {
        Ok(self.is_finished().then_some(false))
    }

    /// Returns further rows, or none at the end of the scan.
    ///
    /// # Errors
    /// Those of the storage.
    async fn next_rows(&mut self) -> Result<Vec<StoredRow>>;

    /// Releases the remaining rows and the open reads. Returns false if the scan cannot run again, and is dropped.
    fn end_run(&mut self) -> bool {
        false
    }

    /// Starts another run after [`TableRows::end_run`], with the same columns, order and exactness. `request` has other
    /// values in its restrictions. Returns false if those need a new scan.
    fn rebind(&mut self, _request: &ScanRequest<'_>) -> bool {
        false
    }
}

/// The size of a table.
#[derive(Clone, Copy, Debug, Default)]
pub struct TableSize {
    /// The number of rows.
    pub rows: u64,
    /// The size of the stored rows.
    pub bytes: u64,
}

/// What it costs to look rows up in a table, compared with copying the table into memory.
#[derive(Clone, Copy, Debug)]
pub struct LookupCost {
    /// The number of rows that can be read sequentially in the time that it takes to start a scan.
    pub rows: u64,
    /// The number of lookups before a scan may read rows that it does not need.
    pub min_lookups: u64,
    /// True if a lookup can take a round trip to another server.
    pub is_remote: bool,
}

impl LookupCost {
    /// The cost for a table on this node.
    pub const LOCAL: LookupCost = LookupCost { rows: 16, min_lookups: 64, is_remote: false };
}

/// A request to lock a row.
#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    /// The strength.
    pub strength: LockStrength,
    /// What happens if another transaction holds a conflicting lock.
    pub wait: LockWait,
    /// True if the evaluator can handle [`Locked::Changed`]. Otherwise the backend must fail for a changed row.
    pub accepts_change: bool,
    /// The indexes of the columns whose contents it then needs.
    pub needed: ColumnMask,
}

/// The result of locking a row.
#[derive(Debug)]
pub enum Locked {
    /// The row is locked, and is as the statement has read it.
    Unchanged,
    /// The row is locked, and another transaction has given its columns these values.
    Changed(Vec<Datum>),
    /// The row is not part of the result.
    Skipped,
}

/// A change to one row, as its triggers see it.
#[derive(Clone, Copy)]
pub struct RowEvent<'r> {
    /// The table or view.
    pub table: &'r Table,
    /// The row before an update or delete.
    pub old: Option<&'r [Datum]>,
    /// The `xmin` of that row, if the statement has read it.
    pub old_version: Option<u32>,
    /// The row after an insert or update.
    pub new: Option<&'r [Datum]>,
    /// The indexes of the columns that an update assigns, in any action of its statement.
    pub assigned: &'r [usize],
}

/// One statement's share of the memory for all statements.
pub trait MemoryPool: Send + Sync {
    /// Sets the size of the share.
    ///
    /// # Errors
    /// 53200 if the share cannot grow to that size.
    fn resize(&self, bytes: usize) -> Result<()>;
}

/// A temporary file for rows that do not fit in memory. Dropping it frees its space.
#[dyn_async]
pub trait SpillFile: Send + Sync {
    /// Appends bytes, and returns their offset.
    ///
    /// # Errors
    /// 53100 if the space for spill files is exhausted, and those of the file system.
    async fn append(&self, bytes: Vec<u8>) -> Result<u64>;

    /// Reads bytes that have been appended.
    ///
    /// # Errors
    /// Those of the file system.
    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>>;
}

/// Measures one run of an operator, including its inputs. It is dropped when the run ends.
pub trait Meter: Send {
    /// Called before the operator is opened, and before each row is requested.
    fn resume(&mut self);

    /// Called after each [`Meter::resume`], unless the operator has failed.
    fn pause(&mut self, has_row: bool);
}

/// The database as one statement sees it.
///
/// The evaluator checks NOT NULL and CHECK constraints. The backend checks unique and foreign keys, which it may do
/// after the statement.
#[dyn_async]
#[allow(clippy::missing_errors_doc, reason = "the errors depend on the implementation")]
pub trait Backend: Send {
    /// Returns false if the backend has no use for [`Backend::announce`].
    fn needs_announcements(&self) -> bool {
        true
    }

    /// Announces a table that the statement may scan. A statement with several scans announces all before the first.
    fn announce(&mut self, table: &Table, restrictions: &[(usize, Restriction)]) -> Result<()>;

    /// Returns the approximate size of a table.
    fn size(&self, table: &Table) -> TableSize;

    /// Returns the cost of a lookup in a table.
    fn lookup_cost(&self, _table: &Table) -> LookupCost {
        LookupCost::LOCAL
    }

    /// Records that a scan has built a temporary index because it has run far more often than planned.
    fn record_switch_to_hash(&mut self) {}

    /// Returns true if a join may look up rows in this table before they are needed.
    fn may_read_ahead(&self, _table: &Table) -> bool {
        false
    }

    /// Returns true if the keys of several outer rows should be looked up in this table together.
    fn batches_lookups(&self, _table: &Table) -> bool {
        false
    }

    /// Starts to read the rows that the table had at the start of the statement.
    fn scan(&mut self, request: ScanRequest<'_>) -> Result<Box<dyn TableRows>>;

    /// Returns a meter for a relation that is about to be opened, if the statement is being measured.
    fn meter(&mut self, _relation: &Relation) -> Option<Box<dyn Meter>> {
        None
    }

    /// Returns the columns and the rows of a relation if the backend computes it instead of the evaluator.
    fn compute(&mut self, _relation: &Relation) -> Option<(Vec<ColumnId>, Box<dyn TableRows>)> {
        None
    }

    /// Is called after each thousand steps or so. An error ends the statement.
    fn check_progress(&mut self) -> Result<()> {
        Ok(())
    }

    /// Lets other tasks run.
    async fn yield_now(&mut self) {
        let mut has_yielded = false;
        std::future::poll_fn(|context| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    /// Returns the pool that bounds the rows in the evaluator's operators. Without one, a fixed limit applies.
    fn memory_pool(&self) -> Option<Box<dyn MemoryPool>> {
        None
    }

    /// Returns the memory beyond which an operator should spill now, or `None` if the backend has no spill files.
    fn spill_threshold(&self) -> Option<usize> {
        None
    }

    /// Creates an empty spill file.
    async fn create_spill_file(&mut self) -> Result<Arc<dyn SpillFile>> {
        Err(atoll_model::Error::internal("spill files are not available to this part of the statement"))
    }

    /// Returns the current row that equals `values` in the columns of `key`, including rows that this statement wrote.
    async fn find_conflict(&mut self, table: &Table, key: &UniqueKey, values: &[Datum]) -> Result<Option<StoredRow>>;

    /// Returns true if [`Backend::announce_conflicts`] should be called.
    fn batches_conflicts(&mut self, _table: &Table) -> bool {
        false
    }

    /// Announces rows for which [`Backend::find_conflict`] is likely to be called, with each of the unique keys at
    /// these indexes into [`Table::unique_keys`].
    async fn announce_conflicts(&mut self, _table: &Table, _keys: &[usize], _rows: &[Vec<Datum>]) -> Result<()> {
        Ok(())
    }

    /// Converts a new row to the form in which the table stores it. Constraints and RETURNING see the result.
    fn normalize(&self, _table: &Table, _values: &mut [Datum]) -> Result<()> {
        Ok(())
    }

    /// Returns true if [`Backend::may_change`] should be called.
    fn limits_changes(&self) -> bool {
        false
    }

    /// Returns false if an update or delete must skip a row that satisfies its conditions.
    fn may_change(&self, _id: &RowId) -> Result<bool> {
        Ok(true)
    }

    /// Returns true if [`Backend::latest_version`] should be called.
    fn has_latest_versions(&self) -> bool {
        false
    }

    /// Returns the values that a row to update or delete has now, if the statement has already locked it.
    fn latest_version(&mut self, _table: &Table, _id: &RowId) -> Result<Option<Vec<Datum>>> {
        Ok(None)
    }

    /// Returns true if [`Backend::lock_ahead`] should be called.
    fn locks_ahead(&self) -> bool {
        false
    }

    /// Locks all rows that a change may update or delete, given as the statement has read them.
    async fn lock_ahead(&mut self, _change: &Modify, _rows: Vec<(RowId, Vec<Datum>)>) -> Result<()> {
        Ok(())
    }

    /// Returns true if [`Backend::before_row`] and [`Backend::after_row`] should be called for a table.
    fn has_triggers(&self, _table: &Table) -> bool {
        false
    }

    /// Fires the BEFORE or INSTEAD OF triggers for a row. Returns the row to continue with, or `None` to skip it.
    async fn before_row(&mut self, event: RowEvent<'_>) -> Result<Option<Vec<Datum>>> {
        Ok(event.new.or(event.old).map(<[Datum]>::to_vec))
    }

    /// Queues the AFTER triggers for a row.
    async fn after_row(&mut self, _event: RowEvent<'_>) -> Result<()> {
        Ok(())
    }

    /// Adds a row.
    fn insert(&mut self, table: &Table, values: Vec<Datum>) -> Result<RowId>;

    /// Replaces a row. Only the columns in `assigned` can have new values.
    fn update(&mut self, table: &Table, id: &RowId, values: Vec<Datum>, assigned: &[usize]) -> Result<()>;

    /// Removes a row.
    fn delete(&mut self, table: &Table, id: &RowId) -> Result<()>;

    /// Returns true if [`Backend::flush`] should be called. The evaluator asks after each row of an INSERT.
    fn needs_flush(&self) -> bool {
        false
    }

    /// Writes the changes so far. The statement may then change their rows again.
    async fn flush(&mut self) -> Result<()> {
        Ok(())
    }

    /// Locks a row.
    async fn lock(&mut self, table: &Table, id: &RowId, request: LockRequest) -> Result<Locked>;

    /// Announces further calls of [`Backend::next_identity`].
    fn reserve_identities(&mut self, _sequence: u32, _count: u32) {}

    /// Returns the next value for an identity column.
    async fn next_identity(&mut self, sequence: u32) -> Result<i64>;

    /// Runs a user-defined function, and returns one value for each row of its result. See also
    /// [`FunctionCall::is_implicit`](crate::algebra::FunctionCall::is_implicit).
    async fn call_routine(
        &mut self,
        call: &crate::algebra::RoutineCall,
        _arguments: Vec<Datum>,
        _is_implicit: bool,
    ) -> Result<Vec<Datum>> {
        Err(atoll_model::Error::unsupported(format!("function {} is not supported here", call.routine)))
    }
    /// Runs a function that has no entry in the [registry](crate::functions::lookup) because it needs the catalog or
    /// the session, such as `nextval` or `current_setting`. A set is returned as an array.
    async fn call_session_function(
        &mut self,
        function: &Function,
        arguments: &[Datum],
        is_implicit: bool,
    ) -> Result<Datum>;
}
