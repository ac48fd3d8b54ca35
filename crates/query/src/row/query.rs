//! Runs a query that neither writes nor locks, on the executor that suits its size.
//!
//! The row evaluator needs no planning, so it tries first, within a budget. Then the batch executor takes over. That
//! may evaluate an expression for rows that SQL would not, and its decimals have only 38 digits, so the row evaluator
//! has the last word on errors in the data.
//!
//! Invariant: a query starts again only in the same snapshot, and before it has returned a row or had an effect.

use super::backend::TransactionBackend;
use super::batch::{self, Parts};
use super::context::RunContext;
use super::environment::StatementEnvironment;
use super::output::{self, Chunk, ChunkSink};
use super::plan::RowPlan;
use super::suitability;
use super::usage::{MAX_BUFFERED_BYTES, Usage};
use atoll_model::{Error, ErrorKind, Result, Row, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::session::BatchStream;
use atoll_sql::eval;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::sync::Arc;

/// The maximum size of a small query's result.
pub(super) const SMALL_RESULT_BYTES: usize = 4 << 20;

/// The work after which a query is no longer small.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    /// The checks for an interrupt, which the evaluator makes every 1,024 steps.
    checks: u32,
    /// The scans and lookups.
    scans: usize,
}

impl Budget {
    const LOCAL: Budget = Budget { checks: 8, scans: usize::MAX };
    /// Each scan takes a round trip, and its rows cross the network before they are filtered. The batch executor sends
    /// whole joins and filters to the site instead.
    const REMOTE: Budget = Budget { checks: 2, scans: 8 };

    /// Returns `None` if a query should go straight to the batch executor.
    pub(super) fn of(plan: &RowPlan, cx: &RunContext) -> Option<Budget> {
        if !cx.small_plans || plan.has_effects {
            None
        } else if !plan.reads_remote_site(&*cx.cluster) || suitability::reads_start_of_index(plan) {
            Some(Budget::LOCAL)
        } else {
            suitability::reads_short_ranges(plan).then_some(Budget::REMOTE)
        }
    }

    /// Returns true if a query with these estimates is expected to finish.
    pub(super) fn admits(self, steps: f64, scans: f64) -> bool {
        allows_steps(self.checks, steps) && scans <= self.scans as f64
    }
}

/// Returns true if the evaluator can take this many steps within a number of checks for an interrupt.
pub(super) fn allows_steps(checks: u32, steps: f64) -> bool {
    steps < f64::from(checks + 1) * eval::INTERRUPT_INTERVAL as f64
}

/// Runs a query row by row. Returns `None` if it exceeds the budget of a small query.
pub(super) async fn run_small(
    plan: &RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
    budget: Budget,
) -> Result<Option<Vec<Row>>> {
    let environment = StatementEnvironment::new(plan, cx).with_budget(budget.checks);
    let mut backend = TransactionBackend::new(plan, cx, false);
    backend.remaining_scans = Some(budget.scans);
    let mark = cx.mark_cursors(plan);
    let result = collect(plan, parameters, &mut backend, &environment, Usage::up_to(SMALL_RESULT_BYTES)).await;
    let is_over_budget = environment.is_over_budget() || backend.remaining_scans.is_none();
    let is_large = result.as_ref().is_err_and(|error| is_over_budget || error.kind() == ErrorKind::OutOfMemory);
    crate::metrics::record_small_plan(!is_large);
    if is_large {
        backend.abandon();
        plan.history.record_large();
        cx.rewind_cursors(mark.as_ref())?;
        return Ok(None);
    }
    result.map(Some)
}

/// Runs a query in batches as far as possible, and waits for its first rows.
pub(crate) async fn run_large(plan: Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<BatchStream> {
    with_parts(&plan, &cx, &parameters, |parts| first_rows(start(&plan, &cx, &parameters, parts)).boxed()).await
}

/// Runs a query of any size that neither writes nor locks, and returns all its rows.
///
/// # Errors
/// Those of the query, and 53200 if the rows do not fit in memory.
pub fn query_rows<'a>(
    plan: &'a RowPlan,
    cx: &'a RunContext,
    parameters: &'a [Datum],
) -> BoxFuture<'a, Result<Vec<Vec<Datum>>>> {
    collect_rows(plan, cx, parameters).boxed()
}

