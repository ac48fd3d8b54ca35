//! Window functions whose frames reach the end of their partition. DataFusion would keep its whole input in memory.
//!
//! Invariant: the input is sorted by the partition keys, no call has a filter, and only one partition is buffered. Its
//! rows can spill. An aggregate over the whole partition needs no further memory. Any other call needs its arguments.

use super::batches;
use super::exec::{Operator, Output, Plan, Task};
use super::pool::Budget;
use super::spill::{self, Page, SpillFile};
use atoll_macros::dyn_async;
use datafusion::arrow::array::{Array, ArrayRef, NullArray, RecordBatch, UInt32Array};
use datafusion::arrow::compute::{concat, concat_batches, partition, take};
use datafusion::common::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::logical_expr::{ColumnarValue, EmitTo};
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_expr::window::{PlainAggregateWindowExpr, WindowExpr};
use datafusion::physical_plan::windows::WindowAggExec;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::Arc;

pub(super) struct Window(Vec<Arc<dyn WindowExpr>>);

#[dyn_async]
impl Operator for Window {
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()> {
        let (mut input, mut open, mut last_key) = (task.start(0, task.partition)?, Partition::new(task), Vec::new());
        while let Some(batch) = input.try_next().await? {
            let keys = batches::keys(self.0[0].partition_by(), &batch)?;
            let rows = batch.num_rows();
            let ranges = if keys.is_empty() { batches::ranges(rows, rows) } else { partition(&keys)?.ranges() };
            if std::mem::replace(&mut last_key, key_at(&keys, rows - 1)) != key_at(&keys, 0) {
                self.close(task, &mut open, output).await?;
            }
            open.push(task, batch.slice(0, ranges[0].end)).await?;
            if let [first, complete @ .., last] = ranges.as_slice() {
                self.close(task, &mut open, output).await?;
                if !complete.is_empty() {
                    let mut columns = batch.slice(first.end, last.start - first.end).columns().to_vec();
                    for call in &self.0 {
                        columns.push(evaluate_ranges(&**call, &batch, complete)?);
                    }
                    output.send(columns, last.start - first.end).await?;
                }
                open.push(task, batch.slice(last.start, last.len())).await?;
            }
        }
        self.close(task, &mut open, output).await
    }
}

impl Window {
    pub fn of(plan: &Plan) -> Option<Window> {
        plan.downcast_ref::<WindowAggExec>().map(|window| Window(window.window_expr().to_vec()))
    }

    /// Sends the rows of a complete partition with their results, and empties it.
    async fn close(&self, task: &Task, open: &mut Partition, output: &mut Output) -> Result<()> {
        if open.in_memory.is_empty() && open.on_disk.is_empty() {
            return Ok(());
        }
        let memory = MemoryConsumer::new("a window function").register(task.context.memory_pool());
        let mut results = Vec::new();
        for call in &self.0 {
            results.push(evaluate(&**call, open.read(), &memory).await?);
        }
        let (mut rows, mut offset) = (open.read(), 0);
        while let Some(batch) = rows.try_next().await? {
            let mut columns = batch.columns().to_vec();
            for result in &results {
                columns.push(match result {
                    ColumnarValue::Array(values) => values.slice(offset, batch.num_rows()),
                    ColumnarValue::Scalar(value) => value.to_array_of_size(batch.num_rows())?,
                });
            }
            offset += batch.num_rows();
            output.send(columns, batch.num_rows()).await?;
        }
        *open = Partition::new(task);
        Ok(())
    }
}

fn key_at(keys: &[ArrayRef], row: usize) -> Vec<ArrayRef> {
    keys.iter().map(|key| key.slice(row, 1)).collect()
}

fn whole_partition_aggregate(call: &dyn WindowExpr) -> Option<&AggregateFunctionExpr> {
    let (aggregate, frame) = (call.as_any().downcast_ref::<PlainAggregateWindowExpr>()?, call.get_window_frame());
    (frame.start_bound.is_unbounded() && frame.end_bound.is_unbounded()).then(|| aggregate.get_aggregate_expr())
}

