//! Copies batches of rows into a table over several connections, and isolates the rows that the server rejects.
//!
//! A COPY loads all of its rows or none. A rejected batch is split, at the line that the server reports or else in the
//! middle, until each bad row is isolated.
//!
//! Invariant: every submitted row is loaded, passed to the reject sink, or in a batch at or after
//! [`Outcome::resume_line`]. No row is dropped silently. Memory is bounded by `jobs` active batches and as many queued
//! ones.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use atoll_cli::client::{Client, ClientError, Target};

/// Maximum number of retries for a batch after a transaction conflict.
const MAX_RETRIES: u32 = 8;
/// The delay before the first retry. It doubles with each attempt.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A batch of rows to send to the server.
#[derive(Debug, Default)]
pub struct Batch {
    /// The COPY statement for the rows.
    pub statement: Arc<str>,
    /// The rows in COPY format.
    pub data: Vec<u8>,
    /// The end offset of each row in `data`.
    pub ends: Vec<usize>,
    /// The source line on which each row starts.
    pub lines: Vec<u64>,
    /// The original rows and their end offsets, if they differ from `data`.
    pub raw: Option<(Vec<u8>, Vec<usize>)>,
}

impl Batch {
    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns true if the batch has no rows.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Marks the current end of `data` as the end of a row that started on `line`.
    pub fn end_row(&mut self, line: u64) {
        self.ends.push(self.data.len());
        self.lines.push(line);
    }

    fn slice(&self, rows: Range<usize>) -> &[u8] {
        slice_rows(&self.data, &self.ends, rows)
    }

    /// Returns a row as it appears in the source.
    fn source_row(&self, row: usize) -> &[u8] {
        match &self.raw {
            Some((data, ends)) => slice_rows(data, ends, row..row + 1),
            None => self.slice(row..row + 1),
        }
    }
}

fn slice_rows<'a>(data: &'a [u8], ends: &[usize], rows: Range<usize>) -> &'a [u8] {
    let start = rows.start.checked_sub(1).map_or(0, |previous| ends[previous]);
    let end = rows.end.checked_sub(1).map_or(0, |last| ends[last]);
    &data[start..end]
}

/// A row that was not loaded.
#[derive(Debug)]
pub struct Reject<'a> {
    /// The line on which the row starts.
    pub line: u64,
    /// The SQLSTATE of the error.
    pub sqlstate: &'a str,
    /// The error message.
    pub reason: &'a str,
    /// The row as it appears in the source.
    pub row: &'a [u8],
}

/// A callback that receives rejected rows.
pub type RejectSink = dyn Fn(&Reject<'_>) -> std::io::Result<()> + Send + Sync;

/// The counters and stop flags of a load, shared with the progress display.
#[derive(Debug, Default)]
pub struct Counters {
    /// Rows loaded.
    pub loaded: AtomicU64,
    /// Rows rejected.
    pub rejected: AtomicU64,
    /// Rows not attempted, because too many had been rejected.
    pub untried: AtomicU64,
    /// Set when no more rows should be read.
    pub stop: AtomicBool,
    /// Cancelled to stop immediately, without waiting for rows in flight.
    pub abort: CancellationToken,
}

/// The outcome of a range of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowsOutcome {
    /// Each row was loaded, or rejected within the error limit.
    Done,
    /// Either all rows were loaded, or none.
    Unknown,
    /// No row was loaded.
    Missing,
}

/// A range of consecutive source rows with the same outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineRange {
    /// The line on which the first row starts.
    pub first: u64,
    /// The line on which the last row starts.
    pub last: u64,
    /// The outcome of the rows.
    pub outcome: RowsOutcome,
}

/// The result of a load.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The outcomes of the attempted rows, in no particular order.
    pub ranges: Vec<LineRange>,
    /// The line of the first row that was read but not attempted.
    pub resume_line: Option<u64>,
    /// The error that stopped the load.
    pub failure: Option<LoadError>,
}

