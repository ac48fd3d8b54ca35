//! The plan node that runs an [`Operator`] in place of one of DataFusion's.
//!
//! Invariant: nothing runs before the first poll, and dropping the stream releases the operator's memory and files.

use super::batches;
use super::pool::Budget;
use super::spill::SpillFile;
use crate::read::properties::InputExec;
use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::SchemaRef;
use atoll_macros::dyn_async;
use atoll_model::DatabaseId;
use atoll_ports::counters::Subject;
use atoll_ports::scheduler::{self, RoleAccount};
use datafusion_common::tree_node::TreeNodeRecursion;
use datafusion_common::{DataFusionError, Result, Statistics};
use datafusion_execution::{SendableRecordBatchStream, TaskContext, TryEmitter, async_try_stream};
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion_physical_plan::coop::CooperativeExec;
use datafusion_physical_plan::metrics::{BaselineMetrics, Count, ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion_physical_plan::repartition::RepartitionExec;
use datafusion_physical_plan::statistics::ChildStats;
use datafusion_physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_physical_plan::union::{InterleaveExec, UnionExec};
use datafusion_physical_plan::{
    DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties, StatisticsArgs, replace_children_if_necessary,
};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

/// The time for which an operator may compute before it lets other tasks run and its statement be cancelled.
const TIME_SLICE: Duration = Duration::from_millis(1);

pub(super) type Plan = Arc<dyn ExecutionPlan>;

/// The execution of a plan node.
#[dyn_async]
pub(super) trait Operator: Send + Sync {
    /// Computes one partition.
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()>;
}

/// The inputs and resources of one partition of an operator.
#[derive(Clone)]
pub(super) struct Task {
    pub partition: usize,
    pub context: Arc<TaskContext>,
    pub inputs: Vec<Plan>,
    spilled_bytes: Count,
    /// The part of the current poll that the inputs took.
    input_time: Arc<Mutex<Duration>>,
}

impl Task {
    /// Starts a partition of an input. The stream has no empty batches.
    pub fn start(&self, input: usize, partition: usize) -> Result<batches::Stream> {
        let mut rows = self.inputs[input].execute(partition, self.context.clone())?;
        let time = self.input_time.clone();
        Ok(Box::pin(stream::poll_fn(move |cx| {
            let started = Instant::now();
            let mut next = rows.poll_next_unpin(cx);
            while matches!(&next, Poll::Ready(Some(Ok(batch))) if batch.num_rows() == 0) {
                next = rows.poll_next_unpin(cx);
            }
            *time.lock() += started.elapsed();
            next
        })))
    }

    pub fn batch_size(&self) -> usize {
        self.context.session_config().batch_size()
    }

    pub fn budget(&self, operator: &str) -> Budget {
        Budget::new(operator, self.context.memory_pool())
    }

    pub fn spill_file(&self) -> Result<Arc<SpillFile>> {
        let database = self.context.session_config().get_extension::<Subject>();
        let database = database.map_or(Subject::Database(DatabaseId::DEFAULT), |database| *database);
        let account = self.context.session_config().get_extension::<RoleAccount>();
        SpillFile::create(&self.context.runtime_env().disk_manager, database, account, self.spilled_bytes.clone())
    }
}

/// Receives the rows of an operator.
pub(super) struct Output {
    schema: SchemaRef,
    emitter: TryEmitter<RecordBatch, DataFusionError>,
    last_yield: Instant,
}

impl Output {
    /// Returns rows to the parent, and waits until it asks for more.
    pub async fn send(&mut self, columns: Vec<ArrayRef>, rows: usize) -> Result<()> {
        if rows > 0 {
            let batch = batches::new(self.schema.clone(), columns, rows)?;
            self.emitter.emit(batch).await;
        }
        self.yield_if_due().await;
        Ok(())
    }

    pub async fn yield_if_due(&mut self) {
        if self.last_yield.elapsed() > TIME_SLICE {
            scheduler::yield_now().await;
            self.last_yield = Instant::now();
        }
    }
}

/// Returns true if a node returns the rows of its inputs unchanged, apart from its limit.
pub(super) fn forwards_rows(plan: &Plan) -> bool {
    plan.is::<RepartitionExec>()
        || plan.is::<CoalescePartitionsExec>()
        || plan.is::<CooperativeExec>()
        || plan.is::<InputExec>()
        || plan.is::<UnionExec>()
        || plan.is::<InterleaveExec>()
}

/// Has the inputs, properties and description of a planned node, and applies its limit.
pub(super) struct OperatorExec {
    planned: Plan,
    operator: Arc<dyn Operator>,
    metrics: ExecutionPlanMetricsSet,
}

impl OperatorExec {
    pub fn new(planned: Plan, operator: Arc<dyn Operator>) -> Self {
        OperatorExec { planned, operator, metrics: ExecutionPlanMetricsSet::new() }
    }
}

impl fmt::Debug for OperatorExec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.planned, f)
    }
}

impl DisplayAs for OperatorExec {
    fn fmt_as(&self, format: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.planned.fmt_as(format, f)
    }
}

impl ExecutionPlan for OperatorExec {
    fn name(&self) -> &str {
        self.planned.name()
    }

    fn downcast_delegate(&self) -> Option<&dyn ExecutionPlan> {
        Some(&*self.planned)
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.planned.properties()
    }

    fn children(&self) -> Vec<&Plan> {
        self.planned.children()
    }

    fn with_new_children(self: Arc<Self>, inputs: Vec<Plan>) -> Result<Plan> {
        let planned = replace_children_if_necessary(self.planned.clone(), inputs)?;
        Ok(Arc::new(OperatorExec::new(planned, self.operator.clone())))
    }

    fn apply_expressions(
        &self,
        visit: &mut dyn FnMut(&PhysicalExprRef) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        self.planned.apply_expressions(visit)
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let task = Task {
            partition,
            context,
            inputs: self.children().into_iter().cloned().collect(),
            spilled_bytes: MetricBuilder::new(&self.metrics).spilled_bytes(partition),
            input_time: Arc::default(),
        };
        let operator = self.operator.clone();
        let schema = self.schema();
        let input_time = task.input_time.clone();
        let mut rows: batches::Stream = Box::pin(async_try_stream(move |emitter| async move {
            let mut output = Output { schema, emitter, last_yield: Instant::now() };
            operator.run(&task, &mut output).await
        }));
        let metrics = BaselineMetrics::new(&self.metrics, partition);
        let mut remaining = self.fetch().unwrap_or(usize::MAX);
        let measured = stream::poll_fn(move |cx| {
            let started = Instant::now();
            let mut next = rows.poll_next_unpin(cx);
            let own_time = started.elapsed().saturating_sub(std::mem::take(&mut *input_time.lock()));
            metrics.elapsed_compute().add_duration(own_time);
            if let Poll::Ready(Some(Ok(batch))) = &mut next {
                if batch.num_rows() >= remaining {
                    *batch = batch.slice(0, remaining);
                    rows = stream::empty().boxed();
                }
                remaining -= batch.num_rows();
                metrics.record_output(batch.num_rows());
            }
            next
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), measured)))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }

    fn fetch(&self) -> Option<usize> {
        self.planned.fetch()
    }

    fn child_stats_requests(&self, partition: Option<usize>) -> Vec<ChildStats> {
        self.planned.child_stats_requests(partition)
    }

    fn statistics_from_inputs(&self, inputs: &[Arc<Statistics>], args: &StatisticsArgs) -> Result<Arc<Statistics>> {
        self.planned.statistics_from_inputs(inputs, args)
    }
}
