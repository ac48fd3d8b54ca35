//! Finds the fragments and the key ranges in which one run of a scan follows its path.
//!
//! Invariant: a run takes the first path that has its bounds, and whose indexes the snapshot has. If there is none, it
//! reads the primary key.

use super::key_ranges::{self, Domains, Ranges, Restrictions, domains};
use super::locate::fixed_values;
use super::range_sets::MAX_RANGES;
use super::reader::Part;
use super::searches::Search;
use crate::row::reads::row_source::ScanContext;
use crate::row::tables::stored_table::StoredTable;
use atoll_model::{ColumnId, Domain, Fragmentation, IndexId, Table, Value};
use atoll_ports::site::{KeyRange, RangeEnd, SkipScan};
use atoll_sql::algebra::{Access, Index, IndexKind, IndexRead, Order, Path, ScanOrder};
use atoll_sql::eval::{Restriction, ScanRequest, TableSize};
use std::collections::VecDeque;
use std::ops::Bound;

/// The bounds on the number of key ranges in one scan. A list can be far longer than the plan has assumed.
const MIN_RANGE_LIMIT: u64 = 512;
const MAX_RANGE_LIMIT: u64 = 1 << 20;
/// Between those, a table has at least this many rows for each range.
const ROWS_PER_RANGE: u64 = 4;
/// The number of key ranges from which it pays to look for adjacent ones.
pub(super) const MIN_JOINED_RANGES: usize = 8;

/// Returns the size of all fragments of a table.
pub(crate) fn size(cx: &dyn ScanContext, table: &Table) -> TableSize {
    let fragments = (0..table.fragments.len()).map(|position| cx.statistics(table, position));
    fragments
        .fold(TableSize::default(), |sum, next| TableSize { rows: sum.rows + next.rows, bytes: sum.bytes + next.bytes })
}

/// What one run of a scan reads.
#[derive(Default)]
pub(super) struct Route<'r> {
    /// The key ranges, each with the position of its fragment and with its index, by fragment.
    pub ranges: Vec<(usize, Option<IndexId>, KeyRange)>,
    /// The search that finds further ranges, and the fragments in which it runs.
    pub search: Option<Box<(Search, Vec<usize>)>>,
    /// Present if the sites narrow the ranges, each of which is a whole B-tree.
    pub skip_scan: Option<Box<SkipScan>>,
    pub path: Option<&'r Path>,
    /// See [`TableRows::exact_path`](atoll_sql::eval::TableRows::exact_path).
    pub exact_path: Option<usize>,
    /// The order of the path, if the ranges can deliver it.
    pub order: Option<&'r ScanOrder>,
    /// The number of leading index columns that have one value in each range.
    pub fixed_columns: usize,
    /// False if it reads all rows of its fragments by the primary key.
    pub uses_key: bool,
    /// If it searches several fragments for whole values of a unique index, the number of those values.
    pub unique_values: Option<usize>,
    /// Present if later runs may differ only in the bounds of the only range.
    pub single_range: Option<SingleRange>,
    /// Present if only the first rows of each range are read. There is no `order` then.
    pub range_limit: Option<RangeLimit>,
}

/// The rows of each range that are the [first rows](ScanRequest::first_rows) of a request.
#[derive(Clone, Copy)]
pub(super) struct RangeLimit {
    pub rows: usize,
    /// True if they are at the end of the range.
    pub is_backward: bool,
}

/// The form of a run that reads one range of a B-tree by its first path, in a table with one fragment.
#[derive(Clone, Copy)]
pub(super) struct SingleRange {
    read: IndexRead,
    index: Option<IndexId>,
    equalities: usize,
    is_exact: bool,
    is_ordered: bool,
}

impl SingleRange {
    /// Returns what another run reads, if it has the same form.
    pub fn part(self, stored: &StoredTable, request: &ScanRequest<'_>) -> Option<Part> {
        if has_no_rows(request) || (self.is_ordered && requested_order(request.paths.first()?, request).is_none()) {
            return None;
        }
        let restrictions = Restrictions { table: stored, lists: [&request.restrictions, &[]], max_ranges: &|| 1 };
        let mut ranges = btree_ranges(&restrictions, &request.table.indexes[self.read.index], self.read, 0)?;
        let is_alike = ranges.equalities == self.equalities && ranges.is_exact == self.is_exact;
        let range = ranges.list.pop().filter(|_| is_alike && ranges.list.is_empty())?;
        Some(Part::new(0, self.index, range))
    }
}

