//! Table scans: chooses the fragments and the index for a request, and reads them.
//!
//! Invariant: the parts of a scan are disjoint, and cover every row that satisfies the request's restrictions.

use super::Usage;
use super::stored_table::StoredTable;
use crate::datums;
use crate::read::{AccessPath, narrow_domain};
use crate::row_id;
use crate::rows;
use atoll_macros::dyn_async;
use atoll_model::{ColumnId, Domain, IndexId, Result, Row, SqlType, Table, Value};
use atoll_ports::cluster::{Cluster, FragmentRef, Transaction};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{self, KeyRange};
use atoll_sql::algebra::Order;
use atoll_sql::eval::{Restriction, ScanRequest, StoredRow, TableRows, TableSize};
use datafusion::arrow::array::RecordBatch;
use futures::TryStreamExt;
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

const MIN_BATCH_ROWS: usize = 16;
const MAX_BATCH_ROWS: usize = 1024;
/// Maximum number of parts that are merged to produce an order. The rows of more parts are sorted instead.
const MAX_MERGED_PARTS: usize = 64;
/// The cost of one lookup, in rows that are read sequentially.
const ROWS_PER_LOOKUP: u64 = 16;
/// The bounds on the number of key ranges in one scan.
const MIN_RANGE_LIMIT: u64 = 512;
const MAX_RANGE_LIMIT: u64 = 1 << 20;

type Domains = Vec<(ColumnId, Domain)>;

pub(super) fn size(cluster: &dyn Cluster, table: &Table) -> TableSize {
    let fragments = table.fragments.iter().map(|fragment| cluster.sites().statistics(table, fragment.id));
    fragments
        .fold(TableSize::default(), |sum, next| TableSize { rows: sum.rows + next.rows, bytes: sum.bytes + next.bytes })
}

/// Returns the values that the restrictions allow in each column.
pub(super) fn domains(table: &StoredTable, restrictions: &[(usize, Restriction)]) -> Domains {
    let mut domains = Domains::new();
    for (index, restriction) in restrictions {
        let column = table.column(*index);
        let stored = |value| datums::equal_stored(value, &column.ty);
        let bound = |value, inclusive: bool| {
            stored(value).map_or(Bound::Unbounded, if inclusive { Bound::Included } else { Bound::Excluded })
        };
        let domain = match restriction {
            _ if !datums::is_searchable(&column.ty) => continue,
            Restriction::OneOf(values) => {
                let mut values: Vec<Value> = values.iter().filter_map(stored).collect();
                values.sort_by(|a, b| a.compare(b).unwrap_or(Ordering::Equal));
                values.dedup_by(|a, b| a.matches(b));
                Domain::Values(values)
            }
            _ if !has_stored_order(&column.ty) => continue,
            Restriction::Above(value, inclusive) => Domain::Range(bound(value, *inclusive), Bound::Unbounded),
            Restriction::Below(value, inclusive) => Domain::Range(Bound::Unbounded, bound(value, *inclusive)),
        };
        narrow_domain(&mut domains, column.id, domain);
    }
    domains
}

/// Returns true if every site orders the values of a type as SQL does.
fn has_stored_order(ty: &SqlType) -> bool {
    datums::is_searchable(ty) && !matches!(ty, SqlType::Char(_) | SqlType::Bytea | SqlType::Time(_))
}

/// A running scan of a table.
pub(super) struct TableScan {
    reader: Reader,
    parts: VecDeque<Part>,
    /// The offsets of the sort columns in the rows that are read. Empty unless the parts are merged.
    order: Vec<usize>,
    /// True if all rows are read by the first call.
    is_eager: bool,
    /// The number of fragments that the scan reads.
    pub(super) fragments: usize,
}

/// What the parts of a scan have in common.
struct Reader {
    txn: Arc<dyn Transaction>,
    table: Arc<Table>,
    /// The positions that are read: the requested columns, then the key if rows need an ID, then the sort columns.
    positions: Vec<usize>,
    /// The same positions in ascending order and without duplicates, as a site returns them.
    scanned: Vec<usize>,
    requested: usize,
    identifies_rows: bool,
    index: Option<IndexId>,
    /// True if each range is a complete primary key, which is cheaper to look up than to scan.
    gets_rows: bool,
    reverse: bool,
    batch_size: usize,
}

