//! The rows of a cursor that a routine has opened, and its position among them.
//!
//! Invariants:
//! - A cursor holds all its rows, and ends with its transaction.
//! - Rows are numbered from 1. Position 0 is before the first row. A row that is skipped gets no number.

use super::current_row::CurrentRow;
use super::cursor_rows::Position;
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::row::RowTracker;
use atoll_sql::syntax::tree::FetchDirection;
use atoll_sql::types::{Datum, RowType};
use std::ops::Range;
use std::sync::Arc;

pub(crate) struct RoutineRows {
    pub(crate) columns: Arc<RowType>,
    rows: Vec<Vec<Datum>>,
    tracker: Option<Arc<RowTracker>>,
    /// The indexes of the rows that the cursor has reached and not skipped.
    numbered: Vec<usize>,
    /// The indexes of the rows that it has not reached.
    ahead: Range<usize>,
    position: usize,
    no_scroll: bool,
}

impl RoutineRows {
    pub(crate) fn new(
        columns: Arc<RowType>,
        rows: Vec<Vec<Datum>>,
        tracker: Option<Arc<RowTracker>>,
        no_scroll: bool,
    ) -> Self {
        let numbered = Vec::new();
        let ahead = 0..rows.len();
        RoutineRows { columns, rows, tracker, numbered, ahead, position: 0, no_scroll }
    }

    pub(super) fn bytes(&self) -> usize {
        self.rows.iter().flatten().map(Datum::memory_size).sum()
    }

    pub(super) fn current_row(&self) -> Option<CurrentRow> {
        Some(CurrentRow { tracker: self.tracker.clone(), index: self.index_of(self.position)? })
    }

    pub(super) fn position(&self) -> Position {
        Position { row: self.position, reached: self.ahead.start }
    }

    pub(super) fn rewind(&mut self, position: Position) {
        let count = self.numbered.partition_point(|index| *index < position.reached);
        self.numbered.truncate(count);
        (self.position, self.ahead.start) = (position.row, position.reached);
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
