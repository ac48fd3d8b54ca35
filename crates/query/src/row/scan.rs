//! Table scans: chooses the fragments for a request, and reads them.
//!
//! Invariant: a scan returns every row that satisfies the request's restrictions, and no row twice.

pub(super) use super::access_plan::domains;
use super::access_plan::{AccessPlan, Domains, choose_prefix, index_columns};
use super::changes::compare_keys;
use super::mixed_order::{self, Run, Runs, SortKey};
use super::row_source::{RowSource, ScanContext};
use super::stored_table::StoredTable;
use super::terms::Cover;
use super::usage::Usage;
use crate::read::AccessPath;
use crate::row_id;
use crate::rows;
use atoll_macros::dyn_async;
use atoll_model::{Domain, IndexId, Result, Row, Table, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::counters::Subject;
use atoll_ports::site::{self, KeyRange, RowChunk, RowStream};
use atoll_ports::work::try_join_all;
use atoll_sql::eval::{RowId, ScanRequest, StoredRow, TableRows, TableSize};
use futures::TryStreamExt;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

const MIN_BATCH_ROWS: usize = 16;
/// The minimum for the first rows of one group in a local index, where a further batch takes no round trip.
const MIN_GROUP_BATCH_ROWS: usize = 4;
const MAX_BATCH_ROWS: usize = 1024;
/// Maximum number of parts that are merged to produce an order. The rows of more parts are sorted instead.
pub(super) const MAX_MERGED_PARTS: usize = 64;
/// Maximum number of parts that are opened together.
const MAX_CONCURRENT_PARTS: usize = 24;
/// The cost of one lookup, in rows that are read sequentially.
const ROWS_PER_LOOKUP: u64 = 16;
/// The bounds on the number of key ranges in one scan.
const MIN_RANGE_LIMIT: u64 = 512;
const MAX_RANGE_LIMIT: u64 = 1 << 20;
/// The number of rows that a [`Union`] may read however small its table seems.
const MIN_UNION_ROWS: u64 = 128;
/// The number of rows that the [`Union`] of a query may read, before that query probably restarts in batches.
const MAX_QUERY_UNION_ROWS: u64 = 4096;
/// The cost of a range on another node, in lookups.
const LOOKUPS_PER_ROUND_TRIP: u64 = 16;
/// Maximum size of the rows of a [`Union`].
const MAX_UNION_BYTES: usize = 4 << 20;

pub(super) fn size(cx: &dyn ScanContext, table: &Table) -> TableSize {
    let fragments = (0..table.fragments.len()).map(|position| cx.statistics(table, position));
    fragments
        .fold(TableSize::default(), |sum, next| TableSize { rows: sum.rows + next.rows, bytes: sum.bytes + next.bytes })
}

/// Chooses the index and the key ranges of a scan. Removes the domains that the table's sites cannot search by.
pub(super) fn choose_access(
    cx: &dyn ScanContext,
    stored: &StoredTable,
    request: &ScanRequest<'_>,
    domains: &mut Domains,
) -> AccessPlan {
    let table = &stored.table;
    domains.retain(|(column, _)| !(crate::schema::needs_embedded_index(table, *column) && cx.is_external(table)));
    let has_long_list = domains.iter().any(|(_, domain)| matches!(domain, Domain::Values(list) if list.len() > 1));
    let lookups = if has_long_list { size(cx, table).rows / ROWS_PER_LOOKUP } else { 0 };
    let max_ranges = lookups.clamp(MIN_RANGE_LIMIT, MAX_RANGE_LIMIT) as usize;
    AccessPlan::choose(cx, stored, request, domains, max_ranges)
}

/// Returns the number of key ranges that a scan reads in all its fragments.
pub(super) fn count_parts(table: &Table, access: &AccessPath, fragments: &[usize]) -> usize {
    parts(table, access, fragments).len()
}

/// A running scan of a table.
pub(super) struct TableScan {
    reader: Reader,
    parts: VecDeque<Part>,
    /// True if all rows are read by the first call.
    is_eager: bool,
    /// True if parts are opened together, so that their requests to other nodes share a round trip.
    is_concurrent: bool,
    /// The ranges of inverted indexes that may replace the parts, until the first rows are requested.
    covers: Vec<Cover>,
    /// The ranges of an OR that may replace the parts, until the first rows are requested.
    union: Option<Union>,
    /// See [`Cover::choose`].
    other_rows: Option<usize>,
    /// The rows that an inverted index has led to, if it can lead to one twice.
    returned: Option<(HashSet<RowId>, Usage)>,
    /// True once the first rows have been requested.
    has_started: bool,
    /// The number of fragments that the scan reads.
    pub(super) fragments: usize,
}

/// What the parts of a scan have in common.
struct Reader {
    source: RowSource,
    stored: Arc<StoredTable>,
    /// The positions that are read: the requested columns, then the key if rows need an ID, then the sort columns.
    positions: Vec<usize>,
    /// The indexes of the requested columns.
    requested: Vec<usize>,
    identifies_rows: bool,
    index: Option<IndexId>,
    /// True if the scan uses the bounds or the order of a key.
    uses_key: bool,
    /// True if each range is a complete primary key, which is cheaper to look up than to scan.
    gets_rows: bool,
    /// The sort columns in the rows that are read. Empty unless the parts are merged.
    order: Vec<SortKey>,
    /// For a mixed order, the numbers of index columns and of sort keys that have only one value in each part.
    mixed: Option<(usize, usize)>,
    reverse: bool,
    batch_size: usize,
}

/// One key range of one fragment.
struct Part {
    fragment: usize,
    state: PartState,
    rows: VecDeque<Row>,
    /// The rest of the range, in a mixed order.
    runs: Runs,
}

impl Part {
    fn new(fragment: usize, range: KeyRange) -> Part {
        Part { fragment, state: PartState::Unopened(range), rows: VecDeque::new(), runs: Runs::default() }
    }
}

enum PartState {
    Unopened(KeyRange),
    Open(RowStream),
    Finished,
}

/// The ranges of several indexes that together have all rows of a scan.
struct Union {
    /// Each range, with the position of its fragment and with its index.
    ranges: Vec<(usize, Option<IndexId>, KeyRange)>,
    /// The number of rows beyond which the scan is cheaper without these ranges.
    max_rows: usize,
}

impl Union {
    fn plan(
        cx: &dyn ScanContext,
        stored: &StoredTable,
        request: &ScanRequest<'_>,
        plan: &AccessPlan,
        fragments: &[usize],
    ) -> Option<Union> {
        let alternatives: Vec<Domains> = request.alternatives.iter().map(|own| domains(stored, own)).collect();
        let paths = plan.union_paths(cx, &stored.table, &alternatives);
        if paths.is_empty() {
            return None;
        }
        let mut ranges = Vec::new();
        let mut lookups = 0_u64;
        for (path, domains) in paths.iter().zip(&alternatives) {
            let mut kept = stored.reduce(domains);
            kept.retain(|position| fragments.contains(position));
            for part in parts(&stored.table, path, &kept) {
                let PartState::Unopened(range) = part.state else { return None };
                lookups += if cx.is_remote(&stored.fragment(part.fragment)) { LOOKUPS_PER_ROUND_TRIP } else { 1 };
                ranges.push((part.fragment, path.index, range));
            }
        }
        let scan_cost = size(cx, &stored.table).rows / ROWS_PER_LOOKUP;
        let break_even = match request.expected_rows.filter(|_| request.order.is_empty() || !plan.order.is_empty()) {
            // A range often has most rows, as in keyset pagination.
            Some(_) if paths.iter().any(|path| path.equality_columns == 0) => 0,
            // If `n` rows match, a scan that can end early costs about `wanted * scan_cost / n`.
            Some(wanted) => scan_cost.saturating_mul(wanted as u64).isqrt().min(scan_cost),
            None => scan_cost,
        };
        let limit = if request.identifies_rows { u64::MAX } else { MAX_QUERY_UNION_ROWS };
        let max_rows = break_even.clamp(MIN_UNION_ROWS, limit);
        (lookups <= max_rows).then_some(Union { ranges, max_rows: max_rows as usize })
    }

    /// Returns one finished part for each fragment, in the reader's order, or `None` if there are too many rows.
    async fn read(self, reader: &Reader) -> Result<Option<VecDeque<Part>>> {
        let mut found: BTreeMap<usize, Vec<Row>> = BTreeMap::new();
        let mut count = 0_usize;
        let mut bytes = 0_usize;
        let batch_size = MAX_BATCH_ROWS.min(self.max_rows + 1);
        for (position, index, range) in self.ranges {
            let fragment = reader.stored.fragment(position);
            let columns = reader.positions.clone();
            let subject = Subject::Index(fragment.table.id, index);
            reader.source.counters().add_scans(subject, 1, 0);
            let request = site::ScanRequest { columns, index, range, reverse: false, limit: None, batch_size };
            let mut chunks = reader.source.scan_rows(&fragment, request)?;
            while let Some(chunk) = chunks.try_next().await? {
                let rows = reader.rows_of(subject, chunk)?;
                count += rows.len();
                bytes += rows.len() * size_of::<Row>() + rows.iter().flatten().map(Value::size).sum::<usize>();
                if count > self.max_rows || bytes > MAX_UNION_BYTES {
                    return Ok(None);
                }
                found.entry(position).or_default().extend(rows);
            }
        }
        let mut parts = VecDeque::new();
        for (fragment, found) in found {
            let mut ids = HashSet::new();
            let mut rows = Vec::<Row>::new();
            for row in found {
                if ids.insert(reader.id(fragment, &row)?) {
                    rows.push(row);
                }
            }
            rows.sort_by(|a, b| {
                mixed_order::compare(&reader.order, a, b).then_with(|| compare_keys(reader.key(a), reader.key(b)))
            });
            parts.push_back(Part { fragment, state: PartState::Finished, rows: rows.into(), runs: Runs::default() });
        }
        Ok(Some(parts))
    }
}

impl TableScan {
    pub(super) fn start(
        cx: &dyn ScanContext,
        stored: &Arc<StoredTable>,
        request: &ScanRequest<'_>,
        is_eager: bool,
    ) -> TableScan {
        if let Some(scan) = TableScan::start_at_prefix(cx, stored, request, is_eager) {
            return scan;
        }
        let table = &stored.table;
        let visible = &stored.visible;
        let mut domains = domains(stored, &request.restrictions);
        let plan = choose_access(cx, stored, request, &mut domains);
        let fragments = stored.reduce(&domains);
        let union = Union::plan(cx, stored, request, &plan, &fragments);
        let AccessPlan { path: access, order, fixed_keys, covers } = plan;
        let parts = parts(table, &access, &fragments);
        let sort_keys = &request.order[..if parts.len() <= MAX_MERGED_PARTS { order.len() } else { 0 }];
        let mut touched: Vec<usize> = parts.iter().map(|part| part.fragment).collect();
        touched.dedup();
        // A scan of a whole table gains little from concurrency, and one with a limit may need only its first part.
        let reads_all_parts = !sort_keys.is_empty() || (access.is_bounded() && request.expected_rows.is_none());
        let mut is_concurrent = false;
        for position in &touched {
            let fragment = stored.fragment(*position);
            cx.announce(&fragment);
            is_concurrent |= parts.len() > 1 && reads_all_parts && cx.is_remote(&fragment);
        }
        // The scans of an external database share one connection.
        let is_concurrent = is_concurrent && !cx.is_external(table);
        let max_batch_rows = MAX_BATCH_ROWS / if is_concurrent { parts.len().min(MAX_CONCURRENT_PARTS) } else { 1 };

        let mut positions: Vec<usize> = request.columns.iter().map(|index| visible[*index]).collect();
        positions
            .extend(stored.key.iter().filter(|_| request.identifies_rows || !covers.is_empty() || union.is_some()));
        let first_sort_column = positions.len();
        positions.extend(sort_keys.iter().map(|(number, _)| stored.position(*number)));
        let order: Vec<SortKey> = (first_sort_column..positions.len()).zip(order).collect();
        let reverse = order.first().is_some_and(|(_, order)| order.descending);
        let is_mixed = !order.iter().all(|(_, order)| mixed_order::follows(*order, reverse));
        let reads_local_group = request.expected_rows.is_some_and(|rows| rows < MIN_BATCH_ROWS)
            && access.equality_columns > 0
            && parts.len() == 1
            && !(order.is_empty() || is_mixed || cx.is_external(table))
            && !cx.is_remote(&stored.fragment(parts[0].fragment));
        // An incremental sort needs one further row, to see that no more are tied.
        let batch_size = match request.expected_rows {
            Some(rows) if reads_local_group => (rows + 1).max(MIN_GROUP_BATCH_ROWS),
            Some(rows) => rows.clamp(MIN_BATCH_ROWS, max_batch_rows),
            None => max_batch_rows,
        };
        let reader = Reader {
            source: cx.source(),
            stored: stored.clone(),
            positions,
            requested: request.columns.to_vec(),
            identifies_rows: request.identifies_rows,
            index: access.index,
            uses_key: access.is_bounded() || !order.is_empty(),
            // A lock reports a concurrent change only for a row that was scanned.
            gets_rows: access.unique && access.index.is_none() && !request.identifies_rows,
            order,
            mixed: is_mixed.then_some((access.equality_columns, fixed_keys)),
            reverse,
            batch_size,
        };
        let sample = touched.first().filter(|_| !covers.is_empty() && access.equality_columns == 0);
        let other_rows = sample.map(|at| cx.statistics(table, *at).rows as usize);
        TableScan {
            reader,
            parts,
            is_eager,
            is_concurrent,
            covers,
            union,
            other_rows,
            returned: None,
            has_started: false,
            fragments: touched.len(),
        }
    }

    /// Starts an unordered scan of one key prefix in a table's only fragment, if that serves the request.
    fn start_at_prefix(
        cx: &dyn ScanContext,
        stored: &Arc<StoredTable>,
        request: &ScanRequest<'_>,
        is_eager: bool,
    ) -> Option<TableScan> {
        if stored.table.fragments.len() != 1 || !request.order.is_empty() {
            return None;
        }
        let (index, prefix) = choose_prefix(stored, &request.restrictions)?;
        if index.is_some_and(|index| !cx.can_use_index(&stored.table, index)) {
            return None;
        }
        cx.announce(&stored.fragment(0));
        let key = if request.identifies_rows { stored.key.as_slice() } else { &[] };
        let reader = Reader {
            source: cx.source(),
            stored: stored.clone(),
            positions: request.columns.iter().map(|index| stored.visible[*index]).chain(key.iter().copied()).collect(),
            requested: request.columns.to_vec(),
            identifies_rows: request.identifies_rows,
            index,
            uses_key: true,
            gets_rows: false,
            order: Vec::new(),
            mixed: None,
            reverse: false,
            batch_size: request.expected_rows.map_or(MAX_BATCH_ROWS, |rows| rows.clamp(MIN_BATCH_ROWS, MAX_BATCH_ROWS)),
        };
        let parts = VecDeque::from([Part::new(0, KeyRange::prefix(prefix))]);
        let covers = Vec::new();
        Some(TableScan {
            reader,
            parts,
            is_eager,
            is_concurrent: false,
            covers,
            union: None,
            other_rows: None,
            returned: None,
            has_started: false,
            fragments: 1,
        })
    }

    /// Switches to an inverted index, if that reads fewer rows.
    async fn choose_cover(&mut self) -> Result<()> {
        let mut fragments: Vec<usize> = self.parts.iter().map(|part| part.fragment).collect();
        fragments.dedup();
        let covers = std::mem::take(&mut self.covers);
        let Some(sample) = fragments.first().map(|first| self.reader.stored.fragment(*first)) else { return Ok(()) };
        if let Some(cover) = Cover::choose(covers, &self.reader.source, &sample, self.other_rows).await? {
            (self.reader.index, self.returned) = (Some(cover.index), (!cover.is_one_term()).then(Default::default));
            self.parts = fragments
                .iter()
                .flat_map(|at| cover.ranges.iter().map(|range| Part::new(*at, range.clone())))
                .collect();
        }
        Ok(())
    }

    /// Returns false for a row that the scan has already returned.
    fn is_new(&mut self, fragment: usize, row: &Row) -> Result<bool> {
        let Some((returned, usage)) = &mut self.returned else { return Ok(true) };
        let id = self.reader.id(fragment, row)?;
        usage.add_bytes(id.len()).map(|()| returned.insert(id))
    }

    /// Reads the first rows of several parts from `first` on, unless that part is already open.
    async fn open_together(&mut self, first: usize) -> Result<()> {
        if self.is_concurrent && matches!(self.parts[first].state, PartState::Unopened(_)) {
            let mut reads = Vec::new();
            for part in self.parts.range_mut(first..).take(MAX_CONCURRENT_PARTS) {
                reads.push(self.reader.fill(part));
            }
            try_join_all(reads).await?;
        }
        Ok(())
    }

    /// Returns the next rows, each with the position of its fragment.
    async fn read(&mut self) -> Result<Vec<(usize, Row)>> {
        if !self.reader.order.is_empty() && self.parts.len() > 1 {
            return Box::pin(self.merge()).await;
        }
        while !self.parts.is_empty() {
            if self.is_concurrent {
                Box::pin(self.open_together(0)).await?;
            }
            let part = &mut self.parts[0];
            if self.reader.fill(part).await? {
                return Ok(part.rows.drain(..).map(|row| (part.fragment, row)).collect());
            }
            self.parts.pop_front();
        }
        Ok(Vec::new())
    }

    /// Merges the parts until one of them has no more rows at hand.
    async fn merge(&mut self) -> Result<Vec<(usize, Row)>> {
        for index in 0..self.parts.len() {
            self.open_together(index).await?;
            self.reader.fill(&mut self.parts[index]).await?;
        }
        self.parts.retain(|part| !part.rows.is_empty());
        let compare = |a: &&mut Part, b: &&mut Part| mixed_order::compare(&self.reader.order, &a.rows[0], &b.rows[0]);
        let mut merged = Vec::new();
        while let Some(first) = self.parts.iter_mut().min_by(compare) {
            merged.extend(first.rows.pop_front().map(|row| (first.fragment, row)));
            if first.rows.is_empty() || merged.len() == self.reader.batch_size {
                break;
            }
        }
        Ok(merged)
    }
}

#[dyn_async]
impl TableRows for TableScan {
    fn sorted_prefix(&self) -> usize {
        self.reader.order.len()
    }

    fn is_finished(&self) -> bool {
        let is_consumed = |part: &Part| part.rows.is_empty() && matches!(part.state, PartState::Finished);
        // In a mixed order, a part can still have runs.
        self.reader.mixed.is_none() && self.parts.iter().all(is_consumed)
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        if !self.covers.is_empty() {
            Box::pin(self.choose_cover()).await?;
        }
        if let Some(union) = self.union.take()
            && let Some(parts) = Box::pin(union.read(&self.reader)).await?
        {
            self.parts = parts;
        } else if !self.has_started
            && let subject @ Subject::Table(_) = self.reader.subject()
        {
            self.reader.source.counters().add_scans(subject, 1, 0);
        }
        self.has_started = true;
        let mut rows = Vec::new();
        let mut usage = Usage::default();
        loop {
            let batch = self.read().await?;
            let is_last = batch.is_empty();
            rows.reserve(batch.len());
            for (fragment, row) in batch {
                if self.is_new(fragment, &row)? {
                    usage.add(&row)?;
                    rows.push(self.reader.convert(fragment, row)?);
                }
            }
            if is_last || !(self.is_eager || rows.is_empty()) {
                return Ok(rows);
            }
        }
    }
}

impl Reader {
    /// Reads more rows of a part unless it still has some. Returns false if it has none left.
    async fn fill(&self, part: &mut Part) -> Result<bool> {
        while part.rows.is_empty() {
            let fragment = self.stored.fragment(part.fragment);
            match std::mem::replace(&mut part.state, PartState::Finished) {
                PartState::Unopened(KeyRange { lower: Bound::Included(key), .. }) if self.gets_rows => {
                    let row = self.source.get(&fragment, &key).await?;
                    self.source.counters().add_scans(self.subject(), 1, row.is_some().into());
                    part.rows.extend(row.map(|row| self.positions.iter().map(|at| row[*at].clone()).collect()));
                }
                PartState::Unopened(range) => match self.mixed {
                    Some((columns, keys)) => part.runs = Runs::new(range, columns, keys),
                    None => part.state = PartState::Open(self.open(&fragment, range, self.reverse, None)?),
                },
                PartState::Open(mut chunks) => {
                    let Some(chunk) = chunks.try_next().await? else { continue };
                    if !matches!(chunk, RowChunk::Decoded { is_last: true, .. }) {
                        part.state = PartState::Open(chunks);
                    }
                    part.rows = self.rows_of(self.subject(), chunk)?.into();
                }
                PartState::Finished => match part.runs.next(&self.order) {
                    Some(run) => Box::pin(self.read_run(&fragment, part, run)).await?,
                    None => return Ok(false),
                },
            }
        }
        Ok(true)
    }

    fn open(&self, fragment: &FragmentRef, range: KeyRange, reverse: bool, limit: Option<usize>) -> Result<RowStream> {
        let columns = self.positions.clone();
        let &Reader { index, batch_size, .. } = self;
        if let subject @ Subject::Index(..) = self.subject() {
            self.source.counters().add_scans(subject, 1, 0);
        }
        self.source.scan_rows(fragment, site::ScanRequest { columns, index, range, reverse, limit, batch_size })
    }

    async fn read_run(&self, fragment: &FragmentRef, part: &mut Part, run: Run) -> Result<()> {
        // The last row of a batch is always read again.
        let limit = (!run.is_sorted(&self.order)).then_some(2 * self.batch_size);
        let mut chunks = self.open(fragment, run.range.clone(), run.is_reversed(&self.order), limit)?;
        let Some(limit) = limit else {
            part.state = PartState::Open(chunks);
            return Ok(());
        };
        let mut rows = Vec::new();
        while let Some(chunk) = chunks.try_next().await? {
            rows.extend(self.rows_of(self.subject(), chunk)?);
        }
        part.rows = part.runs.sort(&self.order, run, rows, limit).into();
        Ok(())
    }

    fn subject(&self) -> Subject {
        Subject::of_scan(self.stored.table.id, self.index, self.uses_key)
    }

    /// Decodes a chunk, and counts its rows for a table or an index.
    fn rows_of(&self, subject: Subject, chunk: RowChunk) -> Result<Vec<Row>> {
        self.decode(chunk).inspect(|rows| self.source.counters().add_scans(subject, 0, rows.len() as u64))
    }

    fn decode(&self, chunk: RowChunk) -> Result<Vec<Row>> {
        let batch = match chunk {
            RowChunk::Decoded { rows, .. } => return Ok(rows),
            RowChunk::Batch(batch) => batch,
        };
        let mut rows: Vec<Row> = (0..batch.num_rows()).map(|_| Vec::with_capacity(self.positions.len())).collect();
        for (position, array) in self.positions.iter().zip(batch.columns()) {
            let ty = &self.stored.table.columns[*position].ty;
            let array = rows::cast_to_sql_type(array, ty)?;
            for (index, row) in rows.iter_mut().enumerate() {
                row.push(rows::read(&array, index, ty)?);
            }
        }
        Ok(rows)
    }

    fn key<'r>(&self, row: &'r Row) -> &'r [Value] {
        &row[self.requested.len()..][..self.stored.key.len()]
    }

    fn id(&self, fragment: usize, row: &Row) -> Result<RowId> {
        row_id::encode(fragment, self.key(row))
    }

    fn convert(&self, fragment: usize, row: Row) -> Result<StoredRow> {
        let id = self.identifies_rows.then(|| self.id(fragment, &row)).transpose()?;
        let mut values = Vec::with_capacity(self.requested.len());
        for (value, index) in row.into_iter().zip(&self.requested) {
            values.push(self.stored.datum(*index, value)?);
        }
        Ok(StoredRow { id, values })
    }
}

/// Returns the ranges that each fragment can have rows in, by fragment.
fn parts(table: &Table, access: &AccessPath, fragments: &[usize]) -> VecDeque<Part> {
    let fixed = &index_columns(table, access)[..access.equality_columns];
    let mut parts = Vec::new();
    for range in &access.ranges {
        let narrowed = match &range.lower {
            Bound::Included(key) | Bound::Excluded(key) if access.ranges.len() > 1 && fragments.len() > 1 => {
                let values = key.iter().map(|value| Domain::Values(vec![value.clone()]));
                Some(table.reduce(&fixed.iter().copied().zip(values).collect::<Domains>()))
            }
            _ => None,
        };
        let candidates = fragments.iter().filter(|at| narrowed.as_ref().is_none_or(|kept| kept.contains(at)));
        parts.extend(candidates.map(|at| Part::new(*at, range.clone())));
    }
    parts.sort_by_key(|part| part.fragment);
    parts.into()
}
