//! Reads rows ahead of the operator that needs them, so that one request can serve many of them.
//!
//! Invariant: the consumer sees the rows of the input in their order, and a data error after the rows before it. The
//! statement may end before it gets that far.

use super::cursor::{Cursor, Operator};
use super::join::is_data_error;
use super::machine::Machine;
use crate::algebra::ColumnId;
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use std::collections::VecDeque;

/// The number of rows in the first batch of lookups, unless fewer are expected to be needed.
const FIRST_LOOKUP_ROWS: usize = 256;
const MAX_LOOKUP_ROWS: usize = 1024;
/// The maximum size of the rows of a batch, and that of their matches.
pub(super) const MAX_BATCH_BYTES: usize = 4 << 20;

/// The rows that have been read ahead.
pub(super) struct RowBatch {
    columns: Vec<ColumnId>,
    /// The last row leaves the registers as the input expects them.
    rows: VecDeque<Vec<Datum>>,
    /// The error of the input after these rows.
    error: Option<Error>,
    /// The number of rows in the first batch of a run, in the next one, and at most. Each is twice as large as the last.
    first_size: usize,
    size: usize,
    max_size: usize,
}

impl RowBatch {
    /// Creates batches of one size, for a consumer that reads all rows.
    pub fn of_size(columns: Vec<ColumnId>, size: usize) -> RowBatch {
        RowBatch { columns, rows: VecDeque::new(), error: None, first_size: size, size, max_size: size }
    }

    /// Creates growing batches, for a consumer that may stop early.
    pub fn for_lookups(columns: Vec<ColumnId>, expected_rows: Option<usize>) -> RowBatch {
        let size = expected_rows.map_or(FIRST_LOOKUP_ROWS, |rows| rows.clamp(1, FIRST_LOOKUP_ROWS));
        RowBatch { max_size: MAX_LOOKUP_ROWS, ..RowBatch::of_size(columns, size) }
    }

    pub fn row_count(&self) -> usize {
        self.rows.len()
    }

    /// Returns the error that follows the rows.
    pub fn error(&self) -> Option<&Error> {
        self.error.as_ref()
    }

    /// Returns true if the next row must come from the input.
    pub fn is_consumed(&self) -> bool {
        self.rows.is_empty() && self.error.is_none()
    }

    /// Reads the next batch. It stays empty at the end of the input.
    pub async fn fill<'a>(&mut self, m: &mut Machine<'a>, input: &mut Cursor<'a>) -> Result<()> {
        let size = self.size;
        self.size = self.max_size.min(2 * size);
        let mut bytes = 0;
        while self.rows.len() < size && bytes < MAX_BATCH_BYTES {
            match input.advance(m).await {
                Ok(true) => {}
                Err(error) if !is_data_error(&error) => return Err(error),
                ended => {
                    self.error = ended.err();
                    break;
                }
            }
            let row = m.row(&self.columns);
            bytes += row.iter().map(Datum::memory_size).sum::<usize>();
            self.rows.push_back(row);
        }
        Ok(())
    }

    /// Writes one of the rows to its registers.
    pub fn peek(&self, m: &mut Machine<'_>, index: usize) {
        m.set_row(&self.columns, &self.rows[index]);
    }

    /// Moves to the next row. Returns false if the batch has none.
    pub fn pop(&mut self, m: &mut Machine<'_>) -> bool {
        let Some(row) = self.rows.pop_front() else { return false };
        m.set_row(&self.columns, &row);
        true
    }

    /// Like [`RowBatch::pop`], but raises the input's error after the last row.
    pub fn advance(&mut self, m: &mut Machine<'_>) -> Result<bool> {
        if self.pop(m) { Ok(true) } else { self.error.take().map_or(Ok(false), Err) }
    }
}

/// What is done for each batch before its first row is returned.
#[dyn_async]
pub(super) trait Preparation<'a>: Send {
    async fn prepare(&mut self, m: &mut Machine<'a>, batch: &RowBatch) -> Result<()>;
}

/// Returns the rows of `input`, after it has prepared each batch of them.
pub(super) fn prepared<'a>(input: Cursor<'a>, batch: RowBatch, preparation: impl Preparation<'a> + 'a) -> Cursor<'a> {
    input.wrapped(|input| Prepared { input, batch, preparation: Box::new(preparation) })
}

struct Prepared<'a> {
    input: Cursor<'a>,
    batch: RowBatch,
    preparation: Box<dyn Preparation<'a> + 'a>,
}

#[dyn_async]
impl<'a> Operator<'a> for Prepared<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        if self.batch.is_consumed() {
            self.batch.fill(m, &mut self.input).await?;
            if self.batch.row_count() > 0 {
                self.preparation.prepare(m, &self.batch).await?;
            }
        }
        self.batch.advance(m)
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        self.batch.pop(m).then_some(true)
    }

    fn end_run(&mut self) -> bool {
        self.batch.rows.clear();
        self.batch.error = None;
        self.batch.size = self.batch.first_size;
        self.input.end_run()
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.input.rebind(m)
    }
}
