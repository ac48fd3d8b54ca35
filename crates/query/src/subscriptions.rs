//! The stored state of subscriptions. Each has a system table, whose ID identifies the subscription and whose rows are
//! [records](Record).
//!
//! Invariants:
//! - A record changes in the same transaction as the replicated rows that it describes.
//! - A record is locked before it is changed, and the [`Subscription`] before the others.
//! - No record has the connection string, because superusers and backups can read the table.

use atoll_model::{
    Catalog, DatabaseId, Error, ErrorKind, NewColumn, NewTable, RelationId, RelationName, Result, Row, SYSTEM_SCHEMA,
    SqlType, Table, Value,
};
use atoll_ports::cluster::{Cluster, FragmentRef, TableLock, Transaction};
use atoll_ports::publisher::{CopySnapshot, Lsn};
use atoll_ports::site::{BranchOptions, LockMode, LockWait, RowChange};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The kind of job that runs a subscription.
pub const JOB: &str = "subscription";

/// Precedes a subscription's name in the name of its table.
const PREFIX: &str = "sub_";

/// A row of a subscription's table.
pub trait Record: Serialize + DeserializeOwned + Send + Sync {
    /// The row's key.
    const KEY: i32;
}

/// The definition of a subscription, and the state of its tables.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Subscription {
    /// Counts the ALTER statements. A job commits only while it is the one with which the job has started.
    pub version: u64,
    /// The database that receives the rows.
    pub database: DatabaseId,
    /// False after DISABLE.
    pub is_enabled: bool,
    /// The publisher's URL, without a password.
    pub address: String,
    /// The names of the publications.
    pub publications: Vec<String>,
    /// The name of the replication slot, which no other subscription has. `None` after `SET (slot_name = NONE)`.
    pub slot: Option<String>,
    /// The tables, by their OIDs at the publisher.
    pub tables: BTreeMap<u32, SubscribedTable>,
    /// The publisher's position when the tables were listed.
    pub listed_at: Lsn,
}

/// A table of a subscription.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SubscribedTable {
    /// The name of its schema, when the tables were listed.
    pub schema: String,
    /// Its name at that time.
    pub name: String,
    /// The snapshot of the initial copy, once that has committed.
    pub copied: Option<CopySnapshot>,
}

/// How far changes have been applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Exactly the transactions whose commit records start before this position have been applied. `None` until the
    /// slot exists.
    pub applied: Option<Lsn>,
    /// The time at which the publisher was at that position, in microseconds since the Unix epoch.
    pub as_of: Option<i64>,
}

/// The latest sample of the publisher's state. It is empty while the publisher or the slot is unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublisherStatus {
    /// The end of the publisher's log.
    pub flushed: Option<Lsn>,
    /// The size of the log that the slot retains.
    pub retained_bytes: Option<u64>,
}

impl Record for Subscription {
    const KEY: i32 = 1;
}

impl Record for Progress {
    const KEY: i32 = 2;
}

impl Record for PublisherStatus {
    const KEY: i32 = 3;
}

/// Returns the name of a subscription's table.
pub fn table_name(subscription: &str) -> RelationName {
    RelationName::public(&format!("{SYSTEM_SCHEMA}{PREFIX}{subscription}"))
}

/// Returns the definition of a subscription's table.
pub fn new_table(subscription: &str) -> NewTable {
    let column = |name: &str, ty| NewColumn { not_null: true, ..NewColumn::new(name, ty) };
    let columns = vec![column("id", SqlType::Int4), column("record", SqlType::Text)];
    let primary_key = Some((Some(format!("{SYSTEM_SCHEMA}key_{PREFIX}{subscription}")), vec!["id".to_owned()]));
    NewTable { primary_key, fragments: Some(1), ..NewTable::new(table_name(subscription), columns) }
}

/// Returns the name of the subscription to which a table belongs, if any.
pub fn name_of(table: &Table) -> Option<&str> {
    table.name.system_name()?.strip_prefix(PREFIX)
}

/// Returns the IDs and names of the subscriptions of all databases.
pub fn list(catalog: &Catalog) -> Vec<(RelationId, String)> {
    catalog.tables().values().filter_map(|table| Some((table.id, name_of(table)?.to_owned()))).collect()
}

/// Reads a committed record.
///
/// # Errors
/// `SerializationFailure` if the subscription was dropped, or the error of the table's site.
pub async fn read<R: Record>(cluster: &dyn Cluster, id: RelationId) -> Result<R> {
    let txn = cluster.begin(BranchOptions { read_only: true, ..BranchOptions::default() });
    txn.begin_statement().await?;
    decode(txn.get(&fragment(&*txn, id)?, &[Value::Int4(R::KEY)]).await?)
}

/// Locks and returns a record.
///
/// # Errors
/// As [`read`].
pub async fn lock<R: Record>(txn: &dyn Transaction, id: RelationId) -> Result<R> {
    decode(lock_row(txn, &fragment(txn, id)?, R::KEY).await?)
}

/// Inserts or replaces a record.
///
/// # Errors
/// As [`read`].
pub async fn write<R: Record>(txn: &dyn Transaction, id: RelationId, record: &R) -> Result<()> {
    let text = serde_json::to_string(record).map_err(|error| Error::internal(error.to_string()))?;
    let (fragment, new) = (fragment(txn, id)?, vec![Value::Int4(R::KEY), Value::Text(text)]);
    let change = match lock_row(txn, &fragment, R::KEY).await? {
        Some(old) => RowChange::Update { old, new },
        None => RowChange::Insert(new),
    };
    txn.write(&fragment.table, vec![change]).await
}

/// Returns the error for work that another transaction has made obsolete.
pub fn changed_concurrently() -> Error {
    Error::new(ErrorKind::SerializationFailure, "subscription was changed concurrently")
}

async fn lock_row(txn: &dyn Transaction, fragment: &FragmentRef, key: i32) -> Result<Option<Row>> {
    txn.lock_table(&fragment.table, TableLock::Write).await?;
    let mut locked = txn.lock(fragment, &[vec![Value::Int4(key)]], LockMode::Exclusive, LockWait::Wait).await?;
    Ok(locked.pop().and_then(|locked| locked.row))
}

fn fragment(txn: &dyn Transaction, id: RelationId) -> Result<FragmentRef> {
    Ok(FragmentRef { table: txn.catalog().tables().get(&id).cloned().ok_or_else(changed_concurrently)?, position: 0 })
}

fn decode<R: Record>(row: Option<Row>) -> Result<R> {
    let record = match row.as_deref() {
        Some([_, Value::Text(text)]) => serde_json::from_str(text).ok(),
        _ => None,
    };
    record.ok_or_else(|| {
        Error::new(ErrorKind::DataCorrupted, "the state of the subscription is lost")
            .hint("Drop the subscription, and then its replication slot on the publisher.")
    })
}