async fn collect_rows(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<Vec<Vec<Datum>>> {
    if plan.writes() {
        return Err(Error::unsupported("data-modifying statements in WITH are not supported here"));
    }
    let past = cx.at_system_times(plan, parameters).await?;
    let cx = past.as_ref().unwrap_or(cx);
    if cx.partials.is_some() {
        // The fragments are read one after another, but their snapshots must be taken together.
        for table in plan.dependencies().iter().flatten().filter_map(|id| plan.catalog.tables().get(id)) {
            for position in 0..table.fragments.len() {
                cx.txn.site_for_read(&FragmentRef { table: table.clone(), position });
            }
        }
    }
    let run = |parts| all_rows(plan, cx, parameters, parts).boxed();
    if plan.may_be_large && cx.allows_batches {
        with_parts(plan, cx, parameters, run).await
    } else {
        run(Parts::default()).await
    }
}

async fn all_rows(plan: &RowPlan, cx: &RunContext, parameters: &[Datum], parts: Parts) -> Result<Vec<Vec<Datum>>> {
    let environment = StatementEnvironment::new(plan, cx);
    let mut backend = TransactionBackend::new(plan, cx, false);
    backend.set_parts(parts);
    let mut execution = eval::Execution::new(&plan.algebra, parameters, &mut backend, &environment)?;
    // The rows fill a table, so they may exceed the size of an ordinary result.
    let limit = cx.engine.memory_limit().saturating_mul(2).max(MAX_BUFFERED_BYTES);
    let mut rows = Vec::new();
    let mut usage = Usage::up_to(limit);
    while let Some(row) = execution.next_row().await? {
        usage.add_bytes(row.iter().map(Datum::memory_size).sum())?;
        rows.push(row);
    }
    Ok(rows)
}

/// Calls `run` with the parts of a query, and once more without parts if that may avoid its error.
async fn with_parts<'a, T>(
    plan: &RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
    run: impl Fn(Parts) -> BoxFuture<'a, Result<T>>,
) -> Result<T> {
    let mark = cx.mark_cursors(plan);
    let (result, has_parts) = match Parts::prepare(plan, cx, parameters).await {
        Ok(parts) if plan.has_effects => return run(parts).await,
        Ok(parts) if parts.is_empty() => (run(parts).await, false),
        Ok(parts) => (run(parts).await, true),
        Err(error) => (Err(error), true),
    };
    match result {
        Err(error) if has_parts && batch::may_be_own_limit(plan, &error) => {
            cx.rewind_cursors(mark.as_ref())?;
            run(Parts::default()).await.map_err(|second| batch::better_error(error, second))
        }
        result => result,
    }
}

pub(super) fn start(plan: &Arc<RowPlan>, cx: &RunContext, parameters: &[Datum], mut parts: Parts) -> BatchStream {
    parts.start_result(plan, cx).unwrap_or_else(|| {
        output::batches(&plan.columns, chunks(plan.clone(), cx.clone(), parameters.to_vec(), Mode::Large(parts)))
    })
}

/// Reads ahead, so that a short result has its error before any row.
async fn first_rows(mut batches: BatchStream) -> Result<BatchStream> {
    let mut first = Vec::new();
    let mut rows = 0;
    let mut bytes = 0;
    while !output::is_full(rows, bytes) {
        let Some(batch) = batches.try_next().await? else { return Ok(stream::iter(first).boxed()) };
        (rows, bytes) = (rows + batch.num_rows(), bytes + batch.get_array_memory_size());
        first.push(Ok(batch));
    }
    Ok(stream::iter(first).chain(batches).boxed())
}

/// What the row evaluator runs a query as.
pub(super) enum Mode {
    Statement,
    Cursor,
    Large(Parts),
}

pub(super) fn chunks(plan: Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>, mode: Mode) -> output::Chunks {
    output::generate(move |sink: ChunkSink| {
        async move {
            let environment = StatementEnvironment::new(&plan, &cx);
            let mut backend = TransactionBackend::new(&plan, &cx, matches!(mode, Mode::Cursor));
            if let Mode::Large(parts) = mode {
                backend.set_parts(parts);
            }
            let mut execution = eval::Execution::new(&plan.algebra, &parameters, &mut backend, &environment)?;
            let mut rows = Vec::new();
            let mut bytes = 0;
            while let Some(row) = execution.next_row().await? {
                let row = output::row(&plan, &row, cx.result_settings(&environment.settings))?;
                bytes += row.iter().map(Value::size).sum::<usize>();
                rows.push(row);
                if output::is_full(rows.len(), bytes) {
                    sink.send(Chunk { rows: std::mem::take(&mut rows), is_last: false }).await;
                    bytes = 0;
                }
            }
            Ok(Chunk { rows, is_last: true })
        }
        .boxed()
    })
}

async fn collect(
    plan: &RowPlan,
    parameters: &[Datum],
    backend: &mut TransactionBackend<'_>,
    environment: &StatementEnvironment,
    mut usage: Usage,
) -> Result<Vec<Row>> {
    let mut execution = eval::Execution::new(&plan.algebra, parameters, backend, environment)?;
    let mut rows = Vec::new();
    while execution.advance().await? {
        let row = output::row(plan, execution.values(), &environment.settings)?;
        usage.add(&row)?;
        rows.push(row);
    }
    Ok(rows)
}
