//! The state that the operators of one running statement share.

use super::backend::{Backend, Calls, RowId, Spilling, Triggers, Writes, unavailable};
use super::buffer::{self, Usage, ValueSet};
use super::constant_cache::ConstantCache;
use super::cursor::Cursor;
use super::join::HashedInput;
use super::memo::Memo;
use super::read_ahead::Prefetch;
use super::rescan::Rescan;
use super::scan::ScanKey;
use super::spool::Spool;
use super::subquery::Members;
use crate::algebra::{BoundPath, ColumnId, CommonTableId, Table};
use crate::functions::Environment;
use crate::types::Datum;
use atoll_model::{Result, effort};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::task::Poll;

/// The number of steps between two checks for an interrupt.
const INTERRUPT_INTERVAL: usize = 1024;
/// The number of operands of AND or OR that count as one step.
const OPERANDS_PER_STEP: usize = 16;
/// The size of the values that operations read or produce between two checks for an interrupt.
pub(super) const INTERRUPT_BYTES: usize = 1 << 20;
/// The memory below which an operator never spills.
const MIN_SPILL_BYTES: usize = 64 << 10;

pub(super) struct Machine<'a> {
    pub backend: &'a mut dyn Backend,
    pub environment: &'a dyn Environment,
    pub parameters: &'a [Datum],
    /// The current value of each column.
    registers: Vec<Datum>,
    /// The values for `ExprKind::Operand`, with the innermost last.
    pub operands: Vec<Datum>,
    pub common_tables: HashMap<CommonTableId, Spool<'a>>,
    /// The rows of the uncorrelated subqueries, by their first column. Copies of a subquery thus share their rows.
    pub subqueries: BTreeMap<ColumnId, Spool<'a>>,
    /// The results of the uncorrelated subqueries that do not compare their rows with anything, and of the constant
    /// calls of routines, by their address.
    pub results: BTreeMap<usize, Datum>,
    /// The cursors of the correlated subqueries between their runs, by their address.
    pub idle_cursors: BTreeMap<usize, Cursor<'a>>,
    /// The results of the correlated subqueries, by their address.
    pub memos: BTreeMap<usize, Memo>,
    /// The values of the IN subqueries, by their address.
    pub members: BTreeMap<usize, Members>,
    /// The lists of IN, by their address. `None` marks one that must be evaluated for each row.
    pub value_sets: BTreeMap<usize, Option<ValueSet>>,
    pub constants: ConstantCache,
    /// The path of each scan that has been opened, and the number of its runs.
    pub scans: BTreeMap<ScanKey, (Arc<BoundPath<'a>>, u64)>,
    /// The scans that have or may get a temporary index.
    pub rescans: BTreeMap<ScanKey, Rescan>,
    /// The scans whose outer rows are read ahead, by their address.
    pub prefetches: BTreeMap<usize, Prefetch>,
    /// The joins that have hashed their whole right input, by their address.
    pub hashed_inputs: BTreeMap<usize, HashedInput<'a>>,
    memory: Usage,
    steps: usize,
    processed_bytes: usize,
}

impl<'a> Machine<'a> {
    pub fn new(
        columns: usize,
        parameters: &'a [Datum],
        backend: &'a mut dyn Backend,
        environment: &'a dyn Environment,
    ) -> Self {
        Machine {
            memory: Usage::new(backend.executor().and_then(|executor| executor.memory_pool())),
            backend,
            environment,
            parameters,
            registers: vec![Datum::Null; columns],
            operands: Vec::new(),
            common_tables: HashMap::new(),
            subqueries: BTreeMap::new(),
            results: BTreeMap::new(),
            value_sets: BTreeMap::new(),
            constants: ConstantCache::default(),
            idle_cursors: BTreeMap::new(),
            memos: BTreeMap::new(),
            members: BTreeMap::new(),
            scans: BTreeMap::new(),
            rescans: BTreeMap::new(),
            prefetches: BTreeMap::new(),
            hashed_inputs: BTreeMap::new(),
            steps: 0,
            processed_bytes: 0,
        }
    }

    pub fn calls(&mut self) -> Result<&mut dyn Calls> {
        self.backend.calls().ok_or_else(|| unavailable("sequences and session functions"))
    }

    pub fn writes(&mut self) -> Result<&mut dyn Writes> {
        self.backend.writes().ok_or_else(|| unavailable("writes"))
    }

    /// Returns true if the statement has inserted, updated or deleted a row.
    pub fn has_changed(&mut self, table: &Table, id: &RowId) -> Result<bool> {
        self.backend.writes().map_or(Ok(false), |writes| writes.is_marked(table, id))
    }

    pub fn triggers(&mut self, table: &Table) -> Result<&mut dyn Triggers> {
        self.backend.triggers(table).ok_or_else(|| unavailable("triggers"))
    }

