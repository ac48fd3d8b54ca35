//! The rows of a declared cursor, and its position among them.
//!
//! Invariants:
//! - Rows are numbered from 1. Position 0 is before the first row, and the position after the last row is reached only
//!   once the query has ended.
//! - The query runs once. A cursor moves backward only over the rows that it still holds.

use super::spooled_rows::SpooledRows;
use arrow_array::RecordBatch;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::BatchStream;
use atoll_ports::spool::{SpillSpace, Spool};
use atoll_query::read::ArrowBatches;
use atoll_sql::syntax::tree::FetchDirection;
use futures::{StreamExt, stream};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Size up to which a cursor that was not declared SCROLL keeps the rows behind it.
const WINDOW_BYTES: usize = 4 << 20;

pub(crate) struct CursorRows {
    /// SCROLL or NO SCROLL, if the declaration has one.
    scroll: Option<bool>,
    /// Consecutive batches, each with the number of its first row.
    window: VecDeque<(usize, RecordBatch)>,
    window_bytes: usize,
    /// All rows after the window, once the cursor must keep them.
    spooled: Option<SpooledRows>,
    space: Arc<dyn SpillSpace>,
    /// The number of rows that the query has produced.
    produced: usize,
    /// `None` once the query has ended.
    unread: Option<BatchStream>,
    position: usize,
    /// True if the query or a spill file has raised an error, or a move was cancelled. The cursor can outlive that
    /// through ROLLBACK TO.
    has_failed: bool,
}

/// A position to which a cursor can return.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Position {
    pub(super) row: usize,
    /// The number of the query's rows that the cursor has read.
    pub(super) reached: usize,
}

/// The rows that a movement has covered.
#[derive(Default)]
struct Covered {
    /// The first rows, if the query had to advance beyond them. They may have left the window.
    passed: Spool<ArrowBatches>,
    /// The other rows, or `None` if all rows are only counted.
    parts: Option<Vec<BatchStream>>,
    count: usize,
}

impl Covered {
    fn add(&mut self, count: usize, read: impl FnOnce() -> BatchStream) {
        if let Some(parts) = &mut self.parts {
            parts.push(read());
        }
        self.count += count;
    }
}

impl CursorRows {
    pub(crate) fn new(query: BatchStream, scroll: Option<bool>, space: Arc<dyn SpillSpace>) -> Self {
        CursorRows {
            scroll,
            window: VecDeque::new(),
            window_bytes: 0,
            spooled: (scroll == Some(true)).then(|| SpooledRows::starting_at(1)),
            space,
            produced: 0,
            unread: Some(query),
            position: 0,
            has_failed: false,
        }
    }

    /// Executes FETCH.
    pub(super) async fn fetch(&mut self, direction: FetchDirection) -> Result<BatchStream> {
        let mut rest = None;
        if direction == FetchDirection::ForwardAll && self.spooled.is_none() {
            while self.window_bytes <= WINDOW_BYTES && self.read().await? {}
            rest = self.unread.take();
        }
        let mut covered = Covered { parts: Some(Vec::new()), ..Covered::default() };
        self.travel(direction, &mut covered).await?;
        if rest.is_some() {
            // The remaining rows go straight to the client.
            (self.window, self.window_bytes) = Default::default();
        }
        let parts = stream::iter(covered.parts.unwrap_or_default()).chain(stream::iter(rest)).flatten();
        Ok(stream::iter(covered.passed).chain(parts).boxed())
    }

    /// Executes MOVE, and returns the number of rows that FETCH would have returned.
    pub(super) async fn skip(&mut self, direction: FetchDirection) -> Result<usize> {
        let mut covered = Covered::default();
        self.travel(direction, &mut covered).await.map(|()| covered.count)
    }

    /// Returns the number of rows that the query has produced after the current one, if the cursor is on a row.
    pub(super) fn rows_ahead(&self) -> Option<usize> {
        self.produced.checked_sub(self.position).filter(|_| self.position > 0)
    }

    /// Returns true until the query has ended.
    pub(super) fn is_running(&self) -> bool {
        self.unread.is_some()
    }

    /// Returns true if the cursor can move this many rows without advancing its query or reading a file.
    pub(super) fn has_rows_within(&self, distance: usize) -> bool {
        let is_produced = !self.is_running() || self.position + distance <= self.produced;
        is_produced && !self.spooled.as_ref().is_some_and(SpooledRows::has_spilled)
    }

    pub(super) fn position(&self) -> Position {
        Position { row: self.position, reached: self.produced }
    }

    /// Returns to a position, unless the query has advanced since. It may then have had effects that are rolled back,
    /// and the window may have lost rows.
    pub(super) fn rewind(&mut self, position: Position) -> Result<()> {
        if position.reached != self.produced {
            return Err(Error::unsupported("cannot restart a statement that has advanced the query of a cursor")
                .hint("Fetch from the cursor in a separate statement."));
        }
        self.position = position.row;
        Ok(())
    }

    /// Reads all remaining rows, which can spill.
    pub(crate) async fn materialize(&mut self) -> Result<()> {
        if self.has_failed {
            self.unread = None;
        }
        if self.is_running() && self.spooled.is_none() {
            self.spooled = Some(SpooledRows::starting_at(self.produced + 1));
        }
        while self.read().await? {}
        Ok(())
    }

