//! The client's DECLARE, FETCH and MOVE, and the lifetime of its cursors and suspended results.
//!
//! Invariant: a cursor sees the database as of its declaration. As long as only FETCH follows, rows are streamed from
//! the query. Any other statement may write or take a newer snapshot, so the remaining rows are first materialized.
//! Tests: `plain_cursors_agree_with_postgresql`.

use super::suspended::{Origin, SuspendedResults};
use crate::routines;
use crate::statement::cursor_rows::CursorRows;
use crate::statement::cursors::{Cursor, Declaration, DeclaredRows, OpenCursors};
use crate::statement::{SessionState, StatementContext, cancellable};
use arrow_schema::Schema;
use atoll_model::{Error, ErrorKind, Result, Row, Value, Zone, clock};
use atoll_ports::cluster::Transaction;
use atoll_ports::session::{BatchStream, Execution, ResultColumn};
use atoll_query::row::{self, AuthorizedPlan, LockingCursor, RunContext};
use atoll_sql::syntax::tree::{DeclareCursor, FetchDirection};
use atoll_sql::types::Datum;
use parking_lot::MutexGuard;
use std::sync::Arc;

/// Maximum number of declared cursors in one session.
const MAX_CURSORS: usize = 256;

/// Runs the client's statements on the session's cursors, and closes them when the session ends.
pub(super) struct Cursors {
    session: Arc<SessionState>,
    /// They are not among the session's open cursors, because no statement or routine can refer to them.
    suspended: SuspendedResults,
}

impl Drop for Cursors {
    fn drop(&mut self) {
        self.lock().close_all();
    }
}

