//! Which tables are logged, for whom, and where sites store their changes.

use crate::{
    CHANGE_STREAM_TABLE, DatabaseId, Fragment, FragmentId, RelationId, SchemaId, SiteId, StreamedTables, Table,
};
use std::sync::Arc;

queries! {
    /// Queries about the change log.
    logging: Logging
}

impl<'a> Logging<'a> {
    /// Returns true if the changes of a table are captured while the log is archived.
    pub fn is_logged(self, table: &Table) -> bool {
        table.leaderless().is_none()
            && !table.is_entry_table()
            && !self.is_stream(table)
            && !self.catalog.schemas.is_temporary(table.name.schema())
            && self.catalog.topics.broker_topic(table.id).is_none()
            && !self.catalog.changefeeds.contains_key(&table.id)
    }

    /// Returns true if the changes of a table go to the change stream.
    pub fn is_streamed(self, table: &Table) -> bool {
        match self.streamed_tables(self.catalog.schemas.database_of(table.name.schema())) {
            None => false,
            Some(StreamedTables::Published) => self.catalog.publishing().is_published(table),
            Some(StreamedTables::All) => self.catalog.publishing().obstacle(table).is_none(),
        }
    }

    /// Returns true if the archive or the change stream needs the changes of a table.
    pub fn is_captured(self, table: &Table) -> bool {
        if self.archive().is_some() { self.is_logged(table) } else { self.is_streamed(table) }
    }

    /// Returns true if a changefeed publishes the changes of a table.
    pub fn has_changefeed(self, table: RelationId) -> bool {
        self.catalog.changefeeds.values().any(|feed| feed.tables.contains(&table))
    }

    /// Returns true if the log needs even the large values that a change keeps. A restore can find them in earlier
    /// rows, but slots and changefeeds cannot. The rows of system tables and materialized views are always whole.
    pub fn logs_whole_rows(self, table: &Table) -> bool {
        self.is_captured(table)
            && (self.is_streamed(table)
                || self.catalog.publishing().obstacle(table).is_some()
                || self.has_changefeed(table.id))
    }

    /// Returns true if a change to a row is copied to a place that needs all its values: the change log, a replica or
    /// fragment that is being filled, or an external database.
    pub fn copies_whole_rows(self, table: &Table) -> bool {
        let sites = self.catalog.sites();
        let is_copied = |fragment: &Fragment| {
            !fragment.joining.is_empty() || fragment.replicas.iter().any(|site| !sites.is_stored_embedded(*site))
        };
        self.logs_whole_rows(table) || !table.target_fragments().is_empty() || table.fragments.iter().any(is_copied)
    }

    /// Returns the tables of a database that the change stream covers.
    pub fn streamed_tables(self, database: DatabaseId) -> Option<StreamedTables> {
        self.catalog.change_log.as_ref()?.streamed.get(&database).copied()
    }

    /// Returns the table of the change stream, if a replication slot needs one.
    pub fn stream(self) -> Option<&'a Arc<Table>> {
        self.catalog.table(CHANGE_STREAM_TABLE)
    }

    /// Returns true if this is the table of the change stream.
    pub fn is_stream(self, table: &Table) -> bool {
        table.name.as_str() == CHANGE_STREAM_TABLE && table.name.schema() == SchemaId::PUBLIC
    }

    /// Returns the ID of the change log, if it is on.
    pub fn id(self) -> Option<RelationId> {
        self.catalog.change_log.as_ref().map(|log| log.id)
    }

    /// Returns the ID of the log's archive, if a repository has one.
    pub fn archive(self) -> Option<RelationId> {
        self.catalog.change_log.as_ref()?.archive()
    }

    /// Returns the outboxes of the change log.
    pub fn outboxes(self) -> impl Iterator<Item = (SiteId, FragmentId)> {
        self.catalog.change_log.iter().flat_map(|log| &log.outboxes).map(|(site, fragment)| (*site, *fragment))
    }
}
