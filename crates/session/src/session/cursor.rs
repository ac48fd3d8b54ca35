//! Cursors: DECLARE, FETCH, MOVE and CLOSE.
//!
//! Invariant: a cursor sees the database as of its declaration. As long as only FETCH follows, rows are streamed from
//! the query. Any other statement may write or take a newer snapshot, so the remaining rows are first materialized, up
//! to a size limit.

use crate::statement::StatementContext;
use arrow_array::RecordBatch;
use arrow_schema::Schema;
use atoll_model::{Error, ErrorKind, Result, Row, Value};
use atoll_ports::session::{BatchStream, Execution, ResultColumn};
use atoll_query::clock;
use atoll_query::read::Interrupt;
use atoll_query::row::{self, RowPlan, RunContext};
use atoll_sql::syntax::tree::{DeclareCursor, FetchDirection};
use atoll_sql::types::Datum;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of open cursors in one session.
const MAX_CURSORS: usize = 256;

/// Maximum bytes that one cursor may materialize when other statements run.
const MAX_MATERIALIZED_BYTES: usize = 256 << 20;

/// Number of rows that MOVE holds in memory at a time.
const SKIP_BATCH_ROWS: usize = 8192;

/// A session's cursors, by name.
#[derive(Default)]
pub(super) struct Cursors(HashMap<String, Cursor>);

/// An open cursor.
struct Cursor {
    /// The text of the DECLARE statement.
    sql: Arc<str>,
    /// The declaration time in microseconds since the Unix epoch.
    declared_at: i64,
    /// True for a BINARY cursor, whose values are sent in binary format.
    binary: bool,
    columns: Vec<ResultColumn>,
    /// Rows that were read but not yet fetched.
    buffered: VecDeque<RecordBatch>,
    /// The stream of unread rows, or `None` if it is exhausted.
    unread: Option<BatchStream>,
    /// True for WITH HOLD, which lets the cursor outlive its transaction.
    hold: bool,
    /// True once the declaring transaction has committed.
    is_committed: bool,
    /// The number of savepoints that existed when the cursor was declared. Rolling back to one of them closes the
    /// cursor.
    savepoint_depth: usize,
    /// True if the query locks its rows as they are fetched, and has read them all once it has produced one.
    locks_lazily: bool,
    /// True once the query has produced a row.
    has_started: bool,
}

impl Cursor {
    /// Returns up to `count` further rows.
    async fn fetch(&mut self, mut count: usize) -> Result<Vec<RecordBatch>> {
        let mut out = vec![];
        while count > 0 {
            let batch = match self.buffered.pop_front() {
                Some(batch) => batch,
                None => match self.next().await? {
                    Some(batch) => batch,
                    None => break,
                },
            };
            let taken = batch.num_rows().min(count);
            count -= taken;
            if taken < batch.num_rows() {
                self.buffered.push_front(batch.slice(taken, batch.num_rows() - taken));
            }
            out.push(batch.slice(0, taken));
        }
        Ok(out)
    }

    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        let Some(unread) = &mut self.unread else { return Ok(None) };
        let batch = unread.try_next().await?;
        self.has_started = true;
        if batch.is_none() {
            self.unread = None;
        }
        Ok(batch)
    }

    /// Reads all remaining rows into memory, so that later changes are not visible.
    async fn materialize(&mut self) -> Result<()> {
        let mut bytes: usize = self.buffered.iter().map(RecordBatch::get_array_memory_size).sum();
        while !(self.locks_lazily && self.has_started)
            && let Some(batch) = self.next().await?
        {
            bytes += batch.get_array_memory_size();
            if bytes > MAX_MATERIALIZED_BYTES {
                return Err(Error::new(
                    ErrorKind::ProgramLimit,
                    "cannot run another statement while a cursor has too many unfetched rows",
                )
                .hint("Fetch the cursor's rows first, or read and write in different sessions."));
            }
            self.buffered.push_back(batch);
        }
        Ok(())
    }
}

/// Returns the number of rows that a direction covers, or `None` for all.
fn row_count(direction: FetchDirection) -> Result<Option<usize>> {
    match direction {
        FetchDirection::ForwardAll => Ok(None),
        FetchDirection::Forward(count @ 0..) | FetchDirection::Relative(count @ 1) => {
            Ok(Some(count.unsigned_abs() as usize))
        }
        _ => Err(Error::new(ErrorKind::NotInPrerequisiteState, "cursor can only scan forward")
            .hint("All cursors in Atoll are NO SCROLL.")),
    }
}

fn undefined_cursor(name: &str) -> Error {
    Error::new(ErrorKind::InvalidCursorName, format!("cursor \"{name}\" does not exist"))
}