impl Cursors {
    pub(super) fn new(session: Arc<SessionState>) -> Self {
        Cursors { session, suspended: SuspendedResults::default() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, OpenCursors> {
        self.session.cursors.lock()
    }

    /// Returns true if there is no cursor, and no suspended result that has yet to be materialized.
    pub(super) fn is_empty(&self) -> bool {
        self.suspended.is_empty() && !self.session.cursors.is_used_and(|cursors| !cursors.is_empty())
    }

    /// Returns true if another statement must first read the remaining rows of a query.
    pub(super) fn has_running_query(&self) -> bool {
        !self.suspended.is_empty() || self.session.cursors.is_used_and(OpenCursors::has_running_query)
    }

    /// Takes the remaining rows of a result, and returns the stream from which the client gets them.
    pub(super) fn suspend(
        &mut self,
        rows: BatchStream,
        txn: &dyn Transaction,
        savepoint_depth: usize,
        has_effects: bool,
    ) -> BatchStream {
        let space = row::cursor_spill_space(&self.session.shared.read_engine, txn);
        let rows = self.suspended.add(rows, Origin { space, savepoint_depth, has_effects });
        // The query may begin a wait while the client is idle, and then has no timer for the next fetch.
        cancellable(rows, self.session.canceller.clone())
    }

    /// Executes the DECLARE statement `sql`. If `reads_all` is true, the cursor is materialized at once.
    pub(super) async fn declare(
        &mut self,
        cx: &StatementContext,
        declare: &DeclareCursor,
        sql: &Arc<str>,
        plan: AuthorizedPlan<'_>,
        parameters: Vec<Datum>,
        reads_all: bool,
    ) -> Result<()> {
        let DeclareCursor { ref name, binary, scroll, hold, insensitive, query: _ } = *declare;
        // Every cursor without a locking clause is insensitive.
        if insensitive == Some(true) && !declare.query.locking.is_empty() {
            let message = "DECLARE INSENSITIVE CURSOR ... FOR UPDATE is not valid";
            return Err(Error::new(ErrorKind::InvalidCursorDefinition, message)
                .detail("Insensitive cursors must be READ ONLY."));
        }
        if scroll == Some(true) && plan.writes_or_locks() && !plan.has_effects {
            return Err(Error::unsupported("DECLARE SCROLL CURSOR ... FOR UPDATE is not supported")
                .detail("Scrollable cursors must be READ ONLY."));
        }
        if self.columns(name).is_some() {
            return Err(Error::new(ErrorKind::DuplicateCursor, format!("cursor \"{name}\" already exists")));
        }
        if self.lock().declarations().count() >= MAX_CURSORS {
            let message = format!("session cannot have more than {MAX_CURSORS} cursors");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        // Each FETCH has its own timeout.
        let interrupt = cx.view.session.interrupt.clone();
        let run = RunContext { interrupt, ..cx.run_context() };
        let space = run.spill_space();
        let (locking, stream) = if plan.locks_rows && !plan.writes() && !hold {
            let (locking, stream) = LockingCursor::open(plan, run, parameters).await?;
            (Some(locking), stream)
        } else {
            (None, row::open_cursor(plan, run, parameters, reads_all || hold).await?)
        };
        let mut rows = CursorRows::new(stream, scroll, space);
        if reads_all {
            rows.materialize().await?;
        }
        let cursor = Cursor::Declared(Box::new(DeclaredRows::new(plan.as_arc().clone(), rows, locking)));
        let can_scroll = scroll != Some(false);
        let declaration = Declaration { sql: sql.clone(), time: clock::now(), binary, can_scroll, hold };
        self.lock().open(Some(name.as_str()), cursor, Some(declaration), cx.view.savepoints).map(drop)
    }

    /// Executes FETCH.
    pub(super) async fn fetch(&mut self, name: &str, direction: FetchDirection, zone: &Zone) -> Result<Execution> {
        let mut cursor = self.session.cursor(name)?;
        match &mut *cursor {
            Cursor::Declared(rows) => {
                let stream = rows.fetch(direction).await?;
                let columns = rows.plan.columns.clone();
                Ok(Execution::Batches { columns, schema: Arc::new(Schema::empty()), stream, tag: "FETCH" })
            }
            Cursor::Routine(rows) => {
                let fetched = rows.fetch(direction)?;
                routines::client_rows(&rows.columns, fetched, zone, "FETCH")
            }
        }
    }

    /// Executes MOVE.
    pub(super) async fn skip(&mut self, name: &str, direction: FetchDirection) -> Result<Execution> {
        let count = self.session.cursor(name)?.skip(direction).await?;
        Ok(Execution::Done { tag: "MOVE", rows: Some(count) })
    }

    pub(super) fn close_without_hold(&mut self) {
        self.suspended.close_from(0);
        self.session.cursors.if_used(OpenCursors::close_without_hold);
    }

    /// Closes what was opened after the savepoint with the given index.
    pub(super) fn close_since(&mut self, savepoint_index: usize) {
        self.suspended.close_from(savepoint_index + 1);
        self.lock().close_since(savepoint_index);
    }

    /// Passes what was opened after released savepoints to the innermost of the `remaining` ones.
    pub(super) fn release_savepoints(&mut self, remaining: usize) {
        self.suspended.release_savepoints(remaining);
        self.lock().release_savepoints(remaining);
    }

    pub(super) fn end_transaction(&mut self, committed: bool) {
        self.suspended.close_from(0);
        self.session.cursors.if_used(|cursors| cursors.end_transaction(committed));
        self.session.nesting.trackers.end_transaction(committed);
    }

    /// Materializes all open cursors and suspended results, so that later statements cannot affect them.
    pub(super) async fn materialize(&mut self) -> Result<()> {
        // Every statement awaits this future, so it must be small.
        if self.is_empty() { Ok(()) } else { Box::pin(self.read_remaining_rows()).await }
    }

    async fn read_remaining_rows(&mut self) -> Result<()> {
        self.suspended.materialize().await?;
        let names: Vec<String> = self.lock().declarations().map(|(name, _)| name.clone()).collect();
        for name in names {
            // The query of an earlier cursor may have closed this one.
            let Ok(mut cursor) = self.session.cursor(&name) else { continue };
            if let Cursor::Declared(rows) = &mut *cursor {
                rows.materialize().await?;
            }
        }
        Ok(())
    }

    /// Returns the result columns of a cursor.
    pub(super) fn columns(&self, name: &str) -> Option<Vec<ResultColumn>> {
        Some(match &*self.session.cursor(name).ok()? {
            Cursor::Declared(rows) => rows.plan.columns.to_vec(),
            Cursor::Routine(rows) => routines::client_columns(&rows.columns),
        })
    }

    /// Returns the rows of `pg_cursors`.
    pub(super) fn rows(&self) -> Vec<Row> {
        let row = |(name, declaration): (&String, &Declaration)| {
            vec![
                Value::Text(name.clone()),
                Value::Text(declaration.sql.to_string()),
                Value::Bool(declaration.hold),
                Value::Bool(declaration.binary),
                Value::Bool(declaration.can_scroll),
                Value::TimestampTz(declaration.time),
            ]
        };
        if self.is_empty() { Vec::new() } else { self.lock().declarations().map(row).collect() }
    }
}
