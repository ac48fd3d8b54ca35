//! Locks and scans the standby's tables, and converts rows between definitions.

use super::net::column_ids;
use crate::blocking;
use crate::restore::spool::Spool;
use atoll_model::{ErrorKind, RelationId, Result, Row, SqlType, Table, Value};
use atoll_ports::change_log::LoggedRows;
use atoll_ports::cluster::{FragmentRef, TableLock, Transaction};
use atoll_ports::rows::value_at;
use atoll_ports::site::{KeyRange, RowChange, ScanRequest};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use std::sync::Arc;

const SCAN_BATCH_ROWS: usize = 256;

/// Maximum size of the values that wait to be written to a spool's file.
pub(super) const SPOOL_BUFFER_BYTES: usize = 1 << 20;

/// Locks a table for writing in a new statement. Returns its definition, or `None` if it does not exist.
pub(super) async fn lock_table(txn: &dyn Transaction, id: RelationId) -> Result<Option<Arc<Table>>> {
    let mut is_locked = false;
    loop {
        txn.begin_statement().await?;
        let Some(table) = txn.catalog().tables().get(&id).cloned() else { return Ok(None) };
        match txn.lock_table(&table, TableLock::Write).await {
            // A fragment has moved. The lock is now held, so the definition is stable.
            Err(error) if error.kind() == ErrorKind::SerializationFailure && !is_locked => is_locked = true,
            locked => return locked.map(|()| Some(table)),
        }
    }
}

/// Scans the fragment at a position.
pub(super) fn scan(
    txn: &dyn Transaction,
    table: &Arc<Table>,
    position: usize,
) -> Result<BoxStream<'static, Result<Vec<Row>>>> {
    run_scan(txn, table, position, whole_rows(table))
}

/// Returns the row of a fragment that has the greatest key.
pub(super) async fn last_row(txn: &dyn Transaction, table: &Arc<Table>, position: usize) -> Result<Option<Row>> {
    let request = ScanRequest { reverse: true, limit: Some(1), ..whole_rows(table) };
    let chunks: Vec<Vec<Row>> = run_scan(txn, table, position, request)?.try_collect().await?;
    Ok(chunks.into_iter().flatten().next())
}

fn whole_rows(table: &Table) -> ScanRequest {
    let columns = (0..table.columns.len()).collect();
    ScanRequest { columns, index: None, range: KeyRange::ALL, reverse: false, limit: None, batch_size: SCAN_BATCH_ROWS }
}

fn run_scan(
    txn: &dyn Transaction,
    table: &Arc<Table>,
    position: usize,
    request: ScanRequest,
) -> Result<BoxStream<'static, Result<Vec<Row>>>> {
    let table = table.clone();
    let (_, batches) = txn.scan(&FragmentRef { table: table.clone(), position }, request)?;
    let chunks = batches.map(move |batch| -> Result<Vec<Row>> {
        let batch = batch?;
        let mut rows = Vec::with_capacity(batch.num_rows());
        for index in 0..batch.num_rows() {
            let cells = batch.columns().iter().zip(&table.columns);
            rows.push(cells.map(|(array, column)| value_at(array, index, &column.ty)).collect::<Result<Row>>()?);
        }
        Ok(rows)
    });
    Ok(chunks.boxed())
}

/// Writes the buffer of a spool to its file, if it has more than `threshold` bytes.
pub(super) async fn flushed(mut spool: Spool, threshold: usize) -> Result<Spool> {
    if spool.buffered() <= threshold {
        return Ok(spool);
    }
    blocking(move || spool.flush_above(0).map(|()| spool)).await
}

/// Appends changes that have the columns of `table` to a spool.
pub(crate) async fn append(mut spool: Spool, table: &Table, changes: Vec<RowChange>) -> Result<Spool> {
    if !changes.is_empty() {
        spool.push(&(column_ids(table), changes))?;
    }
    flushed(spool, SPOOL_BUFFER_BYTES).await
}

/// Returns rows with the columns of a later definition.
pub(super) fn with_later_columns(rows: Vec<Row>, from: &Table, to: &Table) -> Vec<Row> {
    let changes = rows.into_iter().map(RowChange::Insert).collect();
    let changes = LoggedRows { columns: column_ids(from), is_copy: false, changes }.into_changes(to);
    let inserted = |change: RowChange| if let RowChange::Insert(row) = change { Some(row) } else { None };
    changes.into_iter().filter_map(inserted).collect()
}

/// Returns a stored row with the columns of an earlier definition. Those that have since been dropped are NULL.
pub(super) fn with_earlier_columns(mut row: Row, from: &Table, to: &Table) -> Row {
    let values = to.columns.iter().map(|column| match from.position(column.id) {
        Some(position) => narrowed(std::mem::replace(&mut row[position], Value::Null), &column.ty),
        None => Value::Null,
    });
    values.collect()
}

/// Reverses the widening of an integer.
fn narrowed(value: Value, ty: &SqlType) -> Value {
    let narrow = match ty {
        SqlType::Int2 => value.as_i64().and_then(|wide| i16::try_from(wide).ok()).map(Value::Int2),
        SqlType::Int4 => value.as_i64().and_then(|wide| i32::try_from(wide).ok()).map(Value::Int4),
        _ => None,
    };
    narrow.unwrap_or(value)
}
