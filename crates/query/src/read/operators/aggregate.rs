//! Hash aggregation with grouping keys.
//!
//! When memory is exhausted, a partial aggregate returns its groups early. A final one writes their states to buckets
//! on disk, and then combines each bucket by itself.
//!
//! Invariant: all states of a group reach the same bucket, in the order of their rows.

use super::batches;
use super::exec::{Operator, Output, Task};
use super::first_value::FirstValue;
use super::groups::Groups;
use super::spill::{self, BucketWriter, Page};
use crate::read::kernels::accelerate;
use arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use arrow::compute::{partition, take_arrays};
use arrow::datatypes::SchemaRef;
use atoll_macros::dyn_async;
use datafusion_common::Result;
use datafusion_expr::{EmitTo, GroupsAccumulator};
use datafusion_physical_expr::aggregate::AggregateFunctionExpr;
use datafusion_physical_expr::{GroupsAccumulatorAdapter, PhysicalExprRef};
use datafusion_physical_plan::aggregates::{AggregateExec, AggregateMode, GroupClusteringMode, aggregate_expressions};
use futures::TryStreamExt;
use std::sync::Arc;

/// A partial aggregate stops grouping if it has this many groups, and nearly as many groups as rows.
const MIN_GROUPS_TO_SKIP: usize = 100_000;
/// How often a bucket is divided. Beyond that, single groups are too large.
const MAX_LEVELS: u64 = 4;

pub(super) struct Aggregate {
    calls: Vec<Arc<AggregateFunctionExpr>>,
    key_schema: SchemaRef,
    input: Layout,
    spilled: Layout,
    is_partial: bool,
    is_sorted: bool,
}

/// Where a batch has the keys, and the values for each call.
struct Layout {
    keys: Vec<PhysicalExprRef>,
    values: Vec<Vec<PhysicalExprRef>>,
    /// True if the values are states instead of arguments.
    has_states: bool,
}

fn reads_states(planned: &AggregateExec) -> bool {
    !matches!(planned.mode(), AggregateMode::Partial | AggregateMode::Single | AggregateMode::SinglePartitioned)
}

/// Lets the arguments of the calls use faster kernels.
pub(super) fn with_fast_arguments(planned: &AggregateExec) -> Result<AggregateExec> {
    // With new calls, an aggregate would keep all groups instead of the top ones.
    if planned.limit_options().is_some() {
        return Ok(planned.clone());
    }
    let mut calls = planned.aggr_expr().to_vec();
    let schema = planned.input().schema();
    for call in calls.iter_mut().filter(|call| !reads_states(planned) && call.order_bys().is_empty()) {
        let arguments = call.expressions().into_iter().map(|argument| accelerate(argument, &schema));
        if let Some(faster) = call.with_new_expressions(arguments.collect::<Result<_>>()?, Vec::new()) {
            *call = Arc::new(faster);
        }
    }
    Ok(planned.with_new_aggr_exprs(calls))
}

#[dyn_async]
impl Operator for Aggregate {
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()> {
        let mut input = task.start(0, task.partition)?;
        if self.is_sorted {
            while let Some(batch) = input.try_next().await? {
                let (columns, rows) = self.combine_adjacent(&batch)?;
                output.send(columns, rows).await?;
            }
            return Ok(());
        }
        if self.is_partial {
            return self.run_partial(task, input, output).await;
        }
        let mut pending = self.run_final(task, input, 0, output).await?;
        while let Some((level, pages)) = pending.pop() {
            pending.extend(self.run_final(task, spill::read(pages), level, output).await?);
        }
        Ok(())
    }
}

