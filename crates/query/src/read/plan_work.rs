//! Counts the [work](atoll_ports::work) of a physical plan.
//!
//! DataFusion connects its tasks with channels, which a chain cannot follow. Each partition of a leaf therefore has its
//! own chain, and the plan's shape tells which of them wait for one another.
//!
//! Invariant: a join reads its inputs one after another. Partitions and the inputs of a union run concurrently.

use crate::node_address::address;
use atoll_ports::session::BatchStream;
use atoll_ports::work::{self, Chain, Position, WorkCounts};
use datafusion_common::Result;
use datafusion_execution::{SendableRecordBatchStream, TaskContext};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::stream::RecordBatchStreamAdapter;
use datafusion_physical_plan::union::{InterleaveExec, UnionExec};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::time::{Instant, interval_at};

/// The work of one run of a plan. Its leaves find it in their context.
pub(super) struct PlanWork {
    shape: Shape,
    /// The chain from which the partitions fork. Its only round trips are those of their shared work.
    start: Chain,
    /// The chains of the partitions that have started, by the address of their leaf.
    partitions: Mutex<HashMap<usize, Vec<Chain>>>,
}

/// The order in which the leaves of a plan run. Running operators hold their context, so it must not hold the plan.
enum Shape {
    Leaf(usize),
    Concurrent(Vec<Shape>),
    Sequential(Vec<Shape>),
}

impl Shape {
    fn of(plan: &Arc<dyn ExecutionPlan>) -> Shape {
        let inputs: Vec<Shape> = plan.children().into_iter().map(Shape::of).collect();
        if inputs.is_empty() {
            Shape::Leaf(address(plan.as_ref()))
        } else if plan.is::<UnionExec>() || plan.is::<InterleaveExec>() {
            Shape::Concurrent(inputs)
        } else {
            Shape::Sequential(inputs)
        }
    }

    fn round_trips(&self, partitions: &HashMap<usize, Vec<Chain>>) -> u64 {
        let of_input = |input: &Shape| input.round_trips(partitions);
        match self {
            Shape::Leaf(leaf) => partitions.get(leaf).into_iter().flatten().map(Chain::round_trips).max().unwrap_or(0),
            Shape::Concurrent(inputs) => inputs.iter().map(of_input).max().unwrap_or(0),
            Shape::Sequential(inputs) => inputs.iter().map(of_input).sum(),
        }
    }
}

impl PlanWork {
    pub(super) fn new(plan: &Arc<dyn ExecutionPlan>) -> Self {
        PlanWork { shape: Shape::of(plan), start: Chain::default(), partitions: Mutex::default() }
    }

    /// Returns the rows and requests since the last call, and all round trips so far.
    pub(super) fn take_report(&self) -> WorkCounts {
        let mut report = self.start.take_report();
        report.round_trips += self.shape.round_trips(&self.partitions.lock());
        report
    }

    /// Returns the rows that have not been reported yet.
    pub(super) fn take_rows(&self) -> u64 {
        self.start.take_rows()
    }

    /// Reports the work to the reader of the plan's rows. Without a `start`, it begins with the first poll.
    pub(super) fn report_with(self: Arc<Self>, mut batches: BatchStream, mut start: Option<Position>) -> BatchStream {
        let mut ticks = None;
        let reporting = stream::poll_fn(move |context| {
            let position = *start.get_or_insert_with(Position::here);
            let next = batches.poll_next_unpin(context);
            if next.is_ready() {
                position.receive(self.take_report());
                return next;
            }
            let period = work::REPORT_INTERVAL;
            let ticks = ticks.get_or_insert_with(|| interval_at(Instant::now() + period, period));
            while ticks.poll_tick(context).is_ready() {
                work::receive_rows(self.take_rows());
            }
            next
        });
        reporting.boxed()
    }
}

/// Starts a partition of a leaf, in a chain of its own if the plan's work is counted.
pub(super) fn count_partition(
    leaf: &dyn ExecutionPlan,
    context: &TaskContext,
    start: impl FnOnce() -> Result<SendableRecordBatchStream>,
) -> Result<SendableRecordBatchStream> {
    let Some(work) = context.session_config().get_extension::<PlanWork>() else { return start() };
    let chain = work.start.fork();
    work.partitions.lock().entry(address(leaf)).or_default().push(chain.clone());
    let batches = chain.enter(start)?;
    Ok(Box::pin(RecordBatchStreamAdapter::new(leaf.schema(), chain.count(batches))))
}
