//! Chooses the index (or primary key) and the key ranges of a fragment scan in the batch executor.
//!
//! Invariant: the ranges cover every row that satisfies the column domains. They are ascending and disjoint, so
//! scanning them in sequence returns each row once, in index order.

use super::predicate::{self, Domains};
use atoll_model::{ColumnId, Domain, HiddenValue, IndexId, Table, Value};
use atoll_ports::site::KeyRange;
use datafusion::logical_expr::TableScan;
use std::cmp::Ordering;
use std::ops::Bound;

/// Maximum number of key ranges in one scan. Conditions on later columns are not used if they would exceed it.
const MAX_RANGES: usize = 512;
/// Minimum row count at which a secondary index is worth the extra row lookups.
const MIN_ROWS_FOR_INDEX: u64 = 64;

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
    pub(crate) fn full_scan() -> Self {
        AccessPath { index: None, ranges: vec![KeyRange::ALL], equality_columns: 0, unique: false }
    }

    /// Chooses the best access path for the given column domains.
    ///
    /// A full match on a unique key wins. Otherwise the path with more leading equalities wins, and ties go to the
    /// primary key. An index with only a range condition is used only if the range is bounded on both sides, because
    /// each index entry costs a row lookup.
    pub(crate) fn choose(table: &Table, domains: &Domains, rows: u64) -> Self {
        let mut best = Self::for_key(&table.key, None, domains).unwrap_or_else(Self::full_scan);
        if best.equality_columns == table.key.len() {
            return AccessPath { unique: true, ..best };
        }
        let mut most_equalities = best.equality_columns;
        for index in table.valid_indexes() {
            let Some(access) = Self::for_key(&index.columns, Some(index.id), domains) else {
                continue;
            };
            let is_unique_match = index.unique && access.equality_columns == index.columns.len();
            // The first column of a partial index says nothing about how many rows it has.
            let skipped = usize::from(index.hidden_column(HiddenValue::Member).is_some());
            let equalities = access.equality_columns.saturating_sub(skipped);
            let is_bound = |bound: &Bound<Vec<Value>>| matches!(bound, Bound::Included(key) | Bound::Excluded(key) if key.len() > skipped);
            let bounded_both_sides = access.ranges.iter().all(|r| is_bound(&r.lower) && is_bound(&r.upper));
            let wins_tie = !best.is_bounded() || (skipped > 0 && equalities > 0);
            let better = is_unique_match
                || rows >= MIN_ROWS_FOR_INDEX
                    && (equalities > most_equalities
                        || (equalities == most_equalities && bounded_both_sides && wins_tie));
            if better {
                most_equalities = equalities;
                best = AccessPath { unique: is_unique_match, ..access };
            }
            if is_unique_match {
                break;
            }
        }
        best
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
    pub(crate) fn for_key(columns: &[ColumnId], index: Option<IndexId>, domains: &Domains) -> Option<Self> {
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
        Some(AccessPath { index, ranges, equality_columns, unique: false })
    }
}

/// Estimates the rows that a scan reads from a table with `rows` rows.
pub(super) fn estimate_filtered_rows(table: &Table, scan: &TableScan, rows: u64) -> u64 {
    estimate_access_rows(&AccessPath::choose(table, &predicate::domains(table, &scan.filters), rows), rows)
}

/// Estimates the rows that an access path selects out of `rows`.
pub(super) fn estimate_access_rows(access: &AccessPath, rows: u64) -> u64 {
    match access.equality_columns {
        0 => rows,
        _ if access.unique => access.ranges.len() as u64,
        _ => rows.min(access.ranges.len() as u64 * (rows / ASSUMED_DISTINCT_VALUES).max(1)),
    }
}
