//! Streams the results of pushed-down queries as Arrow batches.
//!
//! The server has no cursors, and a connection returns one result at a time. A result is read about [`PAGE_BYTES`]
//! bytes ahead of its consumer and occupies the connection until it ends. If another operation waits for the connection
//! while the consumer is idle, reading continues up to [`MAX_BUFFERED_BYTES`] bytes ahead. If the consumer drops the
//! stream, the query is cancelled on the server.
//!
//! A query is one server statement, so it sees one snapshot at every isolation level. Later writes wait for it to end
//! and are not visible in its result.
//!
//! Under `Serializable`, a query runs twice, with locks and in the snapshot, as scans do ([`super::scan`]). If the
//! statement has no snapshot ([`ScanMode::SingleStatement`]), the query also fetches the complete table rows. They are
//! recorded because the statement may lock them next.
//!
//! Invariant: an operation that waits for the connection gets it, whether or not the result is being consumed.

use super::branch::{BranchInner, ScanMode};
use super::layout::Layout;
use super::query::Statement;
use super::read_set::{key_hash, row_hash};
use super::scan::{MAX_BUFFERED_BYTES, PAGE_BYTES, check_reads_match};
use super::site_connection::{RowSink, SiteConnection, WaitQueue};
use super::values::{Params, column_u64, decode, decode_computed};
use crate::site::columns::{self, Batch};
use arrow_array::RecordBatch;
use atoll_model::{Error, ErrorKind, Result, Row};
use atoll_ports::session::BatchStream;
use atoll_ports::task;
use atoll_ports::work;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// How long the consumer may be idle while another operation waits for the connection. The consumer may itself be
/// waiting for that operation.
const CONSUMER_IDLE_TIMEOUT: Duration = Duration::from_millis(50);

/// Runs a query and returns its result as a stream.
pub(super) fn stream_query(inner: Arc<BranchInner>, statement: Statement) -> BatchStream {
    // A separate task reads the response even if the caller is cancelled, so that none remains on the connection.
    let opening = async move { task::spawn_unboxed(work::fork(open(inner, statement))).result().await };
    stream::once(opening).try_flatten().inspect_ok(columns::count_rows).boxed()
}

async fn open(inner: Arc<BranchInner>, statement: Statement) -> Result<BatchStream> {
    let layouts: Vec<&Layout> = statement.layouts.iter().map(|layout| &**layout).collect();
    let (conn, scan_mode) = inner.transaction_for_read(&layouts).await?;
    if statement.types.is_empty() {
        return stream_row_count(&inner, &conn, &statement).await;
    }
    if inner.locks_reads() {
        let snapshot_result = inner.record_failure(read_all(&conn, &statement, "").await)?;
        let locked = inner.record_failure(read_all(&conn, &statement, conn.flavor.share_lock_clause()).await)?;
        inner.record_failure(check_reads_match(&snapshot_result.row_hashes, &locked.row_hashes))?;
        return Ok(stream::iter(snapshot_result.batches.into_iter().map(Ok)).boxed());
    }
    let with_all_columns = scan_mode == ScanMode::SingleStatement && statement.returns_table_rows();
    let sql = statement.sql(with_all_columns, "")?;
    let buffer = Arc::new(ReadAheadBuffer::default());
    let mut reader = ResultReader {
        accumulator: BatchAccumulator::new(Arc::new(statement)),
        recording_branch: with_all_columns.then(|| inner.clone()),
        buffer: buffer.clone(),
        has_new_batch: false,
        consumed_at_last_timeout: None,
    };
    let end_guard = EndGuard(buffer.clone());
    // The consumer waits for the response, but the task that receives it is in no chain.
    work::send_request().reach();
    task::spawn_unboxed(async move {
        let outcome = conn.stream(&sql, &mut reader).await;
        // Release the connection before signalling the end of the result.
        drop(conn);
        end_guard.end(outcome.and_then(|()| reader.finish()));
    });
    let consumer = ResultConsumer { buffer, inner };
    Ok(stream::try_unfold(
        consumer,
        |consumer| async move { Ok(consumer.next().await?.map(|batch| (batch, consumer))) },
    )
    .boxed())
}

async fn stream_row_count(inner: &BranchInner, conn: &SiteConnection, statement: &Statement) -> Result<BatchStream> {
    let count_rows = async |clause: &str| {
        let rows = conn.query(&statement.sql(false, clause)?, Params::none()).await?;
        Ok(rows.first().map_or(0, |row| usize::try_from(column_u64(row, 0)).unwrap_or_default()))
    };
    let rows = inner.record_failure(count_rows("").await)?;
    if inner.locks_reads() {
        let locked = inner.record_failure(count_rows(conn.flavor.share_lock_clause()).await)?;
        inner.record_failure(check_reads_match(rows, locked))?;
    }
    Ok(stream::iter(columns::zero_column_batches(statement.schema.clone(), rows, statement.batch_size())).boxed())
}

