//! Small plans: queries over a few rows of this process's own sites, compiled once and run without a planner.
//!
//! DataFusion's physical plans hold their parameters, fragments and state, so they are made for each run, which takes many times as long as to
//! read twenty rows. A small plan has the same expressions and aggregate functions between plain operators over one batch. It chooses
//! fragments, access paths and the order of its joins while it runs.
//!
//! Invariant: a run gives the query's answer or gives up, and changes nothing. It gives up beyond [`ROWS`], [`BYTES`] or [`TIME`], and at any error of an
//! expression; then the query runs the general way, in the same snapshot.

mod compile;
mod formula;
mod group;
mod join;
mod node;
mod scan;

use atoll_model::{Error, Result};
use atoll_ports::cluster::{Cluster, Transaction};
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::error::ArrowError;
use datafusion::common::{DataFusionError, ScalarValue};
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::logical_expr::execution_props::ExecutionProps;
use formula::Arguments;
use node::{Node, Wanted};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Rows that the scans and joins of a run may give.
const ROWS: usize = 4096;

/// Bytes of them.
const BYTES: usize = 4 << 20;

/// How long it may take: only the general way looks whether it is cancelled.
const TIME: Duration = Duration::from_millis(100);

/// Runs that go the general way after one has given up.
const REST: u32 = 16;

/// A run that takes no longer holds up no other connection of its thread.
const BRIEF: Duration = Duration::from_millis(1);

/// A query, compiled.
pub(crate) struct SmallPlan {
    /// Scalar subqueries, each behind those that it needs. Their values follow the parameters.
    subqueries: Vec<Node>,
    root: Node,
    props: ExecutionProps,
    /// Runs that are left out before it is tried again.
    rest: AtomicU32,
    /// Microseconds that the last run took; the most, if there was none that came to its end.
    took: AtomicU32,
}

/// Why a run has no answer.
enum Stop {
    GaveUp,
    /// A site has failed, which its transaction knows.
    Failed(Error),
}

impl From<DataFusionError> for Stop {
    fn from(_: DataFusionError) -> Self {
        Stop::GaveUp
    }
}

impl From<ArrowError> for Stop {
    fn from(_: ArrowError) -> Self {
        Stop::GaveUp
    }
}

type Step<T> = std::result::Result<T, Stop>;

/// What a run has at hand, and has left.
struct Run<'a> {
    txn: &'a dyn Transaction,
    cluster: &'a dyn Cluster,
    arguments: Arguments<'a>,
    rows_left: usize,
    bytes_left: usize,
    fragments: usize,
    began: Instant,
}

impl Run<'_> {
    fn spend(&mut self, rows: usize, bytes: usize) -> Step<()> {
        let left = self.rows_left.checked_sub(rows).zip(self.bytes_left.checked_sub(bytes));
        (self.rows_left, self.bytes_left) = left.filter(|_| self.began.elapsed() < TIME).ok_or(Stop::GaveUp)?;
        Ok(())
    }
}

impl SmallPlan {
    /// Compiles an optimized plan with so many parameters open; `None`: it needs what only the general way has.
    pub(crate) fn of(
        plan: &LogicalPlan,
        parameters: usize,
        state: &SessionState,
        cluster: &dyn Cluster,
    ) -> Option<Self> {
        if crate::pg::plan_asks_session(plan) || super::apply::occurs(plan) {
            return None;
        }
        let props = state.execution_props().clone();
        let mut compiler = compile::Compiler { cluster, props: &props, parameters, subqueries: vec![] };
        let root = compiler.node(plan)?;
        Some(SmallPlan { subqueries: compiler.subqueries, root, props, rest: 0.into(), took: u32::MAX.into() })
    }

    /// Whether the next run will probably be brief.
    pub(crate) fn is_brief(&self) -> bool {
        u128::from(self.took.load(Ordering::Relaxed)) < BRIEF.as_micros()
    }

    /// The query's answer; `None`: it has given up.
    ///
    /// # Errors
    /// Those of sites.
    pub(crate) async fn run(
        &self,
        txn: &dyn Transaction,
        cluster: &dyn Cluster,
        values: Vec<ScalarValue>,
    ) -> Result<Option<RecordBatch>> {
        if self.rest.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |rest| rest.checked_sub(1)).is_ok() {
            return Ok(None);
        }
        let began = Instant::now();
        let arguments = Arguments { values, props: &self.props };
        let mut run = Run { txn, cluster, arguments, rows_left: ROWS, bytes_left: BYTES, fragments: 0, began };
        let answer = self.answer(&mut run).await;
        crate::metrics::small_plan(answer.is_ok());
        match answer {
            Ok(batch) => {
                self.took.store(began.elapsed().as_micros().try_into().unwrap_or(u32::MAX), Ordering::Relaxed);
                crate::metrics::statement_over(run.fragments);
                Ok(Some(batch))
            }
            Err(Stop::GaveUp) => {
                self.took.store(u32::MAX, Ordering::Relaxed);
                self.rest.store(REST, Ordering::Relaxed);
                Ok(None)
            }
            Err(Stop::Failed(error)) => Err(error),
        }
    }

    async fn answer(&self, run: &mut Run<'_>) -> Step<RecordBatch> {
        for subquery in &self.subqueries {
            let batch = subquery.run(run, Wanted::default()).await?.batch;
            run.arguments.values.push(match (batch.num_rows(), batch.columns()) {
                (0, [column]) => ScalarValue::try_from(column.data_type())?,
                (1, [column]) => ScalarValue::try_from_array(column, 0)?,
                _ => return Err(Stop::GaveUp),
            });
        }
        let rows = self.root.run(run, Wanted::default()).await?;
        run.spend(0, 0).map(|()| rows.batch)
    }
}
