//! An external merge sort of rows by bytewise keys.
//!
//! Invariant: rows with equal keys keep the order in which they were added, whether or not they are spilled.

use super::backend::SpillFile;
use super::buffer::Usage;
use super::cursor::{Cursor, Operator};
use super::key_order::{MIN_PACKED_KEYS, sorted_positions};
use super::machine::Machine;
use super::spill::{PAGE_BYTES, Page, PageWriter, memory_size};
use crate::algebra::ColumnId;
use crate::types::{Datum, KeyedRow};
use atoll_macros::dyn_async;
use atoll_model::Result;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

/// The number of surplus rows that a sort with a limit collects at least before it discards them.
const MIN_SURPLUS_ROWS: usize = 256;
/// The memory for the pages of a merge, one from each run. Two runs are merged even if their pages are larger.
const MERGE_BYTES: usize = 8 << 20;

/// Sorted rows in a file.
type Run = Vec<Page>;

pub(super) struct Sorter {
    /// The rows since the last run.
    rows: Vec<KeyedRow>,
    usage: Usage,
    /// The greatest number of rows that will be read.
    limit: usize,
    file: Option<Arc<dyn SpillFile>>,
    runs: Vec<Run>,
}

impl Sorter {
    pub fn new(usage: Usage) -> Self {
        Sorter::with_limit(usage, usize::MAX)
    }

    /// Creates a sorter whose result is correct only in its first `limit` rows.
    pub fn with_limit(usage: Usage, limit: usize) -> Self {
        Sorter { rows: Vec::new(), usage, limit, file: None, runs: Vec::new() }
    }

    pub async fn push(&mut self, m: &mut Machine<'_>, key: Vec<u8>, values: Vec<Datum>) -> Result<()> {
        let mut counted = self.usage.add_row(&key, &values);
        self.rows.push((key, values));
        if self.rows.len() >= self.limit.saturating_add(self.limit.max(MIN_SURPLUS_ROWS)) {
            self.sort();
            self.usage.clear();
            counted = self.rows.iter().try_for_each(|(key, values)| self.usage.add_row(key, values));
        }
        if m.must_spill(&self.usage, counted)? {
            Box::pin(self.write_run(m)).await?;
        }
        Ok(())
    }

    pub async fn finish(mut self, m: &mut Machine<'_>) -> Result<Sorted> {
        if !self.runs.is_empty() {
            return Box::pin(self.merge_runs(m)).await;
        }
        self.sort();
        Ok(Sorted { rows: self.rows.into_iter(), merge: None, _usage: Some(self.usage) })
    }

    fn sort(&mut self) {
        sort(&mut self.rows);
        self.rows.truncate(self.limit);
    }

    async fn write_run(&mut self, m: &mut Machine<'_>) -> Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => m.spilling()?.create_spill_file().await?,
        };
        self.file = Some(Arc::clone(&file));
        self.sort();
        let mut writer = PageWriter::new(file);
        for row in std::mem::take(&mut self.rows) {
            writer.push(m, row).await?;
        }
        self.runs.push(writer.finish(m).await?);
        self.usage.clear();
        Ok(())
    }

    async fn merge_runs(mut self, m: &mut Machine<'_>) -> Result<Sorted> {
        self.write_run(m).await?;
        // Each pass writes a new file, and frees the previous one.
        self.file = None;
        let mut runs = std::mem::take(&mut self.runs);
        while fan_in(&runs) < runs.len() {
            let file = m.spilling()?.create_spill_file().await?;
            let mut remaining = std::mem::take(&mut runs);
            while !remaining.is_empty() {
                let later = remaining.split_off(fan_in(&remaining));
                let mut merge = Merge::new(std::mem::replace(&mut remaining, later)).await?;
                let mut writer = PageWriter::new(Arc::clone(&file));
                while let Some(row) = merge.next().await? {
                    writer.push(m, row).await?;
                }
                runs.push(writer.finish(m).await?);
            }
        }
        let mut merge = Box::new(Merge::new(runs).await?);
        let rows = merge.next_rows(m).await?.into_iter();
        Ok(Sorted { rows, merge: Some(merge), _usage: None })
    }
}

fn sort(rows: &mut Vec<KeyedRow>) {
    if !(MIN_PACKED_KEYS..u32::MAX as usize).contains(&rows.len()) {
        return rows.sort_by(|(a, _), (b, _)| a.cmp(b));
    }
    let positions = sorted_positions(&rows.iter().map(|(key, _)| key.as_slice()).collect::<Vec<_>>());
    *rows = positions.into_iter().map(|position| std::mem::take(&mut rows[position as usize])).collect();
}

