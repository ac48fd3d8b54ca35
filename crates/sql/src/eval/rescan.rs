//! Decides when a scan that runs many times stops asking the backend, and reads a [`TemporaryIndex`] instead.
//!
//! Such a scan is in a correlated subquery, on the right of a join, or in the step of a recursion. The number of its
//! runs is not known in advance. The index is therefore built once the runs so far have cost as much as building it.
//! Costs are counted in rows that are read sequentially.
//!
//! Invariant: a wrong table size costs only time. A build reads at most a fixed multiple of the cost so far.

use super::backend::{LookupCost, Restriction, ScanRequest, StoredRow, TableRows};
use super::cursor::Cursor;
use super::join::is_data_error;
use super::machine::Machine;
use super::scan::{self, ScanKey};
use super::temporary_index::{self, TemporaryIndex};
use crate::algebra::{Bound, Reach, Scan};
use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The run from which the cost of a scan is counted.
pub(super) const MIN_RUNS: u64 = 16;
/// The cost below which no index is built, however small the table is.
const MIN_COST: u64 = 2560;
/// The cost of a row that is found through a stored index, which is that of finding a row by its key.
const INDEXED_ROW_COST: u64 = LookupCost::LOCAL.rows / 2;
/// The cost of copying a row of a local table. A remote row counts as one, because avoiding requests matters more.
const COPIED_ROW_COST: u64 = 4;
/// The number of rows that a local scan below a LIMIT may read ahead. They count as part of starting the scan.
const READ_AHEAD_ROWS: u64 = 16;
/// A scan that has run this often is expected to run `BULK_FACTOR` times as often in all.
const BULK_RUNS: u64 = 1024;
const BULK_FACTOR: u64 = 4;
/// A build stops at this multiple of the rows that the cost so far justifies.
const MAX_OVERRUN: u64 = 4;
/// The maximum size of all temporary indexes of a statement.
const MAX_INDEX_BYTES: usize = 256 << 20;

/// The state of a scan that has run [`MIN_RUNS`] times.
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

/// One run of a scan that needs no row IDs.
pub(super) struct Run<'r, 'a> {
    pub key: ScanKey,
    pub scan: &'a Scan,
    /// One bound for each restriction of the request, except for the keys of a join, which come last.
    pub bounds: &'r [Bound<'a>],
    pub request: ScanRequest<'r>,
    /// The number of runs, including this one.
    pub number: u64,
}

pub(super) async fn open<'a>(m: &mut Machine<'a>, run: Run<'_, 'a>) -> Result<Cursor<'a>> {
    if let Some(max_rows) = plan_build(m, &run) {
        Box::pin(build(m, &run, max_rows)).await?;
    }
    if let Some(cursor) = m.rescans[&run.key].index().and_then(|index| index.read(run.scan, &run.request)) {
        return Ok(cursor);
    }
    let keys = run.request.order.len();
    let has_limit = run.request.expected_rows.is_some();
    let mut rows = m.backend.scan(run.request)?;
    if let Some(Rescan::Counting(cost)) = m.rescans.get_mut(&run.key) {
        let free_rows = cost.start_run(has_limit && (keys == 0 || rows.sorted_prefix() > 0));
        rows = Box::new(Counted { rows, free_rows, count: Arc::clone(&cost.rows_read) });
    }
    Ok(scan::stored(run.scan, rows, keys))
}

/// Returns the number of rows in the temporary index of a scan, or zero if it has none.
pub(super) fn indexed_rows(m: &Machine<'_>, scan: &Scan) -> u64 {
    let address = std::ptr::from_ref(scan).addr();
    let states = m.rescans.range((address, 0, 0)..=(address, usize::MAX, usize::MAX));
    states.filter_map(|(_, state)| state.index()).map(|index| index.row_count()).max().unwrap_or(0)
}

/// Returns the number of rows that a build may read, if one is due.
fn plan_build(m: &mut Machine<'_>, run: &Run<'_, '_>) -> Option<u64> {
    let backend = &*m.backend;
    let table = &*run.scan.table;
    match m.rescans.entry(run.key).or_insert_with(|| Rescan::Counting(Cost::new(run, backend.lookup_cost(table)))) {
        Rescan::Counting(cost) => cost.allow_build(run.number, || backend.size(table).rows),
        _ => None,
    }
}

async fn build(m: &mut Machine<'_>, run: &Run<'_, '_>, max_rows: u64) -> Result<()> {
    let used_bytes: usize = m.rescans.values().filter_map(Rescan::index).map(|index| index.bytes()).sum();
    let max_bytes = MAX_INDEX_BYTES.saturating_sub(used_bytes);
    let state = match TemporaryIndex::build(m, run.scan, run.bounds, &run.request, max_rows, max_bytes).await {
        Ok(Some(index)) => Rescan::Indexed(Arc::new(index)),
        Ok(None) => return Ok(()),
        // The backend raises a data error again if the statement needs its row.
        Err(error) if error.kind() == ErrorKind::OutOfMemory || is_data_error(&error) => Rescan::Abandoned,
        Err(error) => return Err(error),
    };
    m.rescans.insert(run.key, state);
    Ok(())
}

