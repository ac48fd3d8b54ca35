//! Which tables are logged, and where sites store their changes.

use crate::{FragmentId, RelationId, SiteId, Table};

queries! {
    /// Queries about the change log.
    logging: Logging
}

impl Logging<'_> {
    /// Returns true if the changes of a table are captured while the log is on.
    pub fn is_logged(self, table: &Table) -> bool {
        table.leaderless().is_none()
            && !table.is_entry_table()
            && !self.catalog.schemas.is_temporary(table.name.schema())
            && self.catalog.topics.broker_topic(table.id).is_none()
            && !self.catalog.changefeeds.contains_key(&table.id)
    }

    /// Returns the ID of the change log, if it is on.
    pub fn id(self) -> Option<RelationId> {
        self.catalog.change_log.as_ref().map(|log| log.id)
    }

    /// Returns the outboxes of the change log.
    pub fn outboxes(self) -> impl Iterator<Item = (SiteId, FragmentId)> {
        self.catalog.change_log.iter().flat_map(|log| &log.outboxes).map(|(site, fragment)| (*site, *fragment))
    }
}
