//! The row executor: binds and plans a statement with `atoll_sql`, and evaluates it row by row in a transaction. The
//! batch executor computes the parts that the planner has chosen for it.
//!
//! A statement is `bound`, gets its route in `routing`, and runs as a `point` plan or in `execution`. The other folders
//! serve these steps.
//!
//! The entry points return boxed futures. The body of an `async fn` is compiled in each crate that awaits it, so
//! `session` would otherwise have its own copy of both executors.
//!
//! Invariants:
//! - A statement's scans never see its changes. These are buffered or spilled until it has read all its input, unless
//!   it only inserts into a table that it does not read.
//! - In READ COMMITTED, a statement whose target row has changed since its snapshot runs again on a newer one. It keeps
//!   its locks, unless the writes of its routines must be undone.

mod authorized;
mod bound;
mod buffers;
mod constant;
mod describe;
mod execution;
mod explain;
mod loading;
mod nested;
mod output;
mod point;
mod reads;
mod restarts;
mod rewrites;
mod route_kind;
mod routing;
mod row_filter;
mod scalar;
mod scan;
mod state;
mod tables;
mod triggers;
pub mod undo;

pub use crate::access::{TransitionTable, TriggerCall};
pub use crate::metrics::{record_relayed, record_shipped};
pub use crate::row_spool::{Datums, RowSpool, ValueSpool};
pub use authorized::{AuthorizedPlan, CurrentRole, Principal, authorize};
pub use bound::literals::LiteralSettings;
pub use bound::load_size::load_bytes;
pub use bound::plan::{BindOptions, RowPlan};
pub use bound::rules::insert_statement;
pub use bound::used_objects::UsedObject;
pub use bound::violations::{redact_violation, with_table_schema};
pub use buffers::usage::load_rows;
pub use constant::{evaluate_constant, evaluate_for_column};
pub use describe::{ClientRoutes, Explained, ExplainedCommand};
pub use execution::locking_cursor::LockingCursor;
pub use execution::query::query_rows;
pub use execution::size_check::MIN_LARGE_CHANGE_ROWS;
pub use execution::system_time::resolve_system_time;
pub use explain::explain;
pub use loading::bulk::BulkInsert;
pub use loading::index_build::IndexBuild;
pub use loading::query_result::QueryResult;
pub use loading::shadow_fill::{
    DrawnValues, FilledRows, ShadowCheck, ShadowFill, ShadowRules, ShadowSource, ShadowValue,
};
pub use loading::table_copier::TableCopier;
pub use nested::{InsertScope, NestedOptions, NestedResult, postpone_insert, run_nested};
pub use output::{client_result, tag};
pub use point::{PointContext, run_point};
pub use reads::observer::Observer;
pub use route_kind::{RouteKind, RouteSet};
pub use routing::route::{Operators, Origin, Purpose, Route, begin};
pub(crate) use row_filter::RowFilter;
pub use scalar::{ScalarEvaluator, evaluate_scalar, inline_scalar};
pub use state::context::{RunContext, cursor_spill_space};
pub use state::nesting::Nesting;
pub use state::tracking::{RowTracker, RowTrackers};
pub use tables::derivation::bind_derivation;
pub use triggers::{BUILT_IN_TRIGGER_FUNCTIONS, TriggeredCopy, fire_deferred_triggers, fire_truncate_triggers};

use arrow::datatypes::Schema;
use atoll_model::{Error, ErrorKind, Result, Row, effort};
use atoll_ports::scheduler::{Group, Work};
use atoll_ports::session::{BatchStream, Execution};
use atoll_ports::task::TaskScope;
use atoll_ports::work;
use atoll_sql::algebra::Command;
use atoll_sql::planner::Executors;
use atoll_sql::types::Datum;
use bound::history;
use execution::attempts;
use execution::batch::Parts;
use execution::overrun;
use execution::progress::{QueryProgress, count, count_stream};
use execution::query::{Mode, chunks, run_large};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use output::{Chunk, Outcome};
use routing::route;
use std::pin::pin;
use std::sync::Arc;

