//! What the evaluator and its backend exchange to scan a table or to lock its rows.

use crate::algebra::{Expr, LockStrength, LockWait, Order, Path, Search, Searching, Table};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Result};
use std::sync::Arc;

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

/// A request to read a table. The backend may ignore the paths, the restrictions, the order and the numbers of rows.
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
    /// See [`Scan::implied`](crate::algebra::Scan::implied). They only serve to skip fragments.
    pub implied: Vec<(usize, Restriction)>,
    /// The columns or computed values by which the rows will be sorted.
    pub order: Vec<(usize, Order)>,
    /// The number of rows after which the evaluator is likely to stop.
    pub expected_rows: Option<usize>,
    /// The rows that suffice, if the request serves many runs that each stop early.
    pub first_rows: Option<FirstRows<'r>>,
    /// True if the scan may take a [distinct](crate::algebra::Access::Distinct) path whose ranges are exact.
    /// It must be false if restrictions are removed from the request, or rows from the result.
    pub may_omit_duplicates: bool,
}

/// Lets a scan omit a row if it returns `count` others that have the same values in `columns`, and that do not follow
/// it in [`ScanRequest::order`]. Those need not satisfy the restrictions on other columns.
#[derive(Clone, Copy, Debug)]
pub struct FirstRows<'r> {
    /// The indexes of the columns.
    pub columns: &'r [usize],
    /// The number of rows for each combination of their values.
    pub count: usize,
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

/// Learning which tables a statement reads, before it reads the first.
pub trait Announcements {
    /// Announces a table that the statement may scan. Only a statement with several scans calls this.
    ///
    /// # Errors
    /// They end the statement.
    fn announce(&mut self, table: &Table, restrictions: &[(usize, Restriction)]) -> Result<()>;

    /// Returns true if the place where a table is read depends on the other tables, which are then announced first.
    fn is_announced_last(&self, table: &Table) -> bool;

    /// Returns the result of `gateway_region()`, which often selects the fragments.
    fn gateway_region(&self) -> Datum;
}
