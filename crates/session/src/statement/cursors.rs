//! The open cursors of a session. The client and its routines can use each of them, whichever has opened it.
//!
//! Invariants:
//! - The set is not locked while a cursor's query runs, because that may call a routine that uses cursors.
//! - A query is dropped while the set is locked, so no destructor within a statement may lock the set.

use super::current_row::CurrentRow;
use super::cursor_rows::{CursorRows, Position};
use super::descriptors::Descriptors;
use super::routine_rows::RoutineRows;
use super::undo_log::UndoLog;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::BatchStream;
use atoll_query::access::CursorMark;
use atoll_query::row::{LockingCursor, RowPlan};
use atoll_sql::syntax::tree::FetchDirection;
use atoll_sql::types::{Datum, RowType};
use futures::TryStreamExt;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Maximum size of the rows that the cursors of routines keep in memory.
const MAX_BYTES: usize = 1 << 30;
const MAX_CURSORS: usize = 10_000;
/// The number of rows up to which a movement takes less time than a handoff to another thread.
const MAX_SHORT_DISTANCE: u32 = 128;

/// The rows of a cursor that DECLARE has opened, in the form that the client receives.
pub(crate) struct DeclaredRows {
    pub(crate) plan: Arc<RowPlan>,
    rows: CursorRows,
    /// The source of the rows, if the query locks them as they are fetched.
    locking: Option<LockingCursor>,
    /// The last row that `locking` has returned, or the reason why statements cannot refer to it.
    current: Result<Option<CurrentRow>>,
}

impl DeclaredRows {
    pub(crate) fn new(plan: Arc<RowPlan>, rows: CursorRows, locking: Option<LockingCursor>) -> Self {
        DeclaredRows { plan, rows, locking, current: Ok(None) }
    }

    pub(crate) async fn fetch(&mut self, direction: FetchDirection) -> Result<BatchStream> {
        let stream = self.rows.fetch(direction).await?;
        self.track_position();
        Ok(stream)
    }

    /// Reads enough of the query that later statements cannot affect it.
    pub(crate) async fn materialize(&mut self) -> Result<()> {
        match &self.locking {
            Some(locking) => locking.finish_scans().await,
            None => self.rows.materialize().await,
        }
    }

    fn track_position(&mut self) {
        self.current = match self.locking.as_ref().zip(self.rows.rows_ahead()) {
            None => Ok(None),
            Some((locking, 0)) => {
                locking.track_last_row().map(|(tracker, index)| Some(CurrentRow { tracker: Some(tracker), index }))
            }
            Some(_) => Err(Error::unsupported("WHERE CURRENT OF is not supported after a backward move")),
        };
    }
}

/// The rows of a cursor, and its position among them.
pub(crate) enum Cursor {
    Declared(Box<DeclaredRows>),
    Routine(Box<RoutineRows>),
}

impl Cursor {
    /// Executes a routine's FETCH, which yields at most one row. Also returns the columns.
    pub(crate) async fn fetch_row(&mut self, direction: FetchDirection) -> Result<(Arc<RowType>, Option<Vec<Datum>>)> {
        match self {
            Cursor::Declared(rows) => {
                let batch = rows.fetch(direction).await?.try_next().await?;
                let row = batch.map(|batch| rows.plan.first_result_row(&batch)).transpose()?;
                Ok((atoll_query::routines::result_row(&rows.plan.algebra).unwrap_or_default(), row))
            }
            Cursor::Routine(rows) => Ok((rows.columns.clone(), rows.fetch_row(direction)?)),
        }
    }

    /// Executes MOVE, and returns the number of rows that FETCH would have returned.
    pub(crate) async fn skip(&mut self, direction: FetchDirection) -> Result<u64> {
        match self {
            Cursor::Declared(declared) => {
                let count = declared.rows.skip(direction).await?;
                declared.track_position();
                Ok(count as u64)
            }
            Cursor::Routine(rows) => Ok(rows.skip(direction)? as u64),
        }
    }

    /// Returns true if a movement passes only a few rows, which are already in memory.
    fn is_short_move(&self, direction: FetchDirection) -> bool {
        use FetchDirection::{Backward, Forward, Relative};
        let (Forward(offset) | Backward(offset) | Relative(offset)) = direction else { return false };
        let distance = offset.unsigned_abs();
        if distance > MAX_SHORT_DISTANCE {
            return false;
        }
        match self {
            Cursor::Declared(declared) => declared.rows.has_rows_within(distance as usize),
            Cursor::Routine(rows) => !rows.is_spilled(),
        }
    }

    fn has_running_query(&self) -> bool {
        matches!(self, Cursor::Declared(declared) if declared.rows.is_running())
    }

