//! The rows of a relation for several readers. The first rows stay in memory, and the others spill.
//!
//! Invariant: a row is computed once, when the first reader asks for it.

use super::buffer::Usage;
use super::cursor::{Cursor, Operator};
use super::machine::Machine;
use super::operators::{self, Hints};
use super::spill::{PAGE_BYTES, PageWriter};
use crate::algebra::{ColumnId, CommonTableId, Relation};
use crate::types::{Datum, KeyedRow};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of places in a list from which rows are usually read in turn.
const DEFAULT_READERS: usize = 8;

/// A list of rows that can grow beyond memory.
pub(super) struct RowBuffer {
    rows: Vec<Vec<Datum>>,
    usage: Usage,
    /// The rows after those that fit in memory.
    overflow: Option<Box<PageWriter>>,
    /// The pages that were read last, with their indexes.
    loaded: VecDeque<(usize, Vec<KeyedRow>)>,
    max_loaded_bytes: usize,
    /// True if the next row must be added by [`RowBuffer::push`], because it may have to spill.
    is_full: bool,
}

impl RowBuffer {
    pub fn new(usage: Usage) -> Self {
        RowBuffer::with_readers(usage, DEFAULT_READERS)
    }

    /// Creates a list that keeps a page in memory for this many readers.
    pub fn with_readers(usage: Usage, readers: usize) -> Self {
        let max_loaded_bytes = readers * PAGE_BYTES;
        RowBuffer { rows: Vec::new(), usage, overflow: None, loaded: VecDeque::new(), max_loaded_bytes, is_full: false }
    }

    pub fn clear(&mut self) {
        self.rows.clear();
        self.usage.clear();
        self.loaded.clear();
        self.overflow = None;
        self.is_full = false;
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.rows.len() + self.overflow.as_ref().map_or(0, |writer| writer.written_rows + writer.pending.len())
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub async fn push(&mut self, m: &mut Machine<'_>, row: Vec<Datum>) -> Result<()> {
        if let Some(writer) = &mut self.overflow {
            return Box::pin(writer.push(m, (Vec::new(), row))).await;
        }
        let counted = self.usage.add_row(&[], &row);
        self.rows.push(row);
        if m.must_spill(&self.usage, counted)? {
            self.overflow = Some(Box::new(PageWriter::new(m.spilling()?.create_spill_file().await?)));
        }
        Ok(())
    }

    /// Returns true if [`RowBuffer::push_now`] may add the next row.
    pub fn has_room(&self) -> bool {
        !self.is_full && self.overflow.is_none()
    }

    /// Like [`RowBuffer::push`], without a future. A lack of memory is left to the next row.
    pub fn push_now(&mut self, m: &Machine<'_>, row: Vec<Datum>) {
        let counted = self.usage.add_row(&[], &row);
        self.rows.push(row);
        self.is_full = m.must_spill(&self.usage, counted).unwrap_or(true);
    }

    /// Returns a row, which must exist.
    #[inline]
    pub async fn read(&mut self, index: usize) -> Result<&[Datum]> {
        if index < self.rows.len() {
            return Ok(self.rows[index].as_slice());
        }
        if self.get(index).is_none() {
            Box::pin(self.load_page(index)).await?;
        }
        self.get(index).ok_or_else(|| Error::internal("a buffered row does not exist"))
    }

    /// Returns a cursor that writes the rows to `columns`.
    pub fn into_cursor<'a>(self, columns: Vec<ColumnId>) -> Cursor<'a> {
        if self.overflow.is_some() {
            return Spool::of_rows(self).read(columns);
        }
        Cursor::over(columns, self.rows).holding(self.usage)
    }

    /// Returns a row if it is in memory.
    fn get(&self, index: usize) -> Option<&[Datum]> {
        if let Some(row) = self.rows.get(index) {
            return Some(row.as_slice());
        }
        let index = index - self.rows.len();
        let writer = self.overflow.as_ref()?;
        let mut loaded = self.loaded.iter().rev();
        let (_, row) = match index.checked_sub(writer.written_rows) {
            Some(index) => writer.pending.get(index)?,
            None => loaded.find_map(|(page, rows)| rows.get(index.checked_sub(writer.pages[*page].first_row)?))?,
        };
        Some(row.as_slice())
    }

    async fn load_page(&mut self, index: usize) -> Result<()> {
        let Some(writer) = &self.overflow else { return Ok(()) };
        let pages = &writer.pages;
        let index = index - self.rows.len();
        while self.loaded.iter().map(|(page, _)| pages[*page].memory).sum::<usize>() > self.max_loaded_bytes {
            self.loaded.pop_front();
        }
        if let Some(page) = pages.partition_point(|page| page.first_row <= index).checked_sub(1) {
            self.loaded.push_back((page, pages[page].load().await?));
        }
        Ok(())
    }
}

/// The state is absent while a reader waits for a row.
#[derive(Clone)]
pub(super) struct Spool<'a>(Arc<Mutex<Option<Box<State<'a>>>>>);

