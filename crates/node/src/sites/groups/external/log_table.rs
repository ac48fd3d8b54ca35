//! The layout of the table in which a member of a replica group [stores](super::store) its log.
//!
//! The table has these kinds of rows:
//!
//! - Promise: a `Promise` with the owner, promised epoch, role, history and trim point.
//! - Applied: the `AppliedPosition`.
//! - Probe: a counter that each health probe increments.
//! - Commit marker, keyed by epoch and number: an empty row that proves that a transaction committed on this member.
//! - Definition, keyed by fragment: the table definition of the replica.
//! - Batch, keyed by index and piece: a piece of a batch of log entries.
//! - Restore count: the store's `RESTORE_COUNT` when the member was built, or `ROLLED_BACK`. No row means zero.
//!
//! Invariant: the order of the kinds is part of the stored format. Test: `row_kinds_keep_their_stored_numbers`.

use crate::sites::groups::log::entry::CommitMarker;
use atoll_model::{Column, ColumnId, RelationId, RelationName, Row, SqlType, Table, Value};
use atoll_ports::group::LOG_TABLE_PREFIX;
use atoll_ports::site::{KeyRange, ScanRequest};
use atoll_protocol::group::Index;
use std::ops::Bound;
use std::sync::Arc;

/// Number of rows read or deleted at a time.
pub(crate) const CHUNK_ROWS: usize = 128;

/// The kind of a row, stored in the first column of the key.
#[derive(Clone, Copy)]
pub(crate) enum RowKind {
    Promise,
    Applied,
    Probe,
    CommitMarker,
    Definition,
    Batch,
    RestoreCount,
}

pub(crate) fn log_table(id: RelationId, group: &str, declares_key: bool) -> Arc<Table> {
    let columns = [("kind", SqlType::Int8), ("a", SqlType::Int8), ("b", SqlType::Int8), ("body", SqlType::Bytea)];
    let column =
        |((name, ty), id): ((&str, SqlType), u16)| Column { not_null: true, ..Column::new(ColumnId(id), name, ty) };
    Arc::new(Table {
        next_column: 5,
        key: [1, 2, 3].map(ColumnId).into(),
        primary_key: declares_key.then(|| "log_pkey".to_owned()),
        ..Table::new(
            id,
            RelationName::public(&format!("{LOG_TABLE_PREFIX}{group}")),
            columns.into_iter().zip(1..).map(column).collect(),
        )
    })
}

pub(crate) fn key(kind: RowKind, a: u64, b: u64) -> Vec<Value> {
    [kind as u64, a, b].map(|part| Value::Int8(part.cast_signed())).into()
}

pub(crate) fn row(kind: RowKind, a: u64, b: u64, body: Vec<u8>) -> Row {
    let mut row = key(kind, a, b);
    row.push(Value::Bytea(body));
    row
}

pub(crate) fn integer_column(row: &[Value], position: usize) -> u64 {
    row[position].as_i64().unwrap_or_default().cast_unsigned()
}

pub(crate) fn marker_from_key(key: &[Value]) -> CommitMarker {
    CommitMarker { epoch: integer_column(key, 1), number: integer_column(key, 2) }
}

pub(crate) fn body(row: &Row) -> &[u8] {
    match row.last() {
        Some(Value::Bytea(body)) => body,
        _ => &[],
    }
}

pub(crate) fn kind_range(kind: RowKind) -> KeyRange {
    KeyRange::prefix(key(kind, 0, 0)[..1].to_vec())
}

pub(crate) fn batches(first: Index, last: Index) -> KeyRange {
    let [lower, upper] = [first, last].map(|index| Bound::Included(key(RowKind::Batch, index, 0)[..2].to_vec()));
    KeyRange { lower, upper }
}

pub(crate) fn scan_keys(range: KeyRange) -> ScanRequest {
    ScanRequest { columns: vec![0, 1, 2], ..scan_full_rows(range) }
}

pub(crate) fn scan_full_rows(range: KeyRange) -> ScanRequest {
    ScanRequest { columns: vec![0, 1, 2, 3], index: None, range, reverse: false, limit: None, batch_size: CHUNK_ROWS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_kinds_keep_their_stored_numbers() {
        use RowKind::*;
        let kinds = [Promise, Applied, Probe, CommitMarker, Definition, Batch, RestoreCount];
        assert_eq!(kinds.map(|kind| integer_column(&key(kind, 0, 0), 0)), [0, 1, 2, 3, 4, 5, 6]);
    }
}
