//! The entries that transactions capture for the change stream, and the record of what they have left out.
//!
//! Invariants:
//! - A stream entry begins with a zero byte. An entry for the archive alone begins with a table's ID, which is never
//!   zero. Test: `slot_and_archive_share_the_log_and_outlast_each_other`.
//! - Entries are stored with `postcard`, so variants may only be appended. Test: `stored_entries_do_not_change`.

use super::outbox;
use atoll_model::{Catalog, DatabaseId, FragmentId, RelationId, Result};
use atoll_ports::slots::LogicalMessage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const MARK: u8 = 0;

/// An entry of an outbox or a catalog record that replication slots need.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StreamEntry<'a> {
    /// Row changes, to be applied one by one.
    Rows {
        database: DatabaseId,
        /// True if the archive takes `change` as it is. Otherwise an update may change the key.
        is_archived: bool,
        /// An encoded [`LoggedChange`](atoll_ports::change_log::LoggedChange).
        #[serde(with = "serde_bytes")]
        change: &'a [u8],
    },
    /// A table's definition for the rest of the transaction, as JSON. It stands for `Catalog` while a
    /// node runs release 0.5.0.
    Definition(DatabaseId, &'a str),
    Truncate {
        database: DatabaseId,
        tables: Vec<RelationId>,
        cascades: bool,
        restarts_identity: bool,
    },
    Message(LogicalMessage),
    /// The transaction's ID. It is the last entry, because an ID can be assigned at any time.
    Xid(u32),
    /// A table has changed in a way that the stream does not describe.
    Gap {
        database: DatabaseId,
        is_published: bool,
    },
    TruncatePartition {
        database: DatabaseId,
        table: RelationId,
        partition: FragmentId,
        cascades: bool,
        restarts_identity: bool,
    },
    /// The definitions for the rest of the transaction. It precedes a truncation, and rows that are written after DDL.
    Catalog {
        /// True if `delta` follows the transaction's last such entry. Otherwise it has all changes so far.
        follows_last: bool,
        /// An encoded [`CatalogDelta`](atoll_model::CatalogDelta).
        #[serde(with = "serde_bytes")]
        delta: &'a [u8],
    },
}

impl<'a> StreamEntry<'a> {
    /// Returns true if an encoded entry is for the stream.
    pub(crate) fn matches(bytes: &[u8]) -> bool {
        bytes.first() == Some(&MARK)
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        let mut bytes =
            Vec::with_capacity(if let StreamEntry::Rows { change, .. } = self { change.len() + 16 } else { 16 });
        bytes.push(MARK);
        outbox::encode(self, bytes)
    }

    /// Decodes an entry. Returns `None` if it is for the archive alone.
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Option<StreamEntry<'a>>> {
        let Some(rest) = bytes.strip_prefix(&[MARK]) else { return Ok(None) };
        postcard::from_bytes(rest).map(Some).map_err(|_| outbox::damaged_error())
    }
}

/// Returns what the archive stores of an entry, if anything.
pub(crate) fn archived_form(bytes: Vec<u8>) -> Result<Option<Vec<u8>>> {
    if !StreamEntry::matches(&bytes) {
        return Ok(Some(bytes));
    }
    match StreamEntry::decode(&bytes)? {
        Some(StreamEntry::Rows { is_archived: true, change, .. }) => Ok(Some(change.to_vec())),
        _ => Ok(None),
    }
}

/// The changes that a transaction has not captured because nothing needed them at the time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Omissions {
    /// True if it has written to a logged table while no repository archived the log.
    pub(crate) has_unarchived_rows: bool,
    /// True if it has emitted a message while there was no stream.
    pub(crate) has_messages: bool,
    /// The logged tables that the stream did not cover when they were written.
    pub(crate) unstreamed_tables: BTreeSet<RelationId>,
}

impl Omissions {
    /// Returns true if a later catalog needs some of the changes. A backup or slot must then start after the commit.
    pub(crate) fn matter_in(&self, catalog: &Catalog) -> bool {
        let logging = catalog.logging();
        let mut tables = self.unstreamed_tables.iter().filter_map(|id| catalog.tables().get(id));
        (self.has_unarchived_rows && logging.archive().is_some())
            || (self.has_messages && logging.stream().is_some())
            || tables.any(|table| logging.is_streamed(table))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_entries_do_not_change() -> Result<()> {
        let database = DatabaseId(9);
        let table = RelationId(8);
        let partition = FragmentId(7);
        let message = LogicalMessage { database, is_transactional: true, prefix: "p".into(), content: vec![6] };
        let entries: [(StreamEntry<'_>, &[u8]); 8] = [
            (StreamEntry::Rows { database, is_archived: true, change: &[6] }, &[0, 0, 9, 1, 1, 6]),
            (StreamEntry::Definition(database, "d"), &[0, 1, 9, 1, b'd']),
            (
                StreamEntry::Truncate { database, tables: vec![table], cascades: true, restarts_identity: false },
                &[0, 2, 9, 1, 8, 1, 0],
            ),
            (StreamEntry::Message(message), &[0, 3, 9, 1, 1, b'p', 1, 6]),
            (StreamEntry::Xid(6), &[0, 4, 6]),
            (StreamEntry::Gap { database, is_published: true }, &[0, 5, 9, 1]),
            (
                StreamEntry::TruncatePartition { database, table, partition, cascades: true, restarts_identity: false },
                &[0, 6, 9, 8, 7, 1, 0],
            ),
            (StreamEntry::Catalog { follows_last: true, delta: &[6] }, &[0, 7, 1, 1, 6]),
        ];
        for (entry, stored) in entries {
            assert_eq!(entry.encode()?, stored, "{entry:?}");
        }
        Ok(())
    }
}
