//! What a copy says of itself, and the transfer by which it brings another one up to its own state.
//!
//! These are stored and sent as `postcard` writes them, so their fields are a format.

use super::Clock;
use crate::{SiteId, Table};
use serde::{Deserialize, Serialize};

/// What a site's rows of a fragment are good for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// No transfer has come yet. A copy that was made with its fragment is whole; one that came later is empty.
    #[default]
    Untouched,
    /// A whole copy.
    Whole,
    /// It keeps changes for a copy that is down, and has no other rows.
    StandIn,
    /// Its rows are not to be relied on: it has lost writes, or is being filled.
    Void,
}

/// How far a copy is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// What it is.
    pub role: Role,
    /// It has all changes of each site up to this position.
    pub clock: Clock,
    /// It has none beyond. Above `clock` only while a transfer is not complete.
    pub horizon: Clock,
    /// Its log has what came after this.
    pub logged_since: Clock,
    /// Every copy has had this, and deletions up to here may be forgotten.
    pub floor: Clock,
    /// The highest stamp among those that are.
    pub forgotten: u64,
    /// The store's time of the last transfer that was complete.
    pub merged_at: u64,
}

/// Tells the definitions of a table apart as far as stored rows and index entries go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape([u16; 4]);

impl Shape {
    /// That of a definition. Numbers are never used again, so equal counts mean equal columns and indexes.
    pub fn of(table: &Table) -> Shape {
        Shape([table.next_column, table.columns.len() as u16, table.next_index, table.indexes.len() as u16])
    }

    /// Whether this is an earlier definition of the same table.
    pub fn precedes(self, other: Shape) -> bool {
        // Adding a column or an index raises this by one, and so does dropping one.
        let changes = |shape: Shape| {
            let [next_column, columns, next_index, indexes] = shape.0.map(i32::from);
            2 * next_column - columns + 2 * next_index - indexes
        };
        changes(self) < changes(other)
    }
}

/// What a copy asks another for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Asked {
    /// All that this clock does not cover.
    Since(Clock),
    /// All that there is, to begin anew with.
    Everything,
    /// All that is in the log, to stand in with.
    Log,
}

/// What a transfer begins with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The sender, in the snapshot from which all of the transfer is read.
    pub standing: Standing,
    /// The definition by which it has read.
    pub shape: Shape,
    /// Its log did not reach back far enough, so that all rows come, without their origins.
    pub is_whole: bool,
}

/// A part of a transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// What has changed.
    pub items: Vec<Item>,
    /// With it the receiver has all that the sender had.
    pub is_last: bool,
}

/// What an item is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// The version of a row.
    Row,
    /// The record of a request.
    Request,
    /// The record of a lost update.
    Loss,
}

/// The whole state of one thing that has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// What it is.
    pub kind: Kind,
    /// Its stored key within the copy.
    pub key: Vec<u8>,
    /// The sites of whose changes to it the receiver knows nothing.
    pub origins: Vec<SiteId>,
    /// Its stored form.
    pub state: Vec<u8>,
}

/// A request that was executed at a fragment, as it is passed on to the fragments that replace that one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// The stored key of its record, which contains the request id.
    pub key: Vec<u8>,
    /// When it was recorded, in microseconds since 1970.
    pub recorded_at: u64,
}

/// What a copy may forget.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forget {
    /// Its log up to here.
    pub log: Clock,
    /// Deletions that it has had unchanged since this time of its store, all of which this clock covers.
    pub deletions: Option<(u64, Clock)>,
}
