//! One function of a window.
//!
//! Invariant: a call reads no row before [`Call::first_needed`] or beyond its [`Call::lookahead`].

use super::buffer::{Buffer, Chunk, Level};
use super::total::Total;
use crate::read::{SUM, numeric};
use arrow::array::{Array, ArrayRef, Float64Array, UInt64Array, new_null_array};
use arrow::compute::interleave;
use arrow::datatypes::DataType;
use atoll_ports::query::Aggregate;
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::{Accumulator, WindowFrameBound, WindowFrameUnits};
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_expr::aggregate::AggregateFunctionExpr;
use datafusion_physical_expr::expressions::{Column, Literal};
use datafusion_physical_expr::window::{
    PlainAggregateWindowExpr, SlidingAggregateWindowExpr, StandardWindowExpr, WindowExpr,
};
use datafusion_physical_plan::windows::WindowUDFExpr;
use std::ops::Range;
use std::sync::Arc;

/// The partition and the peers of each row of a chunk.
pub(super) struct Positions {
    pub first: usize,
    pub partitions: Vec<Range<usize>>,
    pub peers: Vec<Range<usize>>,
}

impl Positions {
    fn map<T>(&self, mut result: impl FnMut(usize, &Range<usize>, &Range<usize>) -> T) -> Vec<T> {
        let groups = self.partitions.iter().zip(&self.peers).enumerate();
        groups.map(|(index, (partition, peers))| result(self.first + index, partition, peers)).collect()
    }

    fn numbers(&self, mut result: impl FnMut(usize, &Range<usize>, &Range<usize>) -> usize) -> ArrayRef {
        Arc::new(UInt64Array::from(self.map(|row, partition, peers| result(row, partition, peers) as u64)))
    }
}

/// How far one end of a frame is from the current row.
#[derive(Clone, Copy, PartialEq)]
enum Reach {
    Rows(usize),
    Peers,
}

const CURRENT_ROW: Reach = Reach::Rows(0);
const UNBOUNDED: Reach = Reach::Rows(usize::MAX);

enum Function {
    RowNumber,
    Rank,
    DenseRank,
    PercentRank,
    CumeDist,
    Ntile(usize),
    Lag(usize),
    Lead(usize),
    FirstValue,
    LastValue,
    Count,
    Sum,
    Aggregate(Box<AggregateFunctionExpr>),
}

pub(super) struct Call {
    function: Function,
    /// The rows on which a result depends. For a function that takes a frame, they are that frame.
    start: Reach,
    end: Reach,
    /// The positions of the arguments in a chunk.
    arguments: Vec<usize>,
    ty: DataType,
}

/// What a call carries from one chunk to the next.
#[derive(Default)]
pub(super) struct State {
    dense_rank: usize,
    total: Total,
    /// Any other aggregate over the previous frame, and its result.
    accumulator: Option<Box<dyn Accumulator>>,
    frame: Range<usize>,
    result: Option<ScalarValue>,
    /// The chunks that were read last at the start and at the end of the frame.
    tail: Chunk,
    head: Chunk,
}

impl Call {
    /// Adds the computed arguments to `columns`. Returns `None` for a call that lowering does not create.
    pub fn new(expr: &dyn WindowExpr, columns: &mut Vec<PhysicalExprRef>) -> Option<Call> {
        let function = function_of(expr)?;
        let frame = expr.get_window_frame();
        let counts_rows = frame.units == WindowFrameUnits::Rows;
        let reach = |bound: &WindowFrameBound, is_end: bool| match (bound, is_end) {
            _ if bound.is_unbounded() => Some(UNBOUNDED),
            (WindowFrameBound::CurrentRow, _) => Some(if counts_rows { CURRENT_ROW } else { Reach::Peers }),
            (WindowFrameBound::Preceding(rows), false) | (WindowFrameBound::Following(rows), true) if counts_rows => {
                count(rows).map(Reach::Rows)
            }
            _ => None,
        };
        let (start, end) = match function {
            Function::RowNumber => (CURRENT_ROW, CURRENT_ROW),
            Function::Rank | Function::DenseRank => (Reach::Peers, CURRENT_ROW),
            Function::PercentRank | Function::CumeDist => (Reach::Peers, UNBOUNDED),
            Function::Ntile(_) => (CURRENT_ROW, UNBOUNDED),
            Function::Lag(rows) => (Reach::Rows(rows), CURRENT_ROW),
            Function::Lead(rows) => (CURRENT_ROW, Reach::Rows(rows)),
            _ => (reach(&frame.start_bound, false)?, reach(&frame.end_bound, true)?),
        };
        let mut arguments = Vec::new();
        for argument in expr.expressions() {
            let position = argument.downcast_ref::<Column>().map(Column::index);
            arguments.push(position.unwrap_or(columns.len()));
            columns.extend(position.is_none().then_some(argument));
        }
        Some(Call { function, start, end, arguments, ty: expr.field().ok()?.data_type().clone() })
    }