/// Returns the number of leading runs that one merge can read.
fn fan_in(runs: &[Run]) -> usize {
    let mut bytes = 0;
    let fitting = runs.iter().take_while(|run| {
        bytes += run.iter().map(|page| page.memory).fold(PAGE_BYTES, usize::max);
        bytes <= MERGE_BYTES
    });
    fitting.count().max(runs.len().min(2))
}

/// The result of a sort.
#[derive(Default)]
pub(super) struct Sorted {
    /// The next rows. Without a merge, these are all.
    rows: std::vec::IntoIter<KeyedRow>,
    merge: Option<Box<Merge>>,
    _usage: Option<Usage>,
}

impl Sorted {
    /// Sorts rows whose memory the caller counts.
    pub fn of(mut rows: Vec<KeyedRow>) -> Sorted {
        sort(&mut rows);
        Sorted { rows: rows.into_iter(), merge: None, _usage: None }
    }

    /// Returns true if the rows come from a file, so that their memory is not counted.
    pub fn is_spilled(&self) -> bool {
        self.merge.is_some()
    }

    /// Returns the next row if it is in memory. The first row is, and so is a row that [`Sorted::peek`] has returned.
    pub fn pop(&mut self) -> Option<KeyedRow> {
        self.rows.next()
    }

    pub async fn peek(&mut self, m: &mut Machine<'_>) -> Result<Option<&KeyedRow>> {
        if self.rows.as_slice().is_empty()
            && let Some(merge) = &mut self.merge
        {
            self.rows = Box::pin(merge.next_rows(m)).await?.into_iter();
        }
        Ok(self.rows.as_slice().first())
    }

    pub async fn next(&mut self, m: &mut Machine<'_>) -> Result<Option<KeyedRow>> {
        self.peek(m).await?;
        Ok(self.pop())
    }

    /// Returns the next row if it passes a test, and otherwise leaves it.
    pub async fn next_if(
        &mut self,
        m: &mut Machine<'_>,
        test: impl FnOnce(&KeyedRow) -> bool + Send,
    ) -> Result<Option<KeyedRow>> {
        let passes = self.peek(m).await?.is_some_and(test);
        Ok(if passes { self.pop() } else { None })
    }

    /// Returns a cursor that writes the rows to `columns`. Columns without a value become NULL.
    pub fn into_cursor<'a>(self, columns: Vec<ColumnId>) -> Cursor<'a> {
        Cursor::new(SortedRows { columns, rows: self })
    }
}

struct SortedRows {
    columns: Vec<ColumnId>,
    rows: Sorted,
}

#[dyn_async]
impl<'a> Operator<'a> for SortedRows {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        let row = self.rows.next(m).await?;
        Ok(row.map(|(_, values)| m.set_row(&self.columns, &values)).is_some())
    }
}

pub(super) struct Merge {
    readers: Vec<RunReader>,
    /// The key of each reader's current row, and the reader's index. Earlier runs thus win ties.
    heap: BinaryHeap<Reverse<(Vec<u8>, usize)>>,
}

struct RunReader {
    pages: std::vec::IntoIter<Page>,
    rows: std::vec::IntoIter<KeyedRow>,
    /// The values of the current row.
    values: Vec<Datum>,
}

impl Merge {
    pub async fn new(runs: Vec<Run>) -> Result<Merge> {
        let mut merge = Merge { readers: Vec::new(), heap: BinaryHeap::new() };
        for (index, run) in runs.into_iter().enumerate() {
            merge.readers.push(RunReader { pages: run.into_iter(), rows: Vec::new().into_iter(), values: Vec::new() });
            merge.advance(index).await?;
        }
        Ok(merge)
    }

    async fn advance(&mut self, index: usize) -> Result<()> {
        let reader = &mut self.readers[index];
        if reader.rows.as_slice().is_empty()
            && let Some(page) = reader.pages.next()
        {
            reader.rows = page.load().await?.into_iter();
        }
        if let Some((key, values)) = reader.rows.next() {
            reader.values = values;
            self.heap.push(Reverse((key, index)));
        }
        Ok(())
    }

    pub async fn next(&mut self) -> Result<Option<KeyedRow>> {
        let Some(Reverse((key, index))) = self.heap.pop() else { return Ok(None) };
        let values = std::mem::take(&mut self.readers[index].values);
        self.advance(index).await?;
        Ok(Some((key, values)))
    }

    /// Returns about a page of rows, or none at the end.
    async fn next_rows(&mut self, m: &mut Machine<'_>) -> Result<Vec<KeyedRow>> {
        m.environment.check_interrupt()?;
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES {
            let Some(row) = self.next().await? else { break };
            bytes += memory_size(&row);
            rows.push(row);
        }
        Ok(rows)
    }
}
