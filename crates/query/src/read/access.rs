//! The key ranges of a fragment scan in the batch executor, in the index that the planner has chosen.
//!
//! Invariant: the ranges cover every row that satisfies the column domains. They are ascending and disjoint, so
//! scanning them in sequence returns each row once, in index order.

use super::predicate::Domains;
use atoll_model::{ColumnId, Domain, IndexId, Table, Value};
use atoll_ports::site::KeyRange;
use std::cmp::{Ordering, Reverse};
use std::ops::Bound;

/// Maximum number of key ranges in one scan. Conditions on later columns are not used if they would exceed it.
const MAX_RANGES: usize = 512;
/// Assumed number of distinct values in an indexed column. Indexed columns are usually selective.
const ASSUMED_DISTINCT_VALUES: u64 = 1000;

/// The access path of a fragment scan.
#[derive(Clone, Debug)]
pub(crate) struct AccessPath {
    /// The index to scan, or `None` for the primary key.
    pub(crate) index: Option<IndexId>,
    /// The key ranges to scan.
    pub(crate) ranges: Vec<KeyRange>,
    /// The number of leading key columns that are constrained by equality.
    pub(crate) equality_columns: usize,
    /// True if each range contains at most one row.
    pub(crate) unique: bool,
}

impl AccessPath {
    /// Returns a full scan in primary key order.
    fn full_scan() -> Self {
        AccessPath { index: None, ranges: vec![KeyRange::ALL], equality_columns: 0, unique: false }
    }

    /// Returns the ranges of an index. If there is none or the domains do not restrict it, those of the primary key.
    pub(crate) fn new(table: &Table, index: Option<IndexId>, domains: &Domains) -> Self {
        let index = table.valid_indexes().find(|own| Some(own.id) == index);
        let secondary = index.and_then(|index| Self::for_key(&index.columns, Some(index.id), index.unique, domains));
        secondary.or_else(|| Self::for_key(&table.key, None, true, domains)).unwrap_or_else(Self::full_scan)
    }

    /// Returns the path with the most equalities among the accepted ones, and prefers a unique key and then the primary
    /// key. It is for values that the planner has not seen: the keys of a join, and those in another node's query.
    pub(crate) fn longest_match(table: &Table, domains: &Domains, accepts: impl Fn(&Self) -> bool) -> Option<Self> {
        let secondary =
            table.valid_indexes().map(|index| Self::for_key(&index.columns, Some(index.id), index.unique, domains));
        let paths = std::iter::once(Self::for_key(&table.key, None, true, domains)).chain(secondary).flatten();
        paths
            .filter(accepts)
            .min_by_key(|path| Reverse((path.unique, if path.unique { 0 } else { path.equality_columns })))
    }

    /// Estimates the rows that the path selects out of `rows`.
    pub(crate) fn estimate_rows(&self, rows: u64) -> u64 {
        let ranges = self.ranges.len() as u64;
        match self.equality_columns {
            0 => rows,
            _ if self.unique => ranges,
            _ => rows.min(ranges * (rows / ASSUMED_DISTINCT_VALUES).max(1)),
        }
    }

    /// Returns true if each range has two ends.
    pub(crate) fn is_closed(&self) -> bool {
        self.ranges.iter().all(|range| range.lower != Bound::Unbounded && range.upper != Bound::Unbounded)
    }

    /// Returns true if this is not a full scan.
    pub(crate) fn is_bounded(&self) -> bool {
        !matches!(self.ranges.as_slice(), [r] if r.lower == Bound::Unbounded && r.upper == Bound::Unbounded)
    }

    /// Returns the leading columns of the index that the ranges restrict.
    pub(crate) fn bounded_columns<'t>(&self, table: &'t Table) -> &'t [ColumnId] {
        let columns = self.index.and_then(|id| table.index(id)).map_or(&table.key, |index| &index.columns);
        let length = |bound: &Bound<Vec<Value>>| match bound {
            Bound::Included(key) | Bound::Excluded(key) => key.len(),
            Bound::Unbounded => 0,
        };
        let lengths = self.ranges.iter().map(|range| length(&range.lower).max(length(&range.upper)));
        &columns[..lengths.fold(self.equality_columns, usize::max).min(columns.len())]
    }

    /// Returns the name of the index or of the primary key. A table without one is stored in the order of `ctid`.
    pub(crate) fn index_name<'t>(&self, table: &'t Table) -> &'t str {
        let index = self.index.and_then(|id| table.index(id)).map(|index| index.name.as_str());
        index.or(table.primary_key.as_deref()).unwrap_or("ctid")
    }

    /// Returns the access path over the key `columns` that the domains select, or `None` if they do not restrict that
    /// key.
    fn for_key(columns: &[ColumnId], index: Option<IndexId>, is_unique: bool, domains: &Domains) -> Option<Self> {
        let mut prefixes: Vec<Vec<Value>> = vec![vec![]];
        let mut equality_columns = 0;
        let mut trailing_range = None;
        for column in columns {
            match domains.iter().find(|(c, _)| c == column).map(|(_, d)| d) {
                Some(Domain::Values(values))
                    if values.iter().all(|v| !v.is_null()) && prefixes.len() * values.len() <= MAX_RANGES =>
                {
                    let mut values = values.clone();
                    values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
                    prefixes = prefixes
                        .iter()
                        .flat_map(|p| values.iter().map(|v| p.iter().cloned().chain([v.clone()]).collect()))
                        .collect();
                    equality_columns += 1;
                }
                Some(Domain::Range(lower, upper)) if *lower != Bound::Unbounded || *upper != Bound::Unbounded => {
                    trailing_range = Some((lower, upper));
                    break;
                }
                _ => break,
            }
        }
        if equality_columns == 0 && trailing_range.is_none() {
            return None;
        }
        let extend = |prefix: &[Value], bound: &Bound<Value>| {
            let with_suffix = |v: &Value| prefix.iter().cloned().chain([v.clone()]).collect::<Vec<_>>();
            match bound {
                Bound::Included(v) => Bound::Included(with_suffix(v)),
                Bound::Excluded(v) => Bound::Excluded(with_suffix(v)),
                Bound::Unbounded if prefix.is_empty() => Bound::Unbounded,
                Bound::Unbounded => Bound::Included(prefix.to_vec()),
            }
        };
        let ranges = match trailing_range {
            None => prefixes.into_iter().map(KeyRange::prefix).collect(),
            Some((lower, upper)) => {
                prefixes.iter().map(|p| KeyRange { lower: extend(p, lower), upper: extend(p, upper) }).collect()
            }
        };
        Some(AccessPath { index, ranges, equality_columns, unique: is_unique && equality_columns == columns.len() })
    }
}
