//! An external merge sort.
//!
//! Rows are sorted in short runs. When memory is exhausted, the runs in memory are merged into one run on disk.
//!
//! Invariant: a merge reads a bounded number of runs from disk, so its memory does not depend on the input's size.

use super::batches;
use super::exec::{Operator, Output, Plan, Task};
use super::pool::Budget;
use super::spill::{self, Page, SpillFile};
use crate::read::RowOrder;
use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use arrow::datatypes::{Schema, SchemaRef};
use arrow::row::{RowConverter, Rows, SortField};
use atoll_macros::dyn_async;
use datafusion_common::Result;
use datafusion_execution::memory_pool::{MemoryConsumer, MemoryPool, UnboundedMemoryPool};
use datafusion_physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion_physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet};
use datafusion_physical_plan::sorts::sort::SortExec;
use datafusion_physical_plan::sorts::streaming_merge::StreamingMergeBuilder;
use datafusion_physical_plan::stream::RecordBatchStreamAdapter;
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;

/// The memory for sorting one row, besides its values.
const ROW_OVERHEAD: usize = 32;
/// The size of the rows that are sorted at once.
const RUN_BYTES: usize = 8 << 20;
const MAX_MERGED_RUNS: usize = 32;

pub(super) struct Sort(LexOrdering);

impl Sort {
    pub fn of(plan: &Plan) -> Option<Sort> {
        plan.downcast_ref::<SortExec>().map(|sort| Sort(sort.expr().clone()))
    }
}

#[dyn_async]
impl Operator for Sort {
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()> {
        let mut input = task.start(0, task.partition)?;
        let mut sorter = Sorter::new(task, self.0.clone());
        while let Some(batch) = input.try_next().await? {
            sorter.push(batch).await?;
            output.yield_if_due().await;
        }
        drop(input);
        sorter.finish(task.inputs[0].schema().fields().len(), output).await
    }
}

pub(super) struct Sorter {
    task: Task,
    order: LexOrdering,
    schema: SchemaRef,
    budget: Budget,
    unsorted: Vec<RecordBatch>,
    unsorted_bytes: usize,
    /// Rows in a sorted batch. Wide rows reduce it.
    batch_size: usize,
    in_memory: Vec<batches::Stream>,
    on_disk: Vec<Vec<Page>>,
    file: Option<Arc<SpillFile>>,
}

impl Sorter {
    pub fn new(task: &Task, order: LexOrdering) -> Self {
        Sorter {
            task: task.clone(),
            order,
            schema: Arc::new(Schema::empty()),
            budget: task.budget("a sort"),
            unsorted: Vec::new(),
            unsorted_bytes: 0,
            batch_size: task.batch_size(),
            in_memory: Vec::new(),
            on_disk: Vec::new(),
            file: None,
        }
    }

    pub async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        let bytes = batches::bytes(&batch) + batch.num_rows() * ROW_OVERHEAD;
        // The inputs of a union can differ in which columns are nullable.
        let batch = batches::unnamed(batch.columns().to_vec(), batch.num_rows())?;
        self.schema = batch.schema();
        self.unsorted.push(batch);
        self.unsorted_bytes += bytes;
        if self.budget.try_grow(bytes).is_err() {
            self.sort_run()?;
            let runs = std::mem::take(&mut self.in_memory);
            self.write_run(runs).await?;
            self.budget.resize(0);
        } else if self.unsorted_bytes >= RUN_BYTES {
            self.sort_run()?;
        }
        Ok(())
    }

    /// Sends the first `width` columns of the sorted rows.
    pub async fn finish(mut self, width: usize, output: &mut Output) -> Result<()> {
        self.sort_run()?;
        while self.on_disk.len() > MAX_MERGED_RUNS {
            let runs = self.on_disk.drain(..MAX_MERGED_RUNS).map(spill::read).collect();
            self.file = None;
            self.write_run(runs).await?;
        }
        let runs = self.on_disk.drain(..).map(spill::read).chain(self.in_memory.drain(..)).collect();
        let mut sorted = self.merge(runs)?;
        while let Some(batch) = sorted.try_next().await? {
            output.send(batch.columns()[..width].to_vec(), batch.num_rows()).await?;
        }
        Ok(())
    }

    fn sort_run(&mut self) -> Result<()> {
        if self.unsorted.is_empty() {
            return Ok(());
        }
        let batch = concat_batches(&self.schema, &std::mem::take(&mut self.unsorted))?;
        let bytes = std::mem::take(&mut self.unsorted_bytes);
        self.batch_size = (RUN_BYTES / 4 * batch.num_rows() / bytes.max(1)).clamp(1, self.batch_size);
        let positions = sorted_positions(&batch, &self.order)?;
        let run: Vec<_> = positions.chunks(self.batch_size).map(|rows| batches::take(&batch, rows.to_vec())).collect();
        self.in_memory.push(stream::iter(run).boxed());
        Ok(())
    }

    async fn write_run(&mut self, runs: Vec<batches::Stream>) -> Result<()> {
        let file = self.file.take().map_or_else(|| self.task.spill_file(), Ok)?;
        let mut sorted = self.merge(runs)?;
        let mut pages = Vec::new();
        while let Some(batch) = sorted.try_next().await? {
            pages.extend(file.write(batch).await?);
        }
        self.on_disk.push(pages);
        self.file = Some(file);
        Ok(())
    }

    fn merge(&self, runs: Vec<batches::Stream>) -> Result<batches::Stream> {
        if runs.len() <= 1 {
            return Ok(stream::iter(runs).flatten().boxed());
        }
        // The batches in memory are already counted, and the pages are the operator's working memory.
        let uncounted: Arc<dyn MemoryPool> = Arc::new(UnboundedMemoryPool::default());
        let runs = runs.into_iter().map(|run| Box::pin(RecordBatchStreamAdapter::new(self.schema.clone(), run)) as _);
        let merge = StreamingMergeBuilder::new()
            .with_streams(runs.collect())
            .with_schema(self.schema.clone())
            .with_expressions(&self.order)
            .with_metrics(BaselineMetrics::new(&ExecutionPlanMetricsSet::new(), 0))
            .with_batch_size(self.batch_size)
            .with_round_robin_tie_breaker(false)
            .with_reservation(MemoryConsumer::new("a merge").register(&uncounted));
        Ok(merge.build()?.boxed())
    }
}

/// Encodes the keys of each row, so that the order of the bytes is that of the rows.
pub(super) fn encode_keys(batch: &RecordBatch, order: &[PhysicalSortExpr]) -> Result<Rows> {
    let mut fields = Vec::new();
    let mut columns = Vec::new();
    for key in order {
        let values = key.evaluate_to_sort_column(batch)?.values;
        fields.push(SortField::new_with_options(values.data_type().clone(), key.options));
        columns.push(values);
    }
    Ok(RowConverter::new(fields)?.convert_columns(&columns)?)
}

/// Returns the positions of the rows in their order. The sort is stable.
pub(super) fn sorted_positions(batch: &RecordBatch, order: &LexOrdering) -> Result<Vec<u32>> {
    let mut keys = Vec::new();
    for key in order.iter() {
        keys.push((key.evaluate_to_sort_column(batch)?.values, key.options));
    }
    let mut rows: Vec<u64> = (0..batch.num_rows() as u64).collect();
    RowOrder::new(&keys, rows.len())?.sort(&mut rows);
    Ok(rows.into_iter().map(|row| row as u32).collect())
}
