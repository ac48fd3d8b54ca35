//! Logs the rows that a schema change owes to changefeeds before it locks their table. See [`StagedChange`].
//!
//! Invariant: a command refers to staged rows only if all its fragments were staged under one stamp, and at most once.
//! Test: `partitions_that_leave_together_publish_each_staged_row_once`.

use super::entries::{Entry, max_entry_rows};
use super::feed_definitions::encode_outline;
use super::{Capture, CaptureState};
use crate::metadata::outbox;
use crate::rows;
use atoll_model::{ColumnId, FragmentId, Result, Stamp, Table, probes};
use atoll_ports::change_log::{LoggedAction, LoggedChange, LoggedRows, StagedChange};
use atoll_ports::cluster::CopiedRows;
use atoll_ports::site::{KeyRange, RowChange};
use std::sync::Arc;

/// Maximum number of rows that one transaction stages.
const MAX_CHUNK_ROWS: usize = 8192;

impl Capture<'_> {
    /// See [`SchemaChanges::stage_rows`](atoll_ports::cluster::SchemaChanges::stage_rows).
    pub(in crate::transaction) async fn stage_rows(
        &self,
        table: &Arc<Table>,
        position: usize,
        range: KeyRange,
        since: Stamp,
    ) -> Result<CopiedRows> {
        // The changefeed has been dropped. A later archive starts after `since`, so its readers cannot miss these rows.
        if !self.audience(table).has_archive {
            return Ok(CopiedRows::default());
        }
        let (source, branch) = self.branches.open_backfill_source(table, position).await?;
        branch.begin_statement();
        let limit = probes::threshold("staging: rows of a chunk", 2, MAX_CHUNK_ROWS);
        let chunk = rows::read_chunk(&*branch, &source, range, limit).await;
        let (found, rest) = chunk.map_err(|error| self.branches.avoid_damage(source.site, error))?;
        let columns: Vec<ColumnId> = table.columns.iter().map(|column| column.id).collect();
        let mut entries = vec![];
        for run in found.chunks(max_entry_rows()) {
            let changes = run.iter().cloned().map(RowChange::Insert).collect();
            let staged = LoggedRows { columns: columns.clone(), is_copy: true, changes };
            let change = LoggedChange { table: table.id, action: LoggedAction::StagedRows(since, staged) };
            entries.push(Entry { fragment: position, bytes: outbox::encode(&change, vec![])? });
        }
        self.record(table, entries).await?;
        self.join_commit(&table.fragments[position].replicas).await?;
        Ok(CopiedRows { count: found.len() as u64, skipped: vec![], rest })
    }
}

impl CaptureState {
    /// Records a [`StagedChange`] for the removal of a partition, or else for the rekey of the table. Returns false if
    /// its rows have not been staged.
    pub(super) fn add_staged_change(&mut self, table: &Table, partition: Option<usize>) -> Result<bool> {
        let fragments = table.positions_within(partition).into_iter().map(|position| &table.fragments[position]);
        let leaves: Vec<FragmentId> =
            fragments.filter(|own| own.bounds.partition_key().is_none()).map(|own| own.id).collect();
        let stamps: Vec<Option<Stamp>> = leaves.iter().map(|id| self.staged.remove(id)).collect();
        let Some(since) = stamps.first().copied().flatten() else { return Ok(false) };
        if stamps.iter().any(|own| *own != Some(since)) {
            return Ok(false);
        }
        probes::rare("staging: a command refers to staged rows");
        let removed = partition.map(|position| table.partition_bounds(Some(position)));
        let change = StagedChange { since, definition: encode_outline(table)?, removed };
        self.add_schema_change(table.id, LoggedAction::StagedChange(Box::new(change)));
        Ok(true)
    }
}
