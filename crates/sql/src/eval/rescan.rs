//! Lets a scan that runs many times read a [`TemporaryIndex`], instead of asking the backend in each run.
//!
//! Such a scan is in a correlated subquery, on the right of a join, or in the step of a recursion. The index is built
//! if the plan says so. Otherwise it is built once the lookups have cost as much as building it, which shows that their
//! number was underestimated. Until then, [`read_ahead`] may serve the runs in batches. Costs are counted in rows that are read sequentially.
//!
//! Invariant: a wrong table size costs only time. A build reads at most a fixed multiple of the planned rows, or of the
//! cost so far.

use super::backend::{LookupCost, Restriction, ScanRequest, StoredRow, TableRows};
use super::cursor::Cursor;
use super::join::is_data_error;
use super::machine::Machine;
use super::read_ahead;
use super::scan::{self, ScanKey};
use super::temporary_index::{self, TemporaryIndex};
use crate::algebra::{BoundPath, Reach, Scan};
use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The run from which the cost of planned lookups is counted.
const MIN_RUNS: u64 = 16;
/// The cost below which lookups go on, however small the table is.
const MIN_COST: u64 = 2560;
/// The cost of a row that is found through a stored index, which is that of finding a row by its key.
const INDEXED_ROW_COST: u64 = LookupCost::LOCAL.rows / 2;
/// The cost of copying a row of a local table. A remote row counts as one, because avoiding requests matters more.
const COPIED_ROW_COST: u64 = 4;
/// The number of rows that a local scan below a LIMIT may read ahead. They count as part of starting the scan.
const READ_AHEAD_ROWS: u64 = 16;
/// The number of runs in a batch that cost as much as one lookup on another node.
const BATCHED_RUNS_PER_LOOKUP: u64 = 8;
/// A build stops at this multiple of the rows that are planned, or that the cost so far justifies.
const MAX_OVERRUN: u64 = 4;
/// The maximum size of all temporary indexes of a statement.
const MAX_INDEX_BYTES: usize = 256 << 20;

/// The state of a scan to which this module [`applies`].
pub(super) enum Rescan {
    Counting(Cost),
    Indexed(Arc<TemporaryIndex>),
    /// The rows do not fit in memory, or one of them cannot be read.
    Abandoned,
}

impl Rescan {
    fn index(&self) -> Option<&Arc<TemporaryIndex>> {
        match self {
            Rescan::Indexed(index) => Some(index),
            _ => None,
        }
    }
}

/// One run of a scan.
pub(super) struct Run<'r, 'a> {
    pub key: ScanKey,
    pub scan: &'a Scan,
    /// It has one bound for each restriction of the request, except for the keys of a join, which come last.
    pub path: &'r Arc<BoundPath<'a>>,
    pub request: ScanRequest<'a>,
    /// The number of runs, including this one.
    pub number: u64,
}

/// Returns true if the run of a scan with this number must start through [`open`].
pub(super) fn applies(m: &Machine<'_>, scan: &Scan, number: u64) -> bool {
    ((number >= MIN_RUNS || scan.hashed_rows.is_some()) && scan.sample.is_none()) || read_ahead::applies(m, scan)
}

pub(super) async fn open<'a>(m: &mut Machine<'a>, run: Run<'_, 'a>) -> Result<Cursor<'a>> {
    if let Some(max_rows) = plan_build(m, &run) {
        Box::pin(build(m, &run, max_rows)).await?;
    }
    if needs_batch(m, &run) {
        Box::pin(read_ahead::fetch(m, &run)).await?;
    }
    read(m, run)
}

fn needs_batch(m: &Machine<'_>, run: &Run<'_, '_>) -> bool {
    read_ahead::is_due(m, run.scan) && m.rescans[&run.key].index().is_none()
}

/// Like [`open`], but returns `None` instead of building an index or fetching a batch. It may reuse the cursor of the previous run.
pub(super) fn try_open<'a>(
    m: &mut Machine<'a>,
    run: Run<'_, 'a>,
    mut previous: Cursor<'a>,
) -> Result<Option<Cursor<'a>>> {
    let Some(max_rows) = plan_build(m, &run) else {
        if needs_batch(m, &run) {
            return Ok(None);
        }
        // The cursor of a run that has not started here does not count its rows.
        let may_reuse = applies(m, run.scan, run.number - 1)
            && m.rescans[&run.key].index().is_none()
            && !read_ahead::applies(m, run.scan);
        return if may_reuse && previous.rescan(&run.request) { Ok(Some(previous)) } else { read(m, run).map(Some) };
    };
    if let Some(Rescan::Counting(cost)) = m.rescans.get_mut(&run.key) {
        cost.postponed = Some(max_rows);
    }
    Ok(None)
}