/// Chooses a statement's route on this node, and follows it. A large result of a query without locks is returned as a
/// stream.
///
/// # Errors
/// Any error from evaluation, locking, constraint checks or writing.
pub fn run(plan: AuthorizedPlan<'_>, cx: RunContext, parameters: Vec<Datum>) -> BoxFuture<'_, Result<Execution>> {
    Box::pin(async move {
        let mut declined = RouteSet::default();
        loop {
            let route = begin(plan, &mut route::local(&cx), &parameters, Purpose::Statement, declined).await?;
            match route {
                Route::Point(kind) => match run_point(plan, kind, PointContext::of(&cx), &parameters).await? {
                    Some(execution) => {
                        if let Some(observer) = cx.observer_of(&plan) {
                            observer.record_point(kind);
                        }
                        return Ok(execution);
                    }
                    None => declined = declined.with(kind),
                },
                Route::Operators(route) => return follow(plan.as_arc(), route, cx, parameters).await,
            }
        }
    })
}

/// Like [`run`], for a statement that has begun with [`Route::Operators`].
///
/// # Errors
/// As for [`run`].
pub fn run_operators(
    plan: AuthorizedPlan<'_>,
    route: Operators,
    cx: RunContext,
    parameters: Vec<Datum>,
) -> BoxFuture<'_, Result<Execution>> {
    follow(plan.as_arc(), route, cx, parameters).boxed()
}

async fn follow(plan: &Arc<RowPlan>, route: Operators, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
    let cx = cx.at_system_times(plan, &parameters).await?.unwrap_or(cx);
    if !plan.writes_or_locks() {
        if let Some(progress) = QueryProgress::start(plan, &route.program, &cx) {
            return progress.count_execution(run_query(plan, route, cx, parameters).boxed()).await;
        }
        return run_query(plan, route, cx, parameters).await;
    }
    let (result, steps) = history::measure(pin!(attempts::run(plan, route, &cx, &parameters))).await;
    plan.history.record_steps(steps);
    let Outcome { count: row_count, rows } = result?;
    let tag = tag(plan.algebra.command);
    if plan.algebra.output.is_none() {
        return Ok(Execution::Done { tag, rows: Some(row_count) });
    }
    let columns = plan.columns.clone();
    Ok(match rows.try_into_vec() {
        Ok(rows) => {
            let settings = cx.result_settings(&plan.settings);
            let rows = rows.into_iter().map(|row| output::row(plan, &*cx.session, &row, settings));
            Execution::Rows { columns, rows: rows.collect::<Result<Vec<Row>>>()?, tag }
        }
        Err(rows) => {
            Execution::Batches { columns, schema: Arc::new(Schema::empty()), stream: spooled(plan, &cx, rows), tag }
        }
    })
}

/// Runs a query that neither writes nor locks.
async fn run_query(plan: &Arc<RowPlan>, route: Operators, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
    let is_inline = plan.is_likely_short();
    if route.program.uses_batches || route.executors == Executors::Batches {
        plan.history.record_steps(u64::MAX);
        return run_in_batches(plan, route, cx, parameters, is_inline).await;
    }
    let may_be_large = route.executors == Executors::Cheapest;
    let mode = if may_be_large { Mode::Large(Parts::default()) } else { Mode::Statement };
    let for_restart = may_be_large.then(|| (cx.clone(), parameters.clone()));
    let mut chunks = chunks(plan.clone(), route.program.clone(), cx, parameters, mode);
    let (first, steps) = history::measure(pin!(chunks.try_next())).await;
    plan.history.record_steps(steps);
    if let Some((cx, parameters)) = for_restart {
        let is_overrun = first.as_ref().is_err_and(overrun::is_overrun);
        crate::metrics::record_small_plan(!is_overrun && route.program.check_estimate(steps));
        if is_overrun {
            let substitute = route.again(plan, &cx, &parameters, RouteSet::of(RouteKind::Rows));
            if let Some(progress) = QueryProgress::start(plan, &substitute.program, &cx) {
                return progress
                    .count_execution(run_in_batches(plan, substitute, cx, parameters, is_inline).boxed())
                    .await;
            }
            return run_in_batches(plan, substitute, cx, parameters, is_inline).await;
        }
    }
    let columns = plan.columns.clone();
    match first?.unwrap_or_default() {
        Chunk { rows, is_last: true } => Ok(Execution::Rows { columns, rows, tag: tag(Command::Select) }),
        first => {
            // The rest of the result can take any time.
            plan.history.record_steps(u64::MAX);
            let stream = output::batches(&columns, stream::iter([Ok(first)]).chain(chunks).boxed());
            Ok(streamed(plan, stream))
        }
    }
}

