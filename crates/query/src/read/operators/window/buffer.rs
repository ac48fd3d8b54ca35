//! The batches that a window has read and still needs, with the starts of their partitions and peer groups.
//!
//! Invariant: a batch ends with one Boolean column for each [`Level`], which marks the rows that start a group.

use crate::read::operators::batches;
use crate::read::operators::exec::Task;
use crate::read::operators::pool::Budget;
use crate::read::operators::spill::{self, Page, SpillFile};
use arrow::array::{ArrayRef, AsArray, BooleanArray, BooleanBufferBuilder, RecordBatch};
use arrow::compute::partition;
use datafusion_common::Result;
use datafusion_physical_expr::PhysicalExprRef;
use futures::{StreamExt, TryStreamExt};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

/// A way of dividing the rows into groups. The start of a partition also starts a peer group.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Level {
    Partition,
    Peers,
}

/// Consecutive rows with their numbers.
#[derive(Default)]
pub(super) struct Chunk {
    pub rows: Range<usize>,
    pub columns: Vec<ArrayRef>,
}

enum Stored {
    /// A batch and its size.
    InMemory(RecordBatch, usize),
    OnDisk(Page),
}

/// What is known about the groups of one level.
#[derive(Default)]
struct Groups {
    /// The keys of the last row that has been read.
    last_key: Option<Vec<ArrayRef>>,
    /// The first start of a group in each chunk that has one. Finding the end of a group thus loads no chunk.
    first_starts: VecDeque<usize>,
    /// The start of the last group that [`Buffer::extents`] has returned.
    current: usize,
}

pub(super) struct Buffer<'w> {
    /// The expressions that define the groups of each [`Level`].
    keys: &'w [Vec<PhysicalExprRef>; 2],
    columns: &'w [PhysicalExprRef],
    /// How many rows the calls read ahead at each level.
    lookahead: [usize; 2],
    task: &'w Task,
    input: batches::Stream,
    budget: Budget,
    /// The file lives only as long as its pages.
    file: Weak<SpillFile>,
    chunks: VecDeque<(Range<usize>, Stored)>,
    groups: [Groups; 2],
    /// The number of rows that have been read.
    pub end: usize,
}

impl<'w> Buffer<'w> {
    pub fn new(
        keys: &'w [Vec<PhysicalExprRef>; 2],
        columns: &'w [PhysicalExprRef],
        lookahead: [usize; 2],
        task: &'w Task,
    ) -> Result<Self> {
        let input = task.start(0, task.partition)?.fuse().boxed();
        let budget = task.budget("a window");
        let (file, chunks, groups) = Default::default();
        Ok(Buffer { keys, columns, lookahead, task, input, budget, file, chunks, groups, end: 0 })
    }

    /// Reads another batch. Returns false at the end of the input.
    pub async fn read(&mut self) -> Result<bool> {
        let Some(batch) = self.input.try_next().await? else { return Ok(false) };
        let batch = self.with_starts(&batch)?;
        let bytes = batches::bytes(&batch);
        if self.chunks.is_empty() {
            self.budget.resize(bytes);
        } else if self.budget.try_grow(bytes).is_err() {
            let file = self.file.upgrade().map_or_else(|| self.task.spill_file(), Ok)?;
            let mut offset = 0;
            self.file = Arc::downgrade(&file);
            for page in file.write(batch.clone()).await? {
                let rows = batch.slice(offset, page.rows);
                offset += page.rows;
                self.push(&rows, Stored::OnDisk(page));
            }
            return Ok(true);
        }
        self.push(&batch, Stored::InMemory(batch.clone(), bytes));
        Ok(true)
    }

    /// Adds the arguments and the starts of the groups to a batch of the input.
    fn with_starts(&mut self, batch: &RecordBatch) -> Result<RecordBatch> {
        let mut columns = batches::evaluate(self.columns, batch)?;
        let rows = batch.num_rows();
        let mut starts = BooleanBufferBuilder::new(rows);
        starts.append_n(rows, false);
        for (keys, groups) in self.keys.iter().zip(&mut self.groups) {
            let keys = batches::keys(keys, batch)?;
            let key_at = |row: usize| -> Vec<ArrayRef> { keys.iter().map(|key| key.slice(row, 1)).collect() };
            if groups.last_key.replace(key_at(rows - 1)) != Some(key_at(0)) {
                starts.set_bit(0, true);
            }
            if !keys.is_empty() {
                partition(&keys)?.ranges()[1..].iter().for_each(|group| starts.set_bit(group.start, true));
            }
            columns.push(Arc::new(BooleanArray::new(starts.finish_cloned(), None)));
        }
        batches::unnamed(columns, rows)
    }

    fn push(&mut self, batch: &RecordBatch, stored: Stored) {
        let first = self.end;
        for (groups, starts) in self.groups.iter_mut().zip(&batch.columns()[self.columns.len()..]) {
            groups.first_starts.extend(starts.as_boolean().values().set_indices().next().map(|row| first + row));
        }
        self.end += batch.num_rows();
        self.chunks.push_back((first..self.end, stored));
    }

    /// Returns the chunk of a row that has been read and not released.
    pub async fn load(&mut self, row: usize) -> Result<Chunk> {
        let (rows, stored) = &self.chunks[self.chunks.partition_point(|(rows, _)| rows.end <= row)];
        assert!(rows.contains(&row), "a window has released a row too early");
        let columns = match stored {
            Stored::InMemory(batch, _) => batch.columns().to_vec(),
            Stored::OnDisk(page) => {
                let page = page.clone();
                spill::blocking(move || page.load()).await?.columns().to_vec()
            }
        };
        Ok(Chunk { rows: rows.clone(), columns })
    }

    /// Returns the group of each row of the next chunk. The last group may be cut off beyond the calls' lookahead.
    pub async fn extents(&mut self, chunk: &Chunk, level: Level) -> Result<Vec<Range<usize>>> {
        let limit = chunk.rows.end.saturating_add(self.lookahead[level as usize]);
        let level = level as usize;
        if self.groups[level].first_starts.front().is_some_and(|start| *start < chunk.rows.end) {
            self.groups[level].first_starts.pop_front();
        }
        while self.groups[level].first_starts.is_empty() && self.end < limit && self.read().await? {}
        let groups = &mut self.groups[level];
        let mut extents = Vec::with_capacity(chunk.rows.len());
        for row in chunk.columns[self.columns.len() + level].as_boolean().values().set_indices() {
            extents.resize(row, groups.current..chunk.rows.start + row);
            groups.current = chunk.rows.start + row;
        }
        extents.resize(chunk.rows.len(), groups.current..groups.first_starts.front().copied().unwrap_or(self.end));
        Ok(extents)
    }

    /// Drops the chunks before a row.
    pub fn release(&mut self, row: usize) {
        let count = self.chunks.partition_point(|(rows, _)| rows.end <= row);
        for (_, stored) in self.chunks.drain(..count) {
            if let Stored::InMemory(_, bytes) = stored {
                self.budget.resize(self.budget.reserved() - bytes);
            }
        }
    }
}
