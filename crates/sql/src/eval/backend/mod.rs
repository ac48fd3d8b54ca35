//! The evaluator's access to stored rows, sequences and the session. These are the calls that may have to wait.
//!
//! Invariant: neither [`Backend`] nor a capability has a default method, so each backend states what it lacks.

mod calls;
mod reads;
mod resources;
mod writes;

pub use calls::Calls;
pub use reads::{
    Announcements, FirstRows, LockRequest, Locked, LookupCost, Restriction, RowId, ScanRequest, StoredRow, TableRows,
    TableSize,
};
pub use resources::{Executor, MemoryPool, Meter, SpillFile, Spilling};
pub use writes::{ChangeTargets, RowEvent, Triggers, WriteBatches, Writes};

use crate::algebra::Table;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};

/// The database as one statement sees it. Every backend reads rows. All else is a capability that it may lack.
#[dyn_async]
#[allow(clippy::missing_errors_doc, reason = "the errors depend on the implementation")]
pub trait Backend: Send {
    /// Returns the approximate size of a table.
    fn size(&self, table: &Table) -> TableSize;

    /// Returns the cost of a lookup in a table.
    fn lookup_cost(&self, table: &Table) -> LookupCost;

    /// Returns true if a join may look up rows in this table before they are needed.
    fn may_read_ahead(&self, table: &Table) -> bool;

    /// Returns true if the keys of several outer rows should be looked up in this table together.
    fn batches_lookups(&self, table: &Table) -> bool;

    /// Starts to read the rows that the table had at the start of the statement.
    fn scan(&mut self, request: ScanRequest<'_>) -> Result<Box<dyn TableRows>>;

    /// Locks a row.
    async fn lock(&mut self, table: &Table, id: &RowId, request: LockRequest) -> Result<Locked>;

    /// Returns `None` if the backend need not know the statement's tables in advance.
    fn announcements(&mut self) -> Option<&mut dyn Announcements>;

    /// Returns `None` if the evaluator runs on its own.
    fn executor(&mut self) -> Option<&mut dyn Executor>;

    /// Returns `None` if the rows of all operators must fit in memory.
    fn spilling(&self) -> Option<&dyn Spilling>;

    /// Returns `None` if the statement has no session.
    fn calls(&mut self) -> Option<&mut dyn Calls>;

    /// Returns `None` if the statement cannot change rows.
    fn writes(&mut self) -> Option<&mut dyn Writes>;

    /// Returns `None` if the backend handles each inserted row on its own.
    fn write_batches(&mut self) -> Option<&mut dyn WriteBatches>;

    /// Returns `None` if no other transaction can change the rows that the statement updates or deletes.
    fn change_targets(&mut self) -> Option<&mut dyn ChangeTargets>;

    /// Returns `None` if the statement's changes to a table fire no trigger.
    fn triggers(&mut self, table: &Table) -> Option<&mut dyn Triggers>;
}

/// Returns the error for a plan that was given to a backend without a capability that it needs.
#[cold]
pub(super) fn unavailable(what: &str) -> Error {
    Error::internal(format!("{what} are not available to this part of the statement"))
}
