//! Looks up the keys of many outer rows together, for the scans in correlated subqueries and on the right of joins.
//!
//! An operator reads a batch of its input rows ahead, and lists the values that each such scan will search for. The
//! next run of the scan fetches the rows with all those values into a [`TemporaryIndex`], which serves the further runs.
//! If the values have many matches and the runs stop early, it fetches only the [`FirstRows`] of each.
//!
//! Invariant: a wrong list costs only time. The index serves a run only if the lists have all the values of that run.

use super::backend::{FirstRows, Restriction, ScanRequest};
use super::cursor::Cursor;
use super::join::is_data_error;
use super::key_table::KeyTable;
use super::machine::Machine;
use super::rescan::Run;
use super::row_batch::{self, MAX_BATCH_BYTES, Preparation, RowBatch};
use super::scan::ScanKey;
use super::temporary_index::{self, TemporaryIndex};
use super::{buffer, remainder, scalar};
use crate::algebra::{self, Bound, BoundKind, ColumnId, Expr, ExprKind, Join, Relation, Scan};
use crate::types::Datum;
use atoll_macros::dyn_async;
use atoll_model::{ErrorKind, Result, probes};
use std::sync::Arc;

/// The number of combinations of listed values that a scan may search for each row of the batch.
const MAX_COMBINATIONS_PER_ROW: usize = 8;
/// The average number of matches from which single lookups are better. It is lower if a run needs only its first rows.
const MAX_MATCHES: u64 = 1024;
const MAX_MATCHES_BELOW_LIMIT: u64 = 32;
/// The greatest limit of a run for which only the first rows are fetched.
const MAX_FIRST_ROWS: usize = 16;
/// The average number of first rows from which single lookups are better. Each fragment returns its own.
const MAX_FIRST_MATCHES: u64 = 128;
/// Single lookups are also better if more than one in this many runs needs further rows.
const RUNS_PER_MISS: usize = 4;

fn max_matches_below_limit() -> u64 {
    probes::threshold("lookups: matches of a key below a limit", 0, MAX_MATCHES_BELOW_LIMIT)
}

/// Returns true if lookups by these columns take round trips, or each has to search several fragments.
pub(super) fn pays_off(m: &Machine<'_>, scan: &Scan, is_searched: impl Fn(usize) -> bool) -> bool {
    let fragment_key = &scan.table.fragment_key.columns;
    let finds_fragment = !fragment_key.is_empty() && fragment_key.iter().all(|column| is_searched(*column));
    m.backend.batches_lookups(&scan.table) && (!finds_fragment || m.backend.lookup_cost(&scan.table).is_remote)
}

/// Like [`Cursor::keep_if`], for the rows of `input`. Rows that a plain condition rejects are not looked up.
pub(super) fn filter<'a>(
    m: &Machine<'a>,
    rows: Cursor<'a>,
    input: &'a Relation,
    condition: &'a Expr,
    expected_rows: Option<usize>,
) -> Cursor<'a> {
    let lookups = in_subqueries(m, input, [condition]);
    if lookups.is_empty() {
        return rows.keep_if(condition);
    }
    let mut conjuncts = condition.conjuncts();
    let rest = conjuncts.split_off(conjuncts.iter().take_while(|own| !own.may_wait()).count());
    let rows = conjuncts.into_iter().fold(rows, Cursor::keep_if);
    rest.into_iter().fold(listing(rows, input, lookups, expected_rows), Cursor::keep_if)
}

/// Returns the rows of `input`, for an operator that computes these columns for each.
pub(super) fn for_columns<'a>(
    m: &Machine<'a>,
    rows: Cursor<'a>,
    input: &'a Relation,
    columns: &'a [(ColumnId, Expr)],
    expected_rows: Option<usize>,
) -> Cursor<'a> {
    let lookups = in_subqueries(m, input, columns.iter().map(|(_, expr)| expr));
    listing(rows, input, lookups, expected_rows)
}