/// One key range of one fragment.
struct Part {
    fragment: usize,
    state: PartState,
    rows: VecDeque<Row>,
}

enum PartState {
    Unopened(KeyRange),
    Open(BatchStream),
    Finished,
}

impl TableScan {
    pub(super) fn start(
        txn: &Arc<dyn Transaction>,
        cluster: &dyn Cluster,
        stored: &StoredTable,
        request: &ScanRequest<'_>,
        is_eager: bool,
    ) -> TableScan {
        let (table, visible, domains) = (&stored.table, &stored.visible, domains(stored, &request.restrictions));
        let has_long_list = domains.iter().any(|(_, domain)| matches!(domain, Domain::Values(list) if list.len() > 1));
        let lookups = if has_long_list { size(cluster, table).rows / ROWS_PER_LOOKUP } else { 0 };
        let max_ranges = lookups.clamp(MIN_RANGE_LIMIT, MAX_RANGE_LIMIT) as usize;
        // An index is used however small the table seems, because the statistics of external sites can be outdated.
        let mut access = AccessPath::choose_within(table, &domains, u64::MAX, max_ranges);
        let order: Vec<(usize, Order)> = request.order.iter().map(|(index, order)| (visible[*index], *order)).collect();
        let direction = ordered_access(table, &domains, &order, request.expected_rows.is_some(), &mut access);
        let fragments = stored.reduce(&domains);
        let parts = parts(table, &access, &fragments);
        let direction = direction.filter(|_| parts.len() <= MAX_MERGED_PARTS);
        let mut touched: Vec<usize> = parts.iter().map(|part| part.fragment).collect();
        touched.dedup();
        for position in &touched {
            txn.site_for_read(&FragmentRef { table: table.clone(), position: *position });
        }

        let mut positions: Vec<usize> = request.columns.iter().map(|index| visible[*index]).collect();
        positions.extend(stored.key.iter().filter(|_| request.identifies_rows));
        let first_sort_column = positions.len();
        positions.extend(order.iter().map(|(position, _)| *position).filter(|_| direction.is_some()));
        let order = (first_sort_column..positions.len()).collect();
        let mut scanned = positions.clone();
        scanned.sort_unstable();
        scanned.dedup();
        let reader = Reader {
            txn: txn.clone(),
            table: table.clone(),
            scanned,
            positions,
            requested: request.columns.len(),
            identifies_rows: request.identifies_rows,
            index: access.index,
            // A lock reports a concurrent change only for a row that was scanned.
            gets_rows: access.unique && access.index.is_none() && !request.identifies_rows,
            reverse: direction == Some(true),
            batch_size: request.expected_rows.map_or(MAX_BATCH_ROWS, |rows| rows.clamp(MIN_BATCH_ROWS, MAX_BATCH_ROWS)),
        };
        TableScan { reader, parts, order, is_eager, fragments: touched.len() }
    }

    /// Returns the next rows, each with the position of its fragment.
    async fn read(&mut self) -> Result<Vec<(usize, Row)>> {
        if !self.order.is_empty() {
            return self.merge().await;
        }
        while let Some(part) = self.parts.front_mut() {
            if self.reader.fill(part).await? {
                return Ok(part.rows.drain(..).map(|row| (part.fragment, row)).collect());
            }
            self.parts.pop_front();
        }
        Ok(Vec::new())
    }

