//! Finds the keys by which an index can be searched, and estimates what reading it then costs.

use crate::algebra::{Bound, BoundKind, Index, IndexKey, IndexKind, IndexRead, Path, Scan, Search};
use crate::functions::index_terms::Metric;
use crate::planner::context::{Location, Placement, Planner};
use crate::planner::cost;

/// The number of ranges up to which a further list is always searched.
const CHEAP_RANGES: f64 = 512.0;
/// The number of rows that a further range must save.
const ROWS_PER_RANGE: f64 = 8.0;
/// The greatest assumed share of the rows that a partial inverted index leads to. Its terms are not counted, so the
/// plan also serves rarer ones.
const MAX_TERM_SHARE: f64 = 0.1;
/// The number of ranges that a search of an inverted index opens.
const TERM_RANGES: f64 = 3.0;
/// The same for trigrams. Each is common, so the search also passes the entries of a share of all rows.
const TRIGRAM_RANGES: f64 = 12.0;
const TRIGRAM_SHARE: f64 = 0.02;

/// The table of a scan, with the bounds that its conditions put on it.
pub(super) struct Reader<'r> {
    pub p: &'r Planner<'r>,
    pub scan: &'r Scan,
    pub bounds: &'r [Bound<'r>],
    pub placement: Placement,
    pub table_rows: f64,
    /// The number of fragments that the bounds leave.
    pub fragments: f64,
    /// The share of the rows that those fragments have.
    pub fragment_share: f64,
}

/// One way to read an index.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    pub read: IndexRead,
    /// The share of the table's rows that it finds.
    pub share: f64,
    /// The number of key ranges in all fragments.
    pub ranges: f64,
    /// The cost of starting one range, without its round trip.
    pub range_cost: f64,
    pub row_cost: f64,
    /// True if it searches for values or for a range with two ends, or reads a range of the rows themselves.
    pub is_narrow: bool,
    /// False if it needs outer rows, or certain values of the parameters.
    pub is_certain: bool,
    /// True if it searches by a bound of an alternative.
    pub uses_alternative: bool,
}

