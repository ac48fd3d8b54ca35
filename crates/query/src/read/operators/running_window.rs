//! Ranks, `lag`, `lead`, and running sums and counts, for all partitions of a batch at once.
//!
//! Invariant: the input is sorted by the partition keys and then by the order. A row is sent once the rows that its
//! results depend on have arrived. At least one sent row stays in the buffer, to tell whether its partition continues.

use super::batches;
use super::exec::{Operator, Output, Plan, Task};
use crate::read::{SUM, external, numbers, numeric};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind};
use atoll_ports::query::Aggregate;
use atoll_sql::types::Numeric;
use datafusion::arrow::array::{Array, ArrayRef, Decimal128Array, Int64Array, RecordBatch, UInt64Array};
use datafusion::arrow::compute::{concat_batches, partition, take};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::{WindowFrameBound, WindowFrameUnits};
use datafusion::physical_expr::PhysicalExprRef;
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_expr::window::{PlainAggregateWindowExpr, StandardWindowExpr, WindowExpr};
use datafusion::physical_plan::InputOrderMode;
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowUDFExpr};
use futures::TryStreamExt;
use std::ops::Range;
use std::sync::Arc;

/// The maximum distance of `lag` and `lead`.
const MAX_DISTANCE: i64 = 1024;

#[derive(Clone)]
pub(super) struct RunningWindow {
    calls: Vec<Call>,
    partition_keys: Vec<PhysicalExprRef>,
    /// The partition keys and the sort keys.
    peer_keys: Vec<PhysicalExprRef>,
}

#[derive(Clone, Copy, PartialEq)]
enum Function {
    RowNumber,
    Rank,
    DenseRank,
    /// The value at this distance from the current row.
    Shift(isize),
    Count,
    Sum,
}

/// A call, and its state after the last sent row.
#[derive(Clone)]
struct Call {
    expr: Arc<dyn WindowExpr>,
    function: Function,
    /// True if the frame ends with the last peer of the current row.
    includes_peers: bool,
    count: u64,
    rank: u64,
    sum: Option<Numeric>,
}

impl RunningWindow {
    /// Returns `None` unless all calls have a kernel.
    pub fn of(plan: &Plan) -> Option<RunningWindow> {
        let planned = plan.downcast_ref::<BoundedWindowAggExec>()?;
        let (exprs, first) = (planned.window_expr(), planned.window_expr().first()?);
        let is_uniform =
            exprs.iter().all(|own| own.partition_by() == first.partition_by() && own.order_by() == first.order_by());
        (is_uniform && planned.input_order_mode == InputOrderMode::Sorted).then_some(())?;
        let partition_keys = first.partition_by().to_vec();
        let peer_keys = partition_keys.iter().chain(first.order_by().iter().map(|key| &key.expr)).cloned().collect();
        Some(RunningWindow { calls: exprs.iter().map(Call::of).collect::<Option<_>>()?, partition_keys, peer_keys })
    }

    /// Returns the greatest distance of a call in one direction.
    fn reach(&self, direction: isize) -> usize {
        let distance =
            |call: &Call| if let Function::Shift(distance) = call.function { distance * direction } else { 0 };
        self.calls.iter().map(distance).fold(0, isize::max) as usize
    }

    /// Returns the rows from `start` on whose results are known, with those results, and the end of these rows.
    fn advance(&mut self, batch: &RecordBatch, start: usize, is_last: bool) -> Result<(Vec<ArrayRef>, usize)> {
        let (partitions, peers) = (runs(&self.partition_keys, batch)?, runs(&self.peer_keys, batch)?);
        let mut end = batch.num_rows().saturating_sub(if is_last { 0 } else { self.reach(1) });
        if !is_last && self.calls.iter().any(|call| call.includes_peers) {
            end = peers[end.min(batch.num_rows() - 1)].start;
        }
        let rows = start..end.max(start);
        let mut columns = batch.slice(start, rows.len()).columns().to_vec();
        for call in &mut self.calls {
            let mut results = call.evaluate(batch, rows.clone(), &partitions, &peers)?;
            if call.includes_peers {
                let last = rows.clone().map(|row| (peers[row].end - 1 - start) as u64);
                results = take(&results, &UInt64Array::from_iter_values(last), None)?;
            }
            columns.push(results);
        }
        Ok((columns, rows.end))
    }
}

#[dyn_async]
impl Operator for RunningWindow {
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()> {
        let (mut input, mut window) = (task.start(0, task.partition)?, self.clone());
        let (mut buffer, mut sent, mut held, mut arrived) = (Vec::new(), 0, 0, 0);
        loop {
            let next = input.try_next().await?;
            let is_last = next.is_none();
            if let Some(batch) = next {
                arrived += batch.num_rows();
                buffer.push(batches::unnamed(batch.columns().to_vec(), batch.num_rows())?);
            }
            // Waiting until the buffer has doubled keeps the time linear in the number of peers.
            if arrived > held || (is_last && held + arrived > 0) {
                let batch = concat_batches(&buffer[0].schema(), &buffer)?;
                let (columns, end) = window.advance(&batch, sent, is_last)?;
                for rows in batches::ranges(end - sent, task.batch_size()) {
                    let slices: Vec<ArrayRef> = columns.iter().map(|own| own.slice(rows.start, rows.len())).collect();
                    output.send(slices, rows.len()).await?;
                }
                (sent, held, arrived) = (end.min(self.reach(-1).max(1)), batch.num_rows() - end, 0);
                buffer = vec![batch.slice(end - sent, sent + held)];
            }
            if is_last {
                return Ok(());
            }
        }
    }
}

