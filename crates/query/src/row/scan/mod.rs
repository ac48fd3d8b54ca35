//! Table scans of the row executor, along the path that the planner has chosen.
//!
//! `route` finds the fragments and the key ranges of one run, with `key_ranges`. An intersection first needs
//! `searches`, and `locate` asks global indexes. In a cluster, `range_sets` turns the ranges at each site into one part.
//! `distant` holds back the parts in other regions. `reader` reads each part, and this file combines the parts: in
//! turn, merged into an order, or as a union.
//!
//! Invariant: a scan returns every row that satisfies the request's restrictions, unless the request asks only for
//! first rows or lets it omit duplicates, and no row twice.

mod distant;
mod key_ranges;
mod locate;
mod range_sets;
mod reader;
mod route;
mod searches;

pub(crate) use key_ranges::domains;
pub(crate) use route::size;

use super::buffers::change::compare_keys;
use super::buffers::usage::Usage;
use super::reads::mixed_order::{self, SortKey};
use super::reads::row_source::ScanContext;
use super::tables::stored_table::StoredTable;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result, Row, Value};
use atoll_ports::counters::Subject;
use atoll_ports::site::KeyRange;
use atoll_ports::work::try_join_all;
use atoll_sql::algebra::{Access, Index, IndexKind, Order, Path, ScanOrder};
use atoll_sql::eval::{RowId, ScanRequest, StoredRow, TableRows};
use distant::DistantParts;
use locate::Locator;
use reader::{MAX_BATCH_ROWS, Part, Reader};
use route::{MIN_JOINED_RANGES, Route, SingleRange};
use searches::Search;
use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

const MIN_BATCH_ROWS: usize = 16;
/// The minimum for a local index, where a further batch takes no round trip.
const MIN_LOCAL_BATCH_ROWS: usize = 4;
/// The first batch of a set of ranges in an index, if the number of rows is unknown. Most lookups need no other.
const FIRST_SET_ROWS: usize = 128;
/// Maximum number of rows that the parts of a merge hold together, unless each has only the minimum.
const MAX_MERGED_ROWS: usize = 64 * MAX_BATCH_ROWS;
/// The number of ranges in each local fragment from which they are read in one request.
const MIN_LISTED_RANGES: usize = 8;
/// The number of skipped rows from which only their keys are read.
const MIN_DEFERRED_ROWS: usize = 64;
/// The number of rows whose columns cost as much to decode as one row costs to look up.
const DECODED_ROWS_PER_LOOKUP: usize = 32;
/// Maximum size of the IDs that a [`Union`] remembers, and of the rows that it sorts together.
const MAX_UNION_BYTES: usize = 16 << 20;

/// How a statement uses a scan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reading {
    /// Rows are read as they are requested.
    Lazy,
    /// Nothing else reads in the statement's snapshot, so the scan may renew that before its first row.
    Alone,
}

/// A running scan of a table.
pub(crate) struct TableScan {
    reader: Reader,
    parts: VecDeque<Part>,
    /// See [`Route::search`]. It runs when the first rows are requested.
    search: Option<Box<(Search, Vec<usize>)>>,
    /// Present until a global index has shown which parts have rows.
    locator: Option<Box<Locator>>,
    /// Present until the parts in this region have shown whether those in other regions are needed.
    distant: Option<Box<DistantParts>>,
    /// Present if several parts can have the same row, and are read in turn.
    union: Option<Box<Union>>,
    /// Present if such parts are merged by their primary key instead. It has the key of the last row, if any.
    last_key: Option<Row>,
    /// Present if the scan can be rebound.
    single_range: Option<SingleRange>,
    exact_path: Option<usize>,
    sorted_keys: usize,
    /// True if parts are opened together, so that their requests to other nodes share a round trip.
    is_concurrent: bool,
    /// True until the parts at each site have been combined.
    combines: bool,
    /// True if the site of the only part can pass the rows that are skipped.
    skips_at_site: bool,
    /// The number of rows that must be skipped for each returned one, if it can pay to read only the keys of those.
    min_skips_per_row: Option<usize>,
    /// The positions of the columns that are then looked up for each returned row.
    deferred: Vec<usize>,
    /// The number of further rows that will probably be skipped or requested.
    expected_rows: Option<usize>,
    /// The number of rows that are converted at a time.
    max_rows: usize,
    /// True once the first rows have been requested.
    has_started: bool,
    /// The number of fragments that the scan reads.
    pub(crate) fragments: usize,
}