impl<'r> Reader<'r> {
    pub fn new(p: &'r Planner<'r>, scan: &'r Scan, bounds: &'r [Bound<'r>]) -> Self {
        let placement = p.inputs.placements.placement(&scan.table);
        let table_rows = p.estimator.table_rows(scan);
        let fragments = placement.fragments as f64;
        let mut reader = Reader { p, scan, bounds, placement, table_rows, fragments, fragment_share: 1.0 };
        if placement.fragments > 1 {
            reader.fragment_share = reader.remaining_share().min(1.0);
            reader.fragments = (fragments * reader.fragment_share).round().max(1.0);
        }
        reader
    }

    pub fn is_small(&self) -> bool {
        self.table_rows <= cost::SMALL_ROWS
    }

    /// Returns the share of the table's fragments that can have rows within the bounds.
    fn remaining_share(&self) -> f64 {
        let key = &self.scan.table.fragment_key;
        let Some(first) = key.columns.first() else { return 1.0 };
        let on = |column: usize, search: Search| {
            self.bounds.iter().filter(move |own| own.column == column && own.kind.search() == search)
        };
        let values = |column: &usize| on(*column, Search::Points).map(|own| self.length(own)).min_by(f64::total_cmp);
        if let Some(keys) = key.columns.iter().map(values).product::<Option<f64>>() {
            return keys / self.fragments;
        }
        let range: Vec<&Bound<'_>> = on(*first, Search::Range).filter(|_| key.is_ordered).collect();
        if range.is_empty() { 1.0 } else { self.share(&range) + 1.0 / self.fragments }
    }

    /// Returns the cost of reading the next row of the table.
    pub fn row_cost(&self) -> f64 {
        cost::SCANNED_ROW + self.p.estimator.row_width(self.scan) * cost::ROW_BYTE + self.placement.transfer_cost()
    }

    /// Returns how the index at a position serves the scan's bounds together with those of one alternative, unless it
    /// may lack some of the rows. If `skipped_values` is given, the first key is searched for each of its values.
    pub fn reading(&self, position: usize, alternative: &[Bound<'_>], skipped_values: Option<f64>) -> Option<Reading> {
        let index = &self.scan.table.indexes[position];
        if matches!(index.kind, IndexKind::Graph(_)) {
            return None;
        }
        let bounds: Vec<&Bound<'_>> = self.bounds.iter().chain(alternative).collect();
        let mut used: Vec<&Bound<'_>> = Vec::new();
        if let Some(member) = index.member {
            used.push(bounds.iter().copied().find(|bound| bound.column == member)?);
        }
        let serves = |key: &IndexKey, bound: &Bound<'_>| key.serves(bound.column, bound.kind.search());
        let mut read =
            IndexRead { index: position, equalities: usize::from(skipped_values.is_some()), has_range: false };
        let mut ranges = skipped_values.unwrap_or(1.0);
        for key in index.keys.iter().skip(read.equalities) {
            let served = || bounds.iter().copied().filter(|bound| serves(key, bound));
            let points = served().filter(|bound| bound.kind.search() == Search::Points);
            let Some(shortest) = points.min_by(|a, b| self.length(a).total_cmp(&self.length(b))) else {
                let is_bounded = served().next().is_some();
                used.extend(served());
                match index.kind {
                    IndexKind::Inverted if !is_bounded => return None,
                    IndexKind::Inverted => read.equalities = 1,
                    _ => read.has_range = is_bounded,
                }
                break;
            };
            let more = ranges * self.length(shortest);
            let saved_rows = || self.share(&used) * self.table_rows;
            if read.equalities > 0 && more > ranges.max(CHEAP_RANGES) && more * ROWS_PER_RANGE > saved_rows() {
                break;
            }
            used.push(shortest);
            ranges = more;
            read.equalities += 1;
        }
        Some(Reading {
            uses_alternative: alternative.iter().any(|own| used.iter().any(|bound| std::ptr::addr_eq(*bound, own))),
            ..self.estimate(index, read, ranges, &used)
        })
    }

    /// Returns one search of the inverted index at a position for the rows near a value, as if it found all of them.
    pub fn nearest(&self, position: usize, metric: Metric) -> Reading {
        let index = &self.scan.table.indexes[position];
        let used: Vec<&Bound<'_>> = self.bounds.iter().filter(|bound| index.has_column(bound.column)).collect();
        let read = IndexRead { index: position, equalities: 1, has_range: false };
        Reading { range_cost: self.search_cost(metric == Metric::Trigrams), ..self.estimate(index, read, 1.0, &used) }
    }

    /// Returns a search of the graph at a position, as if it returned all rows of the index.
    pub fn graph(&self, position: usize) -> Reading {
        let table = &*self.scan.table;
        let index = &table.indexes[position];
        let reading = self.estimate(index, IndexRead { index: position, equalities: 1, has_range: false }, 1.0, &[]);
        let predicate = table.computed.index(&index.name).and_then(|own| own.scan_predicate.as_ref());
        let share = predicate.map_or(1.0, |own| self.p.estimator.predicate_selectivity(self.scan, own));
        Reading { share: reading.share * share, ..reading }
    }

    /// Estimates a read that has this many ranges in a fragment, and searches by these bounds.
    fn estimate(&self, index: &Index, read: IndexRead, ranges: f64, used: &[&Bound<'_>]) -> Reading {
        let table = &*self.scan.table;
        let fragment_key = &table.fragment_key.columns;
        let fixed = &index.keys[..read.equalities];
        let is_placed =
            !fragment_key.is_empty() && fragment_key.iter().all(|own| fixed.iter().any(|key| key.column == *own));
        let finds_one_row = index.is_unique
            && read.equalities == index.keys.len()
            && !used.iter().any(|bound| matches!(bound.kind, BoundKind::IsNull));
        let has_predicate = || table.computed.index(&index.name).is_some_and(|own| own.scan_predicate.is_some());
        let share = match index.kind {
            _ if finds_one_row => ranges / self.table_rows,
            IndexKind::Inverted if has_predicate() => self.share(used).min(MAX_TERM_SHARE) * self.fragment_share,
            _ if used.iter().any(|bound| fragment_key.contains(&bound.column)) => self.share(used),
            _ => self.share(used) * self.fragment_share,
        };
        let has = |test: fn(&BoundKind<'_>) -> bool| used.iter().any(|bound| test(&bound.kind));
        let (range_cost, row_cost) = match index.kind {
            IndexKind::Rows if finds_one_row => (cost::FETCHED_ROW - cost::SCANNED_ROW, self.row_cost()),
            IndexKind::Rows => (cost::SEEK, self.row_cost()),
            IndexKind::Entries => (cost::SEEK, self.entry_cost(index, read)),
            IndexKind::Graph(_) => (cost::GRAPH_SEARCH, cost::GRAPH_ROW + self.fetch_cost()),
            IndexKind::Inverted => {
                let has_trigrams =
                    has(|kind| matches!(kind, BoundKind::Matches(_, operator, _) if operator.has_trigrams()));
                (self.search_cost(has_trigrams), TERM_RANGES * cost::INDEX_ENTRY + self.fetch_cost())
            }
        };
        let is_closed = has(|kind| matches!(kind, BoundKind::Above(..) | BoundKind::Time(_, _, true)))
            && has(|kind| matches!(kind, BoundKind::Below(..) | BoundKind::Time(_, _, false)));
        let is_certain = |bound: &&Bound<'_>| {
            bound.column < table.columns.len()
                && !matches!(bound.kind, BoundKind::StartsWith(_))
                && !bound.kind.values().iter().any(|value| value.reads(|_| true))
        };
        let located = if is_placed { None } else { self.located_fragments(index, read, ranges, share) };
        let ranges = if is_placed { ranges } else { ranges * located.unwrap_or(self.fragments) };
        // The entries of a global index take a round trip of their own.
        let locating = located.map_or(0.0, |_| cost::ROUND_TRIP + cost::SHARED_REQUEST);
        Reading {
            read,
            share: share.min(1.0),
            ranges,
            range_cost: range_cost + locating / ranges.max(1.0),
            row_cost,
            is_narrow: read.equalities > 0
                || is_closed
                || self.is_partial(index)
                || (read.has_range && index.kind == IndexKind::Rows),
            is_certain: used.iter().all(is_certain),
            uses_alternative: false,
        }
    }

    /// Returns the number of fragments to which a global index narrows a read of this many values, if a run asks one.
    fn located_fragments(&self, index: &Index, read: IndexRead, values: f64, share: f64) -> Option<f64> {
        let rows = (share * self.table_rows).max(1.0);
        let is_short = self.placement.location == Location::Remote
            && values <= (self.fragments / 2.0).min(Path::MAX_LOCATED_VALUES as f64)
            && rows <= values * Path::MAX_LOCATED_ROWS as f64;
        let keys = is_short.then(|| self.p.inputs.placements.global_keys(&self.scan.table, index))??;
        (read.equalities >= keys).then_some(rows.min(self.fragments))
    }

    /// Returns the cost of searching an inverted index in one fragment, apart from that of the matches.
    fn search_cost(&self, has_trigrams: bool) -> f64 {
        let entries = TRIGRAM_SHARE * self.table_rows / self.placement.fragments as f64;
        if has_trigrams { TRIGRAM_RANGES * cost::SEEK + entries * cost::INDEX_ENTRY } else { TERM_RANGES * cost::SEEK }
    }

    /// Returns true if a B-tree omits some of the rows.
    pub fn is_partial(&self, index: &Index) -> bool {
        let mut computed = self.scan.table.computed.indexes.iter();
        index.member.is_some() && computed.any(|own| own.member == index.member && own.scan_predicate.is_some())
    }

    /// Returns the cost of finding a row by its primary key.
    pub fn fetch_cost(&self) -> f64 {
        self.row_cost() + cost::FETCHED_ROW - cost::SCANNED_ROW
    }

    /// Returns the cost of each entry of a B-tree, including that of its row if the scan needs it.
    fn entry_cost(&self, index: &Index, read: IndexRead) -> f64 {
        let is_covered = !index.covered.is_empty() && self.scan.read.iter().all(|own| index.covered.contains(own));
        if is_covered && self.p.inputs.switches.indexonlyscan {
            return cost::INDEX_ENTRY + self.placement.transfer_cost();
        }
        // Rows that the index lists in the order in which they are stored are read with a scan.
        let first = index.keys.first().filter(|_| read.equalities == 0 && !self.is_small());
        let adjacent = first.map_or(0.0, |key| self.p.estimator.correlation(self.scan, key.sort_column).powi(2));
        cost::INDEX_ENTRY + self.fetch_cost() - adjacent * (cost::FETCHED_ROW - cost::SCANNED_ROW)
    }

    /// Returns the share of the table's rows that are within all of these bounds.
    fn share(&self, bounds: &[&Bound<'_>]) -> f64 {
        self.p.estimator.bound_selectivity(self.scan, bounds)
    }

    /// Returns the number of values that a bound lists.
    pub fn length(&self, bound: &Bound<'_>) -> f64 {
        if bound.kind.has_one_value() { 1.0 } else { self.p.estimator.list_length(&bound.kind) }
    }
}
