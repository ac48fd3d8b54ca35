//! The row executor: binds a statement with `atoll_sql`, and evaluates it row by row in a transaction. The batch
//! executor computes the parts that read many rows.
//!
//! Invariants:
//! - A statement's scans never see its changes. These are buffered until it has read all its input, unless it only
//!   inserts into a table that it does not read.
//! - In READ COMMITTED, a statement whose target row has changed since its snapshot runs again on a newer one. It keeps
//!   its locks, and has written nothing by then.

mod backend;
mod batch;
mod bulk;
mod changes;
mod conflicts;
mod constant;
mod constraints;
mod environment;
mod explain;
mod history;
mod identities;
mod lookup;
mod output;
mod plan;
mod point;
mod query;
mod rounding;
mod scan;
mod sources;
mod stored_table;
mod suitability;
mod virtual_tables;

pub use bulk::BulkInsert;
pub use constant::evaluate_constant;
pub use explain::explain;
pub use plan::{BindOptions, RowPlan};
pub use point::{PointContext, run_point};
pub use query::query_rows;

use crate::access::SessionAccess;
use crate::broker::ExternalServices;
use crate::read::{Engine, Interrupt, PartialAggregateCache};
use crate::system::functions::CallContext;
use atoll_model::{Error, ErrorKind, Result, Row, Value};
use atoll_ports::cluster::{Cluster, TableLock, Transaction};
use atoll_ports::session::{BatchStream, Execution};
use atoll_sql::algebra::{Command, Relation};
use atoll_sql::eval;
use atoll_sql::types::{Datum, Settings};
use backend::TransactionBackend;
use batch::Parts;
use datafusion::arrow::datatypes::Schema;
use datafusion::common::runtime::SpawnedTask;
use environment::StatementEnvironment;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use output::Chunk;
use plan::WriteTiming;
use query::{Mode, chunks, run_large};
use std::sync::Arc;
use std::time::Instant;
use tokio::runtime::Handle;

/// Maximum number of times that a statement starts again. Each attempt keeps its locks, so the limit is reached only
/// if further rows keep starting to match.
const MAX_ATTEMPTS: u32 = 100;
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
    /// The rows of [`BindOptions::input`], with their values in stored form.
    pub input: Option<Arc<[Row]>>,
    /// The threads to which a query moves if it has started on a connection's thread and proves large.
    pub workers: Option<Handle>,
    /// The cache with which [`query_rows`] aggregates only the fragments that have changed.
    pub partials: Option<Arc<PartialAggregateCache>>,
}

impl RunContext {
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
    if plan.is_point() {
        let transaction_start = cx.session.transaction_start();
        return run_point(plan, PointContext { txn: &*cx.txn, cluster: &*cx.cluster, transaction_start }, &parameters)
            .await;
    }
    if plan.may_be_large && cx.allows_batches && !plan.writes() {
        return run_query(plan, cx, parameters).await;
    }
    let started_at = Instant::now();
    let result = run_in_evaluator(plan, cx, parameters).await;
    if !plan.may_be_large {
        plan.history.record_duration(started_at.elapsed());
    }
    result
}