/// The rows that a union of indexes has returned.
struct Union {
    returned: HashSet<RowId>,
    usage: Usage,
    /// The fragments that are read whole instead, once no further ID fits. Empty from then on.
    fragments: Vec<usize>,
}

impl TableScan {
    pub(crate) fn start(
        cx: &dyn ScanContext,
        stored: &Arc<StoredTable>,
        request: &ScanRequest<'_>,
        reading: Reading,
    ) -> TableScan {
        let mut route = Route::of(cx, stored, request);
        let fragments = route.fragments();
        let local = route.unique_values.and_then(|_| distant::local_fragments(cx, &stored.table, &fragments));
        if local.is_some() {
            // A merge would need all parts at once.
            route.order = None;
        }
        // A statement that reads only one group needs no timestamp.
        let renews_snapshot = reading == Reading::Alone && local.is_some() && route.unique_values == Some(1);
        let all_ranges = renews_snapshot.then(|| route.ranges.clone());
        let announced: &[usize] = local.as_deref().filter(|_| renews_snapshot).unwrap_or(&fragments);
        announced.iter().for_each(|position| cx.announce(&stored.fragment(*position)));
        let locator = Locator::new(cx, stored, &route.ranges, announced);
        let expected_rows = request.expected_rows;
        let is_remote = (route.ranges.len() > 1 || expected_rows.is_some())
            && announced.iter().any(|position| cx.is_remote(&stored.fragment(*position)));
        // One request for a long list passes through the transaction's checks only once.
        let is_long_list = route.ranges.len() >= MIN_LISTED_RANGES * fragments.len()
            && route.order.is_none()
            && expected_rows.is_none();
        // A local scan of whole fragments gains nothing, and keeps their order.
        let prefers_sets =
            route.ranges.len() > 1 && (is_remote || is_long_list || (route.uses_key && cx.is_sharded(&stored.table)));
        let combines = (prefers_sets || route.skip_scan.is_some())
            && !route.order.is_some_and(ScanOrder::is_mixed)
            && cx.can_combine_ranges(&stored.table);
        let has_request_per_range = is_remote && !combines;
        if route.ranges.len() >= MIN_JOINED_RANGES && !has_request_per_range && !cx.is_external(&stored.table) {
            route.join_adjacent_ranges();
        }
        // A graph puts the distance into the first column of its rows, so even one part has that sort column.
        let distance_order = route.order.filter(|order| order.is_by_distance);
        let is_by_distance = distance_order.is_some();
        let (mut parts, order) = arrange(&mut route, has_request_per_range, expected_rows.is_some());
        let order = distance_order.or(order);
        let is_mixed = order.is_some_and(ScanOrder::is_mixed);
        let merges_by_key = route.merges_by_key();
        let is_union = route.has_duplicates() && !merges_by_key;
        let key_order = if merges_by_key { key_order(request) } else { Vec::new() };
        let compared =
            order.filter(|_| is_mixed || is_by_distance || parts.len() > 1).map_or(&key_order, |order| &order.keys);
        let is_merged = !compared.is_empty() && parts.len() > 1;
        // A scan with a limit may need only its first part. A search cannot tell which site has its rows.
        let reads_all_parts = is_merged || expected_rows.is_none() || (combines && route.uses_key);
        // The scans of an external database share one connection.
        let is_concurrent = is_remote && parts.len() > 1 && reads_all_parts && !cx.is_external(&stored.table);

        let index = route.path.and_then(|path| only_index(path, request));
        let needs_rows = |index: &Index| !request.columns.iter().all(|column| index.covered.contains(column));
        let min_skips_per_row = match index {
            _ if is_remote || expected_rows.is_none_or(|rows| rows <= MIN_DEFERRED_ROWS) => None,
            // Each returned row is looked up anyway.
            Some(index) => (!index.covered.is_empty() && needs_rows(index)).then_some(0),
            None => (request.columns.len() > stored.key.len()).then_some(DECODED_ROWS_PER_LOOKUP),
        };
        let skips_at_site = expected_rows.is_some_and(|rows| rows > MIN_DEFERRED_ROWS)
            && parts.len() == 1
            && !(is_remote || is_mixed || combines)
            && cx.can_combine_ranges(&stored.table);
        let mut positions: Vec<usize> = compared.iter().map(|(number, _)| stored.position(*number)).collect();
        positions.extend(stored.key.iter().filter(|_| request.identifies_rows || is_union));
        let first_value = positions.len();
        positions.extend(request.columns.iter().map(|index| stored.visible[*index]));
        if let Some(index) = index.filter(|index| route.path.is_some_and(|path| path.reads_rows) && !needs_rows(index))
        {
            // A site reads the rows only for a column that the index lacks.
            positions.extend(
                (0..stored.visible.len()).find(|own| !index.covered.contains(own)).map(|own| stored.visible[own]),
            );
        }

        let max_batch_rows = match parts.len() {
            count if is_concurrent => MAX_BATCH_ROWS / count.min(Path::MAX_CONCURRENT_REQUESTS),
            count if is_merged => (MAX_MERGED_ROWS / count).min(MAX_BATCH_ROWS),
            _ => MAX_BATCH_ROWS,
        };
        let has_short_batches =
            !is_remote && (is_merged || !is_mixed) && (index.is_some() || route.fixed_columns > 0 || order.is_some());
        // An incremental sort needs one further row, to see that no more are tied.
        let batch_size = match expected_rows
            .map(|rows| if is_merged && !is_remote { rows.min(rows / parts.len() * 2 + 1) } else { rows })
        {
            Some(rows) if has_short_batches && rows < MIN_BATCH_ROWS => (rows + 1).max(MIN_LOCAL_BATCH_ROWS),
            Some(rows) => rows.clamp(MIN_BATCH_ROWS, max_batch_rows),
            None => max_batch_rows,
        };
        let collated = |(offset, (number, _)): (usize, &(usize, Order))| {
            Some((offset, stored.collated_key(*number)?.locale.clone()))
        };
        let reader = Reader {
            source: cx.source(),
            stored: stored.clone(),
            positions,
            needed: stored.needed_positions(request.needed),
            first_value,
            requested: request.columns.to_vec(),
            identifies_rows: request.identifies_rows,
            uses_key: route.uses_key,
            is_by_distance,
            order: compared.iter().map(|(_, order)| *order).enumerate().collect::<Vec<SortKey>>(),
            collated: compared.iter().enumerate().filter_map(collated).collect(),
            defers_collation: is_mixed && !is_merged,
            mixed: order.filter(|_| is_mixed).map(|order| (route.fixed_columns, order.fixed_keys)),
            reverse: order.is_some_and(ScanOrder::is_backward) || route.range_limit.is_some_and(|own| own.is_backward),
            rows_per_range: route.range_limit.map(|limit| limit.rows),
            skip_scan: route.skip_scan,
            batch_size,
            may_stop_early: expected_rows.is_some_and(|rows| rows < MAX_BATCH_ROWS),
        };
        let distant = local.zip(route.unique_values).map(|(local, missing_rows)| {
            let (near, far): (VecDeque<Part>, VecDeque<Part>) =
                parts.drain(..).partition(|part| local.contains(&part.fragment));
            parts = near;
            let all = all_ranges.map(|all| all.into_iter().map(|(at, index, range)| Part::new(at, index, range)));
            let parts = all.map_or(far, Iterator::collect);
            Box::new(DistantParts { parts, missing_rows, combines, renews_snapshot })
        });
        TableScan {
            reader,
            parts,
            distant,
            search: route.search,
            last_key: merges_by_key.then(Row::new),
            locator,
            single_range: route.single_range,
            exact_path: route.exact_path,
            sorted_keys: order.map_or(0, |order| order.requested.len()),
            is_concurrent,
            combines,
            skips_at_site,
            min_skips_per_row,
            deferred: Vec::new(),
            expected_rows,
            max_rows: MAX_BATCH_ROWS,
            has_started: false,
            fragments: fragments.len(),
            union: is_union
                .then(|| Box::new(Union { returned: HashSet::new(), usage: Usage::up_to(MAX_UNION_BYTES), fragments })),
        }
    }