struct State<'a> {
    source: Cursor<'a>,
    columns: Vec<ColumnId>,
    rows: RowBuffer,
}

impl<'a> Spool<'a> {
    pub fn new(relation: &'a Relation, usage: Usage) -> Self {
        let source = operators::lazy(relation, Hints::default());
        Spool::of(State { source, columns: relation.columns(), rows: RowBuffer::new(usage) })
    }

    pub fn of_rows(rows: RowBuffer) -> Self {
        Spool::of(State { source: Cursor::default(), columns: Vec::new(), rows })
    }

    fn of(state: State<'a>) -> Self {
        Spool(Arc::new(Mutex::new(Some(Box::new(state)))))
    }

    /// Returns a cursor that writes the rows to `columns`.
    pub fn read(self, columns: Vec<ColumnId>) -> Cursor<'a> {
        Cursor::new(Reader { spool: self, columns, next: 0 })
    }
}

/// Returns a cursor that writes the rows of a common table to `columns`.
pub(super) fn read_common_table<'a>(m: &Machine<'a>, id: CommonTableId, columns: &[ColumnId]) -> Result<Cursor<'a>> {
    let reader = Reader { spool: common_table(m, id)?, columns: columns.to_vec(), next: 0 };
    Ok(Cursor::new(CommonTableReader { id, reader }))
}

fn common_table<'a>(m: &Machine<'a>, id: CommonTableId) -> Result<Spool<'a>> {
    m.common_tables.get(&id).cloned().ok_or_else(|| Error::internal("a common table is read outside its WITH"))
}

/// Reads the rows that a common table has at the start of each run.
struct CommonTableReader<'a> {
    id: CommonTableId,
    reader: Reader<'a>,
}

#[dyn_async]
impl<'a> Operator<'a> for CommonTableReader<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.reader.next(m).await
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        self.reader.try_next(m)
    }

    fn end_run(&mut self) -> bool {
        self.reader.spool = Spool(Arc::default());
        true
    }

    fn rebind(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        self.reader.spool = common_table(m, self.id)?;
        self.reader.next = 0;
        Ok(true)
    }
}

impl<'a> State<'a> {
    /// Loads the page of a row that [`RowBuffer::get`] lacks, or else computes the row. Returns false if there is none.
    async fn fetch(&mut self, m: &mut Machine<'a>, index: usize) -> Result<bool> {
        if index < self.rows.len() {
            m.environment.check_interrupt()?;
            self.rows.read(index).await?;
            return Ok(true);
        }
        if !self.source.advance(m).await? {
            return Ok(false);
        }
        let row = m.row(&self.columns);
        self.rows.push(m, row).await.map(|()| true)
    }
}

struct Reader<'a> {
    spool: Spool<'a>,
    columns: Vec<ColumnId>,
    next: usize,
}

#[dyn_async]
impl<'a> Operator<'a> for Reader<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        loop {
            if let Some(found) = self.try_next(m) {
                return Ok(found);
            }
            let mut state = self.spool.0.lock().take().ok_or_else(|| Error::internal("a common table reads itself"))?;
            let found = state.fetch(m, self.next).await;
            *self.spool.0.lock() = Some(state);
            if !found? {
                return Ok(false);
            }
        }
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        let mut slot = self.spool.0.lock();
        if let Some(row) = slot.as_ref()?.rows.get(self.next) {
            m.set_row(&self.columns, row);
            self.next += 1;
            return Some(true);
        }
        let mut state = slot.take_if(|state| state.rows.has_room())?;
        drop(slot);
        let found = state.source.try_advance(m);
        if found == Some(true) {
            let row = m.row(&state.columns);
            m.set_row(&self.columns, &row);
            state.rows.push_now(m, row);
            self.next += 1;
        }
        *self.spool.0.lock() = Some(state);
        found
    }
}
