//! The row executor: binds a statement with `atoll_sql`, and evaluates it row by row in a transaction. The batch
//! executor computes the parts that read many rows.
//!
//! Invariants:
//! - A statement's scans never see its changes. These are buffered until it has read all its input, unless it only
//!   inserts into a table that it does not read.
//! - In READ COMMITTED, a statement whose target row has changed since its snapshot runs again on a newer one. It keeps
//!   its locks, unless the writes of its routines must be undone.

mod access_plan;
mod admission;
mod attempts;
mod backend;
mod batch;
mod block_range;
mod bulk;
mod changes;
mod computed;
mod conflicts;
mod constant;
mod constraints;
mod describe;
mod environment;
mod explain;
mod full_scan;
mod history;
mod identities;
mod index_build;
mod large_scans;
mod load_size;
mod locking_cursor;
mod lookup;
mod mixed_order;
mod nested;
mod observer;
mod outline;
mod output;
mod plan;
mod point;
mod query;
mod recheck;
mod recursions;
mod repeated_scans;
mod rounding;
mod row_source;
mod scalar;
mod scan;
mod shipping;
mod sources;
mod stored_table;
mod suitability;
mod system_time;
mod terms;
mod tracking;
mod triggers;
mod violations;
mod virtual_tables;

pub use crate::access::{TransitionTable, TriggerCall};
pub use crate::metrics::record_shipped;
pub use bulk::BulkInsert;
pub use constant::{evaluate_constant, evaluate_for_column};
pub use explain::explain;
pub use index_build::IndexBuild;
pub use load_size::load_bytes;
pub use locking_cursor::LockingCursor;
pub use nested::{NestedOptions, NestedResult, Nesting, run_nested};
pub use observer::Observer;
pub use plan::{BindOptions, RowPlan};
pub use point::{PointContext, run_point};
pub use query::query_rows;
pub use scalar::evaluate_scalar;
pub use shipping::ShippedPlans;
pub use system_time::resolve_system_time;
pub use tracking::{RowTracker, RowTrackers};
pub use triggers::{BUILT_IN_TRIGGER_FUNCTIONS, TriggeredCopy, fire_deferred_triggers, fire_truncate_triggers};
pub use violations::{redact_violation, with_table_schema};

use crate::access::SessionAccess;
use crate::broker::ExternalServices;
use crate::read::{DistributionMode, Engine, Interrupt, PartialAggregateCache};
use crate::system::functions::CallContext;
use atoll_model::memory::Reservation;
use atoll_model::{Error, ErrorKind, Result, Row, Value};
use atoll_ports::cluster::{Cluster, Transaction};
use atoll_ports::session::{BatchStream, Execution};
use atoll_sql::algebra::Command;
use atoll_sql::eval;
use atoll_sql::types::{Datum, Settings};
use backend::TransactionBackend;
use datafusion::arrow::datatypes::Schema;
use datafusion::common::runtime::SpawnedTask;
use environment::StatementEnvironment;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use output::Chunk;
use query::{Mode, chunks, run_large};
use shipping::Shipper;
use std::pin::pin;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Maximum size of the changes, or of the result, that a statement holds in memory.
const MAX_BUFFERED_BYTES: usize = 1 << 30;

/// What a statement runs in.
#[derive(Clone)]
pub struct RunContext {
    /// The batch executor.
    pub engine: Arc<Engine>,
    /// The transaction.
    pub txn: Arc<dyn Transaction>,
    /// The cluster.
    pub cluster: Arc<dyn Cluster>,
    /// The session.
    pub session: Arc<dyn SessionAccess>,
    /// The session for index expressions, domain constraints and casts, if they need another role than the statement.
    pub owner_session: Option<Arc<dyn SessionAccess>>,
    /// The connections to brokers.
    pub external: ExternalServices,
    /// The cancel request and the timeout.
    pub interrupt: Interrupt,
    /// The start of the statement, in microseconds since the Unix epoch.
    pub started_at: i64,
    /// False if the session has turned the batch executor off.
    pub allows_batches: bool,
    /// False if a query that may be large goes straight to the batch executor.
    pub small_plans: bool,
    /// When the batch executor runs a query on several nodes.
    pub distribution: DistributionMode,
    /// The rows of [`BindOptions::input`], with their values in stored form.
    pub input: Option<Arc<[Row]>>,
    /// The rows of [`BindOptions::transition_tables`].
    pub transition_tables: Vec<TransitionTable>,
    /// The session's statements that wait for this one.
    pub nesting: Arc<Nesting>,
    /// The threads to which a query moves if it has started on a connection's thread and proves large.
    pub workers: Option<Handle>,
    /// The cache with which [`query_rows`] aggregates only the fragments that have changed.
    pub partials: Option<Arc<PartialAggregateCache>>,
    /// One context for each AS OF SYSTEM TIME clause. Empty until the statement starts.
    pub past: Vec<RunContext>,
    /// Present under EXPLAIN ANALYZE.
    pub observer: Option<Arc<Observer>>,
}

