//! Direct access to the tables that hold a topic's events and its consumers' progress.
//!
//! Invariant: a concurrent change to a consumer is a serialization failure, so the worker retries.

use crate::rows;
use atoll_model::{Error, ErrorKind, RelationId, Result, Row, SqlType, Table};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::site::{KeyRange, ScanRequest};
use futures::TryStreamExt as _;
use std::sync::Arc;

/// Number of rows per scan batch.
const SCAN_BATCH_SIZE: usize = 1024;

/// Returns the table of a topic or of one of its consumers.
///
/// # Errors
/// `SerializationFailure` if the table was dropped.
pub fn events_table(txn: &Arc<dyn Transaction>, id: RelationId) -> Result<Arc<Table>> {
    let table = txn.catalog().tables().get(&id).cloned();
    table.ok_or_else(|| Error::new(ErrorKind::SerializationFailure, "consumer was dropped concurrently"))
}

/// Reads all columns of the rows in a key range of a fragment.
///
/// # Errors
/// Any error from the fragment's site.
pub async fn scan_rows(
    txn: &Arc<dyn Transaction>,
    table: &Arc<Table>,
    fragment_index: usize,
    range: KeyRange,
    limit: Option<usize>,
) -> Result<Vec<Row>> {
    let columns = (0..table.columns.len()).collect();
    let request = ScanRequest { columns, index: None, range, reverse: false, limit, batch_size: SCAN_BATCH_SIZE };
    let types: Vec<SqlType> = table.columns.iter().map(|column| column.ty.clone()).collect();
    let (_, mut batches) = txn.scan(&FragmentRef { table: table.clone(), position: fragment_index }, request)?;
    let mut scanned_rows = vec![];
    while let Some(batch) = batches.try_next().await? {
        scanned_rows.append(&mut rows::from_batch(&batch, &types)?);
    }
    Ok(scanned_rows)
}

/// Returns the error for events that another transaction has already dequeued.
pub fn concurrent_worker_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "events are being processed concurrently by another worker")
}