    fn position(&self) -> Position {
        match self {
            Cursor::Declared(declared) => declared.rows.position(),
            Cursor::Routine(rows) => rows.position(),
        }
    }

    fn rewind(&mut self, position: Position) -> Result<()> {
        match self {
            Cursor::Declared(declared) if declared.rows.position() == position => {}
            Cursor::Declared(declared) => {
                declared.rows.rewind(position)?;
                declared.track_position();
            }
            Cursor::Routine(rows) => rows.rewind(position),
        }
        Ok(())
    }

    /// Returns the row for WHERE CURRENT OF, if the cursor is positioned on one.
    pub(crate) fn current_row(&self) -> Result<Option<CurrentRow>> {
        match self {
            // Identifying the rows of every cursor would slow down those that only read.
            Cursor::Declared(rows) if rows.locking.is_none() => {
                Err(Error::unsupported("WHERE CURRENT OF is supported only for a cursor that locks its rows")
                    .hint("Declare the cursor with FOR UPDATE, and without WITH HOLD."))
            }
            Cursor::Declared(rows) => rows.current.clone(),
            Cursor::Routine(rows) => Ok(rows.current_row()),
        }
    }
}

/// What `pg_cursors` shows of a DECLARE statement.
#[derive(Clone)]
pub(crate) struct Declaration {
    pub(crate) sql: Arc<str>,
    /// Microseconds since the Unix epoch.
    pub(crate) time: i64,
    pub(crate) binary: bool,
    pub(crate) can_scroll: bool,
    /// True for WITH HOLD, which lets the cursor outlive its transaction.
    pub(crate) hold: bool,
}

#[derive(Clone)]
struct Entry {
    cursor: Arc<Mutex<Cursor>>,
    declaration: Option<Declaration>,
    /// The size of a routine's rows. Those of a declared cursor count only against the memory budget.
    bytes: usize,
    /// The number of savepoints that existed when the cursor was opened. Rolling back to one of them closes it.
    savepoint_depth: usize,
    /// True once the declaring transaction has committed.
    is_committed: bool,
    /// Alive while a FOR loop reads the cursor.
    pin: Weak<()>,
}

impl Entry {
    fn is_pinned(&self) -> bool {
        self.pin.strong_count() > 0
    }

    fn lend(&self, name: &str) -> Result<OwnedMutexGuard<Cursor>> {
        let running = |_| Error::new(ErrorKind::NotInPrerequisiteState, format!("portal \"{name}\" cannot be run"));
        self.cursor.clone().try_lock_owned().map_err(running)
    }

    fn has_hold(&self) -> bool {
        self.declaration.as_ref().is_some_and(|declaration| declaration.hold)
    }
}

/// The open cursors by name.
#[derive(Default)]
pub(crate) struct OpenCursors {
    open: HashMap<String, Entry>,
    unnamed: u64,
    undo: UndoLog<String, (Entry, Position)>,
    /// The open large objects, which follow savepoints in the same way.
    pub(crate) descriptors: Descriptors,
    /// Records that changes of a replication slot were consumed, which cannot be undone.
    consumed: UndoLog<(), ()>,
}

impl OpenCursors {
    /// Adds a cursor and returns its name, which is generated if there is none.
    pub(crate) fn open(
        &mut self,
        name: Option<&str>,
        cursor: Cursor,
        declaration: Option<Declaration>,
        savepoint_depth: usize,
    ) -> Result<String> {
        self.unnamed += u64::from(name.is_none());
        let name = name.map_or_else(|| format!("<unnamed portal {}>", self.unnamed), str::to_owned);
        if self.open.contains_key(&name) {
            return Err(Error::new(ErrorKind::DuplicateCursor, format!("cursor \"{name}\" already in use")));
        }
        let bytes = if let Cursor::Routine(rows) = &cursor { rows.bytes() } else { 0 };
        let others: usize = self.open.values().map(|other| other.bytes).sum();
        if self.open.len() >= MAX_CURSORS || others + bytes > MAX_BYTES {
            let message = format!("session cannot hold more than {MAX_CURSORS} cursors or 1 GiB of their rows");
            return Err(Error::new(ErrorKind::ProgramLimit, message).hint("Close the cursors that are not needed."));
        }
        self.undo.compact(|other| self.open.contains_key(other));
        self.undo.record(&name, || None);
        let cursor = Arc::new(Mutex::new(cursor));
        let entry = Entry { cursor, declaration, bytes, savepoint_depth, is_committed: false, pin: Weak::new() };
        self.open.insert(name.clone(), entry);
        Ok(name)
    }

    /// Keeps CLOSE and the end of the transaction from closing a cursor, until the result is dropped.
    pub(crate) fn pin(&mut self, name: &str) -> Arc<()> {
        let pin = Arc::new(());
        if let Some(entry) = self.open.get_mut(name) {
            entry.pin = Arc::downgrade(&pin);
        }
        pin
    }

