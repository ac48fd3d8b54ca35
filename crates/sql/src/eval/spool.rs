//! The rows of a relation for several readers. The first rows stay in memory, and the others spill.
//!
//! Invariant: a row is computed once, when the first reader asks for it.

use super::buffer::Usage;
use super::cursor::{Cursor, Operator};
use super::machine::Machine;
use super::operators::{self, Hints};
use super::spill::{Page, PageWriter};
use crate::algebra::{ColumnId, Relation};
use crate::types::{Datum, KeyedRow};
use atoll_macros::dyn_async;
use atoll_model::{Error, Result};
use parking_lot::Mutex;
use std::sync::Arc;

/// A list of rows that can grow beyond memory.
pub(super) struct RowBuffer {
    rows: Vec<Vec<Datum>>,
    usage: Usage,
    /// The rows after those that fit in memory.
    overflow: Option<Box<PageWriter>>,
}

/// The spilled rows that a reader has loaded last.
#[derive(Default)]
struct LoadedPage {
    /// The index of the first row among the spilled ones.
    first_row: usize,
    rows: Vec<KeyedRow>,
}

impl RowBuffer {
    pub fn new(usage: Usage) -> Self {
        RowBuffer { rows: Vec::new(), usage, overflow: None }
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
            self.overflow = Some(Box::new(PageWriter::new(m.backend.create_spill_file().await?)));
        }
        Ok(())
    }

    /// Returns a row, unless it does not exist or is in a page other than `page`.
    fn get<'r>(&'r self, index: usize, page: &'r LoadedPage) -> Option<&'r [Datum]> {
        if let Some(row) = self.rows.get(index) {
            return Some(row.as_slice());
        }
        let (index, writer) = (index - self.rows.len(), self.overflow.as_ref()?);
        let (_, row) = match index.checked_sub(writer.written_rows) {
            Some(index) => writer.pending.get(index)?,
            None => page.rows.get(index.checked_sub(page.first_row)?)?,
        };
        Some(row.as_slice())
    }

    /// Returns the page that has a row, if the row has been written to one.
    fn page_of(&self, index: usize) -> Option<&Page> {
        let (index, writer) = (index.checked_sub(self.rows.len())?, self.overflow.as_ref()?);
        let count = writer.pages.partition_point(|page| page.first_row <= index);
        writer.pages[..count].last().filter(|_| index < writer.written_rows)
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
        Cursor::new(Reader { spool: self, columns, next: 0, page: LoadedPage::default() })
    }
}

impl<'a> State<'a> {
    /// Loads the page of a row that [`RowBuffer::get`] lacks, or else computes the row. Returns false if there is none.
    async fn fetch(&mut self, m: &mut Machine<'a>, index: usize, loaded: &mut LoadedPage) -> Result<bool> {
        if let Some(page) = self.rows.page_of(index) {
            m.environment.check_interrupt()?;
            *loaded = LoadedPage { first_row: page.first_row, rows: Box::pin(page.load()).await? };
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
    page: LoadedPage,
}

#[dyn_async]
impl<'a> Operator<'a> for Reader<'a> {
    async fn next(&mut self, m: &mut Machine<'a>) -> Result<bool> {
        while self.try_next(m).is_none() {
            let mut state = self.spool.0.lock().take().ok_or_else(|| Error::internal("a common table reads itself"))?;
            let found = state.fetch(m, self.next, &mut self.page).await;
            *self.spool.0.lock() = Some(state);
            if !found? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn try_next(&mut self, m: &mut Machine<'a>) -> Option<bool> {
        let state = self.spool.0.lock();
        m.set_row(&self.columns, state.as_ref()?.rows.get(self.next, &self.page)?);
        self.next += 1;
        Some(true)
    }
}