impl RunContext {
    /// Returns the session for a call, given its [`is_implicit`](atoll_sql::algebra::FunctionCall::is_implicit).
    fn session_for(&self, is_implicit: bool) -> &dyn SessionAccess {
        &**self.owner_session.as_ref().filter(|_| is_implicit).unwrap_or(&self.session)
    }

    fn call_context<'a>(&'a self, plan: &'a RowPlan, settings: &'a Settings) -> CallContext<'a> {
        let RowPlan { catalog, identity, definitions, .. } = plan;
        CallContext { catalog, identity, settings, session: &*self.session, relations: &**definitions }
    }
}

/// Runs a statement on the executor that suits it. A large result of a query without locks is returned as a stream.
///
/// # Errors
/// Any error from evaluation, locking, constraint checks or writing.
pub async fn run(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
    if plan.is_point() && !cx.nesting.records_writes() {
        let transaction_start = cx.session.transaction_start();
        return run_point(plan, PointContext { txn: &*cx.txn, cluster: &*cx.cluster, transaction_start }, &parameters)
            .await;
    }
    let cx = cx.at_system_times(plan, &parameters).await?.unwrap_or(cx);
    if plan.may_be_large && cx.allows_batches && !plan.writes() {
        return run_query(plan, cx, parameters).await;
    }
    let evaluation = pin!(run_in_evaluator(plan, cx, parameters));
    let (result, duration) = history::measure(evaluation, plan.summary.needs_frame()).await;
    if !plan.may_be_large {
        plan.history.record_duration(duration);
    }
    result
}

async fn run_in_evaluator(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
    let (columns, tag) = (plan.columns.clone(), tag(plan.algebra.command));
    if plan.writes_or_locks() {
        let (count, rows) = run_to_completion(plan, &cx, &parameters).await?;
        return Ok(match plan.algebra.output {
            Some(_) => Execution::Rows { columns, rows, tag },
            None => Execution::Done { tag, rows: Some(count) },
        });
    }
    if let Some(shipper) = Shipper::new(plan, &cx, &parameters)
        && let Some(rows) = Box::pin(shipper.query()).await?
    {
        return Ok(Execution::Rows { columns, rows, tag });
    }
    let mut chunks = chunks(plan.clone(), cx, parameters, Mode::Statement);
    match chunks.try_next().await?.unwrap_or_default() {
        Chunk { rows, is_last: true } => Ok(Execution::Rows { columns, rows, tag }),
        first => {
            let stream = output::batches(&columns, stream::iter([Ok(first)]).chain(chunks).boxed());
            Ok(Execution::Batches { columns, schema: Arc::new(Schema::empty()), stream, tag })
        }
    }
}