fn read<'a>(m: &mut Machine<'a>, run: Run<'_, 'a>) -> Result<Cursor<'a>> {
    let state = &m.rescans[&run.key];
    if let Some(cursor) = state.index().and_then(|index| index.read(run.scan, &run.request)) {
        return Ok(cursor);
    }
    if let Some(cursor) = read_ahead::read(m, &run) {
        return Ok(cursor);
    }
    let counter = match state {
        Rescan::Counting(cost) => Some((Arc::clone(&cost.rows_read), cost.is_remote)),
        _ => None,
    };
    let is_unordered = run.request.order.is_empty();
    let has_limit = run.request.expected_rows.is_some();
    let counted = |rows: Box<dyn TableRows>| -> Box<dyn TableRows> {
        let Some((count, is_remote)) = counter else { return rows };
        let ends_early = has_limit && (is_unordered || rows.sorted_prefix() > 0);
        let free_rows = if ends_early && !is_remote { READ_AHEAD_ROWS } else { 0 };
        Box::new(Counted { rows, free_rows_per_run: free_rows, free_rows, count })
    };
    scan::stored(m, run.scan, Some(run.path), run.request, counted)
}

/// Returns the number of rows that a build may read, if one is due.
fn plan_build(m: &mut Machine<'_>, run: &Run<'_, '_>) -> Option<u64> {
    let is_batched = read_ahead::applies(m, run.scan);
    let backend = &*m.backend;
    let table = &*run.scan.table;
    match m.rescans.entry(run.key).or_insert_with(|| Rescan::Counting(Cost::new(run, backend.lookup_cost(table)))) {
        Rescan::Counting(cost) => {
            cost.batched_runs += u64::from(is_batched && cost.is_remote);
            cost.postponed.take().or_else(|| cost.allow_build(run.number, || backend.size(table).rows))
        }
        _ => None,
    }
}

async fn build(m: &mut Machine<'_>, run: &Run<'_, '_>, max_rows: u64) -> Result<()> {
    let used_bytes: usize = m.rescans.values().filter_map(Rescan::index).map(|index| index.bytes()).sum();
    let max_bytes = MAX_INDEX_BYTES.saturating_sub(used_bytes);
    let bounds = &run.path.bounds;
    let fixed = temporary_index::fixed_restrictions(bounds, &run.request);
    let state = match TemporaryIndex::build(m, run.scan, bounds, &run.request, fixed, max_rows, max_bytes).await {
        Ok(Some(index)) => Rescan::Indexed(Arc::new(index)),
        Ok(None) => return Ok(()),
        // The backend raises a data error again if the statement needs its row.
        Err(error) if error.kind() == ErrorKind::OutOfMemory || is_data_error(&error) => Rescan::Abandoned,
        Err(error) => return Err(error),
    };
    if run.scan.hashed_rows.is_none()
        && state.index().is_some()
        && let Some(executor) = m.backend.executor()
    {
        executor.record_switch_to_hash();
    }
    m.rescans.insert(run.key, state);
    Ok(())
}

/// What the runs of a scan have cost.
pub(super) struct Cost {
    min_runs: u64,
    per_run: u64,
    per_row: u64,
    /// The number of runs that have shared their round trips with others.
    batched_runs: u64,
    is_remote: bool,
    /// See [`Scan::hashed_rows`]. The first build takes it.
    planned_rows: Option<u64>,
    /// True if the scan uses an index's computed value, or several indexes for an OR. A temporary index cannot.
    needs_stored_index: bool,
    rows_read: Arc<AtomicU64>,
    /// The number of rows that a build is expected to read at least.
    min_rows: u64,
    /// The result of [`plan_build`] for a run that could not wait for the build.
    postponed: Option<u64>,
}

impl Cost {
    fn new(run: &Run<'_, '_>, lookup: LookupCost) -> Cost {
        let table = &*run.scan.table;
        let is_computed = |column: &usize| *column >= run.scan.columns.len();
        let mut varying = Vec::new();
        let mut is_union = !run.request.alternatives.is_empty() && !lookup.is_remote;
        for (nth, (column, restriction)) in run.request.restrictions.iter().enumerate() {
            if !run.path.bounds.get(nth).is_some_and(temporary_index::is_fixed) {
                varying.push(*column);
                // A temporary index can search by this equality instead.
                is_union &= !matches!(restriction, Restriction::OneOf(_));
            }
        }
        let is_lookup =
            varying.iter().any(|column| is_computed(column) || table.indexes.iter().any(|own| own.has_column(*column)));
        let (per_run, per_row) = match Reach::of(table, &run.path.bounds) {
            Reach::Key => (lookup.rows / 2, 1),
            _ => (lookup.rows, if is_lookup || is_union { INDEXED_ROW_COST } else { 1 }),
        };
        Cost {
            min_runs: if is_lookup { lookup.min_lookups } else { 0 },
            per_run,
            per_row,
            batched_runs: 0,
            is_remote: lookup.is_remote,
            planned_rows: run.scan.hashed_rows.map(|rows| rows as u64),
            needs_stored_index: is_union
                || varying.iter().any(is_computed)
                || run.request.order.iter().any(|(column, _)| is_computed(column)),
            rows_read: Arc::default(),
            min_rows: 0,
            postponed: None,
        }
    }