/// What the runs of a scan have cost.
pub(super) struct Cost {
    min_runs: u64,
    per_run: u64,
    per_row: u64,
    is_remote: bool,
    /// The factor by which the cost counts after [`BULK_RUNS`].
    bulk_factor: u64,
    /// True if the scan uses an index's computed value, or several indexes for an OR. A temporary index cannot.
    needs_stored_index: bool,
    rows_read: Arc<AtomicU64>,
    /// The number of rows that a build is expected to read at least.
    min_rows: u64,
}

impl Cost {
    fn new(run: &Run<'_, '_>, lookup: LookupCost) -> Cost {
        let table = &*run.scan.table;
        let is_computed = |column: &usize| *column >= run.scan.columns.len();
        let mut varying = Vec::new();
        let mut is_union = !run.request.alternatives.is_empty() && !lookup.is_remote;
        for (nth, (column, restriction)) in run.request.restrictions.iter().enumerate() {
            if !run.bounds.get(nth).is_some_and(temporary_index::is_fixed) {
                varying.push(*column);
                // A temporary index can search by this equality instead.
                is_union &= !matches!(restriction, Restriction::OneOf(_));
            }
        }
        let is_lookup =
            varying.iter().any(|column| is_computed(column) || table.indexes.iter().any(|own| own.contains(column)));
        let (per_run, per_row, bulk_factor) = match Reach::of(table, run.bounds) {
            // Finding one row by its key is too cheap to risk an early build.
            Reach::Key => (lookup.rows / 2, 1, 1),
            _ => (lookup.rows, if is_lookup || is_union { INDEXED_ROW_COST } else { 1 }, BULK_FACTOR),
        };
        Cost {
            min_runs: if is_lookup { lookup.min_lookups } else { MIN_RUNS },
            per_run,
            per_row,
            is_remote: lookup.is_remote,
            bulk_factor,
            needs_stored_index: is_union
                || varying.iter().any(is_computed)
                || run.request.order.iter().any(|(column, _)| is_computed(column)),
            rows_read: Arc::default(),
            min_rows: 0,
        }
    }

    /// Records whether a LIMIT can end a run early. Returns the number of its first rows that are not counted.
    fn start_run(&mut self, ends_early: bool) -> u64 {
        if self.is_remote || !ends_early {
            return 0;
        }
        // Such runs need few of the rows that a build would copy, so the cost so far must justify it alone.
        self.bulk_factor = 1;
        READ_AHEAD_ROWS
    }

    /// Implements [`plan_build`]. If the table has more rows than a build may read, the next one waits for that cost.
    fn allow_build(&mut self, runs: u64, table_rows: impl FnOnce() -> u64) -> Option<u64> {
        let cost = runs * self.per_run + self.rows_read.load(Ordering::Relaxed) * self.per_row;
        let budget = match runs {
            // Each run may have to test all rows of the temporary index.
            _ if self.needs_stored_index => cost / runs,
            BULK_RUNS.. => cost * self.bulk_factor,
            _ => cost,
        };
        let justified_rows = if self.is_remote { budget } else { budget / COPIED_ROW_COST };
        if runs < self.min_runs || cost < MIN_COST || justified_rows < self.min_rows {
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
    /// The number of further rows that are not counted.
    free_rows: u64,
    count: Arc<AtomicU64>,
}

#[dyn_async]
impl TableRows for Counted {
    fn sorted_prefix(&self) -> usize {
        self.rows.sorted_prefix()
    }

    fn is_finished(&self) -> bool {
        self.rows.is_finished()
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        let rows = self.rows.next_rows().await?;
        let free_rows = self.free_rows.min(rows.len() as u64);
        self.free_rows -= free_rows;
        self.count.fetch_add(rows.len() as u64 - free_rows, Ordering::Relaxed);
        Ok(rows)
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
            is_remote,
            bulk_factor: BULK_FACTOR,
            needs_stored_index,
            rows_read: Arc::default(),
            min_rows: 0,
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
        assert_eq!(builds(128_000, false)[0], 2_000);
        assert!(builds(1_000_000, false).is_empty());
        assert!(builds(8_000, true).is_empty());
    }

    #[test]
    fn unknown_table_size_causes_few_builds() {
        assert_eq!(builds(0, false), [160, 641, 1_024, 4_097]);
    }

    #[test]
    fn local_table_is_copied_later_and_last_below_a_limit() {
        let first_build = |is_remote: bool, ends_early: bool| {
            let mut cost = new_cost(is_remote, false);
            cost.start_run(ends_early);
            (MIN_RUNS..100_000).find(|runs| cost.allow_build(*runs, || 128_000).is_some())
        };
        assert_eq!(first_build(true, true), Some(2_000));
        assert_eq!(first_build(false, false), Some(8_000));
        assert_eq!(first_build(false, true), Some(32_000));
    }
}
