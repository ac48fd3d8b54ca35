//! The stored state of subscriptions. Each has a system table, whose ID identifies the subscription and whose rows are
//! [records](Record).
//!
//! Invariants:
//! - A record changes in the same transaction as the replicated rows that it describes.
//! - A record is locked before it is changed, and the [`Subscription`] before the others.
//! - No record has the connection string, because superusers and backups can read the table.

pub use crate::job_state::{Record, lock, read, write};

use crate::job_state::Messages;
use atoll_model::{
    Catalog, DatabaseId, Error, ErrorKind, NewColumn, NewTable, RelationId, RelationName, SYSTEM_SCHEMA, SqlType, Table,
};
use atoll_ports::publisher::{CopySnapshot, Lsn};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The kind of job that runs a subscription.
pub const JOB: &str = "subscription";

/// Precedes a subscription's name in the name of its table.
const PREFIX: &str = "sub_";

const MESSAGES: Messages = Messages {
    dropped: "subscription was changed concurrently",
    lost: "the state of the subscription is lost",
    lost_hint: "Drop the subscription, and then its replication slot on the publisher.",
};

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
    /// True if the code of the tables runs as the subscription's owner, and not as theirs.
    #[serde(default)]
    pub run_as_owner: bool,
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

/// The latest error of the job. The record is missing until there is one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The [version](Subscription::version) that has failed.
    pub version: u64,
    /// The message, as the job's status has it.
    pub message: String,
    /// The SQLSTATE.
    pub sqlstate: String,
}

impl Record for Subscription {
    const KEY: i32 = 1;
    const MESSAGES: Messages = MESSAGES;
}

impl Record for Progress {
    const KEY: i32 = 2;
    const MESSAGES: Messages = MESSAGES;
}

impl Record for PublisherStatus {
    const KEY: i32 = 3;
    const MESSAGES: Messages = MESSAGES;
}

impl Record for Failure {
    const KEY: i32 = 4;
    const MESSAGES: Messages = MESSAGES;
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

/// Returns the error for work that another transaction has made obsolete.
pub fn changed_concurrently() -> Error {
    Error::new(ErrorKind::SerializationFailure, MESSAGES.dropped)
}
