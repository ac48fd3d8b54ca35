//! Runs a query that neither writes nor locks.
//!
//! The batch executor may evaluate an expression for rows that SQL would not, and its decimals have only 38 digits, so
//! the row evaluator has the last word on errors in the data.
//!
//! Invariant: a query starts again only in the same snapshot, and before it has returned a row or had an effect.

use super::backend::TransactionBackend;
use super::batch::{self, Parts};
use super::overrun::{self, Watch};
use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::buffers::usage::load_rows;
use crate::row::output::{self, Chunk, ChunkSink};
use crate::row::route_kind::{RouteKind, RouteSet};
use crate::row::routing::route::{self, Operators, Purpose};
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row_spool::RowSpool;
use atoll_model::{Error, Result, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::session::BatchStream;
use atoll_sql::eval;
use atoll_sql::types::Datum;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Runs a query that may be large, and waits for its first rows.
pub(crate) async fn run_large(
    plan: Arc<RowPlan>,
    route: Operators,
    cx: RunContext,
    parameters: Vec<Datum>,
) -> Result<BatchStream> {
    let run = |program, parts| first_rows(start(&plan, program, &cx, &parameters, parts)).boxed();
    with_parts(&plan, route, &cx, &parameters, run).await
}

/// Runs a query of any size that neither writes nor locks, and returns all its rows.
///
/// # Errors
/// Those of the query, and 53200 if the rows do not fit in memory.
pub fn query_rows<'a>(
    plan: AuthorizedPlan<'a>,
    cx: &'a RunContext,
    parameters: &'a [Datum],
) -> BoxFuture<'a, Result<Vec<Vec<Datum>>>> {
    collect_rows(plan.as_arc(), cx, parameters).map(|rows| load_rows(rows?)).boxed()
}

async fn collect_rows(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<RowSpool> {
    let (route, past) = begin_command(plan, cx, parameters).await?;
    collect(plan, route, past.as_ref().unwrap_or(cx), parameters).await
}

/// Chooses the route of a command's query. Also returns the context for a query that reads at a past time.
pub(crate) async fn begin_command(
    plan: &RowPlan,
    cx: &RunContext,
    parameters: &[Datum],
) -> Result<(Operators, Option<RunContext>)> {
    if plan.writes() {
        return Err(Error::unsupported("data-modifying statements in WITH are not supported here"));
    }
    let route = route::begin_operators(plan, cx, parameters, Purpose::Command).await?;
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
    Ok((route, past))
}

/// Runs a query, and returns as many rows as its purpose needs.
pub(crate) fn collect<'a>(
    plan: &'a RowPlan,
    route: Operators,
    cx: &'a RunContext,
    parameters: &'a [Datum],
) -> BoxFuture<'a, Result<RowSpool>> {
    let max_rows = route.purpose.max_rows();
    let run = move |program, parts| read_rows(plan, program, cx, parameters, parts, max_rows).boxed();
    with_parts(plan, route, cx, parameters, run).boxed()
}

pub(crate) async fn read_rows(
    plan: &RowPlan,
    program: Arc<Program>,
    cx: &RunContext,
    parameters: &[Datum],
    parts: Parts,
    max_rows: Option<usize>,
) -> Result<RowSpool> {
    let environment = StatementEnvironment::new(plan, cx);
    let mut backend = TransactionBackend::new(plan, cx, false);
    backend.set_parts(parts);
    backend.watch = Watch::new(plan, &program, parameters, None);
    let mut execution = eval::Execution::new(&program.algebra, parameters, &mut backend, &environment)?;
    let mut rows = RowSpool::default();
    while max_rows.is_none_or(|max_rows| rows.len() < max_rows)
        && let Some(row) = execution.next_row().await?
    {
        rows.push(row, cx)?;
    }
    Ok(rows)
}

/// Calls `run` with the parts of a route's program, and with another program if that is far cheaper or may avoid its
/// error.
pub(crate) async fn with_parts<'a, T>(
    plan: &RowPlan,
    mut route: Operators,
    cx: &RunContext,
    parameters: &[Datum],
    run: impl Fn(Arc<Program>, Parts) -> BoxFuture<'a, Result<T>>,
) -> Result<T> {
    if !route.program.uses_batches {
        match run(route.program.clone(), Parts::default()).await {
            Err(error) if overrun::is_overrun(&error) => {}
            result => return result,
        }
        route = route.again(plan, cx, parameters, RouteSet::of(RouteKind::Rows));
    }
    let program = route.program.clone();
    let mark = cx.mark_cursors(plan);
    let prepared = Parts::prepare(plan, &program, cx, parameters).await;
    let result = match prepared {
        Ok(parts) if plan.has_effects || parts.is_empty() => return run(program, parts).await,
        Ok(parts) => run(program, parts).await,
        Err(error) => Err(error),
    };
    match result {
        Err(error) if batch::may_be_own_limit(plan, &error) => {
            cx.rewind_cursors(mark.as_ref())?;
            let program = route.again(plan, cx, parameters, RouteSet::of(RouteKind::Batches)).program;
            run(program, Parts::default()).await.map_err(|second| batch::better_error(error, second))
        }
        result => result,
    }
}

pub(crate) fn start(
    plan: &Arc<RowPlan>,
    program: Arc<Program>,
    cx: &RunContext,
    parameters: &[Datum],
    mut parts: Parts,
) -> BatchStream {
    parts.start_result(plan, &program, cx).unwrap_or_else(|| {
        let chunks = chunks(plan.clone(), program, cx.clone(), parameters.to_vec(), Mode::Large(parts));
        output::batches(&plan.columns, chunks)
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
pub(crate) enum Mode {
    Statement,
    Cursor,
    /// A statement that may be large, and therefore takes its memory from the pool.
    Large(Parts),
}

pub(crate) fn chunks(
    plan: Arc<RowPlan>,
    program: Arc<Program>,
    cx: RunContext,
    parameters: Vec<Datum>,
    mode: Mode,
) -> output::Chunks {
    output::generate(move |sink: ChunkSink| {
        async move {
            let environment = StatementEnvironment::new(&plan, &cx);
            let has_returned_rows = AtomicBool::new(false);
            let mut backend = TransactionBackend::new(&plan, &cx, matches!(mode, Mode::Cursor));
            if let Mode::Large(parts) = mode {
                backend.set_parts(parts);
                backend.watch = Watch::new(&plan, &program, &parameters, Some(&has_returned_rows));
            }
            let mut execution = eval::Execution::new(&program.algebra, &parameters, &mut backend, &environment)?;
            let mut rows = Vec::new();
            let mut bytes = 0;
            while execution.advance().await? {
                let row =
                    output::row(&plan, &*cx.session, execution.values(), cx.result_settings(&environment.settings))?;
                bytes += row.iter().map(Value::size).sum::<usize>();
                rows.push(row);
                if output::is_full(rows.len(), bytes) {
                    has_returned_rows.store(true, Ordering::Relaxed);
                    sink.send(Chunk { rows: std::mem::take(&mut rows), is_last: false }).await;
                    bytes = 0;
                }
            }
            Ok(Chunk { rows, is_last: true })
        }
        .boxed()
    })
}
