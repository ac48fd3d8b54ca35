//! Conditions on the terms under which an inverted index stores a value.
//!
//! Invariant: simplifying a condition only weakens it, so it still holds for every value that it held for.

use atoll_model::term_search::{TermClause, TermSet};

/// Maximum number of sets in a clause.
const MAX_SETS: usize = 1024;
/// Maximum number of clauses. Further ones would hardly narrow a search.
const MAX_CLAUSES: usize = 16;

/// A condition on the terms of a value. Its depth is small, because its builders give up on deeper parts of a query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Terms {
    /// Any value may match. This is never an operand.
    Everything,
    /// The value has a term in this set.
    In(TermSet),
    /// All conditions hold. There is at least one.
    All(Vec<Terms>),
    /// One of the conditions holds.
    Any(Vec<Terms>),
    /// The value has this many of these distinct terms.
    AtLeast(usize, Vec<Vec<u8>>),
}

impl Terms {
    /// No value matches.
    pub(super) const NOTHING: Terms = Terms::Any(Vec::new());

    pub(super) fn one(term: impl Into<Vec<u8>>) -> Terms {
        Terms::In(TermSet::One(term.into()))
    }

    /// Requires a term that starts with `prefix`.
    pub(super) fn prefix(prefix: impl Into<Vec<u8>>) -> Terms {
        let start = prefix.into();
        let Some(last) = start.iter().rposition(|byte| *byte < u8::MAX) else { return Terms::Everything };
        let end = [&start[..last], &[start[last] + 1]].concat();
        Terms::In(TermSet::Range(start, end))
    }

    pub(super) fn all(conditions: impl IntoIterator<Item = Terms>) -> Terms {
        let conditions: Vec<Terms> = conditions.into_iter().filter(|terms| *terms != Terms::Everything).collect();
        if conditions.is_empty() { Terms::Everything } else { Terms::All(conditions) }
    }

    pub(super) fn any(conditions: impl IntoIterator<Item = Terms>) -> Terms {
        let conditions: Vec<Terms> = conditions.into_iter().collect();
        if conditions.contains(&Terms::Everything) { Terms::Everything } else { Terms::Any(conditions) }
    }

    /// Returns a bounded number of clauses that all follow from the condition.
    pub(super) fn clauses(&self) -> Vec<TermClause> {
        match self {
            Terms::Everything => Vec::new(),
            Terms::In(set) => vec![TermClause { sets: vec![set.clone()], minimum: 1 }],
            Terms::All(operands) => thin_out(operands.iter().flat_map(Terms::clauses).collect()),
            Terms::Any(operands) if operands.len() <= MAX_SETS => unite(operands.iter().map(Terms::clauses).collect()),
            Terms::Any(_) => Vec::new(),
            Terms::AtLeast(minimum, terms) => {
                let minimum = minimum.saturating_sub(terms.len().saturating_sub(MAX_SETS));
                let sets = terms.iter().take(MAX_SETS).cloned().map(TermSet::One).collect();
                Vec::from_iter((minimum > 0).then_some(TermClause { sets, minimum }))
            }
        }
    }
}

/// Keeps clauses at even distances, because neighboring trigrams tend to occur together.
pub(super) fn thin_out(mut clauses: Vec<TermClause>) -> Vec<TermClause> {
    clauses.dedup();
    let step = clauses.len().div_ceil(MAX_CLAUSES).max(1);
    clauses.into_iter().step_by(step).collect()
}

/// Returns clauses that hold if those of any alternative do. Each has the sets of one clause of every alternative.
fn unite(mut alternatives: Vec<Vec<TermClause>>) -> Vec<TermClause> {
    if alternatives.len() == 1 {
        return alternatives.swap_remove(0);
    }
    if alternatives.iter().any(Vec::is_empty) {
        return Vec::new();
    }
    let count = alternatives.iter().map(Vec::len).max().unwrap_or(1);
    let united = (0..count).filter_map(|nth| {
        let sets = alternatives.iter().flat_map(|clauses| &clauses[nth % clauses.len()].sets);
        let sets: Vec<TermSet> = sets.take(MAX_SETS + 1).cloned().collect();
        (sets.len() <= MAX_SETS).then_some(TermClause { sets, minimum: 1 })
    });
    united.collect()
}

/// Combines the clauses on a key that has only one term, such as the two halves of BETWEEN.
pub(super) fn intersect(clauses: Vec<TermClause>) -> Vec<TermClause> {
    let mut combined: Vec<TermClause> = Vec::new();
    for clause in clauses {
        match combined.last_mut() {
            Some(last) if last.sets.len() * clause.sets.len() <= MAX_SETS => {
                last.sets =
                    last.sets.iter().flat_map(|a| clause.sets.iter().filter_map(move |b| a.intersect(b))).collect();
            }
            _ => combined.push(clause),
        }
    }
    combined
}