/// Runs a query of unknown size.
async fn run_query(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
    let is_inline = plan.is_likely_short();
    let (columns, tag) = (plan.columns.clone(), tag(Command::Select));
    if let Some(shipper) = Shipper::new(plan, &cx, &parameters) {
        let (result, duration) = history::measure(Box::pin(shipper.query()).as_mut(), false).await;
        if let Some(rows) = result? {
            crate::metrics::record_small_plan(true);
            plan.history.record_duration(duration);
            return Ok(Execution::Rows { columns, rows, tag });
        }
    }
    if let Some(budget) = query::Budget::of(plan, &cx)
        && plan.history.begin_run()
        && (is_inline || !full_scan::is_required(plan, &*cx.cluster, &parameters))
    {
        let attempt = pin!(query::run_small(plan, &cx, &parameters, budget));
        let (result, duration) = history::measure(attempt, plan.summary.needs_frame()).await;
        if let Some(rows) = result? {
            plan.history.record_duration(duration);
            return Ok(Execution::Rows { columns, rows, tag });
        }
    }
    let workers = cx.workers.clone().filter(|_| is_inline);
    let query = run_large(plan.clone(), cx, parameters).boxed();
    let stream = match workers {
        None => query.await?,
        // The query has started on a thread that it shares with other connections.
        Some(workers) => {
            let task = {
                let _runtime_guard = workers.enter();
                SpawnedTask::spawn(query)
            };
            task.join_unwind().await.map_err(|_| Error::new(ErrorKind::AdminShutdown, "server is shutting down"))??
        }
    };
    Ok(Execution::Batches { columns, schema: Arc::new(Schema::empty()), stream, tag })
}

/// Starts a query for a cursor. See [`LockingCursor`] for one that locks its rows as they are fetched.
///
/// # Errors
/// 0A000 if the query changes a table, and those of the query.
pub async fn open_cursor(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<BatchStream> {
    if plan.writes() {
        return Err(Error::unsupported("DECLARE CURSOR must not contain data-modifying statements in WITH"));
    }
    let cx = cx.at_system_times(plan, &parameters).await?.unwrap_or(cx);
    if plan.may_be_large && cx.allows_batches {
        return run_large(plan.clone(), cx, parameters).await;
    }
    Ok(output::batches(&plan.columns, chunks(plan.clone(), cx, parameters, Mode::Cursor)))
}

/// Runs a statement that returns rows, and returns them as batches.
///
/// # Errors
/// As for [`run`].
pub async fn run_to_batches(plan: Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<BatchStream> {
    if !plan.writes_or_locks() {
        return open_cursor(&plan, cx, parameters).await;
    }
    let cx = cx.at_system_times(&plan, &parameters).await?.unwrap_or(cx);
    let (_, rows) = run_to_completion(&plan, &cx, &parameters).await?;
    Ok(output::batches(&plan.columns, stream::iter([Ok(Chunk { rows, is_last: true })]).boxed()))
}

/// Returns the command tag that a client receives.
pub fn tag(command: Command) -> &'static str {
    match command {
        Command::Select => "SELECT",
        Command::Insert => "INSERT 0",
        Command::Update => "UPDATE",
        Command::Delete => "DELETE",
        Command::Merge => "MERGE",
    }
}

/// Chooses the error to report after a statement has failed in DataFusion and then in the row evaluator. An error at a
/// site may have aborted the transaction there, and DataFusion needs less memory.
fn better_error(first: Error, second: Error) -> Error {
    if second.kind().sqlstate().starts_with("25") || second.kind() == ErrorKind::OutOfMemory { first } else { second }
}

/// Runs a statement that writes or locks. Returns the number of affected rows, and the rows for the client.
async fn run_to_completion(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<(u64, Vec<Row>)> {
    let outcome = attempts::run(plan, cx, parameters, None).await?;
    let rows = outcome.rows.into_iter().map(|row| output::row(plan, &row, &plan.settings));
    Ok((outcome.count, rows.collect::<Result<_>>()?))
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

/// The size of the rows in a buffer, which counts against the node's budget.
#[derive(Clone)]
struct Usage {
    bytes: usize,
    limit: usize,
    memory: Reservation,
}

impl Default for Usage {
    fn default() -> Self {
        Usage::up_to(MAX_BUFFERED_BYTES)
    }
}

impl Usage {
    fn up_to(limit: usize) -> Self {
        Usage { bytes: 0, limit, memory: Reservation::default() }
    }

    fn add<'v>(&mut self, row: impl IntoIterator<Item = &'v Value>) -> Result<()> {
        self.add_bytes(row.into_iter().map(Value::size).sum())
    }

    fn add_bytes(&mut self, row_bytes: usize) -> Result<()> {
        self.bytes += size_of::<Row>() + row_bytes;
        if self.bytes > self.limit {
            let message = format!("the rows of the statement exceed the limit of {} MiB", self.limit >> 20);
            return Err(Error::new(ErrorKind::OutOfMemory, message).hint("Split the work into several statements."));
        }
        self.memory.try_resize(self.bytes)
    }
}
