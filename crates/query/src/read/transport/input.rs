//! The leaf through which a plan reads the rows of another stage.
//!
//! Invariant: it contacts the producers on its first poll, and returns its share of the rows of each, in no order.

use super::registry::TaskRegistry;
use super::wire::{Route, TaskId};
use crate::read::external;
use crate::read::operators::batches;
use crate::read::plan_work::count_partition;
use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use atoll_ports::session::BatchStream;
use atoll_ports::work::Position;
use datafusion_common::stats::Precision;
use datafusion_common::tree_node::TreeNodeRecursion;
use datafusion_common::{DFSchemaRef, Result, Statistics, TableReference, internal_datafusion_err};
use datafusion_execution::{SendableRecordBatchStream, TaskContext};
use datafusion_expr::{LogicalPlan, TableScan, TableSource};
use datafusion_physical_expr::{EquivalenceProperties, PhysicalExprRef};
use datafusion_physical_plan::coop::cooperative;
use datafusion_physical_plan::execution_plan::{Boundedness, EmissionType, SchedulingType};
use datafusion_physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion_physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties, StatisticsArgs,
};
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::task::Poll;

/// The rows of a stage, as a table.
#[derive(Clone, Debug)]
pub(in crate::read) struct StageInput {
    /// The position of the stage in the plan's list.
    pub stage: usize,
    pub schema: SchemaRef,
    /// The estimated number of rows.
    pub rows: u64,
}

impl StageInput {
    /// Returns a scan of a stage whose columns have the names of `schema`.
    pub fn plan(stage: usize, schema: DFSchemaRef, rows: u64) -> Result<LogicalPlan> {
        Ok(LogicalPlan::TableScan(TableScan {
            table_name: TableReference::bare(format!("stage {}", stage + 1)),
            source: Arc::new(StageInput { stage, schema: schema.inner().clone(), rows }),
            projection: None,
            projected_schema: schema,
            filters: Vec::new(),
            fetch: None,
            skip: None,
            statistics_requests: Box::default(),
        }))
    }

    pub fn of(scan: &TableScan) -> Option<&StageInput> {
        scan.source.downcast_ref()
    }

    /// Returns the operator for a scan of the stage.
    pub fn operator(&self, scan: &TableScan) -> Result<Arc<dyn ExecutionPlan>> {
        let columns: Vec<usize> = scan.projection.clone().unwrap_or_else(|| (0..self.schema.fields().len()).collect());
        let properties = PlanProperties::new(
            EquivalenceProperties::new(Arc::new(self.schema.project(&columns)?)),
            Partitioning::UnknownPartitioning(1),
            EmissionType::Incremental,
            Boundedness::Bounded,
        );
        let properties = Arc::new(properties.with_scheduling_type(SchedulingType::Cooperative));
        Ok(Arc::new(ExchangeExec { input: self.clone(), columns, properties, metrics: ExecutionPlanMetricsSet::new() }))
    }
}

impl TableSource for StageInput {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }
}

/// The connections of one task to its producers. Its operators find them in their context.
pub(in crate::read) struct Inputs {
    registry: Arc<TaskRegistry>,
    query: u128,
    routes: Arc<[Route]>,
    /// The stages that have been read to their end.
    completed: Mutex<BTreeSet<usize>>,
}

impl Inputs {
    pub fn new(registry: Arc<TaskRegistry>, query: u128, routes: Arc<[Route]>) -> Arc<Self> {
        Arc::new(Inputs { registry, query, routes, completed: Mutex::default() })
    }

    fn read(self: Arc<Self>, stage: usize) -> BatchStream {
        let id = TaskId { query: self.query, stage };
        let mut streams = Vec::new();
        for node in &self.routes[stage].producers {
            streams.push(stream::once(self.registry.clone().read(*node, id, Position::here())).try_flatten().boxed());
        }
        let end = stream::poll_fn(move |_| {
            self.completed.lock().insert(stage);
            Poll::Ready(None)
        });
        stream::select_all(streams).chain(end).boxed()
    }

    /// Tells the producers of incompletely read stages to discard this task's rows. A failure only leaves the
    /// rows there until the query ends.
    pub async fn close_unread(&self, stages: Vec<usize>) {
        let mut calls = Vec::new();
        for stage in stages {
            if !self.completed.lock().contains(&stage) {
                let id = TaskId { query: self.query, stage };
                calls.extend(self.routes[stage].producers.iter().map(|node| self.registry.close(*node, id)));
            }
        }
        join_all(calls).await;
    }
}

/// The operator of a [`StageInput`].
#[derive(Debug)]
pub(in crate::read) struct ExchangeExec {
    pub input: StageInput,
    columns: Vec<usize>,
    properties: Arc<PlanProperties>,
    metrics: ExecutionPlanMetricsSet,
}

impl DisplayAs for ExchangeExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl ExecutionPlan for ExchangeExec {
    fn name(&self) -> &'static str {
        "Exchange"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        vec![]
    }

    fn with_new_children(self: Arc<Self>, _: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&PhysicalExprRef) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let stage = self.input.stage;
        let inputs = context.session_config().get_extension::<Inputs>().filter(|inputs| stage < inputs.routes.len());
        let inputs = inputs.ok_or_else(|| internal_datafusion_err!("a plan reads a stage that was not prepared"))?;
        let schema = self.schema();
        let columns = self.columns.clone();
        let count = MetricBuilder::new(&self.metrics).output_rows(partition);
        let convert = move |batch: atoll_model::Result<RecordBatch>| -> Result<RecordBatch> {
            let (_, arrays, rows) = batch.map_err(external)?.project(&columns)?.into_parts();
            count.add(rows);
            batches::new(schema.clone(), arrays, rows)
        };
        count_partition(self, &context, || {
            let rows = inputs.read(stage).map(convert);
            Ok(Box::pin(cooperative(RecordBatchStreamAdapter::new(self.schema(), rows))))
        })
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn statistics_from_inputs(&self, _: &[Arc<Statistics>], _: &StatisticsArgs) -> Result<Arc<Statistics>> {
        let num_rows = Precision::Inexact(self.input.rows.min(u32::MAX.into()) as usize);
        Ok(Arc::new(Statistics { num_rows, ..Statistics::new_unknown(&self.schema()) }))
    }
}