/// Returns, for each row, the adjacent rows with the same keys.
fn runs(keys: &[PhysicalExprRef], batch: &RecordBatch) -> Result<Vec<Range<usize>>> {
    let rows = batch.num_rows();
    let ranges =
        if keys.is_empty() { batches::ranges(rows, rows) } else { partition(&batches::keys(keys, batch)?)?.ranges() };
    let mut runs = Vec::with_capacity(rows);
    ranges.into_iter().for_each(|range| runs.resize(range.end, range));
    Ok(runs)
}

impl Call {
    fn of(expr: &Arc<dyn WindowExpr>) -> Option<Call> {
        let frame = expr.get_window_frame();
        let function = if let Some(standard) = expr.as_any().downcast_ref::<StandardWindowExpr>() {
            let code = standard.get_standard_func_expr();
            let call = code.as_any().downcast_ref::<WindowUDFExpr>()?;
            match (call.fun().name(), call.args()) {
                ("row_number", _) => Function::RowNumber,
                ("rank", _) => Function::Rank,
                ("dense_rank", _) => Function::DenseRank,
                ("lag" | "lead", [_, distance]) => {
                    let ScalarValue::Int64(Some(rows @ 0..=MAX_DISTANCE)) =
                        *distance.downcast_ref::<Literal>()?.value()
                    else {
                        return None;
                    };
                    // The planner can reverse a call without changing its name.
                    let looks_back = code.create_evaluator().ok()?.is_causal();
                    Function::Shift(if looks_back { -rows as isize } else { rows as isize })
                }
                _ => return None,
            }
        } else {
            let call = expr.as_any().downcast_ref::<PlainAggregateWindowExpr>()?.get_aggregate_expr();
            (frame.start_bound.is_unbounded() && frame.end_bound == WindowFrameBound::CurrentRow).then_some(())?;
            match call.fun().name() {
                "count" => Function::Count,
                name if name == SUM.name() && !call.field().data_type().is_floating() => Function::Sum,
                name if numeric::aggregate_named(name) == Some(Aggregate::Sum) => Function::Sum,
                _ => return None,
            }
        };
        let includes_peers =
            matches!(function, Function::Count | Function::Sum) && frame.units != WindowFrameUnits::Rows;
        Some(Call { expr: expr.clone(), function, includes_peers, count: 0, rank: 0, sum: None })
    }

    /// Returns the results for frames that end with the current row.
    fn evaluate(
        &mut self,
        batch: &RecordBatch,
        rows: Range<usize>,
        partitions: &[Range<usize>],
        peers: &[Range<usize>],
    ) -> Result<ArrayRef> {
        let arguments = self.expr.evaluate_args(batch)?;
        let continues = |row: usize| partitions[row].start < row;
        Ok(match self.function {
            Function::Shift(distance) => {
                let source = |row: usize| row.checked_add_signed(distance).filter(|own| partitions[row].contains(own));
                take(&arguments[0], &rows.map(|row| Some(source(row)? as u64)).collect::<UInt64Array>(), None)?
            }
            Function::Count => Arc::new(Int64Array::from_iter_values(rows.map(|row| {
                self.count = u64::from(arguments[0].is_valid(row)) + if continues(row) { self.count } else { 0 };
                self.count as i64
            }))),
            Function::Sum => {
                let mut sums = Vec::with_capacity(rows.len());
                let added = numbers::for_each(&*arguments[0].slice(rows.start, rows.len()), |row, next| {
                    self.sum = match (self.sum.take().filter(|_| continues(rows.start + row)), next) {
                        (Some(sum), Some(next)) => Some(sum.add(&next)?),
                        (sum, next) => sum.or(next),
                    };
                    sums.push(self.sum.clone());
                    Ok(())
                });
                let field = self.expr.field()?;
                added.and_then(|()| sum_array(sums, field.data_type())).map_err(external)?
            }
            ranking => Arc::new(UInt64Array::from_iter_values(rows.map(|row| {
                (self.count, self.rank) = if continues(row) { (self.count + 1, self.rank) } else { (1, 0) };
                if ranking == Function::RowNumber || peers[row].start == row {
                    self.rank = if ranking == Function::DenseRank { self.rank + 1 } else { self.count };
                }
                self.rank
            }))),
        })
    }
}

fn sum_array(sums: Vec<Option<Numeric>>, ty: &DataType) -> atoll_model::Result<ArrayRef> {
    let overflow = || Error::new(ErrorKind::NumericOutOfRange, "value overflows numeric format");
    Ok(match ty {
        DataType::Utf8 => numeric::text_array(sums),
        DataType::Int64 => {
            let sums = sums.iter().map(|sum| sum.as_ref().map(Numeric::to_i64).transpose());
            Arc::new(sums.collect::<atoll_model::Result<Int64Array>>()?)
        }
        _ => {
            let mantissa = |sum: &Numeric| sum.small().map(|sum| sum.mantissa()).ok_or_else(overflow);
            let sums = sums.iter().map(|sum| sum.as_ref().map(mantissa).transpose());
            Arc::new(sums.collect::<atoll_model::Result<Decimal128Array>>()?.with_data_type(ty.clone()))
        }
    })
}
