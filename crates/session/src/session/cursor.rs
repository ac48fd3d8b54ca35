//! Cursors: DECLARE, FETCH, MOVE and CLOSE.
//!
//! Invariant: a cursor sees the database as of its declaration. As long as only FETCH follows, rows are streamed from
//! the query. Any other statement may write or take a newer snapshot, so the remaining rows are first materialized, up
//! to a size limit.

use super::cursor_rows::CursorRows;
use crate::routines;
use crate::statement::current_row::{CurrentRow, SharedRow};
use crate::statement::{SessionState, StatementContext};
use arrow_schema::Schema;
use atoll_model::{Error, ErrorKind, Result, Row, Value, Zone, clock};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_query::read::Interrupt;
use atoll_query::row::{self, LockingCursor, RowPlan, RunContext};
use atoll_sql::syntax::tree::{DeclareCursor, FetchDirection};
use atoll_sql::types::Datum;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of open cursors in one session.
const MAX_CURSORS: usize = 256;

/// A session's cursors, by name.
pub(super) struct Cursors {
    declared: HashMap<String, Cursor>,
    /// Holds the cursors that routines have opened.
    session: Arc<SessionState>,
}

/// An open cursor.
struct Cursor {
    /// The text of the DECLARE statement.
    sql: Arc<str>,
    /// The declaration time in microseconds since the Unix epoch.
    declared_at: i64,
    /// True for a BINARY cursor, whose values are sent in binary format.
    binary: bool,
    columns: Vec<ResultColumn>,
    rows: CursorRows,
    /// True for WITH HOLD, which lets the cursor outlive its transaction.
    hold: bool,
    /// True once the declaring transaction has committed.
    is_committed: bool,
    /// The number of savepoints that existed when the cursor was declared. Rolling back to one of them closes the
    /// cursor.
    savepoint_depth: usize,
    /// The source of the rows, if the query locks them as they are fetched.
    locking: Option<LockingCursor>,
    current: Arc<SharedRow>,
}

impl Cursor {
    /// Tells the session's statements which row the cursor is on.
    fn publish_position(&self) {
        let row = match (&self.locking, self.rows.rows_ahead()) {
            // Identifying the rows of every cursor would slow down those that only read.
            (None, _) => Err(Error::unsupported("WHERE CURRENT OF is supported only for a cursor that locks its rows")
                .hint("Declare the cursor with FOR UPDATE, and without WITH HOLD.")),
            (Some(_), None) => Ok(None),
            (Some(locking), Some(0)) => {
                locking.track_last_row().map(|(tracker, index)| Some(CurrentRow { tracker: Some(tracker), index }))
            }
            (Some(_), Some(_)) => Err(Error::unsupported("WHERE CURRENT OF is not supported after a backward move")),
        };
        *self.current.lock() = row;
    }
}