    /// Returns true if some of the parts have yet to be found.
    fn needs_search(&self) -> bool {
        self.search.is_some() || self.locator.is_some() || self.combines || self.distant.is_some()
    }

    fn has_duplicates(&self) -> bool {
        self.union.is_some() || self.last_key.is_some()
    }

    /// Returns true if the result consists of the rows of each part in turn, as they are read.
    fn is_sequential(&self) -> bool {
        let is_merged = !self.reader.order.is_empty() && self.parts.len() > 1;
        let is_combined = is_merged || self.is_concurrent || self.has_duplicates();
        !is_combined && self.deferred.is_empty() && !self.needs_search()
    }

    /// Records the start of a run, and counts it if it reads the whole table.
    fn mark_started(&mut self) {
        self.has_started = true;
        if let subject @ Subject::Table(_) = self.reader.subject(None) {
            self.reader.source.txn.counters().add_scans(subject, 1, 0);
        }
    }

    /// Starts a run, and finds the ranges that need a search.
    async fn begin(&mut self) -> Result<()> {
        self.mark_started();
        if let Some(locator) = self.locator.take()
            && let Some(fragments) = Box::pin(locator.run()).await?
        {
            self.parts.retain(|part| fragments.contains(&part.fragment));
        }
        if let Some(search) = self.search.take() {
            let (search, fragments) = *search;
            for fragment in fragments {
                self.parts.push_back(Box::pin(searches::intersect(&self.reader, fragment, &search)).await?);
            }
        }
        if std::mem::take(&mut self.combines) {
            self.combine_parts();
        }
        Ok(())
    }

