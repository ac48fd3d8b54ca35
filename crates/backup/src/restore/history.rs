//! The history of the tables that have lost or gained partitions, or got a new key, since the backup.

use super::spool::Spool;
use atoll_model::{RelationId, Table};
use atoll_ports::change_log::Removal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Images of one table's rows.
pub(super) struct Part {
    pub(super) origin: Origin,
    /// The changes, or `None` for the rows of the backup or of a rekey.
    pub(super) log: Option<Spool>,
    pub(super) rekeyed: Option<Box<Rekeyed>>,
}

/// The history of a table before a rekey. It must be replayed by itself, because its rows have other keys.
pub(super) struct Rekeyed {
    /// The definition just before the rekey.
    pub(super) table: Table,
    pub(super) parts: BTreeSet<usize>,
    /// The number of removals before the rekey.
    pub(super) end: usize,
}

/// The place of an image in the history.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) table: RelationId,
    /// The number of removals before the image, if those of other tables count as later.
    pub(super) epoch: usize,
}

/// The removals of a log, and the parts into which they divide the histories of their tables.
#[derive(Default)]
pub(super) struct History {
    pub(super) parts: Vec<Part>,
    /// The removals in their order, each with the table that loses the rows.
    pub(super) removals: Vec<(RelationId, Removal)>,
}
