//! The entries of a write set's log, with which a rollback to a savepoint restores the maps.

use crate::kv::layers::Overwrite;

/// A logged write to the map of a site.
pub(super) struct LoggedWrite {
    pub(super) part_index: usize,
    pub(super) write: Overwrite,
}

impl LoggedWrite {
    pub(super) fn bytes(&self) -> usize {
        let before = self.write.before.as_ref().and_then(Option::as_ref);
        size_of::<LoggedWrite>() + self.write.key.len() + before.map_or(0, |payload| payload.len())
    }
}
