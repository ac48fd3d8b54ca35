//! Intersects clauses that list their terms, in the order of the row keys.
//!
//! Each clause skips to the row that another one has proposed, and proposes a later one if it rejects that row. The
//! work thus depends on the rarest clause, which need not be known. A clause is dropped if reading its entries costs
//! more than fetching the rows that it rejects.

use super::cursor::{Cursor, Entry, TermEntries, term_key};
use atoll_model::Result;
use atoll_model::term_search::{TermClause, TermSet};

/// The number of alternative terms above which it is cheaper to read them one after the other.
const MAX_MERGED_TERMS: usize = 16;
/// The cost of fetching a row and testing its conditions, in steps of a cursor.
const ROW_COST: usize = 96;
/// The cost up to which a clause is kept although it has rejected no row.
const TRIAL_COST: usize = 256;

pub(super) fn can_merge(clause: &TermClause) -> bool {
    let is_list = clause.sets.iter().all(|set| matches!(set, TermSet::One(_)));
    is_list && (clause.minimum > 1 || clause.sets.len() <= MAX_MERGED_TERMS)
}

pub(super) struct Intersection {
    /// The clause that has most recently rejected a row comes first. It is never dropped.
    clauses: Vec<Clause>,
    /// A lower bound of the remaining row keys.
    from: Vec<u8>,
}

impl Intersection {
    /// There must be at least one clause, and [`can_merge`] must accept each.
    pub(super) fn new(entries: &TermEntries, clauses: &[&TermClause]) -> Intersection {
        let clause = |clause: &&TermClause| Clause {
            terms: clause.sets.iter().map(|set| Postings::new(entries, set)).collect(),
            minimum: clause.minimum,
            cost: 0,
            rejections: 0,
        };
        Intersection { clauses: clauses.iter().map(clause).collect(), from: Vec::new() }
    }

    pub(super) fn next_key(&mut self) -> Result<Option<Vec<u8>>> {
        let mut position = 0;
        while let Some(clause) = self.clauses.get_mut(position) {
            let Some(key) = clause.propose(&self.from)? else { return Ok(None) };
            if key != self.from.as_slice() {
                key.clone_into(&mut self.from);
                clause.rejections += 1;
                self.clauses[..=position].rotate_right(1);
                position = 0;
            } else if position > 0 && clause.cost > TRIAL_COST + clause.rejections * ROW_COST {
                self.clauses.remove(position);
            } else {
                position += 1;
            }
        }
        let found = self.from.clone();
        self.from.push(0);
        Ok(Some(found))
    }
}

struct Clause {
    /// The terms that have entries left.
    terms: Vec<Postings>,
    minimum: usize,
    /// The steps of the cursors so far.
    cost: usize,
    rejections: usize,
}

impl Clause {
    /// Returns `from` if that row satisfies the clause, and otherwise the next row that might.
    fn propose(&mut self, from: &[u8]) -> Result<Option<&[u8]>> {
        for term in &mut self.terms {
            self.cost += term.seek(from)?;
        }
        self.terms.retain(|term| term.row_key().is_some());
        if self.terms.len() < self.minimum {
            return Ok(None);
        }
        let (_, last_needed, _) =
            self.terms.select_nth_unstable_by(self.minimum - 1, |a, b| a.row_key().cmp(&b.row_key()));
        Ok(last_needed.row_key())
    }
}

/// The entries of one term.
struct Postings {
    /// The start of the entries' keys, and after it the row key of the last seek.
    target: Vec<u8>,
    row_offset: usize,
    cursor: Box<Cursor>,
}

impl Postings {
    fn new(entries: &TermEntries, term: &TermSet) -> Postings {
        let target = term_key(entries.prefix(), term.start());
        Postings { row_offset: target.len(), target, cursor: Box::new(entries.cursor(&term.end())) }
    }

    fn row_key(&self) -> Option<&[u8]> {
        self.cursor.entry().map(Entry::row_key)
    }

    /// Moves forward to the first row that does not precede `from`, and returns the cost.
    fn seek(&mut self, from: &[u8]) -> Result<usize> {
        if self.row_key().is_some_and(|key| key >= from) {
            return Ok(0);
        }
        self.target.truncate(self.row_offset);
        self.target.extend_from_slice(from);
        self.cursor.seek(&self.target)
    }
}
