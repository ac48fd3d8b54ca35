//! The frequencies of the terms that an inverted index stores for a key.

use crate::functions::index_terms::TermKind;
use crate::functions::terms::Terms;
use crate::types::Datum;
use atoll_model::estimate_distinct;
use atoll_model::term_search::TermSet;
use std::collections::BTreeMap;

/// The number of terms after which no further value is counted.
const MAX_COUNTED_TERMS: usize = 32_768;
/// The number of distinct terms beyond which those that occur once are not kept.
const MAX_KEPT_TERMS: usize = 4096;
/// The number of terms within a range or a region that stand for all.
const MAX_TESTED_TERMS: usize = 64;
/// The number of occurrences up to which a term tells about those that the sample lacks.
const MAX_RARE_COUNT: usize = 8;
/// The assumed number of sampled rows that match a search if none does.
const UNSEEN_COUNT: f64 = 0.25;

/// The number of sampled rows that have each term.
#[derive(Debug)]
pub(in crate::planner) struct TermCounts {
    /// In the order of the terms.
    counts: Vec<(Vec<u8>, usize)>,
    rows: f64,
    /// The share of the rows that have a given term which occurs at most once in the sample.
    rare_share: f64,
}

/// Counts are compared by identity.
impl PartialEq for TermCounts {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl TermCounts {
    /// Counts the terms in a sample of `table_rows` rows.
    pub(super) fn new(values: &[Datum], kind: TermKind, table_rows: f64) -> Option<TermCounts> {
        let mut counts = BTreeMap::<Vec<u8>, usize>::new();
        let mut total = 0;
        let mut rows = 0.0_f64;
        for value in values {
            if total >= MAX_COUNTED_TERMS {
                break;
            }
            let mut terms = kind.terms_of(value).ok()?;
            terms.sort_unstable();
            terms.dedup();
            total += terms.len();
            rows += 1.0;
            for term in terms {
                *counts.entry(term).or_default() += 1;
            }
        }
        let rows = rows.max(1.0);
        // Common terms would hide how many rare ones the sample has missed.
        let rare: Vec<usize> = counts.values().copied().filter(|count| *count <= MAX_RARE_COUNT).collect();
        let distinct = estimate_distinct(&rare, rare.iter().sum::<usize>() as f64 * table_rows / rows);
        let repeated = rare.iter().filter(|count| **count > 1).count() as f64;
        let singletons = rare.len() as f64 - repeated;
        let rare_share = singletons.max(UNSEEN_COUNT) / rows / (distinct - repeated).max(1.0);
        let keeps_all = counts.len() <= MAX_KEPT_TERMS;
        let counts = counts.into_iter().filter(|(_, count)| keeps_all || *count > 1).collect();
        Some(TermCounts { counts, rows, rare_share })
    }

    pub(super) fn memory_size(&self) -> usize {
        size_of_val(self.counts.as_slice()) + self.counts.iter().map(|(term, _)| term.len()).sum::<usize>()
    }

    /// Returns the share of the rows that have the required terms, unless none are required.
    pub(in crate::planner) fn share(&self, terms: &Terms) -> Option<f64> {
        let share = match terms {
            Terms::Everything => return None,
            Terms::In(set) => self.set_share(set),
            Terms::Any(operands) => operands.iter().map(|operand| self.share(operand)).sum::<Option<f64>>()?,
            Terms::All(operands) => joint_share(operands.iter().filter_map(|operand| self.share(operand)).collect()),
            Terms::AtLeast(minimum, terms) => {
                let mut shares: Vec<f64> = terms.iter().map(|term| self.term_share(term)).collect();
                shares.sort_by(|a, b| b.total_cmp(a));
                shares.truncate(*minimum);
                joint_share(shares)
            }
        };
        Some(share.min(1.0))
    }

    fn term_share(&self, term: &[u8]) -> f64 {
        match self.counts.get(self.position(term)) {
            Some((own, count)) if own == term && *count > 1 => *count as f64 / self.rows,
            _ => self.rare_share,
        }
    }

    fn set_share(&self, set: &TermSet) -> f64 {
        let (start, end) = match set {
            TermSet::One(term) => return self.term_share(term),
            TermSet::Range(start, end) => (self.position(start), self.position(end)),
            TermSet::Region { low, high, .. } => (self.position(low), self.position(high) + 1),
        };
        let candidates = self.counts.get(start..end.min(self.counts.len())).unwrap_or_default();
        let step = candidates.len().div_ceil(MAX_TESTED_TERMS).max(1);
        let found = candidates.iter().step_by(step).filter(|(term, _)| set.contains(term));
        let count = found.map(|(_, count)| count).sum::<usize>() * step;
        (count as f64).max(UNSEEN_COUNT) / self.rows
    }

    /// Returns the number of terms before this one.
    fn position(&self, term: &[u8]) -> usize {
        self.counts.partition_point(|(own, _)| own.as_slice() < term)
    }
}

/// Returns the share of the rows that satisfy several searches. The terms of a value are far from independent, so each
/// further search counts half as much as the one before.
fn joint_share(mut shares: Vec<f64>) -> f64 {
    shares.sort_by(|a, b| b.total_cmp(a));
    shares.into_iter().fold(1.0, |others: f64, share| share * others.sqrt())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::TypeId;
    use crate::functions::index_terms::{TermOperator, of_condition};
    use crate::functions::testing::Session;
    use crate::types::Array;

    fn tags(tags: &[i32]) -> Datum {
        Array::from_elements(TypeId::INT4, tags.iter().copied().map(Datum::Int4).collect()).into()
    }

    #[test]
    fn common_and_rare_elements_are_told_apart() {
        let values: Vec<Datum> = (0..1000).map(|n| tags(&[n % 2, 10 + n % 10, 1000 + n])).collect();
        let counts = TermCounts::new(&values, TermKind::Items, 1e6).expect("integers have terms");
        let share = |implementation: &str, wanted: &[i32]| {
            let operator = TermOperator::find(TermKind::Items, &TypeId::INT4_ARRAY.into(), implementation, 0)?;
            counts.share(&of_condition(&operator, &tags(wanted), &Session::default()))
        };
        assert_eq!(share("arraycontains", &[1]), Some(0.5));
        assert_eq!(share("arrayoverlap", &[11, 12]), Some(0.2));
        assert!(share("arraycontains", &[1, 11]).is_some_and(|share| (0.05..0.1).contains(&share)));
        assert!(share("arraycontains", &[-1]).is_some_and(|share| 0.0 < share && share < 0.00001));
        assert_eq!(share("arraycontains", &[]), None);
    }
}
