//! The scan of a small plan. Fragments and access path are chosen for each run, from its parameters and hints.
//!
//! Invariant: as in other scans, predicates are used only as necessary conditions, and are evaluated again above.

use super::node::{self, RowHints, Rows, TopK};
use super::{MAX_RUN_ROWS, RunContext, RunError, RunResult};
use crate::read::access::AccessPath;
use crate::read::{predicate, size};
use crate::rows;
use atoll_model::{ColumnId, Domain, SqlType, Table, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::site::{KeyRange, ScanRequest};
use datafusion::arrow::array::{ArrayRef, RecordBatch};
use datafusion::arrow::compute::{SortColumn, concat_batches, lexsort_to_indices};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::logical_expr::Expr;
use futures::TryStreamExt as _;
use std::cmp::Ordering;
use std::ops::Bound;
use std::sync::Arc;

/// Assumed number of join matches per row. If a join starts with a full scan, it must look up the matches of every row.
const ASSUMED_MATCHES_PER_ROW: u64 = 16;

pub(super) struct Scan {
    pub(super) table: Arc<Table>,
    /// The fragments to read, if the query names a fragment instead of the table.
    pub(super) fragments: Option<Vec<usize>>,
    /// The positions of the output columns.
    pub(super) columns: Vec<usize>,
    pub(super) filters: Vec<Expr>,
}

/// The fragments and access path chosen for one run.
struct ScanChoice<'w> {
    fragments: Vec<usize>,
    access: AccessPath,
    /// Set if the access path returns rows in the requested top-k order. The flag is true if the ranges must be read
    /// backwards.
    first: Option<(&'w TopK, bool)>,
    /// The estimated number of rows to read.
    rows: u64,
}

/// Returns true if the storage engine and Arrow agree on equality and ordering for this type.
fn has_consistent_ordering(ty: &SqlType) -> bool {
    use SqlType::{Bool, Date, Int2, Int4, Int8, Numeric, Text, Timestamp, TimestampTz, Uuid, Varchar};
    matches!(
        ty,
        Bool | Int2 | Int4 | Int8 | Numeric(_) | Text | Varchar(_) | Uuid | Date | Timestamp(_) | TimestampTz(_)
    )
}

/// Returns the non-NULL values of an array as a domain.
fn domain(values: &ArrayRef, ty: &SqlType) -> Option<Domain> {
    // Text that is compared with a UUID may not be a valid UUID, and then cannot be looked up.
    let fits = |value: &Value| !matches!((ty, value), (SqlType::Uuid, Value::Text(text)) if text.len() != 36);
    if !has_consistent_ordering(ty) || *values.data_type() != ty.arrow() {
        return None;
    }
    let valid = (0..values.len()).filter(|at| values.is_valid(*at));
    let mut values = valid.map(|at| rows::value_at(values, at, ty).ok().filter(fits)).collect::<Option<Vec<_>>>()?;
    values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
    values.dedup();
    Some(Domain::Values(values))
}

impl Scan {
    fn path<'w>(&self, run: &RunContext<'_>, hints: &'w RowHints) -> RunResult<ScanChoice<'w>> {
        let table = &self.table;
        let filters =
            self.filters.iter().map(|filter| run.arguments.substitute(filter)).collect::<Result<Vec<_>, _>>()?;
        let mut domains = predicate::domains(table, &filters);
        for (at, values) in &hints.values {
            let column = &table.columns[self.columns[*at]];
            if let Some(domain) = domain(values, &column.ty) {
                predicate::narrow(&mut domains, column.id, domain);
            }
        }
        let mut fragments = table.reduce(&domains);
        fragments.retain(|at| self.fragments.as_ref().is_none_or(|selected| selected.contains(at)));
        let all = fragments.iter().map(|at| run.cluster.sites().statistics(table, table.fragments[*at].id).rows).sum();
        let mut access = AccessPath::choose(table, &domains, all);
        let mut rows = size::estimate_access_rows(&access, all);
        let first =
            hints.first.as_ref().filter(|first| first.rows < MAX_RUN_ROWS && !access.unique).and_then(|first| {
                let order = access.index.and_then(|id| table.index(id)).map_or(&table.key, |index| &index.columns);
                let along = |order| self.direction(order, first);
                if let Some(reverse) = along(order).or_else(|| along(&order[access.equality_columns..])) {
                    return Some((first, reverse));
                }
                let mut indexes = table.indexes.iter().filter(|_| !access.is_bounded());
                let (index, reverse) = indexes.find_map(|index| Some((index, along(&index.columns)?)))?;
                let whole = AccessPath { index: Some(index.id), ..AccessPath::full_scan() };
                access = AccessPath::for_key(&index.columns, whole.index, &domains).unwrap_or(whole);
                Some((first, reverse))
            });
        if let Some((first, _)) = first {
            rows = rows.min((first.rows * fragments.len() * access.ranges.len()) as u64);
        }
        Ok(ScanChoice { fragments, access, first, rows })
    }

    /// Returns whether an index must be read backwards to produce the requested order, or `None` if it cannot produce
    /// it.
    fn direction(&self, order: &[ColumnId], first: &TopK) -> Option<bool> {
        let reverse = first.order.first().is_some_and(|(_, options)| options.descending);
        let fits = first.order.iter().enumerate().all(|(nth, (at, options))| {
            let column = &self.table.columns[self.columns[*at]];
            order.get(nth) == Some(&column.id)
                && has_consistent_ordering(&column.ty)
                && options.descending == reverse
                && (column.not_null || options.nulls_first == reverse)
        });
        fits.then_some(reverse)
    }

    pub(super) fn cost(&self, run: &RunContext<'_>, hints: &RowHints) -> RunResult<u64> {
        let path = self.path(run, hints)?;
        Ok(match path.first {
            Some((first, _)) => path.rows.min(first.rows as u64),
            None if path.access.is_bounded() => path.rows,
            None => path.rows.saturating_mul(ASSUMED_MATCHES_PER_ROW),
        })
    }

    pub(super) async fn run(&self, run: &mut RunContext<'_>, hints: &RowHints, schema: &SchemaRef) -> RunResult<Rows> {
        let ScanChoice { fragments, access, first, rows } = self.path(run, hints)?;
        // Only the size of a full scan is known before reading.
        if !access.is_bounded() && rows > run.rows_left as u64 {
            return Err(RunError::Fallback);
        }
        run.spend(fragments.len() * access.ranges.len(), 0)?;
        run.fragments += fragments.len();
        let mut batches = vec![];
        for at in fragments {
            let fragment = FragmentRef { table: self.table.clone(), at };
            if access.unique && access.index.is_none() {
                batches.push(self.get_by_keys(run, &fragment, &access.ranges, schema).await?);
                continue;
            }
            for range in &access.ranges {
                let (limit, reverse) = first.map_or((run.rows_left + 1, false), |(first, back)| (first.rows, back));
                let (columns, index, range) = (self.columns.clone(), access.index, range.clone());
                let request =
                    ScanRequest { columns, index, range, reverse, limit: Some(limit), batch_size: limit.max(1) };
                let (_, mut found) = run.txn.scan(&fragment, request).map_err(RunError::Failed)?;
                while let Some(batch) = found.try_next().await.map_err(RunError::Failed)? {
                    run.spend(batch.num_rows(), batch.get_array_memory_size())?;
                    batches.push(batch);
                }
            }
        }
        let batch = concat_batches(schema, &batches)?;
        let Some((first, _)) = first.filter(|(first, _)| batch.num_rows() >= first.rows) else {
            return Ok(Rows { batch, is_truncated: false });
        };
        if batch.num_rows() == first.rows || first.order.is_empty() {
            return Ok(Rows { batch: batch.slice(0, first.rows), is_truncated: true });
        }
        // Merge the ranges and keep only the top k rows. An unread row of one range may sort before a row read from
        // another range, but not before the overall top k.
        let column =
            |&(at, options): &(usize, _)| SortColumn { values: batch.column(at).clone(), options: Some(options) };
        let positions = lexsort_to_indices(&first.order.iter().map(column).collect::<Vec<_>>(), Some(first.rows))?;
        Ok(Rows { batch: node::take(&batch, &positions)?, is_truncated: true })
    }

    /// Fetches rows by complete primary key. A point lookup is cheaper than starting a scan.
    async fn get_by_keys(
        &self,
        run: &mut RunContext<'_>,
        fragment: &FragmentRef,
        keys: &[KeyRange],
        schema: &SchemaRef,
    ) -> RunResult<RecordBatch> {
        let mut found: Vec<Vec<Value>> = Vec::with_capacity(keys.len());
        for key in keys {
            let Bound::Included(key) = &key.lower else { return Err(RunError::Fallback) };
            if let Some(row) = run.txn.get(fragment, key).await.map_err(RunError::Failed)? {
                run.spend(1, row.iter().map(Value::size).sum())?;
                found.push(self.columns.iter().map(|at| row[*at].clone()).collect());
            }
        }
        let types: Vec<SqlType> = self.columns.iter().map(|at| self.table.columns[*at].ty.clone()).collect();
        rows::to_batch(schema, &types, &found).map_err(|_| RunError::Fallback)
    }
}