/// A fully buffered result.
struct BufferedResult {
    batches: VecDeque<RecordBatch>,
    /// The hash of each row, sorted because the server may return rows in any order.
    row_hashes: Vec<u64>,
}

async fn read_all(conn: &SiteConnection, statement: &Statement, clause: &str) -> Result<BufferedResult> {
    let sql = statement.sql(false, clause)?;
    let mut accumulator = BatchAccumulator::new(Arc::new(statement.clone()));
    let mut result = BufferedResult { batches: VecDeque::new(), row_hashes: vec![] };
    let mut bytes = 0;
    conn.for_each_row(&sql, Params::none(), &mut |wire| {
        let row = accumulator.decode(wire)?;
        bytes += row.iter().map(atoll_model::Value::size).sum::<usize>();
        if bytes > MAX_BUFFERED_BYTES {
            return Err(buffer_limit_error(accumulator.layout()));
        }
        result.row_hashes.push(row_hash(&row));
        result.batches.extend(accumulator.push(&row)?);
        Ok(())
    })
    .await?;
    result.batches.extend(accumulator.flush()?);
    result.row_hashes.sort_unstable();
    Ok(result)
}

/// Accumulates result rows into record batches.
struct BatchAccumulator {
    statement: Arc<Statement>,
    batch: Batch,
    bytes: usize,
}

impl BatchAccumulator {
    fn new(statement: Arc<Statement>) -> Self {
        BatchAccumulator { batch: Batch::new(statement.schema.clone(), &statement.types), statement, bytes: 0 }
    }

    fn layout(&self) -> &Layout {
        // A statement reads at least one table.
        &self.statement.layouts[0]
    }

    /// Decodes the result columns of a row.
    fn decode(&self, wire: mysql_async::Row) -> Result<Row> {
        let types = &self.statement.types;
        let values = wire.unwrap().into_iter().zip(types).map(|(wire, ty)| decode_computed(ty, wire));
        values.collect::<Result<Row>>().map_err(|e| with_table_name(e, self.layout()))
    }

    /// Appends a row. Returns the batch if it is now full.
    fn push(&mut self, row: &[atoll_model::Value]) -> Result<Option<RecordBatch>> {
        self.batch.push_values(row.iter())?;
        self.bytes += row.iter().map(atoll_model::Value::size).sum::<usize>();
        let is_full = self.batch.rows() >= self.statement.batch_size() || self.bytes > PAGE_BYTES;
        if is_full { self.flush() } else { Ok(None) }
    }

    /// Returns the rows appended since the last batch, if any.
    fn flush(&mut self) -> Result<Option<RecordBatch>> {
        let next = BatchAccumulator::new(self.statement.clone());
        let batch = std::mem::replace(self, next).batch;
        if batch.rows() == 0 { Ok(None) } else { batch.finish().map(Some) }
    }
}

fn with_table_name(error: Error, layout: &Layout) -> Error {
    if error.table_name().is_none() { error.table(&layout.table.name) } else { error }
}

/// The read-ahead buffer between the task that reads a result and its consumer.
#[derive(Default)]
struct ReadAheadBuffer {
    state: Mutex<BufferState>,
    /// Signalled when a batch is added or the result ends.
    produced: Notify,
    /// Signalled when a batch is consumed or the consumer is dropped.
    consumed: Notify,
}

#[derive(Default)]
struct BufferState {
    ready: VecDeque<RecordBatch>,
    bytes: usize,
    /// The number of batches consumed.
    consumed_batches: usize,
    end: Option<Result<()>>,
    is_abandoned: bool,
}

impl ReadAheadBuffer {
    fn push(&self, batch: RecordBatch, layout: &Layout) -> Result<()> {
        let mut state = self.state.lock();
        state.bytes += batch.get_array_memory_size();
        if state.bytes > MAX_BUFFERED_BYTES {
            return Err(buffer_limit_error(layout));
        }
        state.ready.push_back(batch);
        drop(state);
        self.produced.notify_one();
        Ok(())
    }

    fn end(&self, end: Result<()>) {
        self.state.lock().end.get_or_insert(end);
        self.produced.notify_one();
    }
}

/// Drop guard that ends the result with an error if the reading task stops early, so that the consumer does not wait
/// forever.
struct EndGuard(Arc<ReadAheadBuffer>);

impl EndGuard {
    fn end(&self, end: Result<()>) {
        self.0.end(end);
    }
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        let message = "query result from site was not read completely";
        let error = if std::thread::panicking() {
            Error::panicked(message)
        } else {
            Error::new(ErrorKind::AdminShutdown, message)
        };
        self.0.end(Err(error));
    }
}

