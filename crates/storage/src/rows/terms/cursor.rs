//! Moves forward through the entries of an inverted index, by steps or by seeks.
//!
//! Invariant: the transaction's read set has the terms of the search, but not the entries between them that a cursor
//! steps over. Test: `serializable_searches_conflict_only_with_rows_that_they_would_find`.

use crate::kv::{KeySpan, Scan, View};
use crate::rows::key::{read_escaped, write_escaped};
use crate::rows::row::corrupt;
use atoll_model::Result;
use atoll_model::term_search::{TermSearch, TermSet};
use fjall::Slice;
use std::ops::Bound;

/// The bounds on the number of entries that a cursor steps over before it seeks.
const MIN_STEPS: usize = 2;
const MAX_STEPS: usize = 16;
/// The cost of a seek, in steps.
const SEEK_COST: usize = 32;

/// The entries of one index in one fragment.
pub(super) struct TermEntries {
    view: View,
    /// What precedes the term in each key.
    prefix: Vec<u8>,
}

impl TermEntries {
    pub(super) fn new(view: &View, prefix: Vec<u8>, search: &TermSearch) -> TermEntries {
        let key = |term: &[u8]| Slice::from(term_key(&prefix, term));
        let span = |set: &TermSet| KeySpan { lower: key(set.start()), upper: key(&set.end()) };
        let spans = search.0.iter().flat_map(|clause| &clause.sets).map(span);
        let view = view.clone().having_read_all(spans);
        TermEntries { view, prefix }
    }

    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns a cursor over the entries whose terms precede `end`.
    pub(super) fn cursor(&self, end: &[u8]) -> Cursor {
        let end = term_key(&self.prefix, end);
        Cursor { view: self.view.clone(), end, scan: None, entry: None, max_steps: MAX_STEPS }
    }
}

/// Returns the bytes with which the keys of a term's entries start.
pub(super) fn term_key(prefix: &[u8], term: &[u8]) -> Vec<u8> {
    let mut key = prefix.to_vec();
    write_escaped(term, &mut key);
    key
}

pub(super) struct Entry {
    key: Slice,
    /// The offset of the row's key.
    row_offset: usize,
}

impl Entry {
    pub(super) fn row_key(&self) -> &[u8] {
        &self.key[self.row_offset..]
    }

    /// Replaces the contents of `term` with the entry's term.
    pub(super) fn read_term(&self, prefix: &[u8], term: &mut Vec<u8>) {
        term.clear();
        read_escaped(self.key.get(prefix.len()..self.row_offset).unwrap_or_default(), term);
    }
}

pub(super) struct Cursor {
    view: View,
    end: Vec<u8>,
    /// `None` before the first seek.
    scan: Option<Scan>,
    entry: Option<Entry>,
    /// The steps to try before a seek. They shrink while the targets are far apart, since those steps are wasted.
    max_steps: usize,
}

impl Cursor {
    /// Returns `None` before the first seek, and after the last entry.
    pub(super) fn entry(&self) -> Option<&Entry> {
        self.entry.as_ref()
    }

    /// Moves to the next entry.
    pub(super) fn step(&mut self) -> Result<()> {
        self.entry = None;
        let Some((key, stored)) = self.scan.as_mut().and_then(Iterator::next).transpose()? else { return Ok(()) };
        let row_offset = stored.payload().first_chunk::<2>().map(|bytes| usize::from(u16::from_le_bytes(*bytes)));
        let row_offset = row_offset.filter(|offset| *offset <= key.len()).ok_or_else(|| corrupt("index entry"))?;
        self.entry = Some(Entry { key, row_offset });
        Ok(())
    }

    fn precedes(&self, target: &[u8]) -> bool {
        self.entry.as_ref().is_some_and(|entry| *entry.key < *target)
    }

    /// Moves forward to the first entry whose key does not precede `target`. Returns the cost, in steps.
    pub(super) fn seek(&mut self, target: &[u8]) -> Result<usize> {
        if self.precedes(target) && self.scan.as_mut().is_some_and(|scan| scan.skip_cached(target)) {
            self.step()?;
            return Ok(if self.scan.as_ref().is_some_and(Scan::is_cached) { 1 } else { SEEK_COST });
        }
        let mut steps = 0;
        while self.scan.is_none() || self.precedes(target) {
            if self.scan.is_none() || steps == self.max_steps {
                if steps > 0 {
                    self.max_steps = (steps / 2).max(MIN_STEPS);
                }
                let end = Bound::Excluded(self.end.as_slice());
                self.scan = Some(self.view.scan_cached(Bound::Included(target), end, false));
                return self.step().map(|()| steps + SEEK_COST);
            }
            self.step()?;
            steps += 1;
        }
        self.max_steps = self.max_steps.max(2 * steps).min(MAX_STEPS);
        Ok(steps)
    }
}