/// An error that stops a load.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The server rejected the statement rather than a row, or the connection was lost before all rows were sent.
    #[error("{0}")]
    Rejected(ClientError),
    /// The connection or the server failed during the commit, so the outcome is unknown.
    #[error("{0}")]
    Unknown(ClientError),
    /// The load was stopped without waiting for the server's response.
    #[error("stopped immediately")]
    Abandoned {
        /// True if the end of the COPY data had been sent, so the rows may have been committed.
        end_sent: bool,
    },
    /// The server reported a different number of rows than were sent.
    #[error("server reported no error but loaded {loaded} of the {sent} rows from line {first} to {last}")]
    Miscounted {
        /// Rows loaded.
        loaded: u64,
        /// Rows sent.
        sent: u64,
        /// The first line.
        first: u64,
        /// The last row's line.
        last: u64,
    },
    /// The connection could not be established.
    #[error(transparent)]
    Connect(#[from] ClientError),
    /// A row was rejected in a load that expects all rows to be valid.
    #[error("server rejected {0}")]
    RowRejected(String),
    /// A rejected row could not be written.
    #[error("could not write rejected row: {0}")]
    Sink(std::io::Error),
}

impl LoadError {
    /// Returns the outcome of the rows that were in flight.
    fn outcome(&self) -> RowsOutcome {
        match self {
            Self::Unknown(_) | Self::Abandoned { end_sent: true } => RowsOutcome::Unknown,
            Self::Miscounted { .. } => RowsOutcome::Done,
            _ => RowsOutcome::Missing,
        }
    }
}

/// The destination and limits of a load.
#[derive(Clone, Debug)]
pub struct Loader {
    /// The server.
    pub target: Target,
    /// Number of parallel connections.
    pub jobs: usize,
    /// Maximum number of rejected rows before the load stops.
    pub max_errors: u64,
}

/// The rows of a batch that are in flight. Until the end of the data is sent, a COPY has no effect, whatever happens to
/// the connection.
struct InFlight {
    rows: Range<usize>,
    end_sent: bool,
}

struct Shared {
    batches: tokio::sync::Mutex<mpsc::Receiver<Batch>>,
    counters: Arc<Counters>,
    max_errors: u64,
    rejects: Arc<RejectSink>,
    outcome: Mutex<Outcome>,
}

impl Loader {
    /// Loads batches until the channel is closed or the load is stopped.
    pub async fn run(
        &self,
        batches: mpsc::Receiver<Batch>,
        counters: Arc<Counters>,
        rejects: Arc<RejectSink>,
    ) -> Outcome {
        let shared = Arc::new(Shared {
            batches: tokio::sync::Mutex::new(batches),
            counters,
            max_errors: self.max_errors,
            rejects,
            outcome: Mutex::default(),
        });
        let mut workers = tokio::task::JoinSet::new();
        for _ in 0..self.jobs.max(1) {
            let shared = shared.clone();
            let target = self.target.clone();
            workers.spawn(async move {
                if let Err(error) = shared.work(&target).await {
                    shared.fail(error);
                    shared.drain().await;
                }
            });
        }
        while let Some(joined) = workers.join_next().await {
            if let Err(panic) = joined {
                std::panic::resume_unwind(panic.into_panic());
            }
        }
        std::mem::take(&mut *shared.outcome.lock())
    }
}

impl Shared {
    async fn work(&self, target: &Target) -> Result<(), LoadError> {
        let mut client = target.connect().await?;
        while let Some(batch) = self.next().await {
            let mut in_flight = InFlight { rows: 0..batch.len(), end_sent: false };
            let loaded = tokio::select! {
                loaded = self.load(&mut client, &batch, &mut in_flight) => loaded,
                () = self.counters.abort.cancelled() => Err(LoadError::Abandoned { end_sent: in_flight.end_sent }),
            };
            let outcome = loaded.as_ref().map_or_else(LoadError::outcome, |_| RowsOutcome::Done);
            self.record_outcome(&batch, 0..in_flight.rows.start, RowsOutcome::Done);
            self.record_outcome(&batch, in_flight.rows.clone(), outcome);
            self.record_outcome(&batch, in_flight.rows.end..batch.len(), RowsOutcome::Missing);
            loaded?;
        }
        client.close().await;
        Ok(())
    }

    fn record_outcome(&self, batch: &Batch, rows: Range<usize>, outcome: RowsOutcome) {
        if let (Some(&first), Some(&last)) = (batch.lines[rows.clone()].first(), batch.lines[rows].last()) {
            self.outcome.lock().ranges.push(LineRange { first, last, outcome });
        }
    }

