//! The capabilities of a backend that changes rows.

use super::reads::{Locked, RowId, StoredRow};
use crate::algebra::{Modify, Table, UniqueKey};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// Changing rows.
///
/// The evaluator checks NOT NULL and CHECK constraints. The backend checks unique and foreign keys, which it may do
/// after the statement.
#[dyn_async]
#[allow(clippy::missing_errors_doc, reason = "the errors depend on the implementation")]
pub trait Writes: Send {
    /// Returns the current row that equals `values` in the columns of `key`, including rows that this statement wrote.
    async fn find_conflict(&mut self, table: &Table, key: &UniqueKey, values: &[Datum]) -> Result<Option<StoredRow>>;

    /// Converts a new row to the form in which the table stores it. Constraints and RETURNING see the result.
    fn normalize(&self, table: &Table, values: &mut [Datum]) -> Result<()>;

    /// Adds a row.
    fn insert(&mut self, table: &Table, values: Vec<Datum>) -> Result<RowId>;

    /// Replaces a row. Only the columns in `assigned` can have new values.
    fn update(&mut self, table: &Table, id: &RowId, values: Vec<Datum>, assigned: &[usize]) -> Result<()>;

    /// Removes a row.
    fn delete(&mut self, table: &Table, id: &RowId) -> Result<()>;

    /// Records whether the statement changes a row. A backend may ignore that if no row can be met twice.
    fn mark(&mut self, table: &Table, id: &RowId, is_changed: bool) -> Result<()>;

    /// Returns true if a row has been marked as changed since the last [`WriteBatches::flush`].
    fn is_marked(&self, table: &Table, id: &RowId) -> Result<bool>;
}

/// Handling the rows of an INSERT in batches.
#[dyn_async]
#[allow(clippy::missing_errors_doc, reason = "the errors depend on the implementation")]
pub trait WriteBatches: Send {
    /// Returns true if [`WriteBatches::flush`] should be called. The evaluator asks after each row of an INSERT.
    fn needs_flush(&self) -> bool;

    /// Writes the changes so far. The statement may then change their rows again.
    async fn flush(&mut self) -> Result<()>;

    /// Returns true if [`WriteBatches::announce_conflicts`] should be called.
    fn batches_conflicts(&mut self, table: &Table) -> bool;

    /// Announces rows for which [`Writes::find_conflict`] is likely to be called, with each of the unique keys at
    /// these indexes into [`Table::unique_keys`].
    async fn announce_conflicts(&mut self, table: &Table, keys: &[usize], rows: &[Vec<Datum>]) -> Result<()>;
}

/// Choosing the rows to update or delete while other transactions change them.
#[dyn_async]
#[allow(clippy::missing_errors_doc, reason = "the errors depend on the implementation")]
pub trait ChangeTargets: Send {
    /// Returns true if [`ChangeTargets::may_change`] should be called.
    fn limits_changes(&self) -> bool;

    /// Returns false if an update or delete must skip a row that satisfies its conditions.
    fn may_change(&self, id: &RowId) -> Result<bool>;

    /// Returns true if [`ChangeTargets::latest_version`] should be called.
    fn has_latest_versions(&self) -> bool;

    /// Returns what has become of a row to update or delete, if the statement has already locked it. A deleted row is
    /// [`Locked::Skipped`].
    fn latest_version(&mut self, table: &Table, id: &RowId) -> Result<Locked>;

    /// Returns true if [`ChangeTargets::lock_ahead`] should be called.
    fn locks_ahead(&self) -> bool;

    /// Adds a row that a change may update or delete, given as the statement has read it.
    fn add_target(&mut self, change: &Modify, id: RowId, values: Vec<Datum>) -> Result<()>;

    /// Locks the rows that have been added since the last call, all of which belong to this change.
    async fn lock_ahead(&mut self, change: &Modify) -> Result<()>;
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

/// Firing row triggers.
#[dyn_async]
#[allow(clippy::missing_errors_doc, reason = "the errors depend on the implementation")]
pub trait Triggers: Send {
    /// Fires the BEFORE or INSTEAD OF triggers for a row. Returns the row to continue with, or `None` to skip it.
    async fn before_row(&mut self, event: RowEvent<'_>) -> Result<Option<Vec<Datum>>>;

    /// Queues the AFTER triggers for a row.
    async fn after_row(&mut self, event: RowEvent<'_>) -> Result<()>;
}