    /// Lends a cursor. Fails if the caller is a routine within that cursor's query.
    pub(super) fn get(&mut self, name: &str) -> Result<OwnedMutexGuard<Cursor>> {
        let missing = || Error::new(ErrorKind::InvalidCursorName, format!("cursor \"{name}\" does not exist"));
        let (key, entry) = self.open.get_key_value(name).ok_or_else(missing)?;
        let cursor = entry.lend(name)?;
        self.undo.record(key, || Some((entry.clone(), cursor.position())));
        Ok(cursor)
    }

    /// Marks the current state, for a statement that may start again.
    pub(crate) fn mark(&mut self) -> CursorMark {
        let mark = CursorMark::default();
        self.undo.begin(&mark);
        self.descriptors.undo.begin(&mark);
        self.consumed.begin(&mark);
        mark
    }

    /// Keeps the running statements from starting again, because they have consumed changes of a slot.
    pub(crate) fn forbid_rewind(&mut self) {
        self.consumed.record(&(), || Some(()));
    }

    /// Undoes what routines have opened, moved and closed since a mark.
    pub(crate) fn rewind(&mut self, mark: &CursorMark) -> Result<()> {
        if !self.consumed.take(mark).is_empty() {
            let message = "could not restart a statement that has consumed changes of a replication slot";
            return Err(Error::new(ErrorKind::SerializationFailure, message)
                .hint("Peek at the changes, and advance the slot after the commit."));
        }
        self.descriptors.rewind(mark);
        for (name, state) in self.undo.take(mark) {
            if let Some((entry, position)) = state {
                entry.lend(&name)?.rewind(position)?;
                self.open.insert(name, entry);
            } else {
                self.open.remove(&name);
            }
        }
        Ok(())
    }

    pub(crate) fn declarations(&self) -> impl Iterator<Item = (&String, &Declaration)> {
        self.open.iter().filter_map(|(name, entry)| Some((name, entry.declaration.as_ref()?)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns true if FETCH or MOVE needs only a few rows that a cursor has in memory.
    pub(crate) fn is_short_move(&self, name: &str, direction: FetchDirection) -> bool {
        let Some(entry) = self.open.get(name) else { return false };
        entry.cursor.try_lock().is_ok_and(|cursor| cursor.is_short_move(direction))
    }

    /// Returns true if another statement must first read the remaining rows of a cursor's query.
    pub(crate) fn has_running_query(&self) -> bool {
        self.open.values().any(|entry| entry.cursor.try_lock().map_or(true, |cursor| cursor.has_running_query()))
    }

    /// Returns true if the transaction has declared a cursor WITH HOLD.
    pub(crate) fn has_new_with_hold(&self) -> bool {
        self.open.values().any(|entry| entry.has_hold() && !entry.is_committed)
    }

    pub(crate) fn close(&mut self, name: &str) -> Result<()> {
        drop(self.get(name)?);
        if self.open.get(name).is_some_and(Entry::is_pinned) {
            return Err(Error::with_sqlstate("24000", format!("cannot drop pinned portal \"{name}\"")));
        }
        self.open.remove(name);
        Ok(())
    }

    pub(crate) fn close_all(&mut self) {
        self.open.clear();
        self.undo = UndoLog::default();
    }

    /// Closes the declared cursors that cannot survive a commit, so that it does not compute their remaining rows.
    pub(crate) fn close_without_hold(&mut self) {
        self.undo = UndoLog::default();
        self.open.retain(|_, entry| entry.declaration.is_none() || entry.has_hold());
    }

    /// Closes the cursors that were opened after the savepoint with the given index.
    pub(crate) fn close_since(&mut self, savepoint_index: usize) {
        self.descriptors.close_if(|descriptor| descriptor.savepoint_depth > savepoint_index);
        self.open.retain(|_, entry| entry.is_committed || entry.savepoint_depth <= savepoint_index);
    }

    /// Passes the cursors of released savepoints to the innermost of the `remaining` ones.
    pub(crate) fn release_savepoints(&mut self, remaining: usize) {
        self.descriptors.release_savepoints(remaining);
        self.open.values_mut().for_each(|entry| entry.savepoint_depth = entry.savepoint_depth.min(remaining));
    }

    /// Closes cursors at the end of a transaction. Those declared WITH HOLD survive a commit.
    pub(crate) fn end_transaction(&mut self, committed: bool) {
        self.descriptors = Descriptors::default();
        self.undo = UndoLog::default();
        self.open.retain(|_, entry| {
            entry.is_committed |= committed && entry.has_hold();
            entry.is_committed || entry.is_pinned()
        });
    }
}
