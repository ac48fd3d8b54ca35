//! A sequence of byte strings in a spill file, which is written and read in pages.
//!
//! Invariant: written pages never change, so several sequences can share a file, and a clone can grow on its own.

use super::codec::damaged;
use super::space::SpillFile;
use atoll_model::{Error, ErrorKind, Result, probes};
use std::ops::Range;
use std::sync::Arc;

/// The size of the length that precedes each record.
const LENGTH_BYTES: usize = size_of::<u32>();

/// Returns the size of the pages that are read in sequence.
pub(super) fn sequential_page_bytes() -> usize {
    probes::threshold("spool: bytes in a page", 64, 64 << 10)
}

#[derive(Clone, Copy)]
struct Page {
    offset: u64,
    bytes: usize,
    /// The index after its last record. It can have further records, which have been removed.
    end: usize,
}

#[derive(Clone)]
pub(super) struct Pages {
    file: Arc<dyn SpillFile>,
    page_bytes: usize,
    written: Vec<Page>,
    /// The last page, which has not been written.
    pending: Vec<u8>,
    len: usize,
}

impl Pages {
    pub(super) fn new(file: Arc<dyn SpillFile>, page_bytes: usize) -> Pages {
        Pages { file, page_bytes, written: Vec::new(), pending: Vec::new(), len: 0 }
    }

    /// Returns the number of records.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns true if the next record is the first of its page.
    pub(super) fn starts_page(&self) -> bool {
        self.pending.is_empty()
    }

    /// Adds the record that `encode` appends.
    pub(super) fn push(&mut self, encode: impl FnOnce(&mut Vec<u8>) -> Result<()>) -> Result<()> {
        let start = self.pending.len();
        self.pending.extend_from_slice(&[0; LENGTH_BYTES]);
        let too_large = |_| Error::new(ErrorKind::ProgramLimit, "row is too large for a spill file");
        let encoded = encode(&mut self.pending);
        match encoded.and_then(|()| u32::try_from(self.pending.len() - start - LENGTH_BYTES).map_err(too_large)) {
            Ok(length) => self.pending[start..][..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes()),
            Err(error) => {
                self.pending.truncate(start);
                return Err(error);
            }
        }
        self.len += 1;
        if self.pending.len() >= self.page_bytes { self.write_page() } else { Ok(()) }
    }

    /// Writes the last page, and frees its memory.
    pub(super) fn finish(&mut self) -> Result<()> {
        if !self.pending.is_empty() {
            self.write_page()?;
        }
        self.pending = Vec::new();
        Ok(())
    }

    fn write_page(&mut self) -> Result<()> {
        let offset = self.file.write(&self.pending)?;
        self.written.push(Page { offset, bytes: self.pending.len(), end: self.len });
        self.pending.clear();
        self.pending.shrink_to(2 * self.page_bytes);
        Ok(())
    }

    /// Removes the records from index `len` on.
    pub(super) fn truncate(&mut self, len: usize) {
        if len >= self.len {
            return;
        }
        let page = self.page_of(len);
        let kept = len - self.indexes(page).start;
        if page == self.written.len() {
            let bytes = records(&self.pending).take(kept).map(|record| LENGTH_BYTES + record.len()).sum();
            self.pending.truncate(bytes);
        } else {
            self.pending.clear();
            self.written[page].end = len;
            self.written.truncate(page + usize::from(kept > 0));
        }
        self.len = len;
    }

    /// Returns the number of the page that has a record.
    pub(super) fn page_of(&self, index: usize) -> usize {
        self.written.partition_point(|page| page.end <= index)
    }

    /// Returns the indexes of the records of a page.
    pub(super) fn indexes(&self, page: usize) -> Range<usize> {
        let start = page.checked_sub(1).map_or(0, |previous| self.written[previous].end);
        start..self.written.get(page).map_or(self.len, |page| page.end)
    }

    /// Returns the bytes of a page, for [`records`].
    pub(super) fn load(&self, page: usize) -> Result<Vec<u8>> {
        match self.written.get(page) {
            Some(page) => self.file.read_at(page.offset, page.bytes),
            None => Ok(self.pending.clone()),
        }
    }
}

/// Returns the place of the record that starts at `offset` in a page.
fn record_at(page: &[u8], offset: usize) -> Option<Range<usize>> {
    let length = u32::from_le_bytes(*page.get(offset..)?.first_chunk::<LENGTH_BYTES>()?) as usize;
    let start = offset + LENGTH_BYTES;
    (start + length <= page.len()).then_some(start..start + length)
}

/// Returns the records of a page.
pub(super) fn records(page: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(record_at(page, 0), move |last| record_at(page, last.end)).map(move |place| &page[place])
}

/// Reads records in their order.
pub(super) struct Reader {
    pages: Arc<Pages>,
    /// The index of the next record.
    next: usize,
    page: Vec<u8>,
    /// The index after the last record of `page`.
    page_end: usize,
    current: Range<usize>,
}

impl Reader {
    pub(super) fn new(pages: Arc<Pages>) -> Reader {
        Reader { pages, next: 0, page: Vec::new(), page_end: 0, current: 0..0 }
    }

    /// Moves to the next record. Returns false at the end.
    pub(super) fn advance(&mut self) -> Result<bool> {
        if self.next == self.pages.len() {
            return Ok(false);
        }
        if self.next == self.page_end {
            let page = self.pages.page_of(self.next);
            self.page = self.pages.load(page)?;
            self.page_end = self.pages.indexes(page).end;
            self.current = 0..0;
        }
        self.current = record_at(&self.page, self.current.end).ok_or_else(damaged)?;
        self.next += 1;
        Ok(true)
    }

    pub(super) fn current(&self) -> &[u8] {
        &self.page[self.current.clone()]
    }
}