/// Runs a query with parts. If it `is_inline`, it has started on a thread that it shares with other connections.
async fn run_in_batches(
    plan: &Arc<RowPlan>,
    route: Operators,
    cx: RunContext,
    parameters: Vec<Datum>,
    is_inline: bool,
) -> Result<Execution> {
    let workers = cx.workers.clone().filter(|_| is_inline);
    let query = run_large(plan.clone(), route, cx, parameters).boxed();
    let stream = match workers {
        None => query.await?,
        Some(workers) => {
            // A connection's thread hands the statement over at this point, so that it has its session's share.
            effort::add_steps(effort::MAX_INLINE);
            tokio::task::yield_now().await;
            let statement = Work::current().unwrap_or_else(|| Work::anonymous(Group::REMOTE));
            let task = TaskScope::on(workers).spawn_unboxed(statement.run(work::fork(query).boxed())).abort_on_drop();
            task.await.map_err(|error| {
                error.resume_panic();
                Error::new(ErrorKind::AdminShutdown, "server is shutting down")
            })??
        }
    };
    Ok(streamed(plan, stream))
}

fn streamed(plan: &RowPlan, stream: BatchStream) -> Execution {
    let columns = plan.columns.clone();
    Execution::Batches { columns, schema: Arc::new(Schema::empty()), stream, tag: tag(Command::Select) }
}

/// Starts a query for a cursor. See [`LockingCursor`] for one that locks its rows as they are fetched.
/// `reads_all` is true if the caller is known to need every row.
///
/// # Errors
/// 0A000 if the query changes a table, and those of the query.
pub fn open_cursor(
    plan: AuthorizedPlan<'_>,
    cx: RunContext,
    parameters: Vec<Datum>,
    reads_all: bool,
) -> BoxFuture<'_, Result<BatchStream>> {
    let plan = plan.as_arc();
    Box::pin(async move {
        if plan.writes() {
            return Err(Error::unsupported("DECLARE CURSOR must not contain data-modifying statements in WITH"));
        }
        let purpose = if reads_all { Purpose::Command } else { Purpose::Cursor };
        let route = route::begin_operators(plan, &cx, &parameters, purpose).await?;
        let cx = cx.at_system_times(plan, &parameters).await?.unwrap_or(cx);
        let progress = QueryProgress::start(plan, &route.program, &cx);
        let batches = if route.executors == Executors::Rows {
            output::batches(&plan.columns, chunks(plan.clone(), route.program, cx, parameters, Mode::Cursor))
        } else {
            count(progress.as_deref(), pin!(run_large(plan.clone(), route, cx, parameters))).await?
        };
        Ok(count_stream(progress, batches))
    })
}

/// Runs a statement that returns rows, and returns them as batches.
///
/// # Errors
/// As for [`run`].
pub fn run_to_batches(
    plan: AuthorizedPlan<'_>,
    cx: RunContext,
    parameters: Vec<Datum>,
) -> BoxFuture<'_, Result<BatchStream>> {
    Box::pin(async move {
        if !plan.writes_or_locks() {
            return open_cursor(plan, cx, parameters, true).await;
        }
        let route = route::begin_operators(&plan, &cx, &parameters, Purpose::Command).await?;
        let cx = cx.at_system_times(&plan, &parameters).await?.unwrap_or(cx);
        let outcome = attempts::run(plan.as_arc(), route, &cx, &parameters).await?;
        Ok(spooled(plan.as_arc(), &cx, outcome.rows))
    })
}

/// Returns the rows of a statement that has run to its end.
fn spooled(plan: &Arc<RowPlan>, cx: &RunContext, rows: RowSpool) -> BatchStream {
    let settings = cx.result_settings(&plan.settings).clone();
    output::batches(&plan.columns, output::spooled(plan.clone(), cx.session.clone(), rows, settings))
}