    /// Returns the next batch to load. After a stop, drains the channel and records where the skipped batches begin.
    async fn next(&self) -> Option<Batch> {
        // Check the stop flag under the lock, so that skipped batches always follow attempted ones.
        let mut batches = self.batches.lock().await;
        let batch = self.receive(&mut batches).await?;
        if !self.counters.stop.load(Ordering::Acquire) {
            return Some(batch);
        }
        self.record_skipped(&batch);
        while let Some(batch) = self.receive(&mut batches).await {
            self.record_skipped(&batch);
        }
        None
    }

    /// Receives the next batch. Returns `None` on an immediate stop, because the reader may be blocked on input
    /// indefinitely.
    async fn receive(&self, batches: &mut mpsc::Receiver<Batch>) -> Option<Batch> {
        tokio::select! {
            batch = batches.recv() => batch,
            () = self.counters.abort.cancelled() => None,
        }
    }

    async fn drain(&self) {
        while self.next().await.is_some() {}
    }

    fn record_skipped(&self, batch: &Batch) {
        let resume = &mut self.outcome.lock().resume_line;
        if let Some(&line) = batch.lines.first() {
            *resume = Some(resume.map_or(line, |earlier| earlier.min(line)));
        }
    }

    fn fail(&self, error: LoadError) {
        self.counters.stop.store(true, Ordering::Release);
        self.outcome.lock().failure.get_or_insert(error);
    }