    pub fn uses_peers(&self) -> bool {
        self.start == Reach::Peers || self.end == Reach::Peers
    }

    /// Returns the number of rows after a chunk within which the call must know the end of a group.
    pub fn lookahead(&self, level: Level) -> usize {
        match (level, self.end, &self.function) {
            (Level::Partition, Reach::Rows(rows), _) => rows,
            (Level::Peers, Reach::Peers, _) | (Level::Peers, _, Function::CumeDist) => usize::MAX,
            _ => 0,
        }
    }

    /// Returns the first row whose arguments the rows after `row` may need.
    pub fn first_needed(&self, positions: &Positions, row: usize) -> usize {
        match self.function {
            Function::Count | Function::Sum | Function::Aggregate(_) if self.start == UNBOUNDED => row + 1,
            Function::Count | Function::Sum | Function::Aggregate(_) | Function::Lag(_) | Function::FirstValue => {
                let index = row - positions.first;
                self.frame(row, &positions.partitions[index], &positions.peers[index]).start
            }
            _ => row + 1,
        }
    }

    fn frame(&self, row: usize, partition: &Range<usize>, peers: &Range<usize>) -> Range<usize> {
        let start = match self.start {
            Reach::Rows(rows) => row.saturating_sub(rows).max(partition.start),
            Reach::Peers => peers.start,
        };
        match self.end {
            Reach::Rows(rows) => start..rows.saturating_add(row + 1).min(partition.end),
            Reach::Peers => start..peers.end,
        }
    }

    /// Returns the results for the next chunk.
    pub async fn evaluate(&self, state: &mut State, at: &Positions, buffer: &mut Buffer<'_>) -> Result<ArrayRef> {
        let chosen = match &self.function {
            Function::RowNumber => return Ok(at.numbers(|row, all, _| row - all.start + 1)),
            Function::Rank => return Ok(at.numbers(|_, all, peers| peers.start - all.start + 1)),
            Function::DenseRank => {
                return Ok(at.numbers(|row, all, peers| {
                    let rank = if row == all.start { 0 } else { state.dense_rank };
                    state.dense_rank = rank + usize::from(row == peers.start);
                    state.dense_rank
                }));
            }
            Function::PercentRank => {
                return Ok(floats(
                    at.map(|_, all, peers| (peers.start - all.start) as f64 / (all.len() - 1).max(1) as f64),
                ));
            }
            Function::CumeDist => {
                return Ok(floats(at.map(|_, all, peers| (peers.end - all.start) as f64 / all.len() as f64)));
            }
            Function::Ntile(buckets) => {
                return Ok(at.numbers(|row, all, _| atoll_sql::eval::ntile(*buckets, row - all.start, all.len())));
            }
            Function::Count | Function::Sum => {
                let frames = at.map(|row, all, peers| self.frame(row, all, peers));
                let sum_type = matches!(self.function, Function::Sum).then_some(&self.ty);
                return state.total.evaluate(frames, buffer, self.arguments[0], sum_type).await;
            }
            Function::Aggregate(function) => {
                let frames = at.map(|row, all, peers| self.frame(row, all, peers));
                return self.aggregate(function, state, frames, buffer).await;
            }
            Function::Lag(rows) => at.map(|row, all, _| row.checked_sub(*rows).filter(|row| all.contains(row))),
            Function::Lead(rows) => at.map(|row, all, _| row.checked_add(*rows).filter(|row| all.contains(row))),
            Function::FirstValue => at.map(|row, all, peers| Some(self.frame(row, all, peers).start)),
            Function::LastValue => at.map(|row, all, peers| Some(self.frame(row, all, peers).end - 1)),
        };
        self.gather(chosen, buffer).await
    }

    /// Returns the first argument of each of the rows, which ascend.
    async fn gather(&self, rows: Vec<Option<usize>>, buffer: &mut Buffer<'_>) -> Result<ArrayRef> {
        let mut arrays = vec![new_null_array(&self.ty, 1)];
        let mut chunk = Chunk::default();
        let mut places = Vec::with_capacity(rows.len());
        for row in rows {
            if let Some(row) = row
                && row >= chunk.rows.end
            {
                chunk = buffer.load(row).await?;
                arrays.push(chunk.columns[self.arguments[0]].clone());
            }
            places.push(row.map_or((0, 0), |row| (arrays.len() - 1, row - chunk.rows.start)));
        }
        Ok(interleave(&arrays.iter().map(|array| &**array).collect::<Vec<&dyn Array>>(), &places)?)
    }