async fn run_in_evaluator(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
    let (columns, tag) = (plan.columns.clone(), tag(plan.algebra.command));
    if plan.writes_or_locks() {
        let Outcome { count, rows } = run_to_completion(plan, &cx, &parameters).await?;
        return Ok(match plan.algebra.output {
            Some(_) => Execution::Rows { columns, rows, tag },
            None => Execution::Done { tag, rows: Some(count) },
        });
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
    let (started_at, is_inline) = (Instant::now(), plan.is_likely_short());
    let (columns, tag) = (plan.columns.clone(), tag(Command::Select));
    // A remote site gets one statement from the batch executor, instead of one for each lookup.
    let may_be_small = cx.small_plans && !plan.has_effects && !plan.reads_remote_site(&*cx.cluster);
    if may_be_small
        && plan.history.begin_run()
        && let Some(rows) = query::run_small(plan, &cx, &parameters).await?
    {
        plan.history.record_duration(started_at.elapsed());
        return Ok(Execution::Rows { columns, rows, tag });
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

/// Starts a query for a cursor. A row is locked only when it is fetched.
///
/// # Errors
/// 0A000 if the query changes a table, and those of the query.
pub async fn open_cursor(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<BatchStream> {
    if plan.writes() {
        return Err(Error::unsupported("DECLARE CURSOR must not contain data-modifying statements in WITH"));
    }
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
    let Outcome { rows, .. } = run_to_completion(&plan, &cx, &parameters).await?;
    Ok(output::batches(&plan.columns, stream::iter([Ok(Chunk { rows, is_last: true })]).boxed()))
}

fn tag(command: Command) -> &'static str {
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

/// The result of a statement that writes or locks.
struct Outcome {
    /// The number of affected rows.
    count: u64,
    /// The rows that the statement returns.
    rows: Vec<Row>,
}

/// Runs a statement that writes or locks.
async fn run_to_completion(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<Outcome> {
    for table in &plan.targets {
        cx.txn.lock_table(table, TableLock::Write).await?;
    }
    let environment = StatementEnvironment::new(plan, cx);
    // The batch executor would not keep the order of the rows.
    let may_use_batches = plan.may_be_large && cx.allows_batches && plan.write_timing != WriteTiming::AfterEachRow;
    let (mut batch_error, mut sorts_groups) = (None, false);
    for _ in 0..MAX_ATTEMPTS {
        let mut backend = TransactionBackend::new(plan, cx, false);
        let uses_batches = may_use_batches && batch_error.is_none();
        let attempt = async {
            if uses_batches {
                backend.set_parts(Box::pin(Parts::plan_with(plan, cx, parameters, sorts_groups)).await?);
            }
            if !plan.returns_rows() {
                let count = count_rows(plan, parameters, &mut backend, &environment).await?;
                return Ok(Outcome { count, rows: Vec::new() });
            }
            let rows = collect(plan, parameters, &mut backend, &environment, Usage::default()).await;
            rows.map(|rows| Outcome { count: rows.len() as u64, rows })
        };
        let result = match attempt.await {
            Ok(outcome) => backend.finish().await.map(|()| outcome),
            Err(error) if backend.has_flushed || !uses_batches || plan.has_effects => Err(error),
            Err(error) if error.kind() == ErrorKind::OutOfMemory && !sorts_groups && has_aggregate(plan) => {
                sorts_groups = true;
                continue;
            }
            Err(error) if batch::may_be_own_limit(&error) => {
                batch_error = Some(error);
                continue;
            }
            Err(error) => Err(error),
        };
        if backend.has_flushed {
            return result.map_err(after_effects);
        }
        if !backend.has_stale_snapshot {
            return result
                .map_err(|error| batch_error.into_iter().fold(error, |second, first| better_error(first, second)));
        }
        cx.txn.begin_statement().await?;
    }
    Err(Error::new(ErrorKind::SerializationFailure, "could not serialize access due to repeated concurrent updates")
        .hint("Retry the statement."))
}

fn has_aggregate(plan: &RowPlan) -> bool {
    plan.algebra.root.operators().iter().any(|operator| matches!(operator, Relation::Aggregate(..)))
}

/// Removes the mark that would let the session run the statement again.
fn after_effects(error: Error) -> Error {
    if !error.is_before_any_effect() {
        return error;
    }
    let unmarked = Error::new(error.kind(), error.message().to_owned());
    let unmarked = error.detail_text().into_iter().fold(unmarked, Error::detail);
    error.hint_text().into_iter().fold(unmarked, Error::hint)
}

async fn count_rows(
    plan: &RowPlan,
    parameters: &[Datum],
    backend: &mut TransactionBackend<'_>,
    environment: &StatementEnvironment,
) -> Result<u64> {
    let (mut execution, mut count) = (eval::Execution::new(&plan.algebra, parameters, backend, environment)?, 0);
    while execution.advance().await? {
        count += 1;
    }
    Ok(count)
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

/// The size of the rows in a buffer.
struct Usage {
    bytes: usize,
    limit: usize,
}

impl Default for Usage {
    fn default() -> Self {
        Usage::up_to(MAX_BUFFERED_BYTES)
    }
}

impl Usage {
    fn up_to(limit: usize) -> Self {
        Usage { bytes: 0, limit }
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
        Ok(())
    }
}
