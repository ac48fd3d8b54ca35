//! Joins of every type. A join without keys is a hash join in which all rows have the same key.
//!
//! The first input is the *build side*. It is read once, and shared by all partitions of the second input, the *probe
//! side*. If it exceeds its memory, both sides are divided into buckets on disk and joined bucket by bucket (a Grace
//! hash join). A bucket that is still too large is joined in chunks, so frequent keys need no more memory than others.
//!
//! Invariants: the probe side starts only after the build side has published its key filters. Partitions never wait
//! for each other after that. The last one to finish returns the build rows that depend on all matches.

mod build;
mod key_filter;
mod probe;
mod pushdown;
mod spec;
mod table;
#[cfg(test)]
mod tests;

use super::batches;
use super::exec::{Operator, Output, Plan, Task};
use super::spill::{self, BucketWriter};
use arrow::array::{BooleanBufferBuilder, UInt64Array};
use atoll_macros::dyn_async;
use build::{Build, Chunk, Rows};
use datafusion_common::{DataFusionError, Result};
use datafusion_physical_plan::ExecutionPlanProperties;
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, TryFutureExt, TryStreamExt};
use key_filter::KeyFilter;
use parking_lot::Mutex;
use probe::Prober;
use spec::Spec;
use std::sync::Arc;

type SharedBuild = Shared<BoxFuture<'static, Result<Arc<Build>, Arc<DataFusionError>>>>;

pub(super) struct Join {
    spec: Arc<Spec>,
    filters: Arc<[KeyFilter]>,
    /// True if the result must have the order of the probe side.
    keeps_order: bool,
    /// The build side, while some partitions have not started, and their number.
    build: Mutex<Option<(SharedBuild, usize)>>,
}

impl Join {
    /// Returns `None` if the node is not a join. Otherwise adds key filters to the scans of its second input.
    pub fn of(plan: &Plan, inputs: &mut [Plan], needs_order: bool) -> Result<Option<Join>> {
        let Some(mut spec) = Spec::of(plan) else { return Ok(None) };
        spec.accelerate()?;
        let filters = pushdown::add_filters(&spec, &mut inputs[1])?.into();
        let keeps_order = needs_order && plan.maintains_input_order()[1] && inputs[1].output_ordering().is_some();
        Ok(Some(Join { spec: Arc::new(spec), filters, keeps_order, build: Mutex::new(None) }))
    }

    fn shared_build(&self, task: &Task) -> SharedBuild {
        let mut slot = self.build.lock();
        let (build, waiting) = slot.take().unwrap_or_else(|| {
            let partitions = task.inputs[1].output_partitioning().partition_count();
            let build = Build::read(self.spec.clone(), self.filters.clone(), task.clone(), partitions);
            (build.map_ok(Arc::new).map_err(Arc::new).boxed().shared(), partitions)
        });
        *slot = (waiting > 1).then(|| (build.clone(), waiting - 1));
        build
    }

    /// Divides a partition of the probe side into buckets, and joins each with its bucket of the build side.
    async fn join_buckets(&self, task: &Task, buckets: &[Vec<Chunk>], prober: &mut Prober<'_>) -> Result<()> {
        let capacity = task.budget("a join").working_bytes();
        let mut writer = BucketWriter::new(task.spill_file()?, self.spec.probe_keys.clone(), 0, capacity);
        let mut input = task.start(1, task.partition)?;
        let mut position = 0;
        while let Some(batch) = input.try_next().await? {
            let (_, mut columns, rows) = batch.into_parts();
            if self.keeps_order {
                columns.push(Arc::new(UInt64Array::from_iter_values(position..position + rows as u64)));
                position += rows as u64;
            }
            writer.push(batches::unnamed(columns, rows)?).await?;
        }
        drop(input);
        if self.keeps_order {
            prober.sort_by_last_column(task);
        }
        for (pages, chunks) in writer.finish().await?.into_iter().zip(buckets) {
            if pages.is_empty() {
                continue;
            }
            let mut matches: Vec<_> = pages.iter().map(|page| no_matches(page.rows)).collect();
            for (index, chunk) in chunks.iter().enumerate() {
                let table = chunk.table(&self.spec, task).await?;
                let mut rows = spill::read(pages.clone());
                let mut page = 0;
                while let Some(batch) = rows.try_next().await? {
                    prober.probe(&table, &batch, &mut matches[page], index + 1 == chunks.len()).await?;
                    page += 1;
                }
            }
        }
        prober.send_sorted().await
    }
}

fn no_matches(rows: usize) -> BooleanBufferBuilder {
    let mut matches = BooleanBufferBuilder::new(rows);
    matches.append_n(rows, false);
    matches
}

#[dyn_async]
impl Operator for Join {
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()> {
        let build = self.shared_build(task).await.map_err(DataFusionError::Shared)?;
        let mut prober = Prober::new(&self.spec, &build.matches, task.batch_size(), output);
        match &build.rows {
            Rows::InMemory(table) if table.rows.num_rows() == 0 && !self.spec.probe.keeps_unmatched() => return Ok(()),
            Rows::InMemory(table) => {
                let mut input = task.start(1, task.partition)?;
                while let Some(batch) = input.try_next().await? {
                    prober.probe(table, &batch, &mut no_matches(batch.num_rows()), true).await?;
                }
            }
            Rows::OnDisk(buckets) => self.join_buckets(task, buckets, &mut prober).await?,
        }
        if self.spec.build.needs_matches() && build.matches.finish_partition() {
            prober.send_build_rows(build.rows.read(task.batch_size())).await?;
        }
        Ok(())
    }
}
