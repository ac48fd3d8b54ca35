//! The rows of a cursor that a routine has opened, and its position among them.
//!
//! Invariants:
//! - A cursor holds all its rows, which can spill, and ends with its transaction or its FOR loop.
//! - Rows are numbered from 1. Position 0 is before the first row. A row that is skipped gets no number.

use super::current_row::CurrentRow;
use super::cursor_rows::Position;
use atoll_model::{Error, ErrorKind, Result};
use atoll_query::row::{RowSpool, RowTracker};
use atoll_sql::syntax::tree::FetchDirection;
use atoll_sql::types::{Datum, RowType};
use parking_lot::Mutex;
use std::sync::Arc;

pub(crate) struct RoutineRows {
    pub(crate) columns: Arc<RowType>,
    /// Shared with the results of FETCH, which load their rows only as the client receives them.
    rows: Arc<StoredRows>,
    tracker: Option<Arc<RowTracker>>,
    /// The number of rows that the cursor has reached, including the skipped ones.
    reached: usize,
    /// For each skipped row, the number of the row before it.
    skipped: Vec<usize>,
    position: usize,
    no_scroll: bool,
}

impl RoutineRows {
    pub(crate) fn new(
        columns: Arc<RowType>,
        rows: RowSpool,
        tracker: Option<Arc<RowTracker>>,
        no_scroll: bool,
    ) -> Self {
        let rows = Arc::new(StoredRows { spool: rows, page: Mutex::default() });
        RoutineRows { columns, rows, tracker, reached: 0, skipped: Vec::new(), position: 0, no_scroll }
    }

    /// Returns the size of the rows that are in memory.
    pub(super) fn bytes(&self) -> usize {
        self.rows.spool.head().iter().flatten().map(Datum::memory_size).sum()
    }

    /// Returns true if some of the rows are in a file.
    pub(super) fn is_spilled(&self) -> bool {
        self.rows.spool.has_spilled()
    }

    pub(super) fn current_row(&self) -> Option<CurrentRow> {
        Some(CurrentRow { tracker: self.tracker.clone(), index: self.index_of(self.position)? })
    }

    pub(super) fn position(&self) -> Position {
        Position { row: self.position, reached: self.reached }
    }

    pub(super) fn rewind(&mut self, position: Position) {
        while self.skipped.last().is_some_and(|before| before + self.skipped.len() > position.reached) {
            self.skipped.pop();
        }
        self.position = position.row;
        self.reached = position.reached;
    }

    /// Returns the highest number that a row has got.
    fn last_number(&self) -> usize {
        self.reached - self.skipped.len()
    }

    fn index_of(&self, number: usize) -> Option<usize> {
        let is_numbered = (1..=self.last_number()).contains(&number);
        is_numbered.then(|| row_index(number, &self.skipped))
    }

    /// Numbers the rows up to `position`. Returns it, or the position after the last row if there are fewer.
    fn reach(&mut self, position: usize) -> Result<usize> {
        while self.last_number() < position && self.reached < self.rows.spool.len() {
            if let Some(tracker) = &self.tracker
                && tracker.skips(self.reached)?
            {
                self.skipped.push(self.last_number());
            }
            self.reached += 1;
        }
        Ok(position.min(self.last_number() + 1))
    }

    /// Moves the cursor, and returns the rows that FETCH yields.
    pub(crate) fn fetch(
        &mut self,
        direction: FetchDirection,
    ) -> Result<impl Iterator<Item = Result<Vec<Datum>>> + Send + use<>> {
        let numbers = self.advance(direction)?;
        let existing = 1..=self.last_number();
        let skipped = self.skipped.clone();
        let rows = self.rows.clone();
        let numbers = numbers.filter(move |number| existing.contains(number));
        Ok(numbers.map(move |number| rows.read(row_index(number, &skipped))))
    }

    /// Like [`RoutineRows::fetch`], for a direction that yields at most one row.
    pub(super) fn fetch_row(&mut self, direction: FetchDirection) -> Result<Option<Vec<Datum>>> {
        let mut numbers = self.advance(direction)?;
        numbers.find_map(|number| self.index_of(number)).map(|index| self.rows.read(index)).transpose()
    }

    /// Moves the cursor, and returns the number of rows that FETCH would yield.
    pub(super) fn skip(&mut self, direction: FetchDirection) -> Result<usize> {
        let numbers = self.advance(direction)?;
        let existing = 1..=self.last_number();
        Ok(numbers.filter(|number| existing.contains(number)).count())
    }

    /// Moves the cursor, and returns the positions whose rows FETCH yields.
    fn advance(&mut self, direction: FetchDirection) -> Result<impl Iterator<Item = usize> + Send + use<>> {
        use FetchDirection::{Absolute, Backward, BackwardAll, Forward, ForwardAll, Relative};
        let start = self.position;
        let requested = match direction {
            ForwardAll => usize::MAX,
            BackwardAll => 0,
            Forward(offset) | Relative(offset) => start.saturating_add_signed(offset as isize),
            Backward(offset) => start.saturating_add_signed(-(offset as isize)),
            Absolute(row @ 0..) => row.unsigned_abs() as usize,
            Absolute(offset) => self.reach(usize::MAX)?.saturating_add_signed(offset as isize),
        };
        let target = self.reach(requested)?;
        if self.no_scroll && (target < start || matches!(direction, Absolute(..0))) {
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "cursor can only scan forward")
                .hint("Declare it with SCROLL option to enable backward scan."));
        }
        self.position = target;
        let yields_only_target = target == start || matches!(direction, Absolute(_) | Relative(_));
        let (forward, backward) =
            if yields_only_target { (target..target + 1, 0..0) } else { (start + 1..target + 1, target..start) };
        Ok(forward.chain(backward.rev()))
    }
}

/// Returns the index of the row with this number. See [`RoutineRows::skipped`].
fn row_index(number: usize, skipped: &[usize]) -> usize {
    number - 1 + skipped.partition_point(|before| *before < number)
}

struct StoredRows {
    spool: RowSpool,
    /// The spilled rows that were read last, and the index of the first.
    page: Mutex<(usize, Vec<Vec<Datum>>)>,
}

impl StoredRows {
    fn read(&self, index: usize) -> Result<Vec<Datum>> {
        if let Some(row) = self.spool.head().get(index) {
            return Ok(row.clone());
        }
        let mut page = self.page.lock();
        let (first, rows) = &mut *page;
        if !(*first..*first + rows.len()).contains(&index) {
            *rows = self.spool.read_from(index)?;
            *first = index;
        }
        Ok(rows[index - *first].clone())
    }
}
