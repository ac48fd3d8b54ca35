//! Implements [`RowWrites`]: changes of rows.

use crate::transaction::entrance::Changes;
use crate::transaction::write::at_site::can_update_at_site;
use crate::transaction::{Txn, id_order, outcomes};
use atoll_macros::dyn_async;
use atoll_model::{EntryTable, Result, Row, Table, Value};
use atoll_ports::cluster::{FragmentRef, PostponedChanges, RowRules, RowWrites, SiteUpdate, WriteMode};
use atoll_ports::query::SiteExpr;
use atoll_ports::site::RowChange;
use std::pin::pin;
use std::sync::Arc;

#[dyn_async]
impl RowWrites for Txn {
    async fn place(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize> {
        self.placement().place_in_snapshot(table, row).await
    }

    fn check_writable(&self, table: &Table) -> Result<()> {
        self.entrance().check_rules(table, Changes::Expected)
    }

    async fn write(&self, table: &Arc<Table>, changes: Vec<RowChange>, mode: WriteMode<'_>) -> Result<()> {
        if let Some(position) = table.row_version_position()
            && !matches!(mode, WriteMode::IndexValues)
        {
            self.prepare_write(id_order::highest_version(rows_with_versions(&changes, mode), position)).await?;
        }
        let writer = self.writer(mode);
        let call = pin!(writer.write(table, changes));
        self.node.deadlocks().with_deadlock_detection(self.id, call).await
    }

    async fn update_row(&self, fragment: &FragmentRef, key: &[Value], set: &[(usize, SiteExpr)]) -> Result<SiteUpdate> {
        if !can_update_at_site(&self.node, fragment, set)? {
            return Ok(SiteUpdate::Declined);
        }
        // A declined update needs no room for this future.
        Box::pin(async {
            let writer = self.writer(WriteMode::Plain);
            let update = pin!(writer.update_at_site(fragment, key, set));
            self.node.deadlocks().with_deadlock_detection(self.id, update).await
        })
        .await
    }

    fn postpone_self_references(&self, table: &Table) {
        self.deferred_state.lock().postpone_self_references(table.id);
    }

    async fn check_self_references(&self, table: &Table) -> Result<()> {
        self.node.deadlocks().with_deadlock_detection(self.id, self.deferred().check_self_references(table)).await
    }

    async fn complete_writes(&self, postponed: PostponedChanges, rules: &dyn RowRules) -> Result<()> {
        let writer = self.writer(WriteMode::WithRules(rules));
        self.node.deadlocks().with_deadlock_detection(self.id, writer.complete_writes(postponed)).await
    }
}

impl Txn {
    /// Inserts entries of a global index, and deletes locked ones. The caller must have locked the indexed table.
    pub(crate) async fn apply_entries(&self, entries: &EntryTable, changes: Vec<RowChange>) -> Result<()> {
        let writer = self.writer(WriteMode::Plain);
        let table = writer.entrance.enter_entries(entries).await?;
        self.node.deadlocks().with_deadlock_detection(self.id, writer.apply_entries(entries, &table, changes)).await
    }

    /// Precedes a write to a table with versions. `restored` is the highest version that the rows already have, or 0.
    async fn prepare_write(&self, restored: u64) -> Result<()> {
        if !self.public_id.initialized() {
            Box::pin(outcomes::ensure_id(self)).await?;
        }
        if restored > 0 && restored != u64::from(self.row_version.get()) {
            Box::pin(id_order::pass_version(&self.node, restored)).await?;
        }
        Ok(())
    }
}

/// Returns the new rows that keep the version which they have.
fn rows_with_versions<'a>(changes: &'a [RowChange], mode: WriteMode<'_>) -> impl Iterator<Item = &'a Row> + use<'a> {
    let is_replay = matches!(mode, WriteMode::Replay(_));
    changes.iter().filter_map(move |change| match change {
        RowChange::Insert(row) => Some(row),
        RowChange::Update { new, .. } => is_replay.then_some(new),
        RowChange::Delete(_) => None,
    })
}
