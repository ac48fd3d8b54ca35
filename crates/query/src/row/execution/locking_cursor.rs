//! The query of a declared cursor with FOR UPDATE or another locking clause.
//!
//! Invariant: as in PostgreSQL, a fetch omits the rows that the transaction has updated or deleted since the
//! declaration. That is decided at the fetch, because a rollback to a savepoint can bring a row back.

use super::backend::TransactionBackend;
use super::lock_filter::LockFilter;
use super::progress::{QueryProgress, count_stream};
use crate::row::authorized::AuthorizedPlan;
use crate::row::bound::program::Program;
use crate::row::output::{self, Chunk, ChunkSink, Chunks};
use crate::row::routing::route::{self, Purpose};
use crate::row::state::context::RunContext;
use crate::row::state::environment::StatementEnvironment;
use crate::row::{RowPlan, RowTracker};
use atoll_model::{Error, Result, Row, Value};
use atoll_ports::session::BatchStream;
use atoll_ports::spool::{Rows, SpillSpace, Spool};
use atoll_sql::eval;
use atoll_sql::types::Datum;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// A running query that locks its rows.
pub struct LockingCursor(Arc<Mutex<State>>);

struct State {
    plan: Arc<RowPlan>,
    tracker: Arc<RowTracker>,
    /// Each chunk has at most one row, whose columns are followed by its row IDs.
    unread: Chunks,
    has_started: bool,
    /// What the query has produced before it was fetched.
    ahead: RowQueue,
    /// The row IDs of the last row that was fetched.
    last_ids: Row,
    space: Arc<dyn SpillSpace>,
}

/// Rows that wait for a fetch, and the error that follows them.
#[derive(Default)]
struct RowQueue {
    rows: Spool<Rows>,
    /// The number of rows that have been copied to `page`.
    copied: usize,
    page: VecDeque<Row>,
    failure: Option<Error>,
}

impl RowQueue {
    fn pop(&mut self) -> Result<Option<Row>> {
        if self.page.is_empty() && !self.rows.is_empty() {
            self.page = self.rows.read_from(self.copied)?.into();
            self.copied += self.page.len();
            if self.copied == self.rows.len() {
                self.rows = Spool::default();
                self.copied = 0;
            }
        }
        match self.page.pop_front() {
            Some(row) => Ok(Some(row)),
            None => self.failure.take().map_or(Ok(None), Err),
        }
    }
}

impl LockingCursor {
    /// Opens a query that changes no table and returns the IDs of its locked rows. Also returns its result.
    ///
    /// # Errors
    /// Those of locking its tables.
    pub async fn open(
        plan: AuthorizedPlan<'_>,
        cx: RunContext,
        parameters: Vec<Datum>,
    ) -> Result<(LockingCursor, BatchStream)> {
        let plan = plan.as_arc();
        let program = route::begin_operators(plan, &cx, &parameters, Purpose::Cursor).await?.program;
        let space = cx.spill_space();
        let tracker = cx.nesting.trackers.track_tables(plan, space.clone());
        let progress = QueryProgress::start(plan, &program, &cx);
        let unread =
            output::generate(|sink| produce(plan.clone(), program, cx, parameters, tracker.clone(), sink).boxed());
        let unread = count_stream(progress, unread);
        let ahead = RowQueue::default();
        let last_ids = Row::new();
        let state = State { plan: plan.clone(), tracker, unread, has_started: false, ahead, last_ids, space };
        let state = Arc::new(Mutex::new(state));
        let cursor = LockingCursor(state.clone());
        let fetched = stream::poll_fn(move |context| state.lock().poll_fetch(context));
        Ok((cursor, output::batches(&plan.columns, fetched.boxed())))
    }

    /// Returns a tracker of the last row that was fetched, and the index that the row has there.
    ///
    /// # Errors
    /// Those of spilling.
    pub fn track_last_row(&self) -> Result<(Arc<RowTracker>, usize)> {
        let state = self.0.lock();
        Ok((state.tracker.clone(), state.tracker.add_result_row(&state.last_ids)?))
    }

    /// Ends the query's scans, so that later statements cannot affect them. Unless the query reads all rows before it
    /// locks the first, this locks the remaining rows.
    ///
    /// # Errors
    /// Those of the query, and those of spilling.
    pub async fn finish_scans(&self) -> Result<()> {
        std::future::poll_fn(|context| self.0.lock().poll_scans(context)).await
    }
}

impl State {
    fn poll_fetch(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Chunk>>> {
        let width = self.plan.columns.len();
        while let Some(mut row) = self.ahead.pop()? {
            let ids = row.split_off(width);
            if !self.tracker.skips_ids(&ids)? {
                self.last_ids = ids;
                return Poll::Ready(Some(Ok(Chunk { rows: vec![row], is_last: false })));
            }
        }
        let Some(mut chunk) = ready!(self.unread.poll_next_unpin(context)).transpose()? else {
            return Poll::Ready(None);
        };
        self.has_started = true;
        for row in &mut chunk.rows {
            self.last_ids = row.split_off(width);
        }
        Poll::Ready(Some(Ok(chunk)))
    }

    fn poll_scans(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let only_starts = self.plan.reads_before_locking();
        while !(only_starts && self.has_started) {
            let Some(chunk) = ready!(self.unread.poll_next_unpin(context)) else { break };
            if let Err(error) = chunk.and_then(|chunk| self.keep_ahead(chunk)) {
                // The cursor can outlive the error through ROLLBACK TO, and must neither seem complete nor miss a row.
                self.ahead.failure = Some(error.clone());
                self.unread = stream::empty().boxed();
                return Poll::Ready(Err(error));
            }
        }
        Poll::Ready(Ok(()))
    }

    fn keep_ahead(&mut self, chunk: Chunk) -> Result<()> {
        self.has_started = true;
        chunk.rows.into_iter().try_for_each(|row| self.ahead.rows.push(row, &*self.space))
    }
}

async fn produce(
    plan: Arc<RowPlan>,
    program: Arc<Program>,
    cx: RunContext,
    parameters: Vec<Datum>,
    tracker: Arc<RowTracker>,
    sink: ChunkSink,
) -> Result<Chunk> {
    let cx = cx.at_system_times(&plan, &parameters).await?.unwrap_or(cx);
    let environment = StatementEnvironment::new(&plan, &cx);
    let mut backend = TransactionBackend::new(&plan, &cx, true);
    backend.lock_filter = Some(LockFilter { tracker, sink: Some(sink.clone()) });
    let mut execution = eval::Execution::new(&program.algebra, &parameters, &mut backend, &environment)?;
    while let Some(values) = execution.next_row().await? {
        let mut row = output::row(&plan, &*cx.session, &values, &environment.settings)?;
        for id in &values[plan.columns.len()..] {
            row.push(if id.is_null() { Value::Null } else { Value::Bytea(id.get::<&[u8]>()?.to_vec()) });
        }
        sink.send(Chunk { rows: vec![row], is_last: false }).await;
    }
    Ok(Chunk { rows: Vec::new(), is_last: true })
}