impl Cursors {
    pub(super) fn new(session: Arc<SessionState>) -> Self {
        Cursors { declared: HashMap::new(), session }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.declared.is_empty()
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
        if scroll == Some(true) && plan.writes_or_locks() && !plan.has_effects {
            return Err(Error::unsupported("DECLARE SCROLL CURSOR ... FOR UPDATE is not supported")
                .detail("Scrollable cursors must be READ ONLY."));
        }
        if self.columns(name).is_some() {
            return Err(Error::new(ErrorKind::DuplicateCursor, format!("cursor \"{name}\" already exists")));
        }
        if self.declared.len() >= MAX_CURSORS {
            let message = format!("session cannot have more than {MAX_CURSORS} cursors");
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        // Each FETCH has its own timeout.
        let interrupt = Interrupt::new(cx.view.session.canceller.clone(), Duration::ZERO);
        let run = RunContext { interrupt, ..cx.run_context() };
        let (locking, stream) = if plan.locks_rows && !plan.writes() && !hold {
            let (locking, stream) = LockingCursor::open(plan, run, parameters);
            (Some(locking), stream)
        } else {
            (None, row::open_cursor(plan, run, parameters).await?)
        };
        let mut cursor = Cursor {
            sql: sql.clone(),
            declared_at: clock::now(),
            binary,
            columns: plan.columns.clone(),
            rows: CursorRows::new(stream, scroll),
            hold,
            is_committed: false,
            savepoint_depth: cx.view.savepoints,
            locking,
            current: Arc::new(SharedRow::new(Ok(None))),
        };
        if reads_all {
            cursor.rows.materialize().await?;
        }
        cursor.publish_position();
        self.session.declared_rows.lock().add(name, &cursor.current);
        self.declared.insert(name.to_string(), cursor);
        Ok(())
    }

    /// Executes FETCH.
    pub(super) async fn fetch(&mut self, name: &str, direction: FetchDirection, zone: &Zone) -> Result<Execution> {
        let Some(cursor) = self.declared.get_mut(name) else {
            let mut opened = self.session.routine_cursors.lock();
            let cursor = opened.get(name)?;
            return cursor
                .fetch(direction)
                .and_then(|rows| routines::client_rows(&cursor.columns, &rows, zone, "FETCH"));
        };
        let stream = cursor.rows.fetch(direction).await?;
        cursor.publish_position();
        Ok(Execution::Batches {
            columns: cursor.columns.clone(),
            schema: Arc::new(Schema::empty()),
            stream,
            tag: "FETCH",
        })
    }

    /// Executes MOVE.
    pub(super) async fn skip(&mut self, name: &str, direction: FetchDirection) -> Result<Execution> {
        let count = match self.declared.get_mut(name) {
            Some(cursor) => {
                let count = cursor.rows.skip(direction).await?;
                cursor.publish_position();
                count
            }
            None => self.session.routine_cursors.lock().get(name)?.fetch(direction)?.len(),
        };
        Ok(Execution::Done { tag: "MOVE", rows: Some(count as u64) })
    }

    pub(super) fn close(&mut self, name: &str) -> Result<()> {
        if self.declared.remove(name).is_some() { Ok(()) } else { self.session.routine_cursors.lock().close(name) }
    }

    pub(super) fn close_all(&mut self) {
        self.session.routine_cursors.lock().close_all();
        self.declared.clear();
    }

    /// Closes the declared cursors that cannot survive a commit, so that it does not compute their remaining rows.
    pub(super) fn close_without_hold(&mut self) {
        self.declared.retain(|_, cursor| cursor.hold);
    }

    /// Returns true if the transaction has declared a cursor WITH HOLD.
    pub(super) fn has_new_with_hold(&self) -> bool {
        self.declared.values().any(|cursor| cursor.hold && !cursor.is_committed)
    }

    /// Closes the cursors that were declared after the savepoint with the given index, which has been rolled back to.
    pub(super) fn close_since(&mut self, savepoint_index: usize) {
        self.session.routine_cursors.lock().close_since(savepoint_index);
        self.declared.retain(|_, cursor| cursor.is_committed || cursor.savepoint_depth <= savepoint_index);
    }

    /// Passes the cursors of released savepoints to the innermost of the `remaining` ones.
    pub(super) fn release_savepoints(&mut self, remaining: usize) {
        self.session.routine_cursors.lock().release_savepoints(remaining);
        for cursor in self.declared.values_mut() {
            cursor.savepoint_depth = cursor.savepoint_depth.min(remaining);
        }
    }

    /// Closes cursors at the end of a transaction. Cursors declared WITH HOLD survive a commit.
    pub(super) fn end_transaction(&mut self, committed: bool) {
        self.session.routine_cursors.lock().end_transaction();
        self.session.nesting.trackers.end_transaction(committed);
        self.declared.retain(|_, cursor| {
            cursor.is_committed |= committed && cursor.hold;
            cursor.is_committed
        });
    }

    /// Materializes all open cursors, so that later statements cannot affect them.
    pub(super) async fn materialize(&mut self) -> Result<()> {
        for cursor in self.declared.values_mut() {
            match &cursor.locking {
                Some(locking) => locking.finish_scans().await?,
                None => cursor.rows.materialize().await?,
            }
        }
        Ok(())
    }

    /// Returns the result columns of a cursor.
    pub(super) fn columns(&self, name: &str) -> Option<Vec<ResultColumn>> {
        let opened = || Some(routines::client_columns(&self.session.routine_cursors.lock().get(name).ok()?.columns));
        self.declared.get(name).map(|cursor| cursor.columns.clone()).or_else(opened)
    }

    /// Returns the rows of `pg_cursors`.
    pub(super) fn rows(&self) -> Vec<Row> {
        let row = |(name, cursor): (&String, &Cursor)| {
            vec![
                Value::Text(name.clone()),
                Value::Text(cursor.sql.to_string()),
                Value::Bool(cursor.hold),
                Value::Bool(cursor.binary),
                Value::Bool(cursor.rows.scroll != Some(false)),
                Value::TimestampTz(cursor.declared_at),
            ]
        };
        self.declared.iter().map(row).collect()
    }
}