impl Aggregate {
    /// Returns `None` for aggregates that hold few groups at a time, because of their keys, order or limit.
    pub fn of(planned: &AggregateExec) -> Result<Option<Aggregate>> {
        let keys = planned.group_expr();
        let calls = planned.aggr_expr();
        let clustering = planned.group_clustering_mode();
        let is_partial = *planned.mode() == AggregateMode::Partial;
        let is_sorted = is_partial && *clustering == GroupClusteringMode::Full;
        let is_supported = (is_sorted || *clustering == GroupClusteringMode::None)
            && *planned.mode() != AggregateMode::PartialReduce
            && !keys.is_empty()
            && planned.limit_options().is_none()
            && planned.filter_expr().iter().all(Option::is_none);
        if !is_supported {
            return Ok(None);
        }
        let width = keys.expr().len();
        let values = |mode: &AggregateMode| aggregate_expressions(calls, mode, width);
        Ok(Some(Aggregate {
            calls: calls.to_vec(),
            key_schema: keys.group_schema(&planned.input().schema())?,
            input: Layout {
                keys: keys.input_exprs(),
                values: values(planned.mode())?,
                has_states: reads_states(planned),
            },
            spilled: Layout {
                keys: batches::columns(0..width),
                values: values(&AggregateMode::Final)?,
                has_states: true,
            },
            is_partial,
            is_sorted,
        }))
    }

    fn accumulators(&self) -> Result<Accumulators> {
        let create = |call: Arc<AggregateFunctionExpr>| -> Result<Box<dyn GroupsAccumulator>> {
            if call.fun().name() == "first_value" && call.order_bys().is_empty() && !call.ignore_nulls() {
                return Ok(Box::new(FirstValue::default()));
            }
            if call.groups_accumulator_supported() {
                return call.create_groups_accumulator();
            }
            Ok(Box::new(GroupsAccumulatorAdapter::new(move || call.create_accumulator())))
        };
        self.calls.iter().cloned().map(create).collect::<Result<_>>().map(Accumulators)
    }

    fn table(&self) -> Result<Table> {
        Ok(Table { groups: Groups::new(self.key_schema.clone())?, accumulators: self.accumulators()?, rows: 0 })
    }

    /// Returns one state for each sequence of rows with equal keys, and their number.
    fn combine_adjacent(&self, batch: &RecordBatch) -> Result<(Vec<ArrayRef>, usize)> {
        let keys = batches::evaluate(&self.input.keys, batch)?;
        let starts = UInt32Array::from_iter_values(partition(&keys)?.ranges().iter().map(|rows| rows.start as u32));
        let mut groups = vec![0_usize; batch.num_rows()];
        let mut group = 0;
        starts.values()[1..].iter().for_each(|start| groups[*start as usize] = 1);
        for entry in &mut groups {
            group += *entry;
            *entry = group;
        }
        let mut accumulators = self.accumulators()?;
        accumulators.update(&self.input, batch, &groups, starts.len())?;
        Ok(([take_arrays(&keys, &starts, None)?, accumulators.states()?].concat(), starts.len()))
    }

    async fn run_partial(&self, task: &Task, mut input: batches::Stream, output: &mut Output) -> Result<()> {
        let mut table = self.table()?;
        let budget = task.budget("an aggregate");
        let mut reduces_rows = true;
        while let Some(batch) = input.try_next().await? {
            if !reduces_rows {
                let mut columns = batches::evaluate(&self.input.keys, &batch)?;
                for (accumulator, values) in table.accumulators.0.iter().zip(&self.input.values) {
                    columns.extend(accumulator.convert_to_state(&batches::evaluate(values, &batch)?, None)?);
                }
                output.send(columns, batch.num_rows()).await?;
                continue;
            }
            table.add(&self.input, &batch)?;
            reduces_rows = table.groups.count() < MIN_GROUPS_TO_SKIP.max(table.rows / 5 * 4);
            if !reduces_rows || budget.try_resize(table.bytes()).is_err() {
                let states = std::mem::replace(&mut table, self.table()?).finish(Accumulators::states)?;
                send(task, states, output).await?;
                budget.resize(0);
            }
            output.yield_if_due().await;
        }
        drop(input);
        send(task, table.finish(Accumulators::states)?, output).await
    }

