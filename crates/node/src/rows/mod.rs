//! Helpers for reading, comparing and describing rows.

pub(crate) mod misplaced;
pub(crate) mod references;

use arrow_array::RecordBatch;
use atoll_model::{Error, ErrorKind, IndexId, Result, Row, SqlType, Table, Value, probes, text};
use atoll_ports::digest::{Digest, whole_rows};
use atoll_ports::rows::value_at;
use atoll_ports::site::{Branch, Drift, KeyRange, Replica, RowChange, ScanRequest};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use std::cmp::Ordering;
use std::fmt::Write as _;
use std::ops::Bound;

/// Returns the digest of a whole replica.
///
/// # Errors
/// `DatatypeMismatch` if the replica does not match its definition, or an index does not match its rows.
pub(crate) async fn checked_digest(branch: &dyn Branch, replica: &Replica) -> Result<Digest> {
    let savepoint = branch.savepoint();
    if let Some(Drift { object, detail, .. }) = branch.drift(replica).await?.first() {
        return Err(Error::new(ErrorKind::DatatypeMismatch, format!("{object}: {detail}")));
    }
    branch.digest(replica, &KeyRange::ALL).await.inspect_err(|_| branch.rollback_to(savepoint))
}

/// Converts a batch whose columns have the given types to rows.
pub(crate) fn from_batch(batch: &RecordBatch, types: &[&SqlType]) -> Result<Vec<Row>> {
    for (column, ty) in batch.columns().iter().zip(types) {
        if *column.data_type() != ty.arrow() {
            return Err(Error::internal(format!("a site returned {} for a column of type {ty}", column.data_type())));
        }
    }
    (0..batch.num_rows())
        .map(|row_index| {
            batch.columns().iter().zip(types).map(|(column, ty)| value_at(column, row_index, ty)).collect()
        })
        .collect()
}

/// Compares two keys or index values. They must not contain NULLs, and corresponding values must have the same type.
pub(crate) fn compare_keys(a: &[Value], b: &[Value]) -> Ordering {
    let differs = |(a, b): (&Value, &Value)| a.compare(b).filter(|order| order.is_ne());
    a.iter().zip(b).find_map(differs).unwrap_or(Ordering::Equal)
}

/// The values of the columns in [`Table::key`].
pub(crate) type Key = Vec<Value>;

/// Consecutive rows of a replica, in key order.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowRun {
    pub(crate) rows: Vec<Row>,
    /// True if the run reaches the end of the replica.
    pub(crate) reaches_end: bool,
}

impl RowRun {
    /// Returns the approximate size of the rows.
    pub(crate) fn bytes(&self) -> usize {
        self.rows.iter().flatten().map(Value::size).sum()
    }
}

/// Returns true if two keys are equal.
pub(crate) fn same_values(a: &[Value], b: &[Value]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.matches(b))
}

/// Returns true if two rows are equal and print alike. Exact values such as `1.0` and `1.00` are only equal.
pub(crate) fn identical_rows(a: &[Value], b: &[Value]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.is_same_as(b))
}

/// Returns the change that turns the row `current` into `desired`, if they differ.
pub(crate) fn row_change(current: Option<Row>, desired: Option<Row>) -> Option<RowChange> {
    match (current, desired) {
        (None, None) => None,
        (None, Some(new)) => Some(RowChange::Insert(new)),
        (Some(old), None) => Some(RowChange::Delete(old)),
        (Some(old), Some(new)) => (!identical_rows(&old, &new)).then_some(RowChange::Update { old, new }),
    }
}

/// The final state of a key after a set of changes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct AfterImage {
    pub(crate) key: Key,
    /// The row with this key, or `None` if it was deleted.
    pub(crate) row: Option<Row>,
}

/// Returns the final state of each key that `changes` affects.
pub(crate) fn after_images(table: &Table, changes: Vec<RowChange>) -> Vec<AfterImage> {
    // Old rows are removed before new ones are added, so one call can free a key and reuse it.
    let mut removed = vec![];
    let mut added = vec![];
    for change in changes {
        match change {
            RowChange::Insert(new) => added.push(new),
            RowChange::Delete(old) => removed.push(table.key_of(&old)),
            RowChange::Update { old, new } => {
                removed.push(table.key_of(&old));
                added.push(new);
            }
        }
    }
    let mut images: Vec<AfterImage> =
        added.into_iter().map(|row| AfterImage { key: table.key_of(&row), row: Some(row) }).collect();
    images.extend(removed.into_iter().map(|key| AfterImage { key, row: None }));
    // The sort is stable, so an added row precedes a deletion of the same key.
    images.sort_by(|a, b| compare_keys(&a.key, &b.key));
    images.dedup_by(|later, first| same_values(&later.key, &first.key));
    images
}

/// Size in bytes after which a run is truncated.
const MAX_RUN_BYTES: usize = 8 << 20;

/// Number of rows per scan batch.
const RUN_BATCH_ROWS: usize = 64;

/// Reads up to `limit` rows of a replica in key order, starting after the key `after`.
pub(crate) async fn read_run(
    branch: &dyn Branch,
    replica: &Replica,
    after: Option<Key>,
    limit: usize,
) -> Result<RowRun> {
    let range = KeyRange { lower: after.map_or(Bound::Unbounded, Bound::Excluded), upper: Bound::Unbounded };
    read_run_in(branch, replica, &range, limit).await
}

