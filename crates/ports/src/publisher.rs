//! A PostgreSQL server from which a subscription copies tables and receives their changes.
//!
//! Invariant: reading changes does not consume them. The server keeps them until the subscriber confirms them.

use atoll_macros::dyn_async;
use atoll_model::Result;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use std::fmt;
use tokio::sync::watch;

/// A position in the publisher's write-ahead log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lsn(pub u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF)
    }
}

/// A connection to a publisher. Calls are never concurrent. Each may fail with `SiteUnavailable` or the server's error,
/// after which the caller drops the connection.
#[dyn_async]
pub trait Publisher: Send + Sync {
    /// Returns a URL that names the user, the server and the database, but has no password.
    fn address(&self) -> String;

    /// Returns the end of the durable part of the log.
    async fn flushed(&self) -> Result<Lsn>;

    /// Returns the tables of some publications. Fails if one does not exist, or if the server cannot publish changes.
    async fn tables(&self, publications: &[String]) -> Result<Vec<PublishedTable>>;

    /// Returns the state of a replication slot, if it exists.
    async fn slot(&self, slot: &str) -> Result<Option<SlotState>>;

    /// Prepares a slot that disappears with this connection. Waits for the server's open transactions.
    async fn prepare_slot(&self, slot: &str) -> Result<()>;

    /// Makes the prepared slot permanent, without waiting.
    async fn keep_slot(&self, slot: &str) -> Result<()>;

    /// Drops a permanent or prepared slot if it exists, and ends the connections that use it.
    async fn drop_slot(&self, slot: &str) -> Result<()>;

    /// Waits until all transactions that have written so far have ended.
    async fn wait_for_writers(&self) -> Result<()>;

    /// Starts to read a table in a new snapshot.
    async fn begin_copy(&self, table: &PublishedTable) -> Result<TableCopy>;

    /// Ends a copy whose rows have all been read, and makes the transactions in its snapshot durable.
    async fn finish_copy(&self) -> Result<()>;

    /// Streams the slot's whole transactions in commit order, beginning with those that commit at or after `from`. Ends
    /// any other connection that uses the slot. The stream has a connection of its own.
    async fn changes(&self, slot: &str, publications: &[String], from: Lsn) -> Result<Changes>;
}

/// The changes of a slot. Dropping both fields releases it.
pub struct Changes {
    /// The messages, which end only with an error.
    pub messages: BoxStream<'static, Result<Message>>,
    /// Lets the server discard the transactions that committed before a position.
    pub confirmed: watch::Sender<Lsn>,
}

/// The state of a replication slot.
#[derive(Clone, Copy, Debug)]
pub struct SlotState {
    /// The position to which the slot has been advanced.
    pub confirmed: Lsn,
    /// The start of the log that the slot retains, or `None` if the server has invalidated the slot.
    pub restart: Option<Lsn>,
    /// See [`Publisher::flushed`].
    pub flushed: Lsn,
}

/// A table of a publication.
#[derive(Clone, Debug)]
pub struct PublishedTable {
    /// The table's OID at the publisher.
    pub oid: u32,
    /// The name of its schema.
    pub schema: String,
    /// Its name.
    pub name: String,
    /// The published columns.
    pub columns: Vec<String>,
    /// True if the rows are in partitions.
    pub is_partitioned: bool,
    /// The condition that published rows satisfy, in the publisher's SQL.
    pub filter: String,
}

/// The rows of a table in one snapshot.
pub struct TableCopy {
    /// The snapshot.
    pub snapshot: CopySnapshot,
    /// The values of the published columns.
    pub rows: BoxStream<'static, Result<Tuple>>,
}

/// The transactions whose effects a copy contains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopySnapshot {
    /// No transaction with this or a later ID had ended.
    pub xmax: u32,
    /// The earlier transactions that were still open.
    pub open: Vec<u32>,
    /// A position that follows all commits in the snapshot.
    pub end: Lsn,
}

impl CopySnapshot {
    /// Returns true if the snapshot contains the transaction `xid`, whose commit record starts at `commit`.
    pub fn contains(&self, xid: u32, commit: Lsn) -> bool {
        // IDs wrap around, so they are comparable only near the snapshot.
        commit < self.end && xid.wrapping_sub(self.xmax) > u32::MAX / 2 && !self.open.contains(&xid)
    }
}

/// A value of a replicated row.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Field {
    /// NULL, or a column of an old row that is not in the replica identity.
    Null,
    /// A large value that an update has not changed, and that the log therefore omits.
    Unchanged,
    /// The value's text format.
    Text(String),
}

/// A value for each published column.
pub type Tuple = Vec<Field>;

/// The row before an update or a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldRow {
    /// True if the tuple has all values, and not only those of the key.
    pub is_complete: bool,
    /// The values.
    pub tuple: Tuple,
}

/// The definition of a table at the time of the changes that follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceRelation {
    /// The table's OID at the publisher.
    pub oid: u32,
    /// The name of its schema.
    pub schema: String,
    /// Its name.
    pub name: String,
    /// The published columns.
    pub columns: Vec<String>,
    /// The indexes of the columns that identify a row. Empty if the replica identity is the whole row, or nothing.
    pub key: Vec<usize>,
}

/// A change to one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceChange {
    /// A new row.
    Insert(Tuple),
    /// The old and the new row. The old one may be missing if the key has not changed.
    Update(Option<OldRow>, Tuple),
    /// A deleted row.
    Delete(OldRow),
}

/// A part of a transaction, or a report between the parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The start of a transaction.
    Begin {
        /// The transaction's ID.
        xid: u32,
        /// The start of its commit record.
        commit: Lsn,
    },
    /// The end of a transaction.
    Commit {
        /// The end of its commit record.
        end: Lsn,
        /// The time of the commit, in microseconds since the Unix epoch.
        time: i64,
    },
    /// Precedes the first change of a table, and the first after its definition has changed.
    Relation(SourceRelation),
    /// A change to the table with this OID.
    Change(u32, SourceChange),
    /// TRUNCATE of the tables with these OIDs.
    Truncate(Vec<u32>),
    /// All transactions whose commit records start before a position have been sent.
    Position {
        /// The position.
        end: Lsn,
        /// The time of the report, in microseconds since the Unix epoch.
        time: i64,
    },
    /// Information that the subscriber does not need.
    Other,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_contains_the_transactions_that_had_ended() {
        let snapshot = CopySnapshot { xmax: 5, open: vec![3], end: Lsn(100) };
        let contained = [u32::MAX, 3, 4, 5, 6].map(|xid| snapshot.contains(xid, Lsn(99)));
        assert_eq!(contained, [true, false, true, false, false]);
        assert!(!snapshot.contains(4, Lsn(100)));
    }
}
