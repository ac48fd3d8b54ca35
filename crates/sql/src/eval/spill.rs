//! Rows in spill files, which are written and read in pages.
//!
//! Invariant: a file lives as long as its pages and writers, so dropping an operator frees its space.

use super::backend::SpillFile;
use super::machine::Machine;
use crate::types::{Datum, Dictionary, KeyedRow};
use atoll_model::{Error, ErrorKind, Result};
use std::sync::Arc;

/// The size in memory from which rows are written as a page.
pub(super) const PAGE_BYTES: usize = 128 << 10;

pub(super) fn memory_size((key, values): &KeyedRow) -> usize {
    size_of::<KeyedRow>() + key.len() + values.iter().map(Datum::memory_size).sum::<usize>()
}

/// Consecutive rows in a file.
pub(super) struct Page {
    file: Arc<dyn SpillFile>,
    offset: u64,
    length: usize,
    dictionary: Dictionary,
    /// The number of rows that its writer has written before it.
    pub first_row: usize,
    /// The first eight bytes of the first key, or 0 if that is shorter.
    pub first_prefix: u64,
    /// The size of the rows in memory.
    pub memory: usize,
}

impl Page {
    pub async fn load(&self) -> Result<Vec<KeyedRow>> {
        let bytes = self.file.read(self.offset, self.length).await?;
        let unreadable = |cause: Error| Error::new(ErrorKind::Io, format!("could not read spill file: {cause}"));
        self.dictionary.decode(&bytes).map_err(unreadable)
    }
}

/// Appends rows to a file, which other writers may share.
pub(super) struct PageWriter {
    file: Arc<dyn SpillFile>,
    pub pages: Vec<Page>,
    /// The number of rows in `pages`.
    pub written_rows: usize,
    /// The rows for the next page.
    pub pending: Vec<KeyedRow>,
    pending_bytes: usize,
    page_bytes: usize,
}

impl PageWriter {
    pub fn new(file: Arc<dyn SpillFile>) -> Self {
        PageWriter::with_page_size(file, PAGE_BYTES)
    }

    pub fn with_page_size(file: Arc<dyn SpillFile>, page_bytes: usize) -> Self {
        PageWriter { file, pages: Vec::new(), written_rows: 0, pending: Vec::new(), pending_bytes: 0, page_bytes }
    }

    pub async fn push(&mut self, m: &mut Machine<'_>, row: KeyedRow) -> Result<()> {
        self.pending_bytes += memory_size(&row);
        self.pending.push(row);
        if self.pending_bytes >= self.page_bytes { self.flush(m).await } else { Ok(()) }
    }

    pub async fn finish(mut self, m: &mut Machine<'_>) -> Result<Vec<Page>> {
        if !self.pending.is_empty() {
            self.flush(m).await?;
        }
        Ok(self.pages)
    }

    async fn flush(&mut self, m: &mut Machine<'_>) -> Result<()> {
        m.environment.check_interrupt()?;
        let (bytes, dictionary) = Dictionary::encode(&self.pending);
        let length = bytes.len();
        let first_row = self.written_rows;
        let offset = self.file.append(bytes).await?;
        let memory = std::mem::take(&mut self.pending_bytes);
        let file = Arc::clone(&self.file);
        let first_prefix = self.pending[0].0.first_chunk().copied().map_or(0, u64::from_be_bytes);
        self.pages.push(Page { file, offset, length, dictionary, first_row, first_prefix, memory });
        self.written_rows += self.pending.len();
        self.pending.clear();
        Ok(())
    }
}
