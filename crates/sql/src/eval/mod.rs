//! A row-at-a-time evaluator for the algebra. It defines what a plan means.
//!
//! Invariants:
//! - Operators run as the plan has them, and compute a row only when it is requested.
//! - Each column has one register. An operator returns a row by writing the registers of its columns, so a subquery
//!   reads the columns of an enclosing query like its own.
//! - The evaluator needs no particular runtime. It waits only for its [`Backend`], and yields during long work.

mod aggregate;
mod assignment;
mod backend;
mod buffer;
mod constant_cache;
mod cursor;
mod detached;
mod evaluator;
mod expression;
mod fold;
mod frame;
mod frame_aggregate;
mod generated;
mod identities;
mod integers;
mod join;
mod jsonb_kernel;
mod key_order;
mod key_set;
mod key_table;
mod limit;
mod lock;
mod machine;
mod matcher;
mod measure;
mod memo;
mod merge_join;
mod modify;
mod nearest;
mod neighbors;
mod operators;
mod percentile;
mod plain_aggregate;
mod program;
mod read_ahead;
mod remainder;
mod rescan;
mod routine;
mod row_batch;
mod scalar;
mod scan;
mod sets;
mod sort;
mod sorted_groups;
mod sorted_join;
mod sorter;
mod source;
mod spill;
mod spool;
mod subquery;
mod subscript;
mod temporary_index;
mod upsert;
mod values;
mod window;

pub use assignment::Assignment;
pub use backend::{
    Announcements, Backend, Calls, ChangeTargets, Executor, FirstRows, LockRequest, Locked, LookupCost, MemoryPool,
    Meter, Restriction, RowEvent, RowId, ScanRequest, SpillFile, Spilling, StoredRow, TableRows, TableSize, Triggers,
    WriteBatches, Writes,
};
pub use detached::{Detached, evaluate_row, evaluate_rows, is_true_for_row};
pub use evaluator::{Evaluator, constant_restriction, evaluate_constant, evaluate_in_place};
pub use fold::{Constants, SessionCall};
pub use jsonb_kernel::{JsonbKernel, JsonbResult};
pub use window::ntile;

use crate::algebra::{ColumnId, Plan, Relation};
use crate::functions::Environment;
use crate::types::Datum;
use atoll_model::{Error, Result};
use cursor::Cursor;
use machine::Machine;

/// A running statement, which yields its rows.
///
/// A change is complete only when all rows have been read. Without RETURNING, it yields an empty row for each affected
/// row. After an error, the caller must undo the changes so far.
pub struct Execution<'a> {
    machine: Machine<'a>,
    /// The relation, until its first row is requested.
    unopened: Option<&'a Relation>,
    cursor: Cursor<'a>,
    columns: Vec<ColumnId>,
}

impl<'a> Execution<'a> {
    /// Starts a plan, with one value for each of its parameters.
    ///
    /// # Errors
    /// Those of [`Announcements::announce`].
    pub fn new(
        plan: &'a Plan,
        parameters: &'a [Datum],
        backend: &'a mut dyn Backend,
        environment: &'a dyn Environment,
    ) -> Result<Self> {
        if parameters.len() != plan.parameters.len() {
            return Err(Error::internal("the number of parameters differs from that of the plan"));
        }
        Execution::of_relation(&plan.root, plan.column_types.len(), parameters, backend, environment)
    }

    /// Starts a part of a plan that has `columns` columns in total.
    ///
    /// # Errors
    /// Those of [`Announcements::announce`].
    pub fn of_relation(
        relation: &'a Relation,
        columns: usize,
        parameters: &'a [Datum],
        backend: &'a mut dyn Backend,
        environment: &'a dyn Environment,
    ) -> Result<Self> {
        let mut machine = Machine::new(columns, parameters, backend, environment);
        scan::announce(&mut machine, relation)?;
        Ok(Execution { machine, unopened: Some(relation), cursor: Cursor::default(), columns: relation.columns() })
    }

    /// Returns the next row, or `None` at the end.
    ///
    /// # Errors
    /// Those of the statement's expressions, constraints and backend.
    pub async fn next_row(&mut self) -> Result<Option<Vec<Datum>>> {
        Ok(self.advance().await?.then(|| self.machine.row(&self.columns)))
    }

    /// Moves to the next row. Returns false at the end.
    ///
    /// # Errors
    /// As for [`Execution::next_row`].
    pub async fn advance(&mut self) -> Result<bool> {
        if let Some(relation) = self.unopened.take() {
            self.cursor = operators::open(&mut self.machine, relation, Default::default()).await?;
        }
        self.cursor.advance(&mut self.machine).await
    }

    /// Returns the values of the current row.
    pub fn values(&self) -> impl Iterator<Item = &Datum> {
        self.columns.iter().map(|column| self.machine.get(*column))
    }
}