/// Reads a result into the read-ahead buffer.
struct ResultReader {
    accumulator: BatchAccumulator,
    /// The branch that records the rows read, if complete table rows are fetched.
    recording_branch: Option<Arc<BranchInner>>,
    buffer: Arc<ReadAheadBuffer>,
    /// True if a batch has been added since the last check for room.
    has_new_batch: bool,
    /// The number of consumed batches when the idle timeout last expired. The consumer is idle as long as that number
    /// is unchanged.
    consumed_at_last_timeout: Option<usize>,
}

impl ResultReader {
    fn finish(mut self) -> Result<()> {
        match self.accumulator.flush()? {
            Some(batch) => self.buffer.push(batch, self.accumulator.layout()),
            None => Ok(()),
        }
    }

    /// Records the complete table rows that follow the result columns.
    fn record_rows(
        &self,
        inner: &BranchInner,
        mut table_values: impl Iterator<Item = mysql_async::Value>,
    ) -> Result<()> {
        for layout in &self.accumulator.statement.layouts {
            let row =
                layout.types().zip(table_values.by_ref()).map(|(ty, wire)| decode(ty, wire)).collect::<Result<Row>>();
            let row = row.map_err(|e| with_table_name(e, layout))?;
            let key = layout.table.key_of(&row);
            // A NULL key means that an outer join found no matching row.
            if !key.iter().any(atoll_model::Value::is_null) {
                inner.read_set.lock().record_read(key_hash(layout.fragment, &key), Some(row_hash(&row)));
            }
        }
        Ok(())
    }
}

impl RowSink for ResultReader {
    fn push_row(&mut self, row: mysql_async::Row) -> Result<()> {
        if let Some(inner) = &self.recording_branch {
            self.record_rows(inner, row.clone().unwrap().into_iter().skip(self.accumulator.statement.types.len()))?;
        }
        let row = self.accumulator.decode(row)?;
        if let Some(batch) = self.accumulator.push(&row)? {
            self.has_new_batch = true;
            self.buffer.push(batch, self.accumulator.layout())?;
        }
        Ok(())
    }

    async fn abandoned(&self) {
        while !self.buffer.state.lock().is_abandoned {
            self.buffer.consumed.notified().await;
        }
    }

    async fn wait_for_room(&mut self, queue: &WaitQueue) -> bool {
        if !std::mem::take(&mut self.has_new_batch) {
            return true;
        }
        loop {
            {
                let state = self.buffer.state.lock();
                if state.is_abandoned {
                    return false;
                }
                let is_idle = self.consumed_at_last_timeout == Some(state.consumed_batches);
                if state.bytes < PAGE_BYTES || is_idle && queue.has_waiters() {
                    return true;
                }
            }
            // The first two futures also complete for events that happened since the check above.
            tokio::select! {
                () = self.buffer.consumed.notified() => {}
                () = queue.waiter_added() => {}
                () = tokio::time::sleep(CONSUMER_IDLE_TIMEOUT), if queue.has_waiters() => {
                    self.consumed_at_last_timeout = Some(self.buffer.state.lock().consumed_batches);
                }
            }
        }
    }
}

/// The consuming end of the read-ahead buffer.
struct ResultConsumer {
    buffer: Arc<ReadAheadBuffer>,
    inner: Arc<BranchInner>,
}

impl ResultConsumer {
    async fn next(&self) -> Result<Option<RecordBatch>> {
        loop {
            {
                let mut state = self.buffer.state.lock();
                if let Some(batch) = state.ready.pop_front() {
                    state.bytes -= batch.get_array_memory_size();
                    state.consumed_batches += 1;
                    drop(state);
                    self.buffer.consumed.notify_one();
                    return Ok(Some(batch));
                }
                if let Some(end) = state.end.clone() {
                    return self.inner.record_failure(end).map(|()| None);
                }
            }
            self.buffer.produced.notified().await;
        }
    }
}

impl Drop for ResultConsumer {
    fn drop(&mut self) {
        self.buffer.state.lock().is_abandoned = true;
        self.buffer.consumed.notify_one();
    }
}

fn buffer_limit_error(layout: &Layout) -> Error {
    Error::new(
        ErrorKind::OutOfMemory,
        format!(
            "cannot buffer more than {} MiB of a query result from table \"{}\"",
            MAX_BUFFERED_BYTES >> 20,
            layout.table.name
        ),
    )
    .detail(
        "A connection to a MySQL site returns one result at a time. \
This result had to be buffered so that the connection could run another statement.",
    )
    .hint("Select fewer rows or columns, or store the result in a table first.")
}
