//! Results of the row executor, as rows and as Arrow batches.
//!
//! Invariant: a value in text format cannot share an array with others, so the batches of one result can differ in
//! their schemas.

use super::bound::plan::RowPlan;
use crate::access::SessionAccess;
use crate::datums;
use crate::row_spool::RowSpool;
use crate::rows;
use arrow::array::RecordBatch;
use arrow::datatypes::Schema;
use atoll_model::{Result, Row, SqlType, Value};
use atoll_ports::scheduler;
use atoll_ports::session::{BatchStream, Execution, ResultColumn};
use atoll_sql::algebra::Command;
use atoll_sql::types::{Datum, Settings};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::Poll;

/// The result of a statement that has run to its end.
pub struct Outcome {
    /// The number of affected or returned rows.
    pub count: u64,
    /// The rows that the statement returns.
    pub rows: RowSpool,
}

impl Outcome {
    /// Creates the result of a query.
    pub fn of(rows: RowSpool) -> Outcome {
        Outcome { count: rows.len() as u64, rows }
    }

    /// Returns the values of the first row, or none if there is no row.
    ///
    /// # Errors
    /// Those of reading a spill file.
    pub fn into_first_row(self) -> Result<Vec<Datum>> {
        self.rows.into_iter().next().unwrap_or(Ok(Vec::new()))
    }
}

const MAX_CHUNK_ROWS: usize = 1024;
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// Consecutive rows of a result.
#[derive(Default)]
pub(crate) struct Chunk {
    pub(crate) rows: Vec<Row>,
    pub(crate) is_last: bool,
}

pub(crate) type Chunks = BoxStream<'static, Result<Chunk>>;

/// Returns true if a chunk of this size should be sent.
pub(crate) fn is_full(rows: usize, bytes: usize) -> bool {
    rows >= MAX_CHUNK_ROWS || bytes >= MAX_CHUNK_BYTES
}

pub(crate) fn row<'v>(
    plan: &RowPlan,
    session: &dyn SessionAccess,
    values: impl IntoIterator<Item = &'v Datum>,
    settings: &Settings,
) -> Result<Row> {
    let mut row = Vec::with_capacity(plan.columns.len());
    for (value, column) in values.into_iter().zip(plan.columns.iter()) {
        let converted = if plan.addresses.long_outputs.contains(&row.len()) {
            datums::to_result(&session.short_addresses()?.shorten(value)?, &column.ty, settings)
        } else {
            datums::to_result(value, &column.ty, settings)
        };
        row.push(converted?);
    }
    Ok(row)
}

/// Converts the rows of a statement that has ended, as far as they are requested.
pub(crate) fn spooled(
    plan: Arc<RowPlan>,
    session: Arc<dyn SessionAccess>,
    rows: RowSpool,
    settings: Settings,
) -> Chunks {
    paced(chunked(rows.into_iter().map(move |values| row(&plan, &*session, &values?, &settings))))
}

/// Returns rows as a result. Unless there are only a few, they are read as the client receives them.
///
/// # Errors
/// Those of the first rows.
pub fn client_result(
    columns: Arc<[ResultColumn]>,
    rows: impl Iterator<Item = Result<Row>> + Send + 'static,
    tag: &'static str,
) -> Result<Execution> {
    let mut chunks = chunked(rows);
    Ok(match chunks.next().transpose()? {
        Some(first) if !first.is_last => {
            let stream = batches(&columns, paced(std::iter::once(Ok(first)).chain(chunks)));
            Execution::Batches { columns, schema: Arc::new(Schema::empty()), stream, tag }
        }
        only => Execution::Rows { columns, rows: only.unwrap_or_default().rows, tag },
    })
}

fn chunked(rows: impl Iterator<Item = Result<Row>> + Send) -> impl Iterator<Item = Result<Chunk>> + Send {
    let mut rows = rows.peekable();
    std::iter::from_fn(move || {
        let mut chunk = Chunk::default();
        let mut bytes = 0;
        while !is_full(chunk.rows.len(), bytes) {
            let row = match rows.next() {
                Some(Ok(row)) => row,
                Some(Err(error)) => return Some(Err(error)),
                None => break,
            };
            bytes += row.iter().map(Value::size).sum::<usize>();
            chunk.rows.push(row);
        }
        chunk.is_last = rows.peek().is_none();
        (!chunk.rows.is_empty()).then_some(Ok(chunk))
    })
}

