//! The rows of a declared cursor, and its position among them.
//!
//! Invariants:
//! - Rows are numbered from 1. Position 0 is before the first row, and the position after the last row is reached only
//!   once the query has ended.
//! - The query runs once. A cursor moves backward only over the rows that it still holds.

use arrow_array::RecordBatch;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::BatchStream;
use atoll_sql::syntax::tree::FetchDirection;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// Maximum size of the rows that one cursor holds.
const MAX_BYTES: usize = 256 << 20;
/// Size up to which a cursor that was not declared SCROLL keeps the rows behind it.
const DEFAULT_KEPT_BYTES: usize = 4 << 20;

pub(crate) struct CursorRows {
    /// SCROLL or NO SCROLL, if the declaration has one.
    scroll: Option<bool>,
    /// Consecutive batches, each with the number of its first row.
    window: VecDeque<(usize, RecordBatch)>,
    window_bytes: usize,
    /// The number of rows that the query has produced.
    produced: usize,
    /// `None` once the query has ended.
    unread: Option<BatchStream>,
    position: usize,
    /// True if the query has raised an error. The cursor can outlive it through ROLLBACK TO.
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
    /// `None` if they are only counted.
    batches: Option<Vec<RecordBatch>>,
    count: usize,
}

impl CursorRows {
    pub(crate) fn new(query: BatchStream, scroll: Option<bool>) -> Self {
        CursorRows {
            scroll,
            window: VecDeque::new(),
            window_bytes: 0,
            produced: 0,
            unread: Some(query),
            position: 0,
            has_failed: false,
        }
    }

    /// Executes FETCH.
    pub(super) async fn fetch(&mut self, direction: FetchDirection) -> Result<BatchStream> {
        let mut rest = None;
        if direction == FetchDirection::ForwardAll {
            while self.window_bytes <= self.kept_bytes() && self.read().await? {}
            rest = self.unread.take();
        }
        let mut covered = Covered { batches: Some(Vec::new()), count: 0 };
        self.travel(direction, &mut covered).await?;
        if rest.is_some() {
            // The remaining rows go straight to the client.
            (self.window, self.window_bytes) = Default::default();
        }
        Ok(stream::iter(covered.batches.unwrap_or_default()).map(Ok).chain(stream::iter(rest).flatten()).boxed())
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

    /// Returns true if the cursor can move this many rows without advancing its query.
    pub(super) fn has_rows_within(&self, distance: usize) -> bool {
        !self.is_running() || self.position + distance <= self.produced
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

    /// Reads all remaining rows into memory.
    pub(crate) async fn materialize(&mut self) -> Result<()> {
        while self.read().await? {
            if self.window_bytes > MAX_BYTES {
                let message = "cannot run another statement while a cursor has too many unfetched rows";
                return Err(Error::new(ErrorKind::ProgramLimit, message)
                    .hint("Fetch the cursor's rows first, or read and write in different sessions."));
            }
        }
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
        while self.position < target {
            if self.position < self.produced {
                self.cover(self.position + 1..=target, covered)?;
                self.position = target.min(self.produced);
            } else if !self.read().await? {
                self.position = self.produced + 1;
                break;
            }
        }
        Ok(())
    }

    fn backward(&mut self, count: usize, covered: &mut Covered) -> Result<()> {
        if self.scroll == Some(false) {
            return Err(self.cannot_move_backward());
        }
        let target = self.position.saturating_sub(count);
        (target..self.position).rev().try_for_each(|row| self.cover(row..=row, covered))?;
        self.position = target;
        Ok(())
    }

    /// Adds the rows in a range that have been produced.
    fn cover(&self, rows: RangeInclusive<usize>, covered: &mut Covered) -> Result<()> {
        let mut next = *rows.start().max(&1);
        let last = self.produced.min(*rows.end());
        while next <= last {
            let index = self.window.partition_point(|(first, _)| *first <= next).checked_sub(1);
            let (first, batch) = &self.window[index.ok_or_else(|| self.cannot_move_backward())?];
            let count = (first + batch.num_rows()).min(last + 1) - next;
            if let Some(batches) = &mut covered.batches {
                batches.push(batch.slice(next - first, count));
            }
            covered.count += count;
            next += count;
        }
        Ok(())
    }

    /// Adds the query's next batch to the window. Returns false at the end of the query.
    async fn read(&mut self) -> Result<bool> {
        let Some(unread) = &mut self.unread else { return Ok(false) };
        let next = unread.try_next().await;
        let Ok(Some(batch)) = next else {
            (self.unread, self.has_failed) = (None, next.is_err());
            return next.map(|_| false);
        };
        let first = self.produced + 1;
        self.produced += batch.num_rows();
        self.window_bytes += batch.get_array_memory_size();
        self.window.push_back((first, batch));
        while self.window_bytes > self.kept_bytes()
            && self.window.get(1).is_some_and(|(first, _)| *first <= self.position)
            && let Some((_, passed)) = self.window.pop_front()
        {
            self.window_bytes -= passed.get_array_memory_size();
        }
        Ok(true)
    }

    fn kept_bytes(&self) -> usize {
        if self.scroll == Some(true) { MAX_BYTES } else { DEFAULT_KEPT_BYTES }
    }

    fn cannot_move_backward(&self) -> Error {
        if self.scroll == Some(true) {
            let message = format!("cursor cannot scan backward over more than {} MiB of rows", MAX_BYTES >> 20);
            return Error::new(ErrorKind::ProgramLimit, message);
        }
        Error::new(ErrorKind::NotInPrerequisiteState, "cursor can only scan forward")
            .hint("Declare it with SCROLL option to enable backward scan.")
    }
}