    /// Sends the results for all groups of `input`, or else returns the buckets that hold them, with their level.
    async fn run_final(
        &self,
        task: &Task,
        mut input: batches::Stream,
        level: u64,
        output: &mut Output,
    ) -> Result<Vec<(u64, Vec<Page>)>> {
        let mut table = self.table()?;
        let budget = task.budget("an aggregate");
        let mut buckets = None;
        let mut next = input.try_next().await?;
        while let Some(batch) = next.take() {
            table.add(if level == 0 { &self.input } else { &self.spilled }, &batch)?;
            output.yield_if_due().await;
            next = input.try_next().await?;
            // After the last batch, the groups grow no further.
            let (Err(error), Some(_)) = (budget.try_resize(table.bytes()), &next) else { continue };
            if level == MAX_LEVELS || (level > 0 && table.groups.count() == 1) {
                return Err(error);
            }
            let mut writer = match buckets.take() {
                Some(writer) => writer,
                None => BucketWriter::new(task.spill_file()?, self.spilled.keys.clone(), level, budget.working_bytes()),
            };
            let states = std::mem::replace(&mut table, self.table()?).finish(Accumulators::states)?;
            writer.push(states).await?;
            buckets = Some(writer);
            budget.resize(0);
        }
        drop(input);
        let Some(mut writer) = buckets else {
            send(task, table.finish(Accumulators::results)?, output).await?;
            return Ok(Vec::new());
        };
        writer.push(table.finish(Accumulators::states)?).await?;
        let buckets = writer.finish().await?.into_iter().filter(|pages| !pages.is_empty());
        Ok(buckets.map(|pages| (level + 1, pages)).collect())
    }
}

/// Sends copies instead of slices, because DataFusion counts the whole buffer for each slice that it holds.
async fn send(task: &Task, groups: RecordBatch, output: &mut Output) -> Result<()> {
    for rows in batches::ranges(groups.num_rows(), task.batch_size()) {
        let (_, columns, rows) = batches::take(&groups, (rows.start as u32..rows.end as u32).collect())?.into_parts();
        output.send(columns, rows).await?;
    }
    Ok(())
}

struct Accumulators(Vec<Box<dyn GroupsAccumulator>>);

impl Accumulators {
    fn update(&mut self, layout: &Layout, batch: &RecordBatch, groups: &[usize], count: usize) -> Result<()> {
        for (accumulator, values) in self.0.iter_mut().zip(&layout.values) {
            let values = batches::evaluate(values, batch)?;
            if layout.has_states {
                accumulator.merge_batch(&values, groups, count)?;
            } else {
                accumulator.update_batch(&values, groups, None, count)?;
            }
        }
        Ok(())
    }

    fn states(self) -> Result<Vec<ArrayRef>> {
        let states = self.0.into_iter().map(|mut accumulator| accumulator.state(EmitTo::All));
        Ok(states.collect::<Result<Vec<_>>>()?.concat())
    }

    fn results(self) -> Result<Vec<ArrayRef>> {
        self.0.into_iter().map(|mut accumulator| accumulator.evaluate(EmitTo::All)).collect()
    }
}

/// The groups in memory.
struct Table {
    groups: Groups,
    accumulators: Accumulators,
    /// The number of rows added.
    rows: usize,
}

impl Table {
    fn add(&mut self, layout: &Layout, batch: &RecordBatch) -> Result<()> {
        let groups = self.groups.find_or_add(&batches::evaluate(&layout.keys, batch)?)?;
        self.rows += batch.num_rows();
        self.accumulators.update(layout, batch, &groups, self.groups.count())
    }

    fn bytes(&self) -> usize {
        self.groups.bytes() + self.accumulators.0.iter().map(|accumulator| accumulator.size()).sum::<usize>()
    }

    /// Returns a row for each group, with its keys and values. Without groups, the batch has no columns either.
    fn finish(self, values: fn(Accumulators) -> Result<Vec<ArrayRef>>) -> Result<RecordBatch> {
        match self.groups.count() {
            0 => batches::unnamed(Vec::new(), 0),
            count => batches::unnamed([self.groups.into_keys()?, values(self.accumulators)?].concat(), count),
        }
    }
}
