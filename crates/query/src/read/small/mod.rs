//! Small plans: a fast path for queries that read few rows from local sites. They are compiled once and run without the
//! planner.
//!
//! DataFusion's physical plans embed their parameters, fragments and state, so they must be rebuilt for each execution.
//! That takes many times longer than reading twenty rows. A small plan uses the same expressions and aggregate
//! functions, but simple operators that each process one batch. It chooses fragments, access paths and join order at
//! run time.
//!
//! Invariant: a run either returns the query's result or falls back, and has no side effects. It falls back if it
//! exceeds [`ROWS`], [`BYTES`] or [`TIME`], or if an expression fails. The query then runs on the general path, in the
//! same snapshot.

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

/// Maximum number of rows that the scans and joins of one run may produce.
const ROWS: usize = 4096;

/// Maximum total size of those rows.
const BYTES: usize = 4 << 20;

/// Maximum duration of a run. Only the general path checks for cancellation.
const TIME: Duration = Duration::from_millis(100);

/// Number of executions that use the general path after a fallback.
const REST: u32 = 16;

/// A run shorter than this does not noticeably delay other connections on its thread.
const BRIEF: Duration = Duration::from_millis(1);

/// A query compiled for the fast path.
pub(crate) struct SmallPlan {
    /// Scalar subqueries in dependency order. Their values are appended to the parameters.
    subqueries: Vec<Node>,
    root: Node,
    props: ExecutionProps,
    /// Number of executions to skip before trying the fast path again.
    rest: AtomicU32,
    /// Duration of the last run in microseconds, or `u32::MAX` if it fell back or there was none.
    took: AtomicU32,
}

/// The reason why a run produced no result.
enum Stop {
    GaveUp,
    /// A site returned an error, which the transaction has already recorded.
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

/// The context and remaining budget of one run.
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
    /// Compiles an optimized plan with `parameters` unbound parameters. Returns `None` if the plan needs the general
    /// path.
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

    /// Returns true if the next run is likely to be short.
    pub(crate) fn is_brief(&self) -> bool {
        u128::from(self.took.load(Ordering::Relaxed)) < BRIEF.as_micros()
    }

    /// Runs the query. Returns `None` if the caller must fall back to the general path.
    ///
    /// # Errors
    /// Returns errors from sites.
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
