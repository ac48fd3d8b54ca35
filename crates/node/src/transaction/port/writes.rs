//! Implements [`RowWrites`]: changes of rows.

use crate::transaction::{Txn, id_order, outcomes, write};
use atoll_macros::dyn_async;
use atoll_model::{EntryTable, Result, Row, Table, Value};
use atoll_ports::cluster::{FragmentRef, ParentChanges, RowRules, RowWrites};
use atoll_ports::query::SiteExpr;
use atoll_ports::site::RowChange;
use std::pin::pin;
use std::sync::Arc;

#[dyn_async]
impl RowWrites for Txn {
    async fn place(&self, table: &Arc<Table>, row: &[Value]) -> Result<usize> {
        self.placement().place_in_snapshot(table, row).await
    }

    async fn write(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()> {
        if let Some(position) = table.row_version_position() {
            self.prepare_write(id_order::highest_version(inserted_rows(&changes), position)).await?;
        }
        let writer = self.writer();
        let call = pin!(writer.write_rows(table, changes));
        self.node.deadlocks().with_deadlock_detection(self.id, call).await
    }

    async fn write_with(
        &self,
        table: &Arc<Table>,
        changes: Vec<RowChange>,
        rules: Option<&dyn RowRules>,
    ) -> Result<()> {
        if let Some(position) = table.row_version_position() {
            self.prepare_write(id_order::highest_version(inserted_rows(&changes), position)).await?;
        }
        let writer = self.writer().with_rules(rules);
        let call = pin!(writer.write_rows(table, changes));
        self.node.deadlocks().with_deadlock_detection(self.id, call).await
    }

    async fn write_index_values(&self, table: &Arc<Table>, changes: Vec<RowChange>) -> Result<()> {
        let mut writer = self.writer();
        writer.capture.is_hidden = true;
        writer.builds_index = true;
        self.node.deadlocks().with_deadlock_detection(self.id, writer.write_images(table, changes)).await
    }

    async fn load(&self, fragment: &FragmentRef, rows: Vec<Row>) -> Result<()> {
        if let Some(position) = fragment.table.row_version_position() {
            self.prepare_write(id_order::highest_version(rows.iter(), position)).await?;
        }
        self.node.deadlocks().with_deadlock_detection(self.id, self.writer().load_rows(fragment, rows)).await
    }

    async fn update_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        set: &[(usize, SiteExpr)],
    ) -> Result<Option<bool>> {
        if !write::can_update_at_site(&self.node, fragment, set)? {
            return Ok(None);
        }
        // Updates of local rows have returned above, and need no room for this future.
        Box::pin(async {
            let writer = self.writer();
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

    async fn complete_writes(&self, postponed: Vec<ParentChanges>, rules: &dyn RowRules) -> Result<()> {
        let writer = self.writer().with_rules(Some(rules));
        self.node.deadlocks().with_deadlock_detection(self.id, writer.complete_writes(postponed)).await
    }
}

impl Txn {
    /// Inserts entries of a global index, and deletes locked ones. The caller must have locked the indexed table.
    pub(crate) async fn apply_entries(&self, entries: &EntryTable, changes: Vec<RowChange>) -> Result<()> {
        self.node.deadlocks().with_deadlock_detection(self.id, self.writer().apply_entries(entries, changes)).await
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

fn inserted_rows(changes: &[RowChange]) -> impl Iterator<Item = &Row> {
    changes.iter().filter_map(|change| if let RowChange::Insert(row) = change { Some(row) } else { None })
}
