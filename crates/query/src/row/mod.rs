//! The row executor: binds a statement with `atoll_sql`, and evaluates it row by row in a transaction. The batch
//! executor computes the parts that read many rows.
//!
//! Invariants:
//! - A statement's changes are buffered until it has read all its input, so its scans never see them.
//! - In READ COMMITTED, a statement whose target row has changed since its snapshot runs again on a newer one. It keeps
//!   its locks, and has written nothing by then.

mod backend;
mod batch;
mod changes;
mod environment;
mod explain;
mod functions;
mod history;
mod output;
mod plan;
mod query;

mod scan;
mod schema;
mod suitability;

pub(crate) use explain::explain;
pub(crate) use plan::{Rejection, RowPlan};
pub(crate) use query::{run_large, run_small};
pub(crate) use schema::Definitions;

use crate::pg::SessionAccess;
use crate::read::{Engine, Interrupt};
use atoll_model::{Error, ErrorKind, Result, Row, Value};
use atoll_ports::cluster::{Cluster, TableLock, Transaction};
use atoll_ports::session::{BatchStream, Execution};
use atoll_sql::algebra::Command;
use atoll_sql::eval;
use atoll_sql::types::Datum;
use backend::TransactionBackend;
use batch::Parts;
use datafusion::arrow::datatypes::Schema;
use environment::StatementEnvironment;
use futures::{StreamExt, TryStreamExt, stream};
use output::Chunk;
use query::{Mode, chunks};
use std::sync::Arc;

/// Maximum number of times that a statement starts again. Each attempt keeps its locks, so the limit is reached only
/// if further rows keep starting to match.
const MAX_ATTEMPTS: u32 = 100;
/// Maximum size of the changes, or of the result, that a statement holds in memory.
const MAX_BUFFERED_BYTES: usize = 1 << 30;

/// What a statement runs in.
#[derive(Clone)]
pub(crate) struct RunContext {
    pub(crate) engine: Arc<Engine>,
    pub(crate) txn: Arc<dyn Transaction>,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) session: Arc<dyn SessionAccess>,
    pub(crate) interrupt: Interrupt,
    /// The start of the statement, in microseconds since the Unix epoch.
    pub(crate) started_at: i64,
    /// False if the session has turned the batch executor off.
    pub(crate) allows_batches: bool,
}

/// Runs a statement. A large result of a query without locks is returned as a stream.
///
/// # Errors
/// Any error from evaluation, locking, constraint checks or writing.
pub(crate) async fn run(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
    let (columns, tag) = (plan.columns.clone(), tag(plan.algebra.command));
    if plan.writes_or_locks() {
        let rows = run_to_completion(plan, &cx, &parameters).await?;
        return Ok(match plan.algebra.output {
            Some(_) => Execution::Rows { columns, rows, tag },
            None => Execution::Done { tag, rows: Some(rows.len() as u64) },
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

/// Starts a query for a cursor. A row is locked only when it is fetched.
pub(crate) fn open_cursor(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> BatchStream {
    output::batches(&plan.columns, chunks(plan.clone(), cx, parameters, Mode::Cursor))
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
pub(crate) fn better_error(first: Error, second: Error) -> Error {
    if second.kind().sqlstate().starts_with("25") || second.kind() == ErrorKind::OutOfMemory { first } else { second }
}

/// Runs a statement that writes or locks, and returns one row for each affected row.
async fn run_to_completion(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<Vec<Row>> {
    for table in &plan.targets {
        cx.txn.lock_table(table, TableLock::Write).await?;
    }
    let environment = StatementEnvironment::new(plan, cx);
    let mut batch_error = None;
    for _ in 0..MAX_ATTEMPTS {
        let mut backend = TransactionBackend::new(plan, cx, false);
        let uses_batches = plan.may_be_large && cx.allows_batches && batch_error.is_none();
        let attempt = async {
            if uses_batches {
                backend.set_parts(Box::pin(Parts::plan(plan, cx, parameters)).await?);
            }
            collect(plan, parameters, &mut backend, &environment, Usage::default()).await
        };
        let result = match attempt.await {
            Ok(rows) => backend.finish().await.map(|()| rows),
            Err(error) if uses_batches && !plan.has_effects && batch::may_be_own_limit(&error) => {
                batch_error = Some(error);
                continue;
            }
            Err(error) => Err(error),
        };
        if !backend.has_stale_snapshot {
            return result
                .map_err(|error| batch_error.into_iter().fold(error, |second, first| better_error(first, second)));
        }
        cx.txn.begin_statement().await?;
    }
    Err(Error::new(ErrorKind::SerializationFailure, "could not serialize access due to repeated concurrent updates")
        .hint("Retry the statement."))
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
    while let Some(row) = execution.next_row().await? {
        let row = output::row(plan, &row, &environment.settings)?;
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
        self.bytes += size_of::<Row>() + row.into_iter().map(Value::size).sum::<usize>();
        if self.bytes > self.limit {
            let message = format!("the rows of the statement exceed the limit of {} MiB", self.limit >> 20);
            return Err(Error::new(ErrorKind::OutOfMemory, message).hint("Split the work into several statements."));
        }
        Ok(())
    }
}