    /// Chooses how to read a run whose first `count` rows are skipped.
    fn prepare_skip(&mut self, count: usize) {
        let returned = self.expected_rows.map_or(usize::MAX, |rows| rows.saturating_sub(count));
        if self.skips_at_site
            && let Some(part) = self.parts.pop_front()
        {
            self.parts.push_front(range_sets::skipping(&self.reader, part, count));
            self.reader.batch_size = returned.clamp(MIN_LOCAL_BATCH_ROWS, MAX_BATCH_ROWS);
        } else if self.min_skips_per_row.is_some_and(|min| count >= returned.saturating_mul(min)) {
            self.deferred = self.reader.defer_columns();
        }
    }

    /// Replaces the parts with one for each site, and sizes the batches for those.
    fn combine_parts(&mut self) {
        let needs_positions = self.reader.identifies_rows || self.union.is_some() || !self.deferred.is_empty();
        self.parts = range_sets::combine(&self.reader, std::mem::take(&mut self.parts), needs_positions);
        let is_merged = !self.reader.order.is_empty();
        let batch_size = match self.expected_rows {
            // Each row of a graph costs a lookup and the transfer of its vector.
            Some(rows) if self.reader.is_by_distance => {
                rows.min((rows / self.parts.len().max(1)).saturating_mul(2).saturating_add(4))
            }
            // Any site may have all the rows, and a further batch takes a round trip.
            Some(rows) if self.is_concurrent => rows.saturating_add(1).max(MIN_BATCH_ROWS),
            Some(rows) if is_merged => rows.min(rows / self.parts.len().max(1) * 2).saturating_add(1),
            Some(rows) => rows.saturating_add(1),
            None if self.reader.uses_key => FIRST_SET_ROWS,
            None => MAX_BATCH_ROWS,
        };
        self.reader.batch_size = batch_size.clamp(MIN_LOCAL_BATCH_ROWS, MAX_BATCH_ROWS);
    }

    /// Reads the first rows of several parts from `first` on, unless that part is already open.
    async fn open_together(&mut self, first: usize) -> Result<()> {
        if self.is_concurrent && self.parts[first].is_unopened() {
            let mut reads = Vec::new();
            for part in self.parts.range_mut(first..).take(Path::MAX_CONCURRENT_REQUESTS) {
                reads.push(self.reader.fill(part));
            }
            try_join_all(reads).await?;
        }
        Ok(())
    }

    /// Continues in the other regions if rows are missing. Returns false otherwise.
    async fn add_distant_parts(&mut self) -> Result<bool> {
        let Some(distant) = self.distant.take().filter(|distant| distant.missing_rows > 0) else { return Ok(false) };
        let DistantParts { parts, combines, renews_snapshot, .. } = *distant;
        self.parts = parts;
        if renews_snapshot {
            // The row may have moved here since this region was read.
            let txn = self.reader.source.txn.clone();
            txn.begin_statement().await?;
            txn.set_reads_announced(true);
            for part in &self.parts {
                txn.site_for_read(&self.reader.stored.fragment(part.fragment));
            }
            self.is_concurrent = true;
        }
        if combines {
            self.combine_parts();
        }
        Ok(!self.parts.is_empty())
    }