/// Returns the left rows of a join.
pub(super) fn for_join<'a>(
    m: &Machine<'a>,
    rows: Cursor<'a>,
    join: &'a Join,
    expected_rows: Option<usize>,
) -> Cursor<'a> {
    if !join.lookup && !join.lateral {
        return rows;
    }
    let scans = match algebra::filtered_scan(&join.right) {
        Some((scan, _)) if !m.backend.batches_lookups(&scan.table) => return rows,
        Some((scan, mut conditions)) => {
            conditions.push(&join.condition);
            vec![(scan, conditions)]
        }
        None if join.lateral => algebra::scans(&join.right),
        None => return rows,
    };
    let lookups = scans.iter().filter_map(|(scan, conditions)| Lookup::new(m, &join.left, scan, conditions)).collect();
    listing(rows, &join.left, lookups, expected_rows)
}

fn in_subqueries<'a>(m: &Machine<'a>, input: &Relation, exprs: impl IntoIterator<Item = &'a Expr>) -> Vec<Lookup<'a>> {
    let mut lookups = Vec::new();
    for expr in exprs.into_iter().filter(|expr| expr.may_wait()) {
        expr.walk(&mut |part| {
            if let ExprKind::Subquery(subquery) = &part.kind
                && subquery.correlated
            {
                for (scan, conditions) in algebra::scans(&subquery.relation) {
                    lookups.extend(Lookup::new(m, input, scan, &conditions));
                }
            }
        });
    }
    lookups
}

fn address(scan: &Scan) -> usize {
    std::ptr::from_ref(scan).addr()
}

/// A scan whose equalities take their values from the rows that are read ahead.
struct Lookup<'a> {
    scan: &'a Scan,
    /// The index of each compared column, with its value.
    equalities: Vec<(usize, &'a Expr)>,
}

impl<'a> Lookup<'a> {
    /// Returns `None` unless a row of `input` determines the values of all equalities that differ between runs.
    fn new(m: &Machine<'a>, input: &Relation, scan: &'a Scan, conditions: &[&'a Expr]) -> Option<Self> {
        if scan.hashed_rows.is_some() || scan.sample.is_some() || !m.backend.batches_lookups(&scan.table) {
            return None;
        }
        let columns = input.written_columns();
        let mut equalities = Vec::new();
        for bound in algebra::bounds(scan, conditions, &mut |_| true) {
            let BoundKind::OneOf(values) = &bound.kind else { continue };
            if values.len() != 1 || temporary_index::is_fixed(&bound) {
                continue;
            }
            let value = values[0];
            let is_known = !value.may_wait()
                && !value.is_volatile()
                && !value.reads(|column| !columns.contains(&column))
                && !value.any(&mut |part| matches!(part.kind, ExprKind::Operand));
            if !is_known || !scan.read.contains(&bound.column) {
                return None;
            }
            equalities.push((bound.column, value));
        }
        let is_searched = |column: usize| equalities.iter().any(|(own, _)| *own == column);
        let is_wanted = !equalities.is_empty() && pays_off(m, scan, is_searched) && !input.has_effects();
        is_wanted.then_some(Lookup { scan, equalities })
    }
}

/// The distinct values of one column that a batch searches for.
pub(super) struct KeyList {
    column: usize,
    values: Vec<Datum>,
    keys: KeyTable,
}

impl KeyList {
    fn add(&mut self, value: Datum) {
        if !value.is_null() && buffer::key([&value]).is_ok_and(|key| self.keys.insert(&key).1) {
            self.values.push(value);
        }
    }