    /// Merges the parts until one of them has no more rows at hand.
    async fn merge(&mut self) -> Result<Vec<(usize, Row)>> {
        for part in &mut self.parts {
            self.reader.fill(part).await?;
        }
        self.parts.retain(|part| !part.rows.is_empty());
        let compare = |a: &&mut Part, b: &&mut Part| {
            let orderings = self.order.iter().map(|at| compare(&a.rows[0][*at], &b.rows[0][*at]));
            let ordering = orderings.fold(Ordering::Equal, Ordering::then);
            if self.reader.reverse { ordering.reverse() } else { ordering }
        };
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
    fn is_ordered(&self) -> bool {
        !self.order.is_empty()
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        let (mut rows, mut usage) = (Vec::new(), Usage::default());
        loop {
            let batch = self.read().await?;
            let is_last = batch.is_empty() || !self.is_eager;
            rows.reserve(batch.len());
            for (fragment, row) in batch {
                usage.add(&row)?;
                rows.push(self.reader.convert(fragment, row)?);
            }
            if is_last {
                return Ok(rows);
            }
        }
    }
}

impl Reader {
    /// Reads more rows of a part unless it still has some. Returns false if it has none left.
    async fn fill(&self, part: &mut Part) -> Result<bool> {
        while part.rows.is_empty() {
            let fragment = FragmentRef { table: self.table.clone(), position: part.fragment };
            match std::mem::replace(&mut part.state, PartState::Finished) {
                PartState::Unopened(KeyRange { lower: Bound::Included(key), .. }) if self.gets_rows => {
                    let row = self.txn.get(&fragment, &key).await?;
                    part.rows.extend(row.map(|row| self.positions.iter().map(|at| row[*at].clone()).collect()));
                }
                PartState::Unopened(range) => {
                    let (columns, &Reader { index, reverse, batch_size, .. }) = (self.scanned.clone(), self);
                    let request = site::ScanRequest { columns, index, range, reverse, limit: None, batch_size };
                    part.state = PartState::Open(self.txn.scan(&fragment, request)?.1);
                }
                PartState::Open(mut batches) => {
                    let Some(batch) = batches.try_next().await? else { return Ok(false) };
                    part.rows = self.rows_of(&batch)?.into();
                    part.state = PartState::Open(batches);
                }
                PartState::Finished => return Ok(false),
            }
        }
        Ok(true)
    }

    fn rows_of(&self, batch: &RecordBatch) -> Result<Vec<Row>> {
        let mut rows: Vec<Row> = (0..batch.num_rows()).map(|_| Vec::with_capacity(self.positions.len())).collect();
        for position in &self.positions {
            let ty = &self.table.columns[*position].ty;
            let array = rows::cast_to_sql_type(batch.column(self.scanned.partition_point(|at| at < position)), ty)?;
            for (index, row) in rows.iter_mut().enumerate() {
                row.push(rows::read(&array, index, ty)?);
            }
        }
        Ok(rows)
    }

    fn convert(&self, fragment: usize, row: Row) -> Result<StoredRow> {
        let key = || &row[self.requested..self.requested + self.table.key.len()];
        let id = self.identifies_rows.then(|| row_id::encode(fragment, key())).transpose()?;
        let mut values = Vec::with_capacity(self.requested);
        for (value, position) in row.into_iter().zip(&self.positions[..self.requested]) {
            values.push(datums::from_stored(value, &self.table.columns[*position].ty)?);
        }
        Ok(StoredRow { id, values })
    }
}

/// Compares values in index order, in which NULL comes last.
fn compare(a: &Value, b: &Value) -> Ordering {
    a.compare(b).unwrap_or_else(|| a.is_null().cmp(&b.is_null()))
}

fn index_columns<'t>(table: &'t Table, access: &AccessPath) -> &'t [ColumnId] {
    access.index.and_then(|id| table.index(id)).map_or(&table.key, |index| &index.columns)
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
        let part =
            |at: &usize| Part { fragment: *at, state: PartState::Unopened(range.clone()), rows: VecDeque::new() };
        parts.extend(candidates.map(part));
    }
    parts.sort_by_key(|part| part.fragment);
    parts.into()
}

/// Returns whether the ranges must be read backwards to be in the given order, or `None` if they cannot be. If only the
/// first rows are needed, a scan of all rows is replaced by one of an index that has the order.
fn ordered_access(
    table: &Table,
    domains: &Domains,
    order: &[(usize, Order)],
    needs_few_rows: bool,
    access: &mut AccessPath,
) -> Option<bool> {
    let reverse = order.first().filter(|_| !access.unique)?.1.descending;
    let has_order = |columns: &[ColumnId]| {
        order.iter().enumerate().all(|(nth, (position, order))| {
            let column = &table.columns[*position];
            columns.get(nth) == Some(&column.id)
                && has_stored_order(&column.ty)
                && order.descending == reverse
                && (column.not_null || order.nulls_first == reverse)
        })
    };
    let columns = index_columns(table, access);
    if has_order(columns) || has_order(&columns[access.equality_columns..]) {
        return Some(reverse);
    }
    let index =
        table.indexes.iter().find(|index| needs_few_rows && !access.is_bounded() && has_order(&index.columns))?;
    let all_rows = AccessPath { index: Some(index.id), ..AccessPath::full_scan() };
    *access = AccessPath::for_key(&index.columns, all_rows.index, domains).unwrap_or(all_rows);
    Some(reverse)
}
