//! Small plans: a fast path for queries that read few rows from local sites. They are compiled once and run without the
//! planner.
//!
//! On the general path, DataFusion builds a physical plan. Such plans embed their parameters, fragments and state, so
//! they must be rebuilt for each execution. That takes many times longer than reading twenty rows. A small plan uses
//! the same expressions and aggregate functions, but runs them in simple operators that each process one batch. It
//! chooses fragments, access paths and join order at run time.
//!
//! Invariant: a run either returns the query's result or falls back to the general path, and has no side effects. It
//! falls back if it exceeds [`MAX_RUN_ROWS`], [`MAX_RUN_BYTES`] or [`MAX_RUN_TIME`], or if an expression fails. The
//! query then runs on the general path, in the same snapshot.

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
use node::{Node, RowHints};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// Maximum number of rows that the scans and joins of one run may produce.
const MAX_RUN_ROWS: usize = 4096;

/// Maximum total size of those rows.
const MAX_RUN_BYTES: usize = 4 << 20;

/// Maximum duration of a run. The limit is needed because only the general path checks for cancellation.
const MAX_RUN_TIME: Duration = Duration::from_millis(100);

/// Number of executions that use the general path after a fallback.
const FALLBACK_BACKOFF_RUNS: u32 = 16;

/// A run shorter than this does not noticeably delay other connections on its thread.
const SHORT_RUN_THRESHOLD: Duration = Duration::from_millis(1);

/// A query compiled for the fast path.
pub(crate) struct SmallPlan {
    /// Scalar subqueries in dependency order. Their values are appended to the parameters.
    subqueries: Vec<Node>,
    root: Node,
    props: ExecutionProps,
    /// Number of executions to skip before trying the fast path again.
    runs_to_skip: AtomicU32,
    /// Duration of the last run in microseconds, or `u32::MAX` if it fell back or there was none.
    last_run_micros: AtomicU32,
}

/// The reason why a run produced no result.
enum RunError {
    Fallback,
    /// A site returned an error, which the transaction has already recorded.
    Failed(Error),
}

impl From<DataFusionError> for RunError {
    fn from(_: DataFusionError) -> Self {
        RunError::Fallback
    }
}

impl From<ArrowError> for RunError {
    fn from(_: ArrowError) -> Self {
        RunError::Fallback
    }
}

type RunResult<T> = std::result::Result<T, RunError>;

/// The context and remaining budget of one run.
struct RunContext<'a> {
    txn: &'a dyn Transaction,
    cluster: &'a dyn Cluster,
    arguments: Arguments<'a>,
    rows_left: usize,
    bytes_left: usize,
    fragments: usize,
    started_at: Instant,
}

impl RunContext<'_> {
    fn consume_budget(&mut self, rows: usize, bytes: usize) -> RunResult<()> {
        let left = self.rows_left.checked_sub(rows).zip(self.bytes_left.checked_sub(bytes));
        (self.rows_left, self.bytes_left) =
            left.filter(|_| self.started_at.elapsed() < MAX_RUN_TIME).ok_or(RunError::Fallback)?;
        Ok(())
    }
}

impl SmallPlan {
    /// Compiles an optimized plan with `parameters` unbound parameters. Returns `None` if the plan needs the general
    /// path.
    pub(crate) fn try_compile(
        plan: &LogicalPlan,
        parameters: usize,
        state: &SessionState,
        cluster: &dyn Cluster,
    ) -> Option<Self> {
        if crate::pg::plan_depends_on_session(plan) || super::apply::plan_contains_apply(plan) {
            return None;
        }
        let props = state.execution_props().clone();
        let mut compiler = compile::Compiler { cluster, props: &props, parameters, subqueries: vec![] };
        let root = compiler.node(plan)?;
        Some(SmallPlan {
            subqueries: compiler.subqueries,
            root,
            props,
            runs_to_skip: 0.into(),
            last_run_micros: u32::MAX.into(),
        })
    }

    /// Returns true if the next run is likely to be short.
    pub(crate) fn is_likely_short(&self) -> bool {
        u128::from(self.last_run_micros.load(Ordering::Relaxed)) < SHORT_RUN_THRESHOLD.as_micros()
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
        if self.runs_to_skip.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |skips| skips.checked_sub(1)).is_ok() {
            return Ok(None);
        }
        let started_at = Instant::now();
        let arguments = Arguments { values, props: &self.props };
        let mut run = RunContext {
            txn,
            cluster,
            arguments,
            rows_left: MAX_RUN_ROWS,
            bytes_left: MAX_RUN_BYTES,
            fragments: 0,
            started_at,
        };
        let result = self.evaluate(&mut run).await;
        crate::metrics::record_small_plan(result.is_ok());
        match result {
            Ok(batch) => {
                self.last_run_micros
                    .store(started_at.elapsed().as_micros().try_into().unwrap_or(u32::MAX), Ordering::Relaxed);
                crate::metrics::record_statement(run.fragments);
                Ok(Some(batch))
            }
            Err(RunError::Fallback) => {
                self.last_run_micros.store(u32::MAX, Ordering::Relaxed);
                self.runs_to_skip.store(FALLBACK_BACKOFF_RUNS, Ordering::Relaxed);
                Ok(None)
            }
            Err(RunError::Failed(error)) => Err(error),
        }
    }

    async fn evaluate(&self, run: &mut RunContext<'_>) -> RunResult<RecordBatch> {
        for subquery in &self.subqueries {
            let batch = subquery.run(run, RowHints::default()).await?.batch;
            run.arguments.values.push(match (batch.num_rows(), batch.columns()) {
                (0, [column]) => ScalarValue::try_from(column.data_type())?,
                (1, [column]) => ScalarValue::try_from_array(column, 0)?,
                _ => return Err(RunError::Fallback),
            });
        }
        let rows = self.root.run(run, RowHints::default()).await?;
        run.consume_budget(0, 0).map(|()| rows.batch)
    }
}