    /// Returns up to `count` further rows, each with the position of its fragment.
    async fn read(&mut self, count: usize) -> Result<Vec<(usize, Row)>> {
        if !self.reader.order.is_empty() && self.parts.len() > 1 {
            return Box::pin(self.merge(count)).await;
        }
        while !self.parts.is_empty() || (self.distant.is_some() && Box::pin(self.add_distant_parts()).await?) {
            if self.is_concurrent {
                Box::pin(self.open_together(0)).await?;
            }
            let part = &mut self.parts[0];
            if self.reader.fill(part).await? {
                let count = count.min(part.rows.len());
                if let Some(distant) = &mut self.distant {
                    distant.missing_rows = distant.missing_rows.saturating_sub(count);
                }
                return Ok(part.rows.drain(..count).map(|row| (part.fragment, row)).collect());
            }
            self.parts.pop_front();
        }
        Ok(Vec::new())
    }

    /// Merges the parts until one of them has no more rows at hand.
    async fn merge(&mut self, count: usize) -> Result<Vec<(usize, Row)>> {
        for index in 0..self.parts.len() {
            self.open_together(index).await?;
            self.reader.fill(&mut self.parts[index]).await?;
        }
        self.parts.retain(|part| !part.rows.is_empty());
        let order = &self.reader.order;
        let compare = |parts: &VecDeque<Part>, a: usize, b: usize| {
            mixed_order::compare(order, &parts[a].rows[0], &parts[b].rows[0]).then(a.cmp(&b))
        };
        // The part with the next row is last.
        let mut queue: Vec<usize> = (0..self.parts.len()).collect();
        queue.sort_by(|a, b| compare(&self.parts, *b, *a));
        let count = count.min(self.expected_rows.map_or(count, |rows| rows.max(self.reader.batch_size)));
        let mut merged = Vec::new();
        while let Some(first) = queue.pop() {
            let part = &mut self.parts[first];
            merged.extend(part.rows.pop_front().map(|row| (part.fragment, row)));
            if !part.has_rows() || merged.len() == count {
                break;
            }
            let place = queue.partition_point(|other| compare(&self.parts, *other, first).is_gt());
            queue.insert(place, first);
        }
        Ok(merged)
    }

    /// Returns further rows of a union that it has not returned before, in the order of their keys.
    async fn read_union(&mut self) -> Result<Vec<(usize, Row)>> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while rows.len() < self.reader.batch_size && bytes < MAX_UNION_BYTES {
            let batch = self.read(MAX_BATCH_ROWS).await?;
            let Some(union) = self.union.as_deref_mut().filter(|_| !batch.is_empty()) else { break };
            let remembers = !union.fragments.is_empty();
            let mut is_full = false;
            for (fragment, row) in batch {
                let id = self.reader.id(fragment, &row)?;
                if union.returned.contains(&id) {
                    continue;
                }
                if remembers {
                    is_full |= union.usage.add_bytes(id.len()).is_err();
                    union.returned.insert(id);
                }
                bytes += row.iter().map(Value::size).sum::<usize>();
                rows.push((fragment, row));
            }
            if is_full {
                self.parts =
                    union.fragments.drain(..).map(|fragment| Part::new(fragment, None, KeyRange::ALL)).collect();
            }
            tokio::task::coop::consume_budget().await;
        }
        let reader = &self.reader;
        rows.sort_by(|a, b| a.0.cmp(&b.0).then_with(|| compare_keys(reader.key(&a.1), reader.key(&b.1))));
        Ok(rows)
    }

    /// Returns further rows of a merge by the primary key, without the repetitions of a key.
    async fn read_distinct(&mut self) -> Result<Vec<(usize, Row)>> {
        loop {
            let mut rows = self.read(self.max_rows).await?;
            let Some(last_key) = self.last_key.as_mut().filter(|_| !rows.is_empty()) else { return Ok(rows) };
            let length = self.reader.order.len();
            rows.retain(|(_, row)| {
                let is_new = last_key.is_empty() || mixed_order::compare(&self.reader.order, last_key, row).is_ne();
                last_key.clear();
                last_key.extend_from_slice(&row[..length]);
                is_new
            });
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
    }

    /// Appends the deferred columns to rows.
    async fn complete(&mut self, entries: Vec<(usize, Row)>) -> Result<Vec<(usize, Row)>> {
        let reader = &self.reader;
        let mut rows = Vec::with_capacity(entries.len());
        for (fragment, mut row) in entries {
            let values = reader.get(fragment, reader.key(&row), &self.deferred).await?;
            row.extend(values.ok_or_else(|| Error::internal("an index entry has lost its row"))?);
            rows.push((fragment, row));
        }
        Ok(rows)
    }
}