/// Evaluates a call for adjacent partitions.
fn evaluate_ranges(call: &dyn WindowExpr, batch: &RecordBatch, partitions: &[Range<usize>]) -> Result<ArrayRef> {
    if let Some(aggregate) = whole_partition_aggregate(call).filter(|own| own.groups_accumulator_supported()) {
        let (start, mut groups) = (partitions[0].start, Vec::new());
        partitions.iter().enumerate().for_each(|(group, rows)| groups.resize(rows.end - start, group));
        let mut accumulator = aggregate.create_groups_accumulator()?;
        accumulator.update_batch(
            &call.evaluate_args(&batch.slice(start, groups.len()))?,
            &groups,
            None,
            partitions.len(),
        )?;
        let groups = UInt32Array::from_iter_values(groups.into_iter().map(|group| group as u32));
        return Ok(take(&accumulator.evaluate(EmitTo::All)?, &groups, None)?);
    }
    let results = partitions.iter().map(|rows| call.evaluate(&batch.slice(rows.start, rows.len())));
    let results = results.collect::<Result<Vec<_>>>()?;
    Ok(concat(&results.iter().map(|result| &**result).collect::<Vec<&dyn Array>>())?)
}

/// Evaluates a call for one partition, which is not empty.
async fn evaluate(
    call: &dyn WindowExpr,
    mut rows: batches::Stream,
    memory: &MemoryReservation,
) -> Result<ColumnarValue> {
    if let Some(aggregate) = whole_partition_aggregate(call) {
        let mut accumulator = aggregate.create_accumulator()?;
        while let Some(batch) = rows.try_next().await? {
            accumulator.update_batch(&call.evaluate_args(&batch)?)?;
        }
        return accumulator.evaluate().map(ColumnarValue::Scalar);
    }
    let mut arguments = Vec::new();
    while let Some(batch) = rows.try_next().await? {
        let batch = only_arguments(call, &batch)?;
        memory.try_grow(2 * batches::bytes(&batch))?;
        arguments.push(batch);
    }
    call.evaluate(&concat_batches(&arguments[0].schema(), &arguments)?).map(ColumnarValue::Array)
}

/// Copies the columns that a call reads, and replaces the others with columns that take no memory.
fn only_arguments(call: &dyn WindowExpr, batch: &RecordBatch) -> Result<RecordBatch> {
    let (exprs, rows) = (call.all_expressions(), batch.num_rows());
    let unused: ArrayRef = Arc::new(NullArray::new(rows));
    let mut columns = vec![unused; batch.num_columns()];
    for column in exprs.args.iter().chain(&exprs.order_by_exprs).flat_map(collect_columns) {
        columns[column.index()] = batch.column(column.index()).clone();
    }
    batches::take(&batches::unnamed(columns, rows)?, (0..rows as u32).collect())
}

/// The rows of one partition. Those on disk come first.
struct Partition {
    budget: Budget,
    file: Option<Arc<SpillFile>>,
    on_disk: Vec<Page>,
    in_memory: Vec<RecordBatch>,
}

impl Partition {
    fn new(task: &Task) -> Self {
        Partition { budget: task.budget("a window"), file: None, on_disk: Vec::new(), in_memory: Vec::new() }
    }

    async fn push(&mut self, task: &Task, batch: RecordBatch) -> Result<()> {
        if self.file.is_none() && self.budget.try_grow(batches::bytes(&batch)).is_err() {
            self.file = Some(task.spill_file()?);
        }
        self.in_memory.push(batch);
        if let Some(file) = &self.file {
            for batch in std::mem::take(&mut self.in_memory) {
                self.on_disk.extend(file.write(batch).await?);
            }
            self.budget.resize(0);
        }
        Ok(())
    }

    fn read(&self) -> batches::Stream {
        spill::read(self.on_disk.clone()).chain(stream::iter(self.in_memory.clone()).map(Ok)).boxed()
    }
}
