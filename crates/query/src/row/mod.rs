//! The row executor: binds a statement with `atoll_sql`, and evaluates it row by row in a transaction.
//!
//! Invariants:
//! - A statement's changes are buffered until it has read all its input, so its scans never see them.
//! - In READ COMMITTED, a statement whose target row has changed since its snapshot runs again on a newer one. It keeps
//!   its locks, and has written nothing by then.

mod backend;
mod changes;
mod environment;
mod explain;
mod functions;
mod output;
mod plan;
mod row_id;
mod scan;
mod schema;
mod suitability;
mod values;

pub(crate) use explain::explain;
pub(crate) use plan::{Rejection, RowPlan};
pub(crate) use schema::Definitions;

use crate::pg::SessionAccess;
use crate::read::Interrupt;
use atoll_model::{Error, ErrorKind, Result, Row, Value};
use atoll_ports::cluster::{Cluster, TableLock, Transaction};
use atoll_ports::session::{BatchStream, Execution};
use atoll_sql::algebra::Command;
use atoll_sql::eval;
use atoll_sql::types::Datum;
use backend::TransactionBackend;
use datafusion::arrow::datatypes::Schema;
use environment::StatementEnvironment;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use output::{Chunk, ChunkSink};
use std::sync::Arc;

/// Maximum number of times that a statement starts again. Each attempt keeps its locks, so the limit is reached only
/// if further rows keep starting to match.
const MAX_ATTEMPTS: u32 = 100;
/// Maximum size of the changes, or of the result, that a statement holds in memory.
const MAX_BUFFERED_BYTES: usize = 1 << 30;

/// What a statement runs in.
pub(crate) struct RunContext {
    pub(crate) txn: Arc<dyn Transaction>,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) session: Arc<dyn SessionAccess>,
    pub(crate) interrupt: Interrupt,
}

/// Runs a statement. A large result of a query without locks is returned as a stream.
///
/// # Errors
/// Any error from evaluation, locking, constraint checks or writing.
pub(crate) async fn run(plan: &Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>) -> Result<Execution> {
    let (columns, tag) = (plan.columns.clone(), tag(plan.algebra.command));
    if plan.locks_rows && cx.txn.options().read_only {
        return Err(Error::new(ErrorKind::ReadOnlyTransaction, "cannot lock rows in a read-only transaction"));
    }
    if plan.writes_or_locks() {
        let rows = run_to_completion(plan, &cx, &parameters).await?;
        return Ok(match plan.algebra.output {
            Some(_) => Execution::Rows { columns, rows, tag },
            None => Execution::Done { tag, rows: Some(rows.len() as u64) },
        });
    }
    let mut chunks = chunks(plan.clone(), cx, parameters, false);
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
    output::batches(&plan.columns, chunks(plan.clone(), cx, parameters, true))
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

fn chunks(plan: Arc<RowPlan>, cx: RunContext, parameters: Vec<Datum>, is_cursor: bool) -> output::Chunks {
    output::generate(move |sink: ChunkSink| {
        async move {
            let environment = StatementEnvironment::new(&plan, &cx);
            let mut backend = TransactionBackend::new(&plan, &cx, is_cursor);
            let mut execution = eval::Execution::new(&plan.algebra, &parameters, &mut backend, &environment)?;
            let (mut rows, mut bytes) = (Vec::new(), 0);
            while let Some(row) = execution.next_row().await? {
                let row = output::row(&plan, &row, &environment.settings)?;
                bytes += row.iter().map(Value::size).sum::<usize>();
                rows.push(row);
                if plan.locks_rows || output::is_full(rows.len(), bytes) {
                    sink.send(Chunk { rows: std::mem::take(&mut rows), is_last: false }).await;
                    bytes = 0;
                }
            }
            Ok(Chunk { rows, is_last: true })
        }
        .boxed()
    })
}

/// Runs a statement that writes or locks, and returns one row for each affected row.
async fn run_to_completion(plan: &RowPlan, cx: &RunContext, parameters: &[Datum]) -> Result<Vec<Row>> {
    for table in &plan.targets {
        cx.txn.lock_table(table, TableLock::Write).await?;
    }
    let environment = StatementEnvironment::new(plan, cx);
    for _ in 0..MAX_ATTEMPTS {
        let mut backend = TransactionBackend::new(plan, cx, false);
        let result = match collect(plan, parameters, &mut backend, &environment).await {
            Ok(rows) => backend.finish().await.map(|()| rows),
            Err(error) => Err(error),
        };
        if !backend.has_stale_snapshot {
            return result;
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
    environment: &StatementEnvironment<'_>,
) -> Result<Vec<Row>> {
    let mut execution = eval::Execution::new(&plan.algebra, parameters, backend, environment)?;
    let (mut rows, mut usage) = (Vec::new(), Usage::default());
    while let Some(row) = execution.next_row().await? {
        let row = output::row(plan, &row, &environment.settings)?;
        usage.add(&row)?;
        rows.push(row);
    }
    Ok(rows)
}

/// The size of the rows in a buffer.
#[derive(Default)]
struct Usage(usize);

impl Usage {
    fn add<'v>(&mut self, row: impl IntoIterator<Item = &'v Value>) -> Result<()> {
        self.0 += size_of::<Row>() + row.into_iter().map(Value::size).sum::<usize>();
        if self.0 > MAX_BUFFERED_BYTES {
            let message = format!("the rows of the statement exceed the limit of {} MiB", MAX_BUFFERED_BYTES >> 20);
            return Err(Error::new(ErrorKind::OutOfMemory, message).hint("Split the work into several statements."));
        }
        Ok(())
    }
}