    /// Implements [`plan_build`]. If the table has more rows than a build may read, the next one waits for that cost.
    fn allow_build(&mut self, runs: u64, table_rows: impl FnOnce() -> u64) -> Option<u64> {
        if runs < self.min_runs {
            return None;
        }
        if let Some(rows) = self.planned_rows.take().filter(|_| !self.needs_stored_index) {
            return Some(rows.max(MIN_COST).saturating_mul(MAX_OVERRUN));
        }
        let paid_runs = runs.saturating_sub(self.batched_runs) + self.batched_runs / BATCHED_RUNS_PER_LOOKUP;
        let cost = paid_runs * self.per_run + self.rows_read.load(Ordering::Relaxed) * self.per_row;
        // Each run may have to test all rows of the temporary index.
        let budget = if self.needs_stored_index { cost / runs } else { cost };
        let justified_rows = if self.is_remote { budget } else { budget / COPIED_ROW_COST };
        if cost < MIN_COST || justified_rows < self.min_rows {
            return None;
        }
        self.min_rows = self.min_rows.max(table_rows());
        if justified_rows < self.min_rows {
            return None;
        }
        self.min_rows = (justified_rows + 1) * MAX_OVERRUN;
        Some(self.min_rows)
    }
}

/// Counts the rows that the backend returns, whether or not they are needed.
struct Counted {
    rows: Box<dyn TableRows>,
    free_rows_per_run: u64,
    /// The number of further rows that are not counted.
    free_rows: u64,
    count: Arc<AtomicU64>,
}

impl Counted {
    fn add(&mut self, rows: u64) {
        let free_rows = self.free_rows.min(rows);
        self.free_rows -= free_rows;
        self.count.fetch_add(rows - free_rows, Ordering::Relaxed);
    }
}

#[dyn_async]
impl TableRows for Counted {
    fn is_finished(&self) -> bool {
        self.rows.is_finished()
    }

    fn try_next(&mut self, row: &mut StoredRow) -> Result<Option<bool>> {
        let found = self.rows.try_next(row)?;
        if found == Some(true) {
            self.add(1);
        }
        Ok(found)
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        let rows = self.rows.next_rows().await?;
        self.add(rows.len() as u64);
        Ok(rows)
    }

    fn end_run(&mut self) -> bool {
        self.free_rows = self.free_rows_per_run;
        self.rows.end_run()
    }

    fn rebind(&mut self, request: &ScanRequest<'_>) -> bool {
        self.rows.rebind(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_cost(is_remote: bool, needs_stored_index: bool) -> Cost {
        Cost {
            min_runs: 64,
            per_run: 16,
            per_row: 1,
            batched_runs: 0,
            is_remote,
            planned_rows: None,
            needs_stored_index,
            rows_read: Arc::default(),
            min_rows: 0,
            postponed: None,
        }
    }

    /// Returns the runs at which builds for a remote table start, if each reads too many rows.
    fn builds(reported_rows: u64, needs_stored_index: bool) -> Vec<u64> {
        let mut cost = new_cost(true, needs_stored_index);
        (MIN_RUNS..10_000).filter(|runs| cost.allow_build(*runs, || reported_rows).is_some()).collect()
    }

    #[test]
    fn build_waits_until_the_runs_have_cost_as_much() {
        assert_eq!(builds(8_000, false)[0], 500);
        assert_eq!(builds(128_000, false)[0], 8_000);
        assert!(builds(1_000_000, false).is_empty());
        assert!(builds(8_000, true).is_empty());
    }

    #[test]
    fn unknown_table_size_causes_few_builds() {
        assert_eq!(builds(0, false), [160, 641, 2_565]);
    }

    #[test]
    fn local_table_is_copied_later_unless_that_is_planned() {
        let first_build = |is_remote: bool, planned_rows: Option<u64>| {
            let mut cost = Cost { planned_rows, ..new_cost(is_remote, false) };
            (1..100_000).find(|runs| cost.allow_build(*runs, || 128_000).is_some())
        };
        assert_eq!(first_build(true, None), Some(8_000));
        assert_eq!(first_build(false, None), Some(32_000));
        assert_eq!(first_build(false, Some(128_000)), Some(64));
    }
}
