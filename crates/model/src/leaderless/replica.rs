//! The replication state of a replica of a leaderless table, and the transfer messages with which it brings another
//! replica up to date.
//!
//! A *position* is a `Clock` that holds a commit timestamp for each site at which changes originate.
//!
//! These types are stored and sent in `postcard` encoding, so their fields are part of the storage and wire formats.

use super::Clock;
use crate::{SiteId, Table};
use serde::{Deserialize, Serialize};

/// The role of a site's data for a fragment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaRole {
    /// No transfer has been received yet. The replica is complete if it was created with its fragment, and empty if it
    /// was added later.
    #[default]
    Initial,
    /// A complete replica.
    Complete,
    /// A stand-in: a site without a replica that stores only the changes for a replica that is down (hinted handoff).
    StandIn,
    /// An invalid replica, which has lost writes or is being backfilled.
    Invalid,
}

/// The replication progress of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaProgress {
    /// The replica's role.
    pub role: ReplicaRole,
    /// The replica has all changes from each site up to this position.
    pub clock: Clock,
    /// The replica has no changes beyond this position. Exceeds `clock` only during an incomplete transfer.
    pub horizon: Clock,
    /// The replica's log contains all changes after this position.
    pub logged_since: Clock,
    /// Every replica has reached this position, so tombstones up to it may be purged.
    pub floor: Clock,
    /// The highest stamp (write time) of any purged tombstone.
    pub max_purged_stamp: u64,
    /// The store's timestamp of the last completed transfer.
    pub merged_at: u64,
}

/// Distinguishes the definitions of a table that differ in their stored rows or index entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchemaFingerprint([u16; 4]);

impl SchemaFingerprint {
    /// Returns the fingerprint of a table definition. IDs are never reused, so equal counters imply equal columns and
    /// indexes.
    pub fn of(table: &Table) -> SchemaFingerprint {
        SchemaFingerprint([table.next_column, table.columns.len() as u16, table.next_index, table.indexes.len() as u16])
    }

    /// Returns true if `self` belongs to an earlier definition of the same table than `other`.
    pub fn precedes(self, other: SchemaFingerprint) -> bool {
        // Adding or dropping a column or index increases this count by one.
        let changes = |fingerprint: SchemaFingerprint| {
            let [next_column, columns, next_index, indexes] = fingerprint.0.map(i32::from);
            2 * next_column - columns + 2 * next_index - indexes
        };
        changes(self) < changes(other)
    }
}

/// The data that a replica requests from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferRequest {
    /// All changes that this clock does not cover.
    Since(Clock),
    /// All data, to rebuild the replica from scratch.
    Everything,
    /// The entire log. Requested by a stand-in, which stores changes for a replica that is down.
    Log,
}

/// The first message of a transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferHeader {
    /// The sender's progress in the snapshot from which the whole transfer is read.
    pub progress: ReplicaProgress,
    /// The table definition with which the sender read the data.
    pub fingerprint: SchemaFingerprint,
    /// True if the sender's log did not reach back far enough, so all rows are sent. The items then do not name the
    /// sites at which their changes originated.
    pub is_full: bool,
}

/// A batch of items in a transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferChunk {
    /// The changed items.
    pub items: Vec<TransferItem>,
    /// True for the final chunk, after which the receiver has all of the sender's data.
    pub is_last: bool,
}

/// The type of a transferred item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TransferItemKind {
    /// The version of a row.
    Row,
    /// The record of a request.
    Request,
    /// The record of a lost update.
    Loss,
}

/// The complete state of one changed row or record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferItem {
    /// The item's type.
    pub kind: TransferItemKind,
    /// The item's storage key within the replica.
    pub key: Vec<u8>,
    /// The sites whose changes to this item the receiver has not seen.
    pub origins: Vec<SiteId>,
    /// The item in its stored encoding.
    pub state: Vec<u8>,
}

/// The record of an executed request, in the form that is passed to the target fragments of a repartition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// The record's storage key, which contains the request ID.
    pub key: Vec<u8>,
    /// The time at which the request was recorded, in microseconds since the Unix epoch.
    pub recorded_at: u64,
}

/// The data that a replica may garbage-collect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcBounds {
    /// The position up to which the log may be truncated.
    pub log: Clock,
    /// A store timestamp and a clock. Tombstones unchanged since that timestamp may be purged, and the clock covers all
    /// of them.
    pub deletions: Option<(u64, Clock)>,
}