    async fn aggregate(
        &self,
        function: &AggregateFunctionExpr,
        state: &mut State,
        frames: Vec<Range<usize>>,
        buffer: &mut Buffer<'_>,
    ) -> Result<ArrayRef> {
        let mut results = Vec::with_capacity(frames.len());
        let mut values = Vec::new();
        for frame in frames {
            if frame.start >= state.frame.end {
                let slides = self.start != UNBOUNDED;
                let empty = if slides { function.create_sliding_accumulator() } else { function.create_accumulator() };
                (state.accumulator, state.frame) = (Some(empty?), frame.start..frame.start);
            }
            if frame != state.frame {
                let accumulator = state.accumulator.as_mut().expect("the first frame creates an accumulator");
                while state.frame.end < frame.end {
                    state.frame.end =
                        self.slice(state.frame.end..frame.end, &mut state.head, buffer, &mut values).await?;
                    accumulator.update_batch(&values)?;
                }
                while state.frame.start < frame.start {
                    state.frame.start =
                        self.slice(state.frame.start..frame.start, &mut state.tail, buffer, &mut values).await?;
                    accumulator.retract_batch(&values)?;
                }
                state.result = Some(accumulator.evaluate()?);
            }
            results.extend(state.result.clone());
        }
        ScalarValue::iter_to_array(results)
    }

    /// Sets `values` to the arguments of the first of the rows that share a chunk. Returns the end of those rows.
    async fn slice(
        &self,
        rows: Range<usize>,
        chunk: &mut Chunk,
        buffer: &mut Buffer<'_>,
        values: &mut Vec<ArrayRef>,
    ) -> Result<usize> {
        if rows.start >= chunk.rows.end {
            *chunk = buffer.load(rows.start).await?;
        }
        let offset = rows.start - chunk.rows.start;
        let end = rows.end.min(chunk.rows.end);
        values.clear();
        values.extend(self.arguments.iter().map(|at| chunk.columns[*at].slice(offset, end - rows.start)));
        Ok(end)
    }
}

fn function_of(expr: &dyn WindowExpr) -> Option<Function> {
    let plain = expr.as_any().downcast_ref::<PlainAggregateWindowExpr>().map(|own| own.get_aggregate_expr());
    let sliding = expr.as_any().downcast_ref::<SlidingAggregateWindowExpr>().map(|own| own.get_aggregate_expr());
    if let Some(aggregate) = plain.or(sliding) {
        return Some(match aggregate.fun().name() {
            "count" => Function::Count,
            name if name == SUM.name() && !aggregate.field().data_type().is_floating() => Function::Sum,
            name if plain.is_some() && numeric::aggregate_named(name) == Some(Aggregate::Sum) => Function::Sum,
            _ => Function::Aggregate(Box::new(aggregate.clone())),
        });
    }
    let standard = expr.as_any().downcast_ref::<StandardWindowExpr>()?.get_standard_func_expr();
    let call = standard.as_any().downcast_ref::<WindowUDFExpr>()?;
    let constant = |expr: &PhysicalExprRef| count(expr.downcast_ref::<Literal>()?.value());
    Some(match (call.fun().name(), call.args()) {
        ("row_number", _) => Function::RowNumber,
        ("rank", _) => Function::Rank,
        ("dense_rank", _) => Function::DenseRank,
        ("percent_rank", _) => Function::PercentRank,
        ("cume_dist", _) => Function::CumeDist,
        ("ntile", [buckets]) => Function::Ntile(constant(buckets)?),
        // A call keeps its name when the planner reverses the order, so only its evaluator knows the direction.
        ("lag" | "lead", [_, rows]) if standard.create_evaluator().ok()?.is_causal() => Function::Lag(constant(rows)?),
        ("lag" | "lead", [_, rows]) => Function::Lead(constant(rows)?),
        ("first_value", _) => Function::FirstValue,
        ("last_value", _) => Function::LastValue,
        _ => return None,
    })
}

fn count(value: &ScalarValue) -> Option<usize> {
    match value {
        ScalarValue::Int64(Some(count)) => usize::try_from(*count).ok(),
        ScalarValue::UInt64(Some(count)) => usize::try_from(*count).ok(),
        _ => None,
    }
}

fn floats(values: Vec<f64>) -> ArrayRef {
    Arc::new(Float64Array::from(values))
}
