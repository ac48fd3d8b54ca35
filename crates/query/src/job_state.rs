//! Reads and writes the state of subscriptions and changefeeds. Each has a table of JSON records with integer keys.
//!
//! Invariant: a record is locked before it is changed.

use atoll_model::{ColumnMask, Error, ErrorKind, RelationId, Result, Row, Value};
use atoll_ports::cluster::{CatalogAccess, Cluster, FragmentRef, TableLock, Transaction, WriteMode};
use atoll_ports::site::{BranchOptions, LockMode, LockWait, RowChange};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A row of a job's table.
pub trait Record: Serialize + DeserializeOwned + Send + Sync {
    /// The row's key.
    const KEY: i32;
    /// The error messages.
    const MESSAGES: Messages;
}

/// The error messages for a dropped table, and for a missing or invalid record.
pub struct Messages {
    pub(crate) dropped: &'static str,
    pub(crate) lost: &'static str,
    pub(crate) lost_hint: &'static str,
}

/// Reads a committed record.
///
/// # Errors
/// `SerializationFailure` if the table was dropped, or the error of the table's site.
pub async fn read<R: Record>(cluster: &dyn Cluster, id: RelationId) -> Result<R> {
    let txn = cluster.begin(BranchOptions { read_only: true, ..BranchOptions::default() });
    txn.begin_statement().await?;
    let fragment = fragment::<R>(&*txn, id)?;
    decode(txn.get(&fragment, &[Value::Int4(R::KEY)], ColumnMask::ALL, ColumnMask::ALL).await?)
}

/// Locks and returns a record.
///
/// # Errors
/// As [`read`].
pub async fn lock<R: Record>(txn: &dyn Transaction, id: RelationId) -> Result<R> {
    decode(lock_row(txn, &fragment::<R>(txn, id)?, R::KEY).await?)
}

/// Inserts or replaces a record.
///
/// # Errors
/// As [`read`].
pub async fn write<R: Record>(txn: &dyn Transaction, id: RelationId, record: &R) -> Result<()> {
    let text = serde_json::to_string(record).map_err(|error| Error::internal(error.to_string()))?;
    let fragment = fragment::<R>(txn, id)?;
    let new = vec![Value::Int4(R::KEY), Value::Text(text)];
    let change = match lock_row(txn, &fragment, R::KEY).await? {
        Some(old) => RowChange::Update { old, new },
        None => RowChange::Insert(new),
    };
    txn.write(&fragment.table, vec![change], WriteMode::Plain).await
}

async fn lock_row(txn: &dyn Transaction, fragment: &FragmentRef, key: i32) -> Result<Option<Row>> {
    txn.lock_table(&fragment.table, TableLock::Write).await?;
    let mut locked =
        txn.lock(fragment, &[vec![Value::Int4(key)]], LockMode::Exclusive, LockWait::Wait, ColumnMask::ALL).await?;
    Ok(locked.pop().and_then(|locked| locked.row))
}

fn fragment<R: Record>(txn: &dyn CatalogAccess, id: RelationId) -> Result<FragmentRef> {
    let dropped = || Error::new(ErrorKind::SerializationFailure, R::MESSAGES.dropped);
    Ok(FragmentRef { table: txn.catalog().tables().get(&id).cloned().ok_or_else(dropped)?, position: 0 })
}

fn decode<R: Record>(row: Option<Row>) -> Result<R> {
    let record = match row.as_deref() {
        Some([_, Value::Text(text)]) => serde_json::from_str(text).ok(),
        _ => None,
    };
    record.ok_or_else(|| Error::new(ErrorKind::DataCorrupted, R::MESSAGES.lost).hint(R::MESSAGES.lost_hint))
}
