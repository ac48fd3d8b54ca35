//! Records the commands that remove the rows of a partition or pass them to another table.
//!
//! The archive gets one record, which names the bounds. Replication slots get what PostgreSQL sends, which is only a
//! truncation. The events of a changefeed are rows, so those of its tables are read and logged too, unless they have
//! been [staged](super::staging).
//!
//! Invariant: the record precedes these rows, so that they change nothing in a restore.
//! Test: `random_scenarios_keep_all_guarantees`.

use super::schema::{RemovedRows, removed_rows};
use super::{Audience, Capture};
use crate::metadata::stream_entry::StreamEntry;
use crate::rows::Chunks;
use crate::transaction::capture::entries::Entry;
use crate::transaction::placement::PlacedChange;
use atoll_model::{Catalog, CatalogCommand, Result, Row, Table};
use atoll_ports::change_log::{GapCause, LoggedAction, Removal};
use atoll_ports::cluster::Release;
use atoll_ports::site::RowChange;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use std::sync::Arc;

/// Reads the tables that a command has locked exclusively.
pub(in crate::transaction) trait StoredRows: Sync {
    /// Scans all columns of the fragment at a position.
    fn whole_rows<'r>(&'r self, table: &'r Arc<Table>, position: usize) -> BoxFuture<'r, Result<Chunks>>;
}

impl Capture<'_> {
    /// Records the [`removed_rows`] of a command. The sites must still have the definitions of `previous`.
    pub(in crate::transaction) async fn record_removals(
        &self,
        storage: &dyn StoredRows,
        previous: &Catalog,
        next: &Catalog,
        command: &CatalogCommand,
    ) -> Result<()> {
        if previous.logging().id().is_none() {
            return Ok(());
        }
        for removed in removed_rows(previous, next, command) {
            if !previous.logging().is_logged(removed.table) {
                continue;
            }
            self.record_removal(storage, previous, &removed, command).await?;
            if let (CatalogCommand::Truncate { restart_identity, cascades, .. }, Some(position)) =
                (command, removed.partition)
            {
                self.record_truncation(removed.table, position, *cascades, *restart_identity).await?;
            }
        }
        Ok(())
    }

    async fn record_removal(
        &self,
        storage: &dyn StoredRows,
        catalog: &Catalog,
        removed: &RemovedRows<'_>,
        command: &CatalogCommand,
    ) -> Result<()> {
        let RemovedRows { table, partition, target } = *removed;
        let mut logs_deletes = catalog.logging().has_changefeed(table.id);
        let inserted = target.filter(|target| catalog.logging().has_changefeed(target.id));
        if self.node.role.all_nodes_run(Release::V0_6) {
            let itemized = logs_deletes.then_some(table).into_iter().chain(inserted);
            let removal = Removal {
                bounds: table.partition_bounds(partition),
                target: target.map(|target| target.id),
                itemized: itemized.map(|own| own.id).collect(),
            };
            let mut state = self.state.lock();
            if partition.is_some() && state.add_staged_change(table, partition)? {
                logs_deletes = false;
            }
            state.add_schema_change(table.id, LoggedAction::Remove(Box::new(removal)));
        } else if matches!(command, CatalogCommand::Truncate { .. }) {
            // Release 0.5.0 knows no such record.
            logs_deletes = true;
        } else {
            self.state.lock().add_schema_change(table.id, LoggedAction::Gap(GapCause::DroppedFragment));
            return Ok(());
        }
        if !(logs_deletes || inserted.is_some()) || !self.audience(table).has_archive {
            return Ok(());
        }
        for position in table.positions_within(partition) {
            let mut chunks = storage.whole_rows(table, position).await?;
            let mut has_rows = false;
            while let Some(rows) = chunks.try_next().await? {
                has_rows |= !rows.is_empty();
                // A reader finds the columns by their numbers, which are the same in both tables.
                if let Some(target) = inserted {
                    let entries = archived(table, target, position, rows.clone(), RowChange::Insert)?;
                    self.record(table, entries).await?;
                }
                if logs_deletes {
                    self.record(table, archived(table, table, position, rows, RowChange::Delete)?).await?;
                }
            }
            if has_rows {
                self.join_commit(&table.fragments[position].replicas).await?;
            }
        }
        Ok(())
    }

    /// Tells replication slots that the partition at a position is emptied.
    async fn record_truncation(
        &self,
        table: &Arc<Table>,
        position: usize,
        cascades: bool,
        restarts_identity: bool,
    ) -> Result<()> {
        let Some(database) = self.audience(table).stream else { return Ok(()) };
        let is_leaf = |own: &usize| table.fragments[*own].bounds.partition_key().is_none();
        // A partition without leaves has no sites, but a subscriber can still have the rows of its dropped ones.
        let mut candidates = table.fragments.subtree(position).chain(0..table.fragments.len());
        let Some(fragment) = candidates.find(is_leaf) else { return Ok(()) };
        let partition = table.fragments[position].id;
        let entry =
            StreamEntry::TruncatePartition { database, table: table.id, partition, cascades, restarts_identity };
        let bytes = entry.encode()?;
        self.record(table, vec![Entry { fragment, bytes }]).await?;
        self.join_commit(&table.fragments[fragment].replicas[..]).await
    }
}

/// Encodes rows of a fragment of `stored` for the archive, as changes of the table `changed`.
fn archived(
    stored: &Table,
    changed: &Table,
    position: usize,
    rows: Vec<Row>,
    change: fn(Row) -> RowChange,
) -> Result<Vec<Entry>> {
    let place = |row| PlacedChange { change: change(row), from: Some(position), to: Some(position) };
    let placed: Vec<PlacedChange> = rows.into_iter().map(place).collect();
    let table =
        Table { key: stored.key.clone(), ..Table::new(changed.id, changed.name.clone(), stored.columns.clone()) };
    Audience { has_archive: true, stream: None }.encode(&table, None, &placed)
}