impl Cursors {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Executes the DECLARE statement `sql`. If `reads_all` is true, the cursor is materialized at once.
    pub(super) async fn declare(
        &mut self,
        cx: &StatementContext,
        declare: &DeclareCursor,
        sql: &Arc<str>,
        plan: &Arc<RowPlan>,
        parameters: Vec<Datum>,
        reads_all: bool,
    ) -> Result<()> {
        // Every cursor is insensitive.
        let DeclareCursor { ref name, binary, scroll, hold, insensitive: _, query: _ } = *declare;
        if scroll == Some(true) {
            return Err(Error::unsupported("SCROLL cursors are not supported")
                .hint("Run the query again, or buffer the rows in the client."));
        }
        if self.0.contains_key(name.as_str()) {
            return Err(Error::new(ErrorKind::DuplicateCursor, format!("cursor \"{name}\" already exists")));
        }
        if self.0.len() >= MAX_CURSORS {
            let message = format!("session cannot have more than {MAX_CURSORS} cursors");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        // Each FETCH has its own timeout.
        let interrupt = Interrupt::new(cx.view.session.canceller.clone(), Duration::ZERO);
        let stream = row::open_cursor(plan, RunContext { interrupt, ..cx.run_context() }, parameters).await?;
        let mut cursor = Cursor {
            sql: sql.clone(),
            declared_at: clock::now(),
            binary,
            columns: plan.columns.clone(),
            buffered: VecDeque::new(),
            unread: Some(stream),
            hold,
            is_committed: false,
            savepoint_depth: cx.view.savepoints,
            locks_lazily: !hold && plan.reads_before_locking(),
            has_started: false,
        };
        if reads_all {
            cursor.materialize().await?;
        }
        self.0.insert(name.to_string(), cursor);
        Ok(())
    }

    /// Executes FETCH.
    pub(super) async fn fetch(&mut self, name: &str, direction: FetchDirection) -> Result<Execution> {
        let cursor = self.0.get_mut(name).ok_or_else(|| undefined_cursor(name))?;
        let (batches, rest) = match row_count(direction)? {
            None => (cursor.buffered.drain(..).collect(), cursor.unread.take()),
            Some(count) => (cursor.fetch(count).await?, None),
        };
        let stream = stream::iter(batches).map(Ok).chain(stream::iter(rest).flatten()).boxed();
        Ok(Execution::Batches {
            columns: cursor.columns.clone(),
            schema: Arc::new(Schema::empty()),
            stream,
            tag: "FETCH",
        })
    }

    /// Executes MOVE.
    pub(super) async fn skip(&mut self, name: &str, direction: FetchDirection) -> Result<Execution> {
        let cursor = self.0.get_mut(name).ok_or_else(|| undefined_cursor(name))?;
        let (count, mut skipped) = (row_count(direction)?.unwrap_or(usize::MAX), 0);
        loop {
            let batches = cursor.fetch(SKIP_BATCH_ROWS.min(count - skipped)).await?;
            if batches.is_empty() {
                return Ok(Execution::Done { tag: "MOVE", rows: Some(skipped as u64) });
            }
            skipped += batches.iter().map(RecordBatch::num_rows).sum::<usize>();
        }
    }

    pub(super) fn close(&mut self, name: &str) -> Result<()> {
        self.0.remove(name).map(drop).ok_or_else(|| undefined_cursor(name))
    }

    pub(super) fn close_all(&mut self) {
        self.0.clear();
    }

    /// Closes the cursors that were declared after the savepoint with the given index.
    pub(super) fn close_since(&mut self, savepoint_index: usize) {
        self.0.retain(|_, cursor| cursor.is_committed || cursor.savepoint_depth <= savepoint_index);
    }

    /// Passes the cursors of released savepoints to the innermost of the `remaining` ones.
    pub(super) fn release_savepoints(&mut self, remaining: usize) {
        for cursor in self.0.values_mut() {
            cursor.savepoint_depth = cursor.savepoint_depth.min(remaining);
        }
    }

    /// Closes cursors at the end of a transaction. Cursors declared WITH HOLD survive a commit.
    pub(super) fn end_transaction(&mut self, committed: bool) {
        self.0.retain(|_, cursor| {
            cursor.is_committed |= committed && cursor.hold;
            cursor.is_committed
        });
    }

    /// Materializes all open cursors, so that later statements cannot affect them.
    pub(super) async fn materialize(&mut self) -> Result<()> {
        for cursor in self.0.values_mut().filter(|cursor| cursor.unread.is_some()) {
            cursor.materialize().await?;
        }
        Ok(())
    }

    /// Returns the result columns of a cursor.
    pub(super) fn columns(&self, name: &str) -> Option<Vec<ResultColumn>> {
        self.0.get(name).map(|cursor| cursor.columns.clone())
    }

    /// Returns the rows of `pg_cursors`.
    pub(super) fn rows(&self) -> Vec<Row> {
        let row = |(name, cursor): (&String, &Cursor)| {
            vec![
                Value::Text(name.clone()),
                Value::Text(cursor.sql.to_string()),
                Value::Bool(cursor.hold),
                Value::Bool(cursor.binary),
                Value::Bool(false),
                Value::TimestampTz(cursor.declared_at),
            ]
        };
        self.0.iter().map(row).collect()
    }
}
