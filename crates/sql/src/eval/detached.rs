//! Evaluation without tables or a session, for an executor that runs the operators itself.
//!
//! Invariant: the caller passes nothing that needs a backend. Anything that does fails with an internal error.

use super::backend::{
    Announcements, Backend, Calls, ChangeTargets, Executor, LockRequest, Locked, LookupCost, RowId, ScanRequest,
    Spilling, TableRows, TableSize, Triggers, WriteBatches, Writes, unavailable,
};
use super::machine::Machine;
use super::program::Program;
use super::{expression, scalar};
use crate::algebra::{ColumnId, Expr, Table};
use crate::functions::Environment;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::Result;

const ROWS_PER_INTERRUPT_CHECK: usize = 64;
/// The size of the results that are counted against the memory limit together.
const COUNTED_BYTES: usize = 64 << 10;

/// Evaluates an expression for each of `rows` rows. Column `n` of the expression has the values `columns[n]`.
///
/// # Errors
/// Those of the expression, and 53200 if the results exceed the limit on rows in memory.
pub fn evaluate_rows(
    expr: &Expr,
    mut columns: Vec<Vec<Datum>>,
    rows: usize,
    environment: &dyn Environment,
) -> Result<Vec<Datum>> {
    let mut backend = Detached;
    let mut m = Machine::new(columns.len(), &[], &mut backend, environment);
    let mut results = Vec::with_capacity(rows);
    let mut usage = m.usage();
    let mut program = (rows > 1).then(|| Program::new(expr, columns.len(), environment));
    let mut uncounted = 0;
    for row in 0..rows {
        if row % ROWS_PER_INTERRUPT_CHECK == 0 {
            environment.check_interrupt()?;
        }
        environment.check_if_overdue()?;
        for (column, values) in (0..).zip(&mut columns) {
            let value = std::mem::take(&mut values[row]);
            match &mut program {
                Some(program) => program.set(&mut m, ColumnId(column), value)?,
                None => m.set(ColumnId(column), value),
            }
        }
        let result = match &mut program {
            Some(program) => program.run(&mut m)?,
            None => scalar::evaluate(&mut m, expr)?,
        };
        uncounted += result.memory_size();
        if uncounted >= COUNTED_BYTES {
            usage.add_bytes(std::mem::take(&mut uncounted))?;
        }
        results.push(result);
    }
    Ok(results)
}

/// Like [`evaluate_rows`], for one row.
///
/// # Errors
/// Those of the expression.
pub fn evaluate_row(expr: &Expr, row: &[Datum], environment: &dyn Environment) -> Result<Datum> {
    with_row(row, environment, |m| scalar::evaluate(m, expr))
}

/// Like [`evaluate_row`], for a condition. As in a filter, an AND ends at an operand that is false or NULL.
///
/// # Errors
/// Those of the condition.
pub fn is_true_for_row(condition: &Expr, row: &[Datum], environment: &dyn Environment) -> Result<bool> {
    with_row(row, environment, |m| expression::is_true_now(m, condition))
}

fn with_row<T>(row: &[Datum], environment: &dyn Environment, run: impl FnOnce(&mut Machine<'_>) -> T) -> T {
    let mut backend = Detached;
    let mut m = Machine::new(row.len(), &[], &mut backend, environment);
    for (column, value) in (0..).zip(row) {
        m.set(ColumnId(column), value.clone());
    }
    run(&mut m)
}

/// The backend of relations that read no table and call no session function.
#[derive(Debug)]
pub struct Detached;

#[dyn_async]
impl Backend for Detached {
    fn size(&self, _: &Table) -> TableSize {
        TableSize::default()
    }

    fn lookup_cost(&self, _: &Table) -> LookupCost {
        LookupCost::LOCAL
    }

    fn may_read_ahead(&self, _: &Table) -> bool {
        false
    }

    fn batches_lookups(&self, _: &Table) -> bool {
        false
    }

    fn scan(&mut self, _: ScanRequest<'_>) -> Result<Box<dyn TableRows>> {
        Err(unavailable("tables"))
    }

    async fn lock(&mut self, _table: &Table, _id: &RowId, _request: LockRequest) -> Result<Locked> {
        Err(unavailable("tables"))
    }

    fn announcements(&mut self) -> Option<&mut dyn Announcements> {
        None
    }

    fn executor(&mut self) -> Option<&mut dyn Executor> {
        None
    }

    fn spilling(&self) -> Option<&dyn Spilling> {
        None
    }

    fn calls(&mut self) -> Option<&mut dyn Calls> {
        None
    }

    fn writes(&mut self) -> Option<&mut dyn Writes> {
        None
    }

    fn write_batches(&mut self) -> Option<&mut dyn WriteBatches> {
        None
    }

    fn change_targets(&mut self) -> Option<&mut dyn ChangeTargets> {
        None
    }

    fn triggers(&mut self, _: &Table) -> Option<&mut dyn Triggers> {
        None
    }
}
