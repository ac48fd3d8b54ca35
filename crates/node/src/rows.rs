//! Helpers for reading, comparing and describing rows.

use arrow_array::RecordBatch;
use atoll_model::{Error, IndexId, Result, Row, SqlType, Table, Value, text};
use atoll_ports::digest::whole_rows;
use atoll_ports::rows::value_at;
use atoll_ports::site::{Branch, KeyRange, Replica, RowChange, ScanRequest};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use std::cmp::Ordering;
use std::fmt::Write as _;
use std::ops::Bound;

/// The rows of a batch, whose columns are of these types.
pub(crate) fn of_batch(batch: &RecordBatch, types: &[&SqlType]) -> Result<Vec<Row>> {
    for (column, ty) in batch.columns().iter().zip(types) {
        if *column.data_type() != ty.arrow() {
            return Err(Error::internal(format!("a site gave {} for {ty}", column.data_type())));
        }
    }
    (0..batch.num_rows())
        .map(|at| batch.columns().iter().zip(types).map(|(column, ty)| value_at(column, at, ty)).collect())
        .collect()
}

/// The order of keys, or of other values of an index: there are no NULLs, and values of a column are of one type.
pub(crate) fn compare_keys(a: &[Value], b: &[Value]) -> Ordering {
    let differs = |(a, b): (&Value, &Value)| a.compare(b).filter(|order| order.is_ne());
    a.iter().zip(b).find_map(differs).unwrap_or(Ordering::Equal)
}

/// A key: values of [`Table::key`].
pub(crate) type Key = Vec<Value>;

/// Rows of a copy in the key's order, from some place on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Run {
    pub(crate) rows: Vec<Row>,
    /// Nothing follows.
    pub(crate) whole: bool,
}

/// Whether two rows, or keys, are the same.
pub(crate) fn same(a: &[Value], b: &[Value]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.matches(b))
}

/// What makes a row what it should be.
pub(crate) fn change(there: Option<Row>, wanted: Option<Row>) -> Option<RowChange> {
    match (there, wanted) {
        (None, None) => None,
        (None, Some(new)) => Some(RowChange::Insert(new)),
        (Some(old), None) => Some(RowChange::Delete(old)),
        (Some(old), Some(new)) => (!same(&old, &new)).then_some(RowChange::Update { old, new }),
    }
}

/// What becomes of a key.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Image {
    pub(crate) key: Key,
    /// The row that has it in the end.
    pub(crate) row: Option<Row>,
}

/// What changes, applied in order, make of the keys that they touch.
pub(crate) fn images(table: &Table, changes: Vec<RowChange>) -> Vec<Image> {
    // All old rows go before new ones come, so a key that was given up may be taken in the same call.
    let (mut gone, mut come) = (vec![], vec![]);
    for change in changes {
        match change {
            RowChange::Insert(new) => come.push(new),
            RowChange::Delete(old) => gone.push(table.key_of(&old)),
            RowChange::Update { old, new } => {
                gone.push(table.key_of(&old));
                come.push(new);
            }
        }
    }
    let mut images: Vec<Image> =
        come.into_iter().map(|row| Image { key: table.key_of(&row), row: Some(row) }).collect();
    images.extend(gone.into_iter().map(|key| Image { key, row: None }));
    // Stable: of one key, the row that came is first.
    images.sort_by(|a, b| compare_keys(&a.key, &b.key));
    images.dedup_by(|later, first| same(&later.key, &first.key));
    images
}

/// Bytes of rows of a run, after which it is cut.
const MOST_BYTES: usize = 8 << 20;

/// Rows of a batch.
const BATCH: usize = 64;

/// Rows of a copy behind a key, as many as the pace allows.
pub(crate) async fn run_of(branch: &dyn Branch, at: &Replica, after: Option<Key>, most: usize) -> Result<Run> {
    let table = &at.table;
    let range = KeyRange { lower: after.map_or(Bound::Unbounded, Bound::Excluded), upper: Bound::Unbounded };
    let request = ScanRequest { limit: Some(most), batch_size: BATCH, ..whole_rows(at, &range) };
    let types: Vec<&SqlType> = table.columns.iter().map(|c| &c.ty).collect();
    let mut batches = branch.scan(at, request)?;
    let (mut run, mut bytes) = (Run { rows: Vec::new(), whole: true }, 0);
    while let Some(batch) = batches.try_next().await? {
        let rows = of_batch(&batch, &types)?;
        bytes += rows.iter().flatten().map(Value::size).sum::<usize>();
        run.rows.extend(rows);
        if bytes > MOST_BYTES {
            run.whole = false;
            return Ok(run);
        }
    }
    run.whole = run.rows.len() < most;
    Ok(run)
}

const SCAN_BATCH_ROWS: usize = 8192;

/// Rows in chunks.
pub(crate) type Chunks = BoxStream<'static, Result<Vec<Vec<Value>>>>;

/// Columns of all rows of a copy, in an index's order or the key's.
pub(crate) fn columns_of(
    branch: &dyn Branch,
    copy: &Replica,
    index: Option<IndexId>,
    positions: &[usize],
) -> Result<Chunks> {
    let types: Vec<SqlType> = positions.iter().map(|p| copy.table.columns[*p].ty.clone()).collect();
    let request = ScanRequest {
        columns: positions.to_vec(),
        index,
        range: KeyRange::ALL,
        reverse: false,
        limit: None,
        batch_size: SCAN_BATCH_ROWS,
    };
    let batches = branch.scan(copy, request)?;
    let rows = batches.map(move |batch| of_batch(&batch?, &types.iter().collect::<Vec<_>>()));
    Ok(rows.boxed())
}

/// The columns of a row as `(a, b) = (1, x)`.
pub(crate) trait Describe {
    /// For DETAIL lines.
    fn describe(&self, columns: &[atoll_model::ColumnId], values: &[Value]) -> String;
}

impl Describe for Table {
    fn describe(&self, columns: &[atoll_model::ColumnId], values: &[Value]) -> String {
        let (mut names, mut shown) = (String::new(), String::new());
        for (id, value) in columns.iter().zip(values) {
            let Some(column) = self.columns.iter().find(|c| c.id == *id) else { continue };
            let separator = if names.is_empty() { "" } else { ", " };
            // Writing to a String cannot fail.
            let _ = write!(names, "{separator}{}", column.name);
            let value = if value.is_null() { "null".to_string() } else { text::to_text(&column.ty, value) };
            let _ = write!(shown, "{separator}{value}");
        }
        format!("({names})=({shown})")
    }
}
