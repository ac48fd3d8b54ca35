//! Checks that no two fragments have the same values in a new unique index, by merging the scans of their B-trees.
//!
//! Invariant: each fragment is already unique on its own, and is stored in the embedded engine, which returns its
//! values in the order of [`compare_keys`]. Test: `rejects_unique_index_with_duplicates_across_fragments`.

use crate::rows::{Chunks, Describe as _, compare_keys, from_batch};
use atoll_model::{Error, ErrorKind, Index, Result, Row, SqlType, Table, Value, probes};
use atoll_ports::progress::Progress;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{KeyRange, ScanRequest};
use futures::{StreamExt as _, TryStreamExt as _};
use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// The number of rows in the batches of all scans together, and the bounds for each.
const BUFFERED_ROWS: usize = 1 << 15;
const MIN_BATCH_ROWS: usize = 16;
const MAX_BATCH_ROWS: usize = 4096;

/// Returns the request for the scan of one fragment.
pub(in crate::transaction) fn request(table: &Table, index: &Index) -> ScanRequest {
    let batch_rows = (BUFFERED_ROWS / table.fragments.len().max(1)).clamp(MIN_BATCH_ROWS, MAX_BATCH_ROWS);
    ScanRequest {
        columns: index.columns.iter().filter_map(|id| table.position(*id)).collect(),
        index: Some(index.id),
        range: KeyRange::ALL,
        reverse: false,
        limit: None,
        batch_size: probes::threshold("index build: rows of a batch in the check of all fragments", 1, batch_rows),
    }
}

/// Merges the results of a [`request`] to each fragment, and counts their rows in [`Progress::current`].
pub(in crate::transaction) async fn check(table: &Table, index: &Index, scans: Vec<BatchStream>) -> Result<()> {
    let columns = request(table, index).columns;
    let types: Vec<SqlType> = columns.iter().map(|position| table.columns[*position].ty.clone()).collect();
    let mut cursors = Vec::with_capacity(scans.len());
    let mut heads = BinaryHeap::with_capacity(scans.len());
    for (source, batches) in scans.into_iter().enumerate() {
        let types = types.clone();
        let progress = Progress::current();
        let batches = batches.inspect_ok(move |batch| progress.add_rows(batch.num_rows() as u64));
        let chunks = batches.map(move |batch| from_batch(&batch?, &types.iter().collect::<Vec<_>>())).boxed();
        let mut cursor = Cursor { chunks, rows: Vec::new().into_iter() };
        heads.extend(cursor.next_values().await?.map(|values| Head { values, source }));
        cursors.push(cursor);
    }
    while let Some(Head { values, source }) = heads.pop() {
        if heads.peek().is_some_and(|next| compare_keys(&next.values, &values).is_eq()) {
            return Err(duplicate_error(table, index, &values));
        }
        if let Some(next) = cursors[source].next_values().await? {
            if compare_keys(&values, &next).is_ge() {
                return Err(Error::internal(format!("the scan of index \"{}\" is not in order", index.name)));
            }
            heads.push(Head { values: next, source });
        }
    }
    Ok(())
}

pub(super) fn duplicate_error(table: &Table, index: &Index, values: &[Value]) -> Error {
    Error::new(ErrorKind::UniqueViolation, format!("could not create unique index \"{}\"", index.name))
        .detail(format!("Key {} is duplicated.", table.describe(&index.columns, values)))
        .constraint(&index.name)
        .table(&table.name)
}

struct Cursor {
    chunks: Chunks,
    rows: std::vec::IntoIter<Row>,
}

impl Cursor {
    /// Returns the next values without a NULL, which equals no value.
    async fn next_values(&mut self) -> Result<Option<Row>> {
        loop {
            if let Some(values) = self.rows.find(|values| !values.iter().any(Value::is_null)) {
                return Ok(Some(values));
            }
            let Some(chunk) = self.chunks.try_next().await? else { return Ok(None) };
            self.rows = chunk.into_iter();
            tokio::task::yield_now().await;
        }
    }
}

/// The least remaining values of a fragment. The least values are the greatest head.
struct Head {
    values: Row,
    source: usize,
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        compare_keys(&other.values, &self.values)
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head {}
