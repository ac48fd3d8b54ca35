//! The history of the tables that have lost or gained partitions since the backup.

use super::spool::Spool;
use atoll_model::RelationId;
use atoll_ports::change_log::Removal;
use serde::{Deserialize, Serialize};

/// Images of one table's rows.
pub(super) struct Part {
    pub(super) origin: Origin,
    /// The changes, or `None` for the rows of the backup.
    pub(super) log: Option<Spool>,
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
