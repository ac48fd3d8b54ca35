//! The scan of a small plan (the fast path for queries that read few rows). Fragments and access path are chosen for
//! each run, from its parameters and hints.
//!
//! Invariant: as in other scans, predicates are used only to skip rows that cannot satisfy them. They are evaluated
//! again above the scan.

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
    top_k: Option<(&'w TopK, bool)>,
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
    let valid = (0..values.len()).filter(|row| values.is_valid(*row));
    let mut values = valid.map(|row| rows::value_at(values, row, ty).ok().filter(fits)).collect::<Option<Vec<_>>>()?;
    values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
    values.dedup();
    Some(Domain::Values(values))
}

impl Scan {
    fn choose_scan<'w>(&self, run: &RunContext<'_>, hints: &'w RowHints) -> RunResult<ScanChoice<'w>> {
        let table = &self.table;
        let filters =
            self.filters.iter().map(|filter| run.arguments.substitute(filter)).collect::<Result<Vec<_>, _>>()?;
        let mut domains = predicate::domains(table, &filters);
        for (index, values) in &hints.values {
            let column = &table.columns[self.columns[*index]];
            if let Some(domain) = domain(values, &column.ty) {
                predicate::narrow(&mut domains, column.id, domain);
            }
        }
        let mut fragments = table.reduce(&domains);
        fragments.retain(|index| self.fragments.as_ref().is_none_or(|selected| selected.contains(index)));
        let table_rows =
            fragments.iter().map(|index| run.cluster.sites().statistics(table, table.fragments[*index].id).rows).sum();
        let mut access = AccessPath::choose(table, &domains, table_rows);
        let mut rows = size::estimate_access_rows(&access, table_rows);
        let top_k =
            hints.top_k.as_ref().filter(|top_k| top_k.rows < MAX_RUN_ROWS && !access.unique).and_then(|top_k| {
                let key_columns =
                    access.index.and_then(|id| table.index(id)).map_or(&table.key, |index| &index.columns);
                let direction_for = |key_columns| self.direction(key_columns, top_k);
                if let Some(reverse) =
                    direction_for(key_columns).or_else(|| direction_for(&key_columns[access.equality_columns..]))
                {
                    return Some((top_k, reverse));
                }
                let mut indexes = table.indexes.iter().filter(|_| !access.is_bounded());
                let (index, reverse) = indexes.find_map(|index| Some((index, direction_for(&index.columns)?)))?;
                let full_index_scan = AccessPath { index: Some(index.id), ..AccessPath::full_scan() };
                access =
                    AccessPath::for_key(&index.columns, full_index_scan.index, &domains).unwrap_or(full_index_scan);
                Some((top_k, reverse))
            });
        if let Some((top_k, _)) = top_k {
            rows = rows.min((top_k.rows * fragments.len() * access.ranges.len()) as u64);
        }
        Ok(ScanChoice { fragments, access, top_k, rows })
    }

    /// Returns whether an index must be read backwards to produce the requested order, or `None` if it cannot produce
    /// it.
    fn direction(&self, key_columns: &[ColumnId], top_k: &TopK) -> Option<bool> {
        let reverse = top_k.order.first().is_some_and(|(_, options)| options.descending);
        let fits = top_k.order.iter().enumerate().all(|(nth, (column_index, options))| {
            let column = &self.table.columns[self.columns[*column_index]];
            key_columns.get(nth) == Some(&column.id)
                && has_consistent_ordering(&column.ty)
                && options.descending == reverse
                && (column.not_null || options.nulls_first == reverse)
        });
        fits.then_some(reverse)
    }

    pub(super) fn cost(&self, run: &RunContext<'_>, hints: &RowHints) -> RunResult<u64> {
        let path = self.choose_scan(run, hints)?;
        Ok(match path.top_k {
            Some((top_k, _)) => path.rows.min(top_k.rows as u64),
            None if path.access.is_bounded() => path.rows,
            None => path.rows.saturating_mul(ASSUMED_MATCHES_PER_ROW),
        })
    }

    pub(super) async fn run(&self, run: &mut RunContext<'_>, hints: &RowHints, schema: &SchemaRef) -> RunResult<Rows> {
        let ScanChoice { fragments, access, top_k, rows } = self.choose_scan(run, hints)?;
        // Fall back early if a full scan would exceed the row budget. For other scans, the row count is not known
        // before reading.
        if !access.is_bounded() && rows > run.rows_left as u64 {
            return Err(RunError::Fallback);
        }
        run.consume_budget(fragments.len() * access.ranges.len(), 0)?;
        run.fragments += fragments.len();
        let mut batches = vec![];
        for at in fragments {
            let fragment = FragmentRef { table: self.table.clone(), position: at };
            if access.unique && access.index.is_none() {
                batches.push(self.get_by_keys(run, &fragment, &access.ranges, schema).await?);
                continue;
            }
            for range in &access.ranges {
                let (limit, reverse) =
                    top_k.map_or((run.rows_left + 1, false), |(top_k, reverse_scan)| (top_k.rows, reverse_scan));
                let (columns, index, range) = (self.columns.clone(), access.index, range.clone());
                let request =
                    ScanRequest { columns, index, range, reverse, limit: Some(limit), batch_size: limit.max(1) };
                let (_, mut fetched) = run.txn.scan(&fragment, request).map_err(RunError::Failed)?;
                while let Some(batch) = fetched.try_next().await.map_err(RunError::Failed)? {
                    run.consume_budget(batch.num_rows(), batch.get_array_memory_size())?;
                    batches.push(batch);
                }
            }
        }
        let batch = concat_batches(schema, &batches)?;
        let Some((top_k, _)) = top_k.filter(|(top_k, _)| batch.num_rows() >= top_k.rows) else {
            return Ok(Rows { batch, is_truncated: false });
        };
        if batch.num_rows() == top_k.rows || top_k.order.is_empty() {
            return Ok(Rows { batch: batch.slice(0, top_k.rows), is_truncated: true });
        }
        // Merge the ranges and keep only the top k rows. An unread row of one range may sort before a row read from
        // another range, but not before the overall top k.
        let column =
            |&(at, options): &(usize, _)| SortColumn { values: batch.column(at).clone(), options: Some(options) };
        let positions = lexsort_to_indices(&top_k.order.iter().map(column).collect::<Vec<_>>(), Some(top_k.rows))?;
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
        let mut fetched: Vec<Vec<Value>> = Vec::with_capacity(keys.len());
        for key in keys {
            let Bound::Included(key) = &key.lower else { return Err(RunError::Fallback) };
            if let Some(row) = run.txn.get(fragment, key).await.map_err(RunError::Failed)? {
                run.consume_budget(1, row.iter().map(Value::size).sum())?;
                fetched.push(self.columns.iter().map(|position| row[*position].clone()).collect());
            }
        }
        let types: Vec<SqlType> =
            self.columns.iter().map(|position| self.table.columns[*position].ty.clone()).collect();
        rows::to_batch(schema, &types, &fetched).map_err(|_| RunError::Fallback)
    }
}
