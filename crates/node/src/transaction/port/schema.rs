//! Implements [`SchemaChanges`]: transactional DDL.

use crate::shared::change_log::settled_stamp;
use crate::shared::serving::maintenance_options;
use crate::transaction::schema::{self, index_uniqueness, spread};
use crate::transaction::{Txn, id_order, outcomes};
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, CatalogCommand, ColumnMask, Footprint, FragmentId, IndexId, RelationId, Result, SiteId, Stamp, Table,
    TableChange,
};
use atoll_ports::cluster::{
    Attaching, CatalogAccess as _, CopiedRows, FragmentRef, ReadPlacement as _, SchemaChanges, TableLock,
    TableLocks as _,
};
use atoll_ports::site::{
    BranchOptions, IndexStep, IndexStepResult, Isolation, KeyRange, LockWait, Replica, ScanRequest,
};
use std::sync::Arc;

#[dyn_async]
impl SchemaChanges for Txn {
    async fn preview(&self, commands: Vec<CatalogCommand>) -> Result<Option<Catalog>> {
        self.schema().preview(&commands).await
    }

    async fn lock_footprint(&self, footprint: &Footprint) -> Result<bool> {
        let has_switched = self.locker().lock_statement(footprint).await?;
        if has_switched {
            self.statements().begin().await?;
        }
        Ok(has_switched)
    }

    async fn lock_changed_tables(&self, commands: Vec<CatalogCommand>) -> Result<()> {
        let mut tables = self.schema().predict_changed_tables(&commands);
        tables.retain(|id| !self.lock_set.is_postponed(*id));
        if tables.len() < 2 || self.is_read_only() {
            return Ok(());
        }
        self.locker().acquire_exclusive_locks(&tables).await
    }

    fn set_attaching(&self, attaching: Option<Attaching>) {
        *self.lock_set.attaching.lock() = attaching;
    }

    async fn apply(&self, command: CatalogCommand) -> Result<()> {
        self.apply_as(command, None).await
    }

    async fn apply_as(&self, command: CatalogCommand, owner: Option<String>) -> Result<()> {
        let spreads_parent = schema::unspread_parent(&self.catalog(), &command).is_some();
        // Pending checks refer to their constraints by name and to fragments, and hold values of the current types.
        if spreads_parent || schema::invalidates_deferred_checks(&command) {
            self.node.deadlocks().with_deadlock_detection(self.id, self.deferred().check_all_deferred()).await?;
        }
        if spreads_parent {
            Box::pin(spread::spread_parent(self.schema(), self.target_fill(), &command)).await?;
        }
        if let CatalogCommand::AlterTable { table, change: TableChange::AddRowVersion(_) } = &command {
            if !self.catalog().schemas().is_temporary(table.schema()) {
                Box::pin(id_order::separate(&self.node)).await?;
            }
            Box::pin(outcomes::ensure_id(self)).await?;
        }
        let replaces_history = id_order::replaces_history(&self.catalog(), &command);
        self.schema().change_catalog_as(command, owner.as_deref()).await?;
        // The range changes before the commit, but not for a command that is rejected.
        if replaces_history {
            Box::pin(id_order::change_range(&self.node)).await?;
        }
        Ok(())
    }

    async fn lock_definitions(&self, tables: &[Arc<Table>]) -> Result<()> {
        self.locker().lock_undeclared().await?;
        let ids: Vec<_> = tables.iter().map(|table| table.id).collect();
        self.locker().acquire_exclusive_locks(&ids).await?;
        for table in tables {
            self.replica_sync().converge_replicas(table, None).await?;
        }
        self.statements().begin().await
    }

    async fn lock_preparation(&self, table: RelationId, lock: TableLock) -> Result<()> {
        self.locker().lock_preparation(table, lock).await
    }

    fn can_delegate(&self, footprint: &Footprint) -> bool {
        self.locker().can_delegate(footprint)
    }

    async fn build_external_index(&self, table: &Arc<Table>, index: IndexId) -> Result<()> {
        self.lock_table(table, TableLock::Write).await?;
        self.storage().build_external_index(table, index).await
    }

    async fn index_step(&self, replica: &Replica, index: IndexId, step: &IndexStep) -> Result<IndexStepResult> {
        if matches!(step, IndexStep::Merge { .. }) {
            self.lock_table(&replica.table, TableLock::Write).await?;
        }
        let branch = self.branches().branch_at(replica.site).await?;
        branch.index_step(replica, index, step).await
    }

    async fn check_unique_index(&self, table: &Arc<Table>, index: IndexId) -> Result<()> {
        let Some(definition) = table.index(index) else { return Ok(()) };
        let fragments: Vec<FragmentRef> =
            (0..table.fragments.len()).map(|position| FragmentRef { table: table.clone(), position }).collect();
        // In one snapshot, a row that moves is in exactly one fragment.
        for fragment in &fragments {
            self.site_for_read(fragment);
        }
        let mut scans = Vec::with_capacity(fragments.len());
        for fragment in &fragments {
            // The reader would reject an invalid index, so only the site learns of it.
            let request = ScanRequest { index: None, ..index_uniqueness::request(table, definition) };
            let (_, batches) =
                self.reader().scan_replica(fragment, request, ColumnMask::ALL, move |branch, replica, own| {
                    branch.scan(replica, ScanRequest { index: Some(index), ..own })
                })?;
            scans.push(batches);
        }
        index_uniqueness::check(table, definition, scans).await
    }

    async fn copy_to_targets(
        &self,
        table: &Arc<Table>,
        position: usize,
        range: KeyRange,
        wait: LockWait,
    ) -> Result<CopiedRows> {
        self.lock_table(table, TableLock::Write).await?;
        self.target_fill().copy_range(table, position, range, wait).await
    }

    async fn verify_targets(&self, table: RelationId) -> Result<()> {
        let isolation = Isolation::RepeatableRead;
        let txn = Txn::begin(&self.node, BranchOptions { isolation, read_only: true, ..maintenance_options() });
        let Some(table) = txn.catalog().tables().get(&table).cloned() else { return Ok(()) };
        txn.target_fill().verify_targets(&table).await
    }

    fn can_stage(&self, table: RelationId) -> bool {
        self.locker().can_stage(table)
    }

    async fn begin_staging(&self, sites: &[SiteId]) -> Result<Stamp> {
        settled_stamp(&self.node, sites).await
    }

    async fn stage_rows(
        &self,
        table: &Arc<Table>,
        position: usize,
        range: KeyRange,
        since: Stamp,
    ) -> Result<CopiedRows> {
        self.lock_table(table, TableLock::Write).await?;
        self.capture().stage_rows(table, position, range, since).await
    }

    fn use_staged_rows(&self, fragments: &[FragmentId], since: Stamp) {
        self.capture_state.lock().staged.extend(fragments.iter().map(|id| (*id, since)));
    }

    async fn has_row_outside(&self, table: &Arc<Table>, bounds: &atoll_model::PartitionBounds) -> Result<bool> {
        self.storage().has_row_outside(table, bounds).await
    }

    async fn check_sees_all_rows(&self, table: &Arc<Table>) -> Result<()> {
        schema::visibility::check_sees_all_rows(&self.branches(), table).await
    }
}
