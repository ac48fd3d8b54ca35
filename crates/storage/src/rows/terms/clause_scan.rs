//! Reads the entries of a clause in the order of their terms.
//!
//! From an entry outside the clause, the scan skips to the next term that is inside. Parts of the clause without
//! entries therefore cost nothing.

use super::cursor::{Cursor, TermEntries, term_key};
use atoll_model::Result;
use atoll_model::term_search::{TermClause, TermSet};
use std::borrow::Cow;

pub(super) struct ClauseScan {
    /// In the order of their starts, each with the greatest end of the sets up to it.
    sets: Vec<(TermSet, Vec<u8>)>,
    prefix: Vec<u8>,
    cursor: Cursor,
    /// The term of the cursor's entry.
    term: Vec<u8>,
    has_started: bool,
}

impl ClauseScan {
    /// Ignores the clause's minimum.
    pub(super) fn new(entries: &TermEntries, clause: &TermClause) -> ClauseScan {
        let mut sorted = clause.sets.clone();
        sorted.sort_by(|a, b| a.start().cmp(b.start()));
        let mut end = Vec::new();
        let mut sets = Vec::with_capacity(sorted.len());
        for set in sorted {
            end = set.end().max(end);
            sets.push((set, end.clone()));
        }
        let prefix = entries.prefix().to_vec();
        ClauseScan { sets, prefix, cursor: entries.cursor(&end), term: Vec::new(), has_started: false }
    }

    /// Returns the row key of the next entry.
    pub(super) fn next_key(&mut self) -> Result<Option<Vec<u8>>> {
        if self.has_started {
            self.cursor.step()?;
        } else if let Some((first, _)) = self.sets.first() {
            self.cursor.seek(&term_key(&self.prefix, first.start()))?;
        }
        self.has_started = true;
        while let Some(entry) = self.cursor.entry() {
            entry.read_term(&self.prefix, &mut self.term);
            let target = match self.first_from(&self.term) {
                Some(first) if *first == *self.term => return Ok(Some(entry.row_key().to_vec())),
                Some(first) => term_key(&self.prefix, &first),
                None => break,
            };
            self.cursor.seek(&target)?;
        }
        Ok(None)
    }

    /// Returns true if the scan has returned the entries of a term before those of the current one.
    pub(super) fn has_passed(&self, term: &[u8]) -> bool {
        term < self.term.as_slice() && self.first_from(term).is_some_and(|first| *first == *term)
    }

    /// Returns the least term of the clause that does not precede `term`.
    fn first_from<'t>(&'t self, term: &'t [u8]) -> Option<Cow<'t, [u8]>> {
        let passed = self.sets.partition_point(|(_, end)| end.as_slice() <= term);
        let mut least: Option<Cow<'t, [u8]>> = None;
        for (set, _) in &self.sets[passed..] {
            if least.as_deref().is_some_and(|least| least <= set.start().max(term)) {
                break;
            }
            least = least.into_iter().chain(set.first_from(term)).min();
        }
        least
    }
}
