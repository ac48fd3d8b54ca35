//! The rows that a declared cursor keeps until it is closed. They can spill.

use arrow_array::RecordBatch;
use atoll_model::Result;
use atoll_ports::session::BatchStream;
use atoll_ports::spool::{SpillSpace, Spool};
use atoll_query::read::ArrowBatches;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;

/// The rows of a query from a given number on.
pub(super) struct SpooledRows {
    pub(super) first_row: usize,
    /// Shared with the results of FETCH, which load their rows only as the client receives them.
    batches: Arc<Mutex<Batches>>,
}

#[derive(Default)]
struct Batches {
    spool: Spool<ArrowBatches>,
    /// The number of the first row of each batch.
    first_rows: Vec<usize>,
    /// The spilled batches that were read last, and the index of the first.
    page: Vec<RecordBatch>,
    page_start: usize,
}

impl SpooledRows {
    pub(super) fn starting_at(first_row: usize) -> Self {
        SpooledRows { first_row, batches: Arc::default() }
    }

    /// Appends a batch whose first row has this number. The rows must not be used after an error.
    pub(super) fn push(&self, first_row: usize, batch: RecordBatch, space: &dyn SpillSpace) -> Result<()> {
        let mut batches = self.batches.lock();
        batches.first_rows.push(first_row);
        batches.spool.push(batch, space)
    }

    /// Returns true if some of the rows are in a file.
    pub(super) fn has_spilled(&self) -> bool {
        self.batches.lock().spool.has_spilled()
    }

    /// Returns the rows with these numbers, which must have been added.
    pub(super) fn read(&self, mut rows: Range<usize>) -> BatchStream {
        let batches = self.batches.clone();
        let next = move || {
            if rows.is_empty() {
                return None;
            }
            let slice = batches.lock().first_slice(rows.clone());
            rows.start = slice.as_ref().map_or(rows.end, |slice| rows.start + slice.num_rows());
            Some(slice)
        };
        stream::iter(std::iter::from_fn(next)).boxed()
    }

    /// Like [`SpooledRows::read`], in descending order.
    pub(super) fn read_backward(&self, rows: Range<usize>) -> BatchStream {
        let batches = self.batches.clone();
        stream::iter(rows.rev().map(move |row| batches.lock().first_slice(row..row + 1))).boxed()
    }
}

impl Batches {
    /// Returns as many of the rows as are in the same batch as the first.
    fn first_slice(&mut self, rows: Range<usize>) -> Result<RecordBatch> {
        let index = self.first_rows.partition_point(|first| *first <= rows.start) - 1;
        let offset = rows.start - self.first_rows[index];
        let batch = self.load(index)?;
        assert!(offset < batch.num_rows(), "a cursor should read only rows that its query has produced");
        Ok(batch.slice(offset, rows.len().min(batch.num_rows() - offset)))
    }

    fn load(&mut self, index: usize) -> Result<&RecordBatch> {
        if index < self.spool.head().len() {
            return Ok(&self.spool.head()[index]);
        }
        if !(self.page_start..self.page_start + self.page.len()).contains(&index) {
            self.page = self.spool.read_from(index)?;
            self.page_start = index;
        }
        Ok(&self.page[index - self.page_start])
    }
}