/// Divides the ranges of a route into parts. Also returns its order, unless too many parts would have to be merged.
fn arrange<'r>(
    route: &mut Route<'r>,
    has_request_per_range: bool,
    has_limit: bool,
) -> (VecDeque<Part>, Option<&'r ScanOrder>) {
    let Some(order) = route.order.filter(|order| !order.keys.is_empty() && route.ranges.len() > 1) else {
        return (route.take_parts(), route.order);
    };
    let max_parts = if has_request_per_range { Path::MAX_MERGED_REQUESTS } else { Path::MAX_MERGED_RANGES };
    // Each request of a sequence takes its own round trip.
    let prefers_sequences = !has_request_per_range || (has_limit && route.ranges.len() > max_parts);
    if order.is_sequential && prefers_sequences && route.fragments().len() <= max_parts {
        return (route.take_sequences(order.is_backward()), Some(order));
    }
    let is_merged = route.ranges.len() <= max_parts;
    (route.take_parts(), is_merged.then_some(order))
}

/// Returns the order of the primary key, which is the first index of a stored table.
fn key_order(request: &ScanRequest<'_>) -> Vec<(usize, Order)> {
    request.table.indexes[0].keys.iter().map(|key| (key.column, Order::default())).collect()
}

/// Returns the secondary B-tree of a path that reads no other index.
fn only_index<'r>(path: &Path, request: &ScanRequest<'r>) -> Option<&'r Index> {
    let read = path.reads().first().filter(|_| !matches!(path.access, Access::Union(_) | Access::Intersection(_)))?;
    Some(&request.table.indexes[read.index]).filter(|index| index.kind == IndexKind::Entries)
}

#[dyn_async]
impl TableRows for TableScan {
    fn sorted_prefix(&self) -> usize {
        self.sorted_keys
    }

    fn exact_path(&self) -> Option<usize> {
        self.exact_path
    }

    fn is_finished(&self) -> bool {
        !self.needs_search() && self.parts.iter().all(Part::is_consumed)
    }

    async fn skip_rows(&mut self, count: usize) -> Result<usize> {
        if self.has_duplicates() {
            return Ok(0);
        }
        if !self.has_started {
            if count >= MIN_DEFERRED_ROWS {
                self.prepare_skip(count);
            }
            self.begin().await?;
        }
        let skipped = self.read(count).await?.len();
        self.expected_rows = self.expected_rows.map(|rows| rows.saturating_sub(skipped));
        self.max_rows = self.expected_rows.map_or(MAX_BATCH_ROWS, |rows| rows.clamp(MIN_BATCH_ROWS, MAX_BATCH_ROWS));
        Ok(skipped)
    }

    fn try_next(&mut self, row: &mut StoredRow) -> Result<Option<bool>> {
        if !self.is_sequential() {
            return Ok(self.is_finished().then_some(false));
        }
        if !self.has_started {
            self.mark_started();
        }
        while let Some(part) = self.parts.front_mut() {
            if let Some(next) = part.rows.pop_front() {
                self.reader.convert(part.fragment, next, row)?;
                return Ok(Some(true));
            }
            let Some(has_rows) = self.reader.try_fill(part)? else { return Ok(None) };
            if !has_rows {
                self.parts.pop_front();
            }
        }
        Ok(Some(false))
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        if !self.has_started {
            self.begin().await?;
        }
        let mut batch = if self.union.is_some() {
            Box::pin(self.read_union()).await?
        } else if self.last_key.is_some() {
            Box::pin(self.read_distinct()).await?
        } else {
            self.read(self.max_rows).await?
        };
        if !self.deferred.is_empty() {
            batch = Box::pin(self.complete(batch)).await?;
        }
        let mut rows = Vec::with_capacity(batch.len());
        for (fragment, row) in batch {
            let mut converted = StoredRow::default();
            self.reader.convert(fragment, row, &mut converted)?;
            rows.push(converted);
        }
        Ok(rows)
    }

    fn end_run(&mut self) -> bool {
        self.parts.clear();
        self.distant = None;
        self.single_range.is_some()
    }

    fn rebind(&mut self, request: &ScanRequest<'_>) -> bool {
        let Some(part) = self.single_range.and_then(|form| form.part(&self.reader.stored, request)) else {
            return false;
        };
        self.parts.push_back(part);
        self.reader.positions.append(&mut self.deferred);
        self.expected_rows = request.expected_rows;
        self.max_rows = MAX_BATCH_ROWS;
        self.has_started = false;
        true
    }
}
