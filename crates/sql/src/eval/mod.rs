//! A row-at-a-time evaluator for the algebra. It defines what a plan means.
//!
//! Invariants:
//! - Operators run as the plan has them, and compute a row only when it is requested.
//! - Each column has one register. An operator returns a row by writing the registers of its columns, so a subquery
//!   reads the columns of an enclosing query like its own.

mod aggregate;
mod buffer;
mod cursor;
mod frame;
mod join;
mod machine;
mod modify;
mod operators;
mod scalar;
mod sets;
mod source;
mod storage;
mod subquery;
mod subscript;
mod window;

pub use storage::{RowId, Storage, StoredRow};

use crate::algebra::{ColumnId, Plan};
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
    cursor: Cursor<'a>,
    columns: Vec<ColumnId>,
}

impl<'a> Execution<'a> {
    /// Starts a plan, with one value for each of its parameters.
    ///
    /// # Errors
    /// Those of the expressions that are evaluated before the first row, such as LIMIT.
    pub fn new(
        plan: &'a Plan,
        parameters: &'a [Datum],
        storage: &'a dyn Storage,
        environment: &'a dyn Environment,
    ) -> Result<Self> {
        if parameters.len() != plan.parameters.len() {
            return Err(Error::internal("the number of parameters differs from that of the plan"));
        }
        let mut machine = Machine::new(plan.column_types.len(), parameters, storage, environment);
        let cursor = operators::open(&mut machine, &plan.root)?;
        Ok(Execution { machine, cursor, columns: plan.root.columns() })
    }
}

impl Iterator for Execution<'_> {
    type Item = Result<Vec<Datum>>;

    fn next(&mut self) -> Option<Self::Item> {
        let found = self.cursor.advance(&mut self.machine);
        found.map(|found| found.then(|| self.machine.row(&self.columns))).transpose()
    }
}