/// Reads the next rows of a pass that runs beside writers. Also returns the part of the range that remains.
///
/// That part ends at the greatest current key, because the pass might never catch up with the writers that append rows.
pub(crate) async fn read_chunk(
    branch: &dyn Branch,
    replica: &Replica,
    mut range: KeyRange,
    limit: usize,
) -> Result<(Vec<Row>, Option<KeyRange>)> {
    let run = read_run_in(branch, replica, &range, limit).await?;
    let Some(last) = run.rows.last().filter(|_| !run.reaches_end) else { return Ok((run.rows, None)) };
    range.lower = Bound::Excluded(replica.table.key_of(last));
    if matches!(range.upper, Bound::Unbounded) {
        range.upper = last_key(branch, replica).await?.map_or(Bound::Unbounded, Bound::Included);
    }
    Ok((run.rows, Some(range)))
}

/// Returns the greatest key of a replica.
pub(crate) async fn last_key(branch: &dyn Branch, replica: &Replica) -> Result<Option<Key>> {
    let request = ScanRequest { reverse: true, limit: Some(1), ..whole_rows(replica, &KeyRange::ALL) };
    let batches: Vec<RecordBatch> = branch.scan(replica, request)?.try_collect().await?;
    let Some(batch) = batches.iter().find(|batch| batch.num_rows() > 0) else { return Ok(None) };
    let types: Vec<&SqlType> = replica.table.columns.iter().map(|c| &c.ty).collect();
    Ok(from_batch(batch, &types)?.first().map(|row| replica.table.key_of(row)))
}

/// Reads the first `limit` rows of a key range.
pub(crate) async fn read_run_in(
    branch: &dyn Branch,
    replica: &Replica,
    range: &KeyRange,
    limit: usize,
) -> Result<RowRun> {
    let table = &replica.table;
    let batch_size = probes::threshold("backfill: rows of a scan batch", 1, RUN_BATCH_ROWS);
    let max_bytes = probes::threshold("backfill: bytes of a run", 1, MAX_RUN_BYTES);
    let request = ScanRequest { limit: Some(limit), batch_size, ..whole_rows(replica, range) };
    let types: Vec<&SqlType> = table.columns.iter().map(|c| &c.ty).collect();
    let mut batches = branch.scan(replica, request)?;
    let mut run = RowRun { rows: Vec::new(), reaches_end: true };
    let mut bytes = 0;
    while let Some(batch) = batches.try_next().await? {
        let rows = from_batch(&batch, &types)?;
        bytes += rows.iter().flatten().map(Value::size).sum::<usize>();
        run.rows.extend(rows);
        if bytes > max_bytes {
            run.reaches_end = false;
            return Ok(run);
        }
    }
    run.reaches_end = run.rows.len() < limit;
    Ok(run)
}

const SCAN_BATCH_ROWS: usize = 8192;

/// A stream of row chunks.
pub(crate) type Chunks = BoxStream<'static, Result<Vec<Vec<Value>>>>;

/// Scans the given columns of all rows of a replica, in the order of an index or of the primary key.
pub(crate) fn scan_columns(
    branch: &dyn Branch,
    replica: &Replica,
    index: Option<IndexId>,
    positions: &[usize],
) -> Result<Chunks> {
    scan_range(branch, replica, index, KeyRange::ALL, positions)
}

/// Like [`scan_columns`], for a range of the index or of the primary key.
pub(crate) fn scan_range(
    branch: &dyn Branch,
    replica: &Replica,
    index: Option<IndexId>,
    range: KeyRange,
    positions: &[usize],
) -> Result<Chunks> {
    let types: Vec<SqlType> = positions.iter().map(|p| replica.table.columns[*p].ty.clone()).collect();
    let request = ScanRequest {
        columns: positions.to_vec(),
        index,
        range,
        reverse: false,
        limit: None,
        batch_size: SCAN_BATCH_ROWS,
    };
    let batches = branch.scan(replica, request)?;
    let rows = batches.map(move |batch| from_batch(&batch?, &types.iter().collect::<Vec<_>>()));
    Ok(rows.boxed())
}

/// Formats column values as `(a, b)=(1, x)`.
pub(crate) trait Describe {
    /// Formats `values` for a DETAIL line.
    fn describe(&self, columns: &[atoll_model::ColumnId], values: &[Value]) -> String;
}

impl Describe for Table {
    fn describe(&self, columns: &[atoll_model::ColumnId], values: &[Value]) -> String {
        let mut names = String::new();
        let mut formatted_values = String::new();
        for (id, value) in columns.iter().zip(values) {
            let Some(column) = self.columns.iter().find(|c| c.id == *id) else { continue };
            let separator = if names.is_empty() { "" } else { ", " };
            // Writing to a String cannot fail.
            let _ = write!(names, "{separator}{}", column.name);
            let value = if value.is_null() { "null".to_string() } else { text::to_text(&column.ty, value) };
            let _ = write!(formatted_values, "{separator}{value}");
        }
        format!("({names})=({formatted_values})")
    }
}