    /// Loads a batch in row order. All rows before those in `in_flight` have been loaded or rejected. The row
    /// that exceeds the error limit is left after `in_flight`, so that it is reported as missing and a resumed load
    /// includes it.
    async fn load(&self, client: &mut Client, batch: &Batch, in_flight: &mut InFlight) -> Result<(), LoadError> {
        let mut ranges: Vec<Range<usize>> = Vec::new();
        ranges.push(0..batch.len());
        while let Some(rows) = ranges.pop() {
            if rows.is_empty() {
                continue;
            }
            *in_flight = InFlight { rows: rows.clone(), end_sent: false };
            if self.counters.rejected.load(Ordering::Acquire) > self.max_errors {
                in_flight.rows = rows.start..rows.start;
                return self.stop_at(batch, rows.start);
            }
            let error = match self.copy(client, batch, in_flight).await? {
                Ok(n) => {
                    self.counters.loaded.fetch_add(n, Ordering::AcqRel);
                    continue;
                }
                Err(error) => error,
            };
            if rows.len() == 1 {
                let exceeds_limit = self.counters.rejected.fetch_add(1, Ordering::AcqRel) >= self.max_errors;
                let reason = match &error {
                    ClientError::Server(e) => match &e.detail {
                        Some(detail) => format!("{}: {detail}", e.message),
                        None => e.message.clone(),
                    },
                    other => other.to_string(),
                };
                self.reject(batch, rows.start, error.sqlstate().unwrap_or_default(), &reason)?;
                if exceeds_limit {
                    in_flight.rows = rows.start..rows.start;
                    return self.stop_at(batch, rows.end);
                }
                continue;
            }
            match row_in_error_context(&error).map(|n| rows.start + n).filter(|bad| rows.contains(bad)) {
                Some(bad) => ranges.extend([bad + 1..rows.end, bad..bad + 1, rows.start..bad]),
                None => {
                    let middle = rows.start + rows.len() / 2;
                    ranges.extend([middle..rows.end, rows.start..middle]);
                }
            }
        }
        in_flight.rows = batch.len()..batch.len();
        if self.counters.rejected.load(Ordering::Acquire) > self.max_errors {
            self.counters.stop.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Stops the load, and passes the rest of the batch to the reject sink.
    fn stop_at(&self, batch: &Batch, first_untried: usize) -> Result<(), LoadError> {
        self.counters.stop.store(true, Ordering::Release);
        for row in first_untried..batch.len() {
            self.counters.untried.fetch_add(1, Ordering::AcqRel);
            self.reject(batch, row, "", "not attempted: too many earlier rows were rejected")?;
        }
        Ok(())
    }

    fn reject(&self, batch: &Batch, row: usize, sqlstate: &str, reason: &str) -> Result<(), LoadError> {
        let reject = Reject { line: batch.lines[row], sqlstate, reason, row: batch.source_row(row) };
        (self.rejects)(&reject).map_err(LoadError::Sink)
    }

    /// Runs one COPY. The inner `Result` holds an error that a row caused. The outer `Result` holds an error that stops
    /// the load.
    async fn copy(
        &self,
        client: &mut Client,
        batch: &Batch,
        in_flight: &mut InFlight,
    ) -> Result<Result<u64, ClientError>, LoadError> {
        let rows = in_flight.rows.clone();
        let first = batch.lines[rows.start];
        let last = batch.lines[rows.end - 1];
        let sent = rows.len() as u64;
        let mut delay = INITIAL_RETRY_DELAY;
        for attempt in 0.. {
            in_flight.end_sent = false;
            let copied = async {
                client.copy_start(&batch.statement).await?;
                client.copy_data(batch.slice(rows.clone())).await?;
                in_flight.end_sent = true;
                client.copy_end().await
            }
            .await;
            return match copied {
                Ok(loaded) if loaded != sent => Err(LoadError::Miscounted { loaded, sent, first, last }),
                Ok(loaded) => Ok(Ok(loaded)),
                Err(error) if error.sqlstate().is_some_and(is_conflict) && attempt < MAX_RETRIES => {
                    tokio::time::sleep(delay).await;
                    delay *= 2;
                    continue;
                }
                Err(error) if is_row_error(&error) => Ok(Err(error)),
                Err(error) if in_flight.end_sent && error.sqlstate().is_none_or(is_outcome_unknown) => {
                    Err(LoadError::Unknown(error))
                }
                Err(error) => Err(LoadError::Rejected(error)),
            };
        }
        unreachable!("the retry loop only exits by returning")
    }
}

/// Returns true for conflicts that a retry may resolve: serialization failures and deadlocks.
fn is_conflict(code: &str) -> bool {
    matches!(code, "40001" | "40P01")
}

/// Returns true for errors after which the transaction may have committed: an unknown outcome, a lost connection or a
/// server shutdown.
fn is_outcome_unknown(code: &str) -> bool {
    code == "40003" || code.starts_with("08") || code.starts_with("57P0")
}

/// Returns true for errors caused by the data: data exceptions, constraint violations, oversized values and unsupported
/// values (such as NaN for numeric). An unsupported value differs from an unsupported statement in that its context
/// names a column.
fn is_row_error(error: &ClientError) -> bool {
    let ClientError::Server(e) = error else {
        return false;
    };
    let names_column =
        || row_in_error_context(error).is_some() && e.context.as_ref().is_some_and(|c| c.contains(", column "));
    e.code.starts_with("22") || e.code.starts_with("23") || e.code == "54000" || (e.code == "0A000" && names_column())
}

/// Returns the 0-based row named in an error's context (`COPY t, line 5, column a: ...`). The row is only a hint for
/// where to split the batch, and a wrong hint costs an extra statement.
fn row_in_error_context(error: &ClientError) -> Option<usize> {
    let ClientError::Server(error) = error else {
        return None;
    };
    let context = error.context.as_deref()?;
    let digits = context.split_once(", line ")?.1;
    let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
    digits[..end].parse::<usize>().ok()?.checked_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_cli::client::ServerError;

    #[test]
    fn slices_rows_of_a_batch() {
        let mut batch = Batch::default();
        for (line, row) in [(2, "a\n"), (3, "bb\n"), (5, "c\n")] {
            batch.data.extend_from_slice(row.as_bytes());
            batch.end_row(line);
        }
        assert_eq!(batch.slice(0..3), b"a\nbb\nc\n");
        assert_eq!(batch.slice(1..2), b"bb\n");
        assert_eq!(batch.slice(0..0), b"");
        assert_eq!(batch.source_row(2), b"c\n");
    }

    #[test]
    fn finds_line_in_error_context() {
        let error =
            |context: &str| ClientError::from(ServerError { context: Some(context.into()), ..ServerError::default() });
        assert_eq!(row_in_error_context(&error("COPY t, line 5, column a: \"x\"")), Some(4));
        assert_eq!(row_in_error_context(&error("COPY t, line 1")), Some(0));
        assert_eq!(row_in_error_context(&error("SQL function \"f\"")), None);
    }
}
