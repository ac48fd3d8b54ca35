//! The cursors that routines have opened. The client can also fetch from them.
//!
//! Invariants:
//! - A cursor holds all its rows, and ends with its transaction.
//! - Rows are numbered from 1. Position 0 is before the first row. A row that is skipped gets no number.

use super::current_row::CurrentRow;
use super::descriptors::Descriptors;
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::row::RowTracker;
use atoll_sql::syntax::tree::FetchDirection;
use atoll_sql::types::{Datum, RowType};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of the rows in all these cursors of a session.
const MAX_BYTES: usize = 1 << 30;
const MAX_CURSORS: usize = 10_000;

pub(crate) struct RoutineCursor {
    pub(crate) columns: Arc<RowType>,
    /// The number of savepoints that existed when the cursor was opened.
    savepoint_depth: usize,
    rows: Vec<Vec<Datum>>,
    tracker: Option<Arc<RowTracker>>,
    /// The indexes of the rows that the cursor has reached and not skipped.
    numbered: Vec<usize>,
    /// The indexes of the rows that it has not reached.
    ahead: Range<usize>,
    bytes: usize,
    position: usize,
    no_scroll: bool,
}

impl RoutineCursor {
    pub(crate) fn new(
        columns: Arc<RowType>,
        rows: Vec<Vec<Datum>>,
        tracker: Option<Arc<RowTracker>>,
        no_scroll: bool,
        savepoint_depth: usize,
    ) -> Self {
        let bytes = rows.iter().flatten().map(Datum::memory_size).sum();
        let (numbered, ahead) = (Vec::new(), 0..rows.len());
        RoutineCursor { columns, savepoint_depth, rows, tracker, numbered, ahead, bytes, position: 0, no_scroll }
    }

    pub(crate) fn current_row(&self) -> Option<CurrentRow> {
        Some(CurrentRow { tracker: self.tracker.clone(), index: self.index_of(self.position)? })
    }

    fn index_of(&self, number: usize) -> Option<usize> {
        self.numbered.get(number.checked_sub(1)?).copied()
    }

    /// Numbers the rows up to `position`. Returns it, or the position after the last row if there are fewer.
    fn reach(&mut self, position: usize) -> usize {
        let missing = position.saturating_sub(self.numbered.len());
        let is_kept = |index: &usize| self.tracker.as_ref().is_none_or(|tracker| !tracker.skips(*index));
        self.numbered.extend(self.ahead.by_ref().filter(is_kept).take(missing));
        position.min(self.numbered.len() + 1)
    }

    /// Moves the cursor, and returns the rows that FETCH yields.
    pub(crate) fn fetch(&mut self, direction: FetchDirection) -> Result<Vec<Vec<Datum>>> {
        use FetchDirection::{Absolute, Backward, BackwardAll, Forward, ForwardAll, Relative};
        let start = self.position;
        let requested = match direction {
            ForwardAll => usize::MAX,
            BackwardAll => 0,
            Forward(offset) | Relative(offset) => start.saturating_add_signed(offset as isize),
            Backward(offset) => start.saturating_add_signed(-(offset as isize)),
            Absolute(row @ 0..) => row.unsigned_abs() as usize,
            Absolute(offset) => self.reach(usize::MAX).saturating_add_signed(offset as isize),
        };
        let target = self.reach(requested);
        if self.no_scroll && (target < start || matches!(direction, Absolute(..0))) {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "cursor can only scan forward")
                .hint("Declare it with SCROLL option to enable backward scan."));
        }
        self.position = target;
        let row = |number: usize| self.index_of(number).map(|index| self.rows[index].clone());
        Ok(if target == start || matches!(direction, Absolute(_) | Relative(_)) {
            row(target).into_iter().collect()
        } else {
            (start + 1..=target).chain((target..start).rev()).filter_map(row).collect()
        })
    }
}

/// The open cursors by name.
#[derive(Default)]
pub(crate) struct RoutineCursors {
    open: HashMap<String, RoutineCursor>,
    unnamed: u64,
    /// The open large objects, which follow savepoints in the same way.
    pub(crate) descriptors: Descriptors,
}

fn undefined_cursor(name: &str) -> Error {
    Error::new(ErrorKind::InvalidCursorName, format!("cursor \"{name}\" does not exist"))
}

impl RoutineCursors {
    /// Adds a cursor and returns its name, which is generated if there is none.
    pub(crate) fn open(&mut self, name: Option<&str>, cursor: RoutineCursor) -> Result<String> {
        self.unnamed += u64::from(name.is_none());
        let name = name.map_or_else(|| format!("<unnamed portal {}>", self.unnamed), str::to_owned);
        if self.open.contains_key(&name) {
            return Err(Error::new(ErrorKind::DuplicateCursor, format!("cursor \"{name}\" already in use")));
        }
        let bytes: usize = self.open.values().map(|other| other.bytes).sum();
        if self.open.len() >= MAX_CURSORS || bytes + cursor.bytes > MAX_BYTES {
            let message = format!("routines cannot hold more than {MAX_CURSORS} cursors or 1 GiB of their rows");
            return Err(Error::new(ErrorKind::ProgramLimit, message).hint("Close the cursors that are not needed."));
        }
        self.open.insert(name.clone(), cursor);
        Ok(name)
    }

    pub(crate) fn get(&mut self, name: &str) -> Result<&mut RoutineCursor> {
        self.open.get_mut(name).ok_or_else(|| undefined_cursor(name))
    }

    pub(crate) fn close(&mut self, name: &str) -> Result<()> {
        self.open.remove(name).map(drop).ok_or_else(|| undefined_cursor(name))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn end_transaction(&mut self) {
        self.close_all();
        self.descriptors = Descriptors::default();
    }

    pub(crate) fn close_all(&mut self) {
        self.open.clear();
    }

    /// Closes the cursors that were opened after the savepoint with the given index.
    pub(crate) fn close_since(&mut self, savepoint_index: usize) {
        self.descriptors.close_if(|descriptor| descriptor.savepoint_depth > savepoint_index);
        self.open.retain(|_, cursor| cursor.savepoint_depth <= savepoint_index);
    }

    /// Passes the cursors of released savepoints to the innermost of the `remaining` ones.
    pub(crate) fn release_savepoints(&mut self, remaining: usize) {
        self.descriptors.release_savepoints(remaining);
        self.open.values_mut().for_each(|cursor| cursor.savepoint_depth = cursor.savepoint_depth.min(remaining));
    }
}