/// Returns chunks that never have to wait, and lets other tasks run between them.
fn paced(chunks: impl Iterator<Item = Result<Chunk>> + Send + 'static) -> Chunks {
    let pace = |chunk: Result<Chunk>| async move {
        scheduler::yield_now().await;
        chunk
    };
    stream::iter(chunks).then(pace).boxed()
}

/// Returns true if [`row`] passes every value of a type in its text format.
pub(crate) fn is_always_text(ty: &SqlType) -> bool {
    ty.has_text_values() || *ty == SqlType::Numeric(None)
}

/// Passes chunks from a producer to its stream.
#[derive(Clone, Default)]
pub(crate) struct ChunkSink(Arc<Mutex<Option<Chunk>>>);

impl ChunkSink {
    /// Hands a chunk over, and returns when the next one is requested.
    pub(crate) async fn send(&self, chunk: Chunk) {
        *self.0.lock() = Some(chunk);
        // No waker is needed, because the stream returns the chunk instead of waiting.
        std::future::poll_fn(|_| if self.0.lock().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
    }
}

/// Returns the chunks that a producer sends, followed by its result. The producer never runs ahead of the reader.
pub(crate) fn generate(producer: impl FnOnce(ChunkSink) -> BoxFuture<'static, Result<Chunk>>) -> Chunks {
    let sink = ChunkSink::default();
    let mut running = Some(producer(sink.clone()));
    let chunks = stream::poll_fn(move |context| match running.as_mut().map(|future| future.as_mut().poll(context)) {
        None => Poll::Ready(None),
        Some(Poll::Pending) => sink.0.lock().take().map_or(Poll::Pending, |chunk| Poll::Ready(Some(Ok(chunk)))),
        Some(Poll::Ready(last)) => {
            running = None;
            Poll::Ready(Some(last))
        }
    });
    chunks.boxed()
}

pub(crate) fn batches(columns: &[ResultColumn], chunks: Chunks) -> BatchStream {
    let columns = columns.to_vec();
    chunks.map_ok(move |chunk| stream::iter(to_batches(&columns, &chunk.rows))).try_flatten().boxed()
}

/// Converts rows to as few batches as their values allow.
fn to_batches(columns: &[ResultColumn], mut rows: &[Row]) -> Vec<Result<RecordBatch>> {
    let mut batches = Vec::new();
    while !rows.is_empty() {
        let mut types: Vec<Option<SqlType>> = vec![None; columns.len()];
        let fits = |row: &&Row| {
            let own: Vec<_> = row.iter().zip(columns).map(|(value, column)| carrier(value, &column.ty)).collect();
            let fits = own.iter().zip(&types).all(|(own, ty)| own.is_none() || ty.is_none() || own == ty);
            types.iter_mut().zip(own).filter(|(ty, _)| fits && ty.is_none()).for_each(|(ty, own)| *ty = own);
            fits
        };
        let (batch, rest) = rows.split_at(rows.iter().take_while(fits).count());
        let types: Vec<SqlType> = types.into_iter().map(|ty| ty.unwrap_or(SqlType::Text)).collect();
        let schema = rows::schema_of(columns.iter().map(|column| column.name.as_str()).zip(&types));
        batches.push(rows::to_batch(&schema, &types, batch));
        rows = rest;
    }
    batches
}

/// Returns the type of the Arrow array that can hold a value of a column, or `None` for NULL.
fn carrier(value: &Value, ty: &SqlType) -> Option<SqlType> {
    let scalar = if let SqlType::Array(element) = ty { element } else { ty };
    Some(match value {
        Value::Null => return None,
        Value::Text(_) => SqlType::Text,
        Value::Array(elements) => {
            // A part without any value says nothing about the other parts.
            let carriers = elements.iter().filter_map(|element| carrier(element, scalar));
            let element = carriers.max_by_key(holds_text).unwrap_or_else(|| scalar.clone());
            SqlType::Array(Box::new(element))
        }
        _ => scalar.clone(),
    })
}

fn holds_text(ty: &SqlType) -> bool {
    match ty {
        SqlType::Array(element) => holds_text(element),
        other => *other == SqlType::Text,
    }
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
