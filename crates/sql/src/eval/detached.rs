//! Evaluation without tables or a session, for an executor that runs the operators itself.
//!
//! Invariant: the caller passes nothing that needs a backend. Anything that does fails with an internal error.

use super::backend::{Backend, LockRequest, Locked, Restriction, RowId, ScanRequest, StoredRow, TableRows, TableSize};
use super::machine::Machine;
use super::program::Program;
use super::scalar;
use crate::algebra::{ColumnId, Expr, Table, UniqueKey};
use crate::catalog::Function;
use crate::functions::Environment;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};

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

/// The backend of relations that read no table and call no session function.
#[derive(Debug)]
pub struct Detached;

fn unavailable<T>() -> Result<T> {
    Err(Error::internal("tables and the session are not available to this part of the statement"))
}

#[dyn_async]
impl Backend for Detached {
    fn announce(&mut self, _: &Table, _: &[(usize, Restriction)]) -> Result<()> {
        unavailable()
    }

    fn size(&self, _: &Table) -> TableSize {
        TableSize::default()
    }

    fn scan(&mut self, _: ScanRequest<'_>) -> Result<Box<dyn TableRows>> {
        unavailable()
    }

    async fn find_conflict(&mut self, _table: &Table, _key: &UniqueKey, _row: &[Datum]) -> Result<Option<StoredRow>> {
        unavailable()
    }

    fn insert(&mut self, _: &Table, _: Vec<Datum>) -> Result<RowId> {
        unavailable()
    }

    fn update(&mut self, _: &Table, _: &RowId, _: Vec<Datum>, _: &[usize]) -> Result<()> {
        unavailable()
    }

    fn delete(&mut self, _: &Table, _: &RowId) -> Result<()> {
        unavailable()
    }

    async fn lock(&mut self, _table: &Table, _id: &RowId, _request: LockRequest) -> Result<Locked> {
        unavailable()
    }

    async fn next_identity(&mut self, _sequence: u32) -> Result<i64> {
        unavailable()
    }

    async fn call_session_function(
        &mut self,
        _function: &Function,
        _arguments: &[Datum],
        _is_implicit: bool,
    ) -> Result<Datum> {
        unavailable()
    }
}
