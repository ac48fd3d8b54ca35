//! Key and index lookups for the probe side of a join.
//!
//! A hash join reads its smaller side first and passes the join values to the scan of the other side. If there are few
//! values, the scan looks up each one instead of reading the whole fragment.
//!
//! Invariant: a lookup returns a superset of the rows that the filtered full scan would return, in the same order.
//! Wasted work is bounded: if so many rows match that a full scan is cheaper, they are discarded and the full scan runs
//! instead.

use super::access::AccessPath;
use super::error::external;
use super::predicate::{self, Domains};
use arrow::array::RecordBatch;
use arrow::compute::{SortColumn, concat_batches, lexsort_to_indices, take_record_batch};
use atoll_model::{Domain, Result, Table};
use atoll_ports::session::BatchStream;
use atoll_ports::site::KeyRange;
use datafusion_common::DataFusionError;
use datafusion_physical_expr::expressions::{Column, DynamicFilterPhysicalExpr, InListExpr, Literal};
use datafusion_physical_expr::{LexOrdering, PhysicalExpr, split_conjunction};
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;

/// The cost of one index lookup, in sequentially read rows.
const ROWS_PER_LOOKUP: u64 = 16;
/// Maximum number of rows that a lookup buffers.
const MAX_ROWS: usize = 8192;
const MAX_BYTES: usize = 4 << 20;
/// Number of concurrent lookups, to hide the latency of remote nodes.
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// Number of lookups from which the total number of rows is predicted.
const TRIAL_LOOKUPS: usize = 8;

/// Returns the number of lookups that cost as much as reading `scan_cost` rows sequentially.
pub(super) fn break_even_rows(scan_cost: u64) -> usize {
    (scan_cost / ROWS_PER_LOOKUP) as usize
}

/// Returns an access path for the current values of a scan's dynamic filters, or `None` if the planned path is at least
/// as good.
pub(super) fn choose_access_path(
    table: &Table,
    columns: &[usize],
    domains: &Domains,
    planned: &AccessPath,
    filters: &[Arc<dyn PhysicalExpr>],
    scan_cost: u64,
) -> Option<AccessPath> {
    if planned.equality_columns > 0 {
        return None;
    }
    let mut narrowed = domains.clone();
    let mut keys = Vec::new();
    for filter in filters {
        let current_filter = filter.downcast_ref::<DynamicFilterPhysicalExpr>()?.current().ok()?;
        for part in split_conjunction(&current_filter) {
            if let Some((column, values)) = in_list_domain(table, columns, part, break_even_rows(scan_cost)) {
                predicate::narrow(&mut narrowed, table.columns[column].id, values);
                keys.push(table.columns[column].id);
            }
        }
    }
    AccessPath::longest_match(table, &narrowed, |path| {
        let searches_key = path.bounded_columns(table).iter().any(|column| keys.contains(column));
        searches_key && path.equality_columns > 0 && path.ranges.len() <= break_even_rows(scan_cost)
    })
}

/// Extracts the column and values from `column IN (…)`, unless it has more than `max_values`.
fn in_list_domain(
    table: &Table,
    columns: &[usize],
    part: &Arc<dyn PhysicalExpr>,
    max_values: usize,
) -> Option<(usize, Domain)> {
    let list = part.downcast_ref::<InListExpr>().filter(|list| !list.negated() && list.len() <= max_values)?;
    let column = *columns.get(list.expr().downcast_ref::<Column>()?.index())?;
    let ty = &table.columns[column].ty;
    let mut values = Vec::with_capacity(list.len());
    for value in list.list() {
        values.extend(predicate::equal_value(value.downcast_ref::<Literal>()?.value(), ty)?);
    }
    Some((column, Domain::Values(values)))
}

/// Fetches the rows in `ranges`, sorted in the scan's order. Returns `None` if there are too many. `scan` reads
/// a range up to a limit.
pub(super) async fn fetch(
    mut ranges: Vec<KeyRange>,
    scan: impl Fn(KeyRange, usize) -> Result<BatchStream>,
    scan_cost: u64,
    order: Option<&LexOrdering>,
) -> datafusion_common::Result<Option<Vec<RecordBatch>>> {
    let max_rows = break_even_rows(scan_cost).min(MAX_ROWS);
    // The trial may find twice its share of the rows.
    let max_trial_rows = (2 * max_rows * TRIAL_LOOKUPS).div_ceil(ranges.len().max(2 * TRIAL_LOOKUPS));
    let rest = ranges.split_off(ranges.len().min(TRIAL_LOOKUPS));
    let mut batches = vec![];
    let mut rows = 0;
    let mut bytes = 0;
    for (ranges, max_rows) in [(ranges, max_trial_rows), (rest, max_rows)] {
        let scan_range = |range| scan(range, max_rows + 1).unwrap_or_else(|error| stream::iter([Err(error)]).boxed());
        let mut results = stream::iter(ranges).flat_map_unordered(MAX_CONCURRENT_LOOKUPS, scan_range);
        while let Some(batch) = results.try_next().await.map_err(external)? {
            (rows, bytes) = (rows + batch.num_rows(), bytes + batch.get_array_memory_size());
            if rows > max_rows || bytes > MAX_BYTES {
                return Ok(None);
            }
            batches.push(batch);
        }
    }
    let arrow = |error| DataFusionError::ArrowError(Box::new(error), None);
    let Some(first) = batches.first() else { return Ok(Some(vec![])) };
    let batches = concat_batches(&first.schema(), &batches).map_err(arrow)?;
    let Some(order) = order else { return Ok(Some(vec![batches])) };
    let sort_keys: Vec<SortColumn> =
        order.iter().map(|sort_keys| sort_keys.evaluate_to_sort_column(&batches)).collect::<Result<_, _>>()?;
    let sorted = take_record_batch(&batches, &lexsort_to_indices(&sort_keys, None).map_err(arrow)?);
    sorted.map(|sorted| Some(vec![sorted])).map_err(arrow)
}