/// Returns true if a comparison with NULL has left an empty list, which it also does where the path expects a range.
fn has_no_rows(request: &ScanRequest<'_>) -> bool {
    request.restrictions.iter().any(|(_, own)| matches!(own, Restriction::OneOf(values) if values.is_empty()))
}

/// Returns the ranges of the keys after the first `skipped`, unless they should be bounded and are not.
fn btree_ranges(restrictions: &Restrictions<'_>, index: &Index, read: IndexRead, skipped: usize) -> Option<Ranges> {
    let prefix = Vec::from_iter(index.member.map(|_| Value::Bool(true)));
    let ranges = restrictions.ranges(prefix, &index.keys[skipped..], read.equalities - skipped, read.has_range);
    let needs_bounds = read.equalities > skipped || read.has_range;
    (ranges.is_bounded || !needs_bounds).then_some(ranges)
}

/// Returns the order of a path, if it is requested and its constants have a single value.
fn requested_order<'p>(path: &'p Path, request: &ScanRequest<'_>) -> Option<&'p ScanOrder> {
    let order = &path.order;
    let is_constant = |column: &usize| {
        request.restrictions.iter().any(|(own, restriction)| match restriction {
            Restriction::OneOf(values) => own == column && values.len() <= 1,
            other => own == column && *other == Restriction::IsNull,
        })
    };
    let is_requested = !order.requested.is_empty() && request.order.starts_with(&order.requested);
    (is_requested && order.constants.iter().all(is_constant)).then_some(order)
}