    async fn travel(&mut self, direction: FetchDirection, covered: &mut Covered) -> Result<()> {
        use FetchDirection::{Absolute, Backward, BackwardAll, Forward, ForwardAll, Relative};
        if self.has_failed {
            return Err(Error::new(
                ErrorKind::NotInPrerequisiteState,
                "cursor cannot be run after its query has failed",
            ));
        }
        let row = match direction {
            Forward(0) | Backward(0) | Relative(0) if !(1..=self.produced).contains(&self.position) => return Ok(()),
            Forward(0) | Backward(0) | Relative(0) => return self.cover(self.position..=self.position, covered),
            ForwardAll => return self.forward(usize::MAX, covered).await,
            BackwardAll => return self.backward(usize::MAX, covered),
            Forward(count @ 1..) | Backward(count @ ..0) => {
                return self.forward(count.unsigned_abs() as usize, covered).await;
            }
            Forward(count) | Backward(count) => return self.backward(count.unsigned_abs() as usize, covered),
            Relative(offset) => self.position.saturating_add_signed(offset as isize),
            Absolute(row @ 0..) => row.unsigned_abs() as usize,
            Absolute(offset) => {
                self.forward(usize::MAX, &mut Covered::default()).await?;
                self.position.saturating_add_signed(offset as isize)
            }
        };
        if row <= self.position && self.position > 0 {
            self.backward(self.position - row, &mut Covered::default())?;
        } else {
            self.forward(row - self.position, &mut Covered::default()).await?;
        }
        self.cover(self.position..=self.position, covered)
    }

    async fn forward(&mut self, count: usize, covered: &mut Covered) -> Result<()> {
        let target = self.position.saturating_add(count);
        // A move that does not finish loses the rows that it has passed.
        self.has_failed = true;
        while self.produced < target && self.is_running() {
            if self.spooled.is_none() {
                self.pass_window(covered)?;
            }
            self.read().await?;
        }
        self.has_failed = false;
        self.cover(self.position + 1..=target, covered)?;
        self.position = target.min(self.produced + 1);
        Ok(())
    }

    /// Moves to the last row that the query has produced, so that the window can drop the rows before it.
    fn pass_window(&mut self, covered: &mut Covered) -> Result<()> {
        while self.position < self.produced {
            let (batch, offset) = self.find_in_window(self.position + 1)?;
            let count = batch.num_rows() - offset;
            if covered.parts.is_some() {
                covered.passed.push(batch.slice(offset, count), &*self.space)?;
            }
            covered.count += count;
            self.position += count;
        }
        Ok(())
    }

    fn backward(&mut self, count: usize, covered: &mut Covered) -> Result<()> {
        if self.scroll == Some(false) {
            return Err(cannot_move_backward());
        }
        let target = self.position.saturating_sub(count);
        let mut end = self.position;
        if let Some(spooled) = &self.spooled
            && spooled.first_row < end
        {
            let rows = target.max(spooled.first_row)..end;
            end = rows.start;
            covered.add(rows.len(), || spooled.read_backward(rows));
        }
        let first = target.max(1);
        while end > first {
            let (batch, offset) = self.find_in_window(end - 1)?;
            let count = (offset + 1).min(end - first);
            let batch = batch.clone();
            let offsets = (offset + 1 - count..=offset).rev();
            covered.add(count, || stream::iter(offsets.map(move |offset| Ok(batch.slice(offset, 1)))).boxed());
            end -= count;
        }
        self.position = target;
        Ok(())
    }

    /// Adds the rows in a range that have been produced.
    fn cover(&self, rows: RangeInclusive<usize>, covered: &mut Covered) -> Result<()> {
        let mut next = *rows.start().max(&1);
        let last = self.produced.min(*rows.end());
        while next <= last {
            if let Some(spooled) = &self.spooled
                && spooled.first_row <= next
            {
                covered.add(last + 1 - next, || spooled.read(next..last + 1));
                break;
            }
            let (batch, offset) = self.find_in_window(next)?;
            let count = (batch.num_rows() - offset).min(last + 1 - next);
            covered.add(count, || stream::iter([Ok(batch.slice(offset, count))]).boxed());
            next += count;
        }
        Ok(())
    }

    /// Returns the batch that has a row, and the row's offset in it.
    fn find_in_window(&self, row: usize) -> Result<(&RecordBatch, usize)> {
        let index = self.window.partition_point(|(first, _)| *first <= row).checked_sub(1);
        let (first, batch) = &self.window[index.ok_or_else(cannot_move_backward)?];
        Ok((batch, row - first))
    }

    /// Reads the query's next batch. Returns false at the end of the query.
    async fn read(&mut self) -> Result<bool> {
        let Some(unread) = &mut self.unread else { return Ok(false) };
        let Some(batch) = unread.next().await else {
            self.unread = None;
            return Ok(false);
        };
        if let Err(error) = batch.and_then(|batch| self.keep(batch)) {
            self.unread = None;
            self.spooled = None;
            self.has_failed = true;
            return Err(error);
        }
        Ok(true)
    }

    fn keep(&mut self, batch: RecordBatch) -> Result<()> {
        let first = self.produced + 1;
        self.produced += batch.num_rows();
        if let Some(spooled) = &self.spooled {
            return spooled.push(first, batch, &*self.space);
        }
        self.window_bytes += batch.get_array_memory_size();
        self.window.push_back((first, batch));
        while self.window_bytes > WINDOW_BYTES
            && self.window.get(1).is_some_and(|(first, _)| *first <= self.position)
            && let Some((_, passed)) = self.window.pop_front()
        {
            self.window_bytes -= passed.get_array_memory_size();
        }
        Ok(())
    }
}

fn cannot_move_backward() -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, "cursor can only scan forward")
        .hint("Declare it with SCROLL option to enable backward scan.")
}