    /// Returns true if a restriction admits only listed values.
    fn covers(&self, (column, restriction): &(usize, Restriction)) -> bool {
        let is_listed = |value: &Datum| buffer::key([value]).is_ok_and(|key| self.keys.find(&key).is_some());
        *column == self.column && matches!(restriction, Restriction::OneOf(values) if values.iter().all(is_listed))
    }
}

/// The state of a scan whose outer rows are read ahead.
pub(super) enum Prefetch {
    /// The values of some rows, which the next run fetches.
    Listed {
        lists: Vec<KeyList>,
        rows: usize,
        /// True if the values probably have too many matches for runs that stop early.
        has_many_matches: bool,
    },
    Fetched {
        lists: Vec<KeyList>,
        key: ScanKey,
        index: Arc<TemporaryIndex>,
        /// The number of further runs that may need more than their first rows.
        spare_misses: usize,
    },
    /// Each run asks the backend, because the lists have had too many matches or cannot be searched.
    Abandoned,
}

/// Returns true if the runs of a scan can be served from a batch.
pub(super) fn applies(m: &Machine<'_>, scan: &Scan) -> bool {
    m.prefetches.get(&address(scan)).is_some_and(|state| !matches!(state, Prefetch::Abandoned))
}

/// Returns true if a run must [`fetch`] first.
pub(super) fn is_due(m: &Machine<'_>, scan: &Scan) -> bool {
    matches!(m.prefetches.get(&address(scan)), Some(Prefetch::Listed { .. }))
}

/// Reads the matches of the listed values, or else the first ones of each.
pub(super) async fn fetch(m: &mut Machine<'_>, run: &Run<'_, '_>) -> Result<()> {
    let scan = run.scan;
    let listed = m.prefetches.insert(address(scan), Prefetch::Abandoned);
    let Some(Prefetch::Listed { lists, rows, has_many_matches }) = listed else { return Ok(()) };
    let bounds = &run.path.bounds;
    let mut restrictions = temporary_index::fixed_restrictions(bounds, &run.request);
    restrictions.extend(lists.iter().map(|list| (list.column, Restriction::OneOf(list.values.clone()))));
    if run.path.path().is_some_and(|path| !path.applies(&scan.table, &restrictions, &[])) {
        return Ok(());
    }
    let columns: Vec<usize> = lists.iter().map(|list| list.column).collect();
    let first_rows = request_for_first_rows(m, run, &columns);
    let mut attempts: Vec<(&ScanRequest<'_>, u64)> = Vec::new();
    if first_rows.is_none() || !has_many_matches {
        let has_limit = run.request.expected_rows.is_some();
        attempts.push((&run.request, if has_limit { max_matches_below_limit() } else { MAX_MATCHES }));
    }
    if let Some(request) = &first_rows {
        attempts.push((request, MAX_FIRST_MATCHES));
    }
    for (request, max_matches) in attempts {
        let max_rows = rows as u64 * max_matches;
        match TemporaryIndex::build(m, scan, bounds, request, restrictions.clone(), max_rows, MAX_BATCH_BYTES).await {
            Ok(Some(index)) => {
                if index.has_only_first_rows() {
                    probes::rare("lookups: only the first rows of each key are fetched");
                }
                let spare_misses = rows.div_ceil(RUNS_PER_MISS);
                let fetched = Prefetch::Fetched { lists, key: run.key, index: Arc::new(index), spare_misses };
                m.prefetches.insert(address(scan), fetched);
                return Ok(());
            }
            Ok(None) => {}
            // A single lookup raises a data error again if the statement needs its row.
            Err(error) if error.kind() == ErrorKind::OutOfMemory || is_data_error(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns `None` unless the runs differ only in the values of the listed columns, and their first rows are likely to
/// suffice.
fn request_for_first_rows<'r>(m: &Machine<'_>, run: &Run<'_, 'r>, columns: &'r [usize]) -> Option<ScanRequest<'r>> {
    let scan = run.scan;
    let request = &run.request;
    let expected_rows = request.expected_rows.filter(|rows| *rows <= MAX_FIRST_ROWS)?;
    let is_listed = |bound: &Bound<'_>| {
        columns.contains(&bound.column) && matches!(&bound.kind, BoundKind::OneOf(values) if values.len() == 1)
    };
    let bounds = &run.path.bounds;
    let has_one_group = request.restrictions.len() == bounds.len()
        && bounds.iter().all(|bound| temporary_index::is_fixed(bound) || is_listed(bound));
    // A remainder recognizes rows by their values. Whether a site reads a large value that is not needed can vary.
    let is_recognizable = !scan.identifies_rows && scan.read.iter().all(|column| scan.needed.contains(*column));
    if !has_one_group || !is_recognizable {
        return None;
    }
    let mut order = Vec::new();
    if request.order.is_empty() {
        // On this node, a single lookup is cheaper, because it ends with the first fragment that has a match.
        m.backend.lookup_cost(&scan.table).is_remote.then_some(())?;
    } else {
        order.clone_from(&run.path.path()?.order.requested);
        let is_read = order.iter().all(|(column, _)| scan.read.contains(column));
        (!order.is_empty() && request.order.starts_with(&order) && is_read).then_some(())?;
    }
    // An incremental sort needs one further row, to see that no more are tied.
    let first_rows = Some(FirstRows { columns, count: expected_rows + 1 });
    Some(ScanRequest { order, first_rows, ..request.clone() })
}

/// Returns the rows of a run, if its batch has them.
pub(super) fn read<'a>(m: &Machine<'a>, run: &Run<'_, 'a>) -> Option<Cursor<'a>> {
    let Prefetch::Fetched { lists, key, index, .. } = m.prefetches.get(&address(run.scan))? else { return None };
    let is_covered = |list: &KeyList| run.request.restrictions.iter().any(|own| list.covers(own));
    if *key == run.key && lists.iter().all(is_covered) { remainder::read(index, run) } else { None }
}

/// Counts a run that needs more than the first rows in its batch.
pub(super) fn count_miss(m: &mut Machine<'_>, scan: &Scan) {
    let Some(state) = m.prefetches.get_mut(&address(scan)) else { return };
    match state {
        Prefetch::Fetched { spare_misses: 0, .. } => *state = Prefetch::Abandoned,
        Prefetch::Fetched { spare_misses, .. } => *spare_misses -= 1,
        Prefetch::Listed { .. } | Prefetch::Abandoned => {}
    }
}

/// Returns the rows of `input`, after it has listed the values of each batch of them.
fn listing<'a>(input: Cursor<'a>, of: &Relation, lookups: Vec<Lookup<'a>>, expected_rows: Option<usize>) -> Cursor<'a> {
    if lookups.is_empty() {
        return input;
    }
    row_batch::prepared(input, RowBatch::for_lookups(of.written_columns(), expected_rows), ListValues(lookups))
}

struct ListValues<'a>(Vec<Lookup<'a>>);

#[dyn_async]
impl<'a> Preparation<'a> for ListValues<'a> {
    async fn prepare(&mut self, m: &mut Machine<'a>, batch: &RowBatch) -> Result<()> {
        self.0.iter().for_each(|lookup| list_values(m, batch, lookup));
        Ok(())
    }
}

/// Lists the values that the rows will make a scan search for. An error is left to the run that meets it.
fn list_values<'a>(m: &mut Machine<'a>, batch: &RowBatch, lookup: &Lookup<'a>) {
    let scan = address(lookup.scan);
    let rows = batch.row_count();
    let has_many_matches = match m.prefetches.get(&scan) {
        _ if rows < 2 => return,
        Some(Prefetch::Abandoned) => return,
        Some(Prefetch::Listed { has_many_matches, .. }) => *has_many_matches,
        Some(Prefetch::Fetched { index, .. }) => index.has_only_first_rows(),
        None => lookup.scan.rows_per_run.is_some_and(|matches| matches > max_matches_below_limit()),
    };
    let new_list =
        |(column, _): &(usize, &Expr)| KeyList { column: *column, values: Vec::new(), keys: KeyTable::default() };
    let mut lists: Vec<KeyList> = lookup.equalities.iter().map(new_list).collect();
    for index in 0..rows {
        batch.peek(m, index);
        for (list, (_, value)) in lists.iter_mut().zip(&lookup.equalities) {
            list.add(scalar::evaluate(m, value).unwrap_or_default());
        }
    }
    let combinations = lists.iter().map(|list| list.values.len()).fold(1, usize::saturating_mul);
    if combinations <= MAX_COMBINATIONS_PER_ROW * rows {
        m.prefetches.insert(scan, Prefetch::Listed { lists, rows, has_many_matches });
    }
}