impl<'r> Route<'r> {
    pub fn of(cx: &dyn ScanContext, stored: &StoredTable, request: &ScanRequest<'r>) -> Route<'r> {
        let table = &*stored.table;
        let is_whole =
            table.fragments.len() == 1 && matches!(table.fragmentation, Fragmentation::None | Fragmentation::Hash(_));
        let fragments = if has_no_rows(request) {
            Vec::new()
        } else if is_whole {
            vec![0]
        } else if request.implied.is_empty() {
            stored.reduce(&domains(stored, &request.restrictions))
        } else {
            stored.reduce(&domains(stored, &[request.restrictions.as_slice(), request.implied.as_slice()].concat()))
        };
        let router = Router { cx, stored, request, fragments };
        let mut paths = request.paths.iter().enumerate().filter(|(_, path)| router.can_take(path));
        paths.find_map(|(position, path)| router.follow(position, path)).unwrap_or_else(|| router.by_primary_key())
    }

    /// Returns the positions of the fragments that it reads.
    pub fn fragments(&self) -> Vec<usize> {
        let searched = self.search.iter().flat_map(|search| search.1.iter().copied());
        let mut fragments: Vec<usize> = self.ranges.iter().map(|(fragment, ..)| *fragment).chain(searched).collect();
        fragments.dedup();
        fragments
    }

    /// Returns true if several ranges can have the same row.
    pub fn has_duplicates(&self) -> bool {
        self.path.is_some_and(|path| matches!(path.access, Access::Union(_)))
    }

    /// Returns true if such ranges are merged by the primary key, in whose order each of them is.
    pub fn merges_by_key(&self) -> bool {
        self.has_duplicates() && self.exact_path.is_some()
    }

    /// Joins the ranges of consecutive integers in one index, unless the run counts on one value in each range.
    pub fn join_adjacent_ranges(&mut self) {
        if self.order.is_some() || self.range_limit.is_some() || self.merges_by_key() {
            return;
        }
        self.ranges.dedup_by(|next, last| (next.0, next.1) == (last.0, last.1) && absorb(&mut last.2, &next.2));
    }

    /// Takes the ranges as one part each.
    pub fn take_parts(&mut self) -> VecDeque<Part> {
        self.ranges.drain(..).map(|(fragment, index, range)| Part::new(fragment, index, range)).collect()
    }

    /// Takes the ranges as one part for each fragment, which reads them in the order of the index or against it.
    pub fn take_sequences(&mut self, is_backward: bool) -> VecDeque<Part> {
        let mut parts = VecDeque::new();
        let mut ranges = self.ranges.drain(..).peekable();
        while let Some((fragment, index, first)) = ranges.next() {
            let mut sequence = VecDeque::from([first]);
            while let Some((.., range)) = ranges.next_if(|(own, ..)| *own == fragment) {
                if is_backward { sequence.push_front(range) } else { sequence.push_back(range) }
            }
            parts.push_back(Part::of_ranges(fragment, index, sequence));
        }
        parts
    }
}

/// Extends a range by the next one, if that is adjacent. Returns true if so.
fn absorb(range: &mut KeyRange, next: &KeyRange) -> bool {
    let is_adjacent = key_ranges::are_adjacent(range, next);
    if is_adjacent {
        range.upper = next.upper.clone();
    }
    is_adjacent
}

struct Router<'a, 'r> {
    cx: &'a dyn ScanContext,
    stored: &'a StoredTable,
    request: &'a ScanRequest<'r>,
    /// The fragments that can have rows within the restrictions.
    fragments: Vec<usize>,
}

impl<'r> Router<'_, 'r> {
    fn index(&self, read: IndexRead) -> &'r Index {
        &self.request.table.indexes[read.index]
    }

    /// Returns the stored index, or `None` for the primary key.
    fn id(&self, read: IndexRead) -> Option<IndexId> {
        let index = self.index(read);
        (index.kind != IndexKind::Rows).then_some(IndexId(index.id))
    }

    fn can_take(&self, path: &Path) -> bool {
        let table = &*self.stored.table;
        let request = self.request;
        let has_entries = |id: IndexId| table.index(id).is_some() && self.cx.can_use_index(table, id);
        path.applies(request.table, &request.restrictions, &request.alternatives)
            && path.reads().iter().all(|read| self.id(*read).is_none_or(has_entries))
    }

    fn max_ranges(&self) -> usize {
        (size(self.cx, &self.stored.table).rows / ROWS_PER_RANGE).clamp(MIN_RANGE_LIMIT, MAX_RANGE_LIMIT) as usize
    }

    /// Returns `None` if the values of this run do not narrow an index that the path searches.
    fn follow(&self, position: usize, path: &'r Path) -> Option<Route<'r>> {
        let alternatives = &self.request.alternatives;
        let mut route = Route { path: Some(path), uses_key: true, ..Route::default() };
        match &path.access {
            Access::Table => {
                route.ranges = self.place(None, vec![KeyRange::ALL], &[], &self.fragments);
                route.uses_key = false;
            }
            Access::Address => return None,
            Access::Index(read) => {
                let ranges = self.ranges(*read, &[], 0)?;
                route.exact_path = ranges.is_exact.then_some(position);
                route.range_limit = self.range_limit(path, *read, &ranges);
                let may_order = ranges.equalities == read.equalities && route.range_limit.is_none();
                route.order = requested_order(path, self.request).filter(|_| may_order);
                route.fixed_columns = ranges.equalities + usize::from(self.index(*read).member.is_some());
                route.single_range = self.single_range(*read, &ranges, route.order.is_some()).filter(|_| position == 0);
                route.unique_values = self.unique_values(*read, &ranges);
                let may_join = route.order.is_none() && route.range_limit.is_none();
                route.ranges = self.place_read(*read, ranges, &self.fragments, may_join);
            }
            Access::Skip(read) => return self.skipping(route, *read, self.ranges(*read, &[], 1)?.list, None),
            Access::Distinct { .. } if !self.request.may_omit_duplicates => return None,
            Access::Distinct { read, is_backward, separates_nulls } => {
                // In an inexact range, a filter could reject the only row that is read.
                let mut suffixes = self.ranges(*read, &[], 1).filter(|ranges| ranges.is_exact)?.list;
                if *separates_nulls && self.stored.is_nullable(self.index(*read).keys[read.equalities].column) {
                    suffixes = suffixes.iter().flat_map(key_ranges::split_at_null).collect();
                }
                let end = if *is_backward { RangeEnd::Last } else { RangeEnd::First };
                return self.skipping(route, *read, suffixes, Some(end));
            }
            Access::Ranges(reads) => {
                let mut all = Vec::new();
                let mut is_complete = true;
                for (read, own) in reads.iter().zip(alternatives) {
                    let ranges = self.ranges(*read, own, 0)?;
                    is_complete &= ranges.equalities == read.equalities;
                    all.extend(ranges.list);
                }
                route.order = requested_order(path, self.request).filter(|_| is_complete);
                route.ranges = self.place(self.id(*reads.first()?), key_ranges::merged(all), &[], &self.fragments);
            }
            Access::Union(reads) => {
                let mut is_exact = self.stored.is_placed_by_key();
                for (read, own) in reads.iter().zip(alternatives) {
                    let mut fragments = self.stored.reduce(&domains(self.stored, own));
                    fragments.retain(|position| self.fragments.contains(position));
                    let ranges = self.ranges(*read, own, 0)?;
                    is_exact &= ranges.is_exact && ranges.equalities == read.equalities;
                    is_exact &= read.is_in_key_order(self.request.table);
                    route.ranges.extend(self.place_read(*read, ranges, &fragments, false));
                }
                // Only a merge is exact, because any other union may end with a scan of whole fragments.
                route.exact_path = (is_exact && route.ranges.len() <= Path::MAX_MERGED_REQUESTS).then_some(position);
                route.ranges.sort_by_key(|(fragment, ..)| *fragment);
            }
            Access::Intersection(reads) => {
                let indexes = reads.iter().map(|read| Some((self.id(*read), self.ranges(*read, &[], 0)?.list)));
                let search = indexes.collect::<Option<Search>>()?;
                route.search = Some(Box::new((search, self.fragments.clone())));
            }
        }
        Some(route)
    }

    /// Completes the route of a skip scan, unless it has too many ranges for each value of the first key.
    fn skipping(
        &self,
        mut route: Route<'r>,
        read: IndexRead,
        suffixes: Vec<KeyRange>,
        only_entry: Option<RangeEnd>,
    ) -> Option<Route<'r>> {
        if suffixes.len() > MAX_RANGES {
            return None;
        }
        if !suffixes.is_empty() {
            let column = self.stored.position(self.index(read).keys[0].column);
            route.ranges = self.place(self.id(read), vec![KeyRange::ALL], &[], &self.fragments);
            route.skip_scan = Some(Box::new(SkipScan { column, suffixes, only_entry }));
        }
        Some(route)
    }

    fn by_primary_key(&self) -> Route<'r> {
        let key = &self.stored.table.key;
        let domains = domains(self.stored, &self.request.restrictions);
        let ranges = key_ranges::of_primary_key(key, &domains, &|| self.max_ranges());
        let uses_key = ranges.is_bounded;
        let fixed: Vec<Option<ColumnId>> = key[..ranges.equalities].iter().copied().map(Some).collect();
        Route { ranges: self.place(None, ranges.list, &fixed, &self.fragments), uses_key, ..Route::default() }
    }

    /// Like [`btree_ranges`], for any index.
    fn ranges(&self, read: IndexRead, alternative: &[(usize, Restriction)], skipped: usize) -> Option<Ranges> {
        let index = self.index(read);
        let max_ranges = || self.max_ranges();
        let lists = [self.request.restrictions.as_slice(), alternative];
        let restrictions = Restrictions { table: self.stored, lists, max_ranges: &max_ranges };
        if index.kind == IndexKind::Inverted {
            let range = restrictions.term_range(self.request.table, index.keys.first()?.column)?;
            return Some(Ranges { list: vec![range], equalities: 0, is_bounded: true, is_exact: false });
        }
        if matches!(index.kind, IndexKind::Graph(_)) {
            let number = index.keys.first()?.column;
            // Only the caller that asks for this order knows that it is approximate.
            let is_requested = self.request.order.first() == Some(&(number, Order::default()));
            let range = restrictions.vector_range(number).filter(|_| is_requested)?;
            return Some(Ranges { list: vec![range], equalities: 1, is_bounded: true, is_exact: false });
        }
        btree_ranges(&restrictions, index, read, skipped)
    }

    /// Returns `None` unless each range has one value in the columns of the first rows, and is in their order.
    fn range_limit(&self, path: &Path, read: IndexRead, ranges: &Ranges) -> Option<RangeLimit> {
        let first_rows = self.request.first_rows?;
        let index = self.index(read);
        let fixed_keys = &index.keys[..ranges.equalities];
        let is_fixed = |column: &usize| fixed_keys.iter().any(|key| key.is_exact && key.column == *column);
        let order = &path.order;
        let is_ordered = self.request.order.is_empty()
            || (order.requested == self.request.order && !order.is_mixed() && order.constants.iter().all(is_fixed));
        // An inexact range can have NULLs where the order does not expect them.
        let is_possible = index.kind.is_btree() && ranges.is_exact && first_rows.columns.iter().all(is_fixed);
        (is_possible && is_ordered).then(|| RangeLimit { rows: first_rows.count, is_backward: order.is_backward() })
    }

    fn unique_values(&self, read: IndexRead, ranges: &Ranges) -> Option<usize> {
        let index = self.index(read);
        let width = index.keys.len() + usize::from(index.member.is_some());
        let is_unique = self.fragments.len() > 1
            && index.is_unique
            && index.keys.iter().all(|key| key.is_exact)
            && ranges.equalities == index.keys.len()
            && ranges.list.iter().all(|range| fixed_values(range, width).is_some());
        is_unique.then_some(ranges.list.len())
    }

    fn single_range(&self, read: IndexRead, ranges: &Ranges, is_ordered: bool) -> Option<SingleRange> {
        let is_single = self.stored.table.fragments.len() == 1
            && self.fragments.len() == 1
            && ranges.list.len() == 1
            && self.index(read).kind.is_btree();
        let Ranges { equalities, is_exact, .. } = *ranges;
        is_single.then(|| SingleRange { read, index: self.id(read), equalities, is_exact, is_ordered })
    }

    /// Like [`Router::place`]. If it `may_join` adjacent ranges, it does so before it copies them for each fragment.
    fn place_read(
        &self,
        read: IndexRead,
        mut ranges: Ranges,
        fragments: &[usize],
        may_join: bool,
    ) -> Vec<(usize, Option<IndexId>, KeyRange)> {
        let stored = self.stored;
        let index = self.index(read);
        let mut fixed = Vec::new();
        if ranges.list.len() > 1 && fragments.len() > 1 {
            let keys = index.keys[..ranges.equalities].iter();
            let columns =
                keys.map(|key| (key.sort_column < stored.visible.len()).then(|| stored.column(key.column).id));
            fixed.extend(index.member.map(|_| None).into_iter().chain(columns));
            if may_join
                && ranges.list.len() >= MIN_JOINED_RANGES
                && !self.can_select_fragments(&fixed)
                && !self.cx.is_external(&stored.table)
            {
                ranges.list.dedup_by(|next, last| absorb(last, next));
            }
        }
        self.place(self.id(read), ranges.list, &fixed, fragments)
    }

    /// Returns false if the values of these columns say nothing about the fragment of a row.
    fn can_select_fragments(&self, columns: &[Option<ColumnId>]) -> bool {
        let fragmentation = &self.stored.table.fragmentation;
        let is_nested = matches!(fragmentation, Fragmentation::Nested { .. });
        columns.iter().flatten().any(|column| is_nested || fragmentation.columns().contains(column))
    }

    /// Returns the ranges that each fragment can have rows in. Each range has one value in each of the `fixed` columns.
    fn place(
        &self,
        index: Option<IndexId>,
        ranges: Vec<KeyRange>,
        fixed: &[Option<ColumnId>],
        fragments: &[usize],
    ) -> Vec<(usize, Option<IndexId>, KeyRange)> {
        if let [only] = fragments {
            return ranges.into_iter().map(|range| (*only, index, range)).collect();
        }
        if ranges.len() == 1 || !self.can_select_fragments(fixed) {
            return fragments
                .iter()
                .flat_map(|at| ranges.iter().map(move |range| (*at, index, range.clone())))
                .collect();
        }
        let mut placed = Vec::new();
        for range in &ranges {
            let narrowed = match &range.lower {
                Bound::Included(key) | Bound::Excluded(key) => {
                    let domain = |(column, value): (&Option<ColumnId>, &Value)| {
                        Some(((*column)?, Domain::Values(vec![value.clone()])))
                    };
                    Some(self.stored.table.reduce(&fixed.iter().zip(key).filter_map(domain).collect::<Domains>()))
                }
                Bound::Unbounded => None,
            };
            let kept = fragments.iter().filter(|at| narrowed.as_ref().is_none_or(|kept| kept.contains(at)));
            placed.extend(kept.map(|at| (*at, index, range.clone())));
        }
        placed.sort_by_key(|(fragment, ..)| *fragment);
        placed
    }
}