    pub fn spilling(&self) -> Result<&dyn Spilling> {
        self.backend.spilling().ok_or_else(|| unavailable("spill files"))
    }

    /// Returns a new share of the statement's memory.
    pub fn usage(&self) -> Usage {
        self.memory.sibling()
    }

    /// Returns true if an operator must stop growing, and spill. `counted` is the result of its last addition to
    /// `usage`, whose error is returned only if the backend cannot spill.
    #[inline]
    pub fn must_spill(&self, usage: &Usage, counted: Result<()>) -> Result<bool> {
        let bytes = usage.bytes();
        if bytes < MIN_SPILL_BYTES && counted.is_ok() {
            return Ok(false);
        }
        let Some(spilling) = self.backend.spilling() else { return counted.map(|()| false) };
        let threshold = spilling.spill_threshold();
        Ok(bytes >= MIN_SPILL_BYTES && (counted.is_err() || bytes > threshold.min(usage.remaining_bytes())))
    }

    #[inline]
    pub fn get(&self, column: ColumnId) -> &Datum {
        &self.registers[column.index()]
    }

    #[inline]
    pub fn set(&mut self, column: ColumnId, value: Datum) {
        self.registers[column.index()] = value;
    }

    /// Returns the row ID in a column. It is NULL on the padded side of an outer join.
    pub fn row_id(&self, column: ColumnId) -> Option<RowId> {
        match self.get(column) {
            Datum::Bytea(id) => Some(id.clone()),
            _ => None,
        }
    }

    pub fn row(&self, columns: &[ColumnId]) -> Vec<Datum> {
        columns.iter().map(|column| self.get(*column).clone()).collect()
    }

    /// Writes `values` to the columns. Columns without a value become NULL.
    pub fn set_row(&mut self, columns: &[ColumnId], values: &[Datum]) {
        for (index, column) in columns.iter().enumerate() {
            self.set(*column, values.get(index).cloned().unwrap_or_default());
        }
    }

    /// Returns bytes that are equal for rows with equal values in the columns.
    pub fn key(&self, columns: &[ColumnId]) -> Result<Vec<u8>> {
        buffer::key(columns.iter().map(|column| self.get(*column)))
    }

    /// Counts the work for a long condition, so that the next check for an interrupt comes sooner.
    pub fn count_operands(&mut self, operands: usize) {
        self.count_steps(operands / OPERANDS_PER_STEP);
    }

    /// Counts several units of work, which the next [`Machine::step`] takes into account.
    pub fn count_steps(&mut self, steps: usize) {
        effort::add_steps(steps as u64);
        self.steps += steps;
    }

    /// Counts the work for a value that an operation reads or produces. With large values, a single row can take long
    /// and use much memory, so this checks for an interrupt at once, and makes the next step yield.
    #[inline]
    pub fn count_value(&mut self, value: &Datum) -> Result<()> {
        let Some(bytes) = processed_bytes(value) else { return Ok(()) };
        effort::add_bytes(bytes);
        self.processed_bytes += bytes;
        if self.processed_bytes < INTERRUPT_BYTES {
            return Ok(());
        }
        (self.processed_bytes, self.steps) = (0, INTERRUPT_INTERVAL);
        self.environment.check_interrupt()
    }

    /// Takes back the last [`Machine::step`].
    pub fn refund_step(&mut self) {
        self.steps = self.steps.saturating_sub(1);
    }

    /// Counts a unit of work, for a caller that checks [`Machine::must_yield`] itself.
    #[inline]
    pub fn count_step(&mut self) {
        effort::add_steps(1);
        self.steps += 1 + effort::take_unchecked_steps() as usize;
    }

    /// Returns true if no further work may be done before a call of [`Machine::step`].
    #[inline]
    pub fn must_yield(&self) -> bool {
        self.steps >= INTERRUPT_INTERVAL
    }

    /// Counts a unit of work. Occasionally lets other tasks run, and checks whether the statement was cancelled.
    pub async fn step(&mut self) -> Result<()> {
        self.count_step();
        if !self.must_yield() {
            return Ok(());
        }
        self.steps = 0;
        match self.backend.executor() {
            Some(executor) => executor.yield_now().await?,
            None => yield_once().await,
        }
        self.environment.check_interrupt()
    }
}

/// Lets other tasks run, on any runtime.
fn yield_once() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    std::future::poll_fn(move |context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Returns the size of a value, if the work of an operation grows with it.
#[inline]
pub(super) fn processed_bytes(value: &Datum) -> Option<usize> {
    match value {
        Datum::Text(text) | Datum::Bpchar(text) | Datum::Json(text) => Some(text.len()),
        Datum::Bytea(bytes) => Some(bytes.len()),
        Datum::Array(array) => Some(size_of_val(array.elements())),
        Datum::Bits(_) | Datum::Numeric(_) => Some(value.memory_size()),
        _ => None,
    }
}
