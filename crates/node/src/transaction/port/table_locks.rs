//! Implements [`TableLocks`]: locks on whole relations.

use crate::cluster::term::wire::Access;
use crate::concurrency::table_locks::{DDL_LOCK, is_ddl_lock};
use crate::transaction::truncation::has_partition_gates;
use crate::transaction::{Txn, lock_set, outcomes};
use atoll_macros::dyn_async;
use atoll_model::{Error, RelationId, Result, Table, Tag};
use atoll_ports::cluster::{SharedLock, StatementShipping as _, TableLock, TableLocks};
use atoll_ports::site::Isolation;
use std::sync::Arc;

#[dyn_async]
impl TableLocks for Txn {
    async fn lock_table(&self, table: &Arc<Table>, lock: TableLock) -> Result<()> {
        // After a wait for the table, a statement that can start again must see what the holder has committed.
        let accepts_truncation = lock == TableLock::Write
            && has_partition_gates(table)
            && (self.options.isolation != Isolation::ReadCommitted || self.lock_set.mode(table.id).is_some());
        self.locker().acquire_table_lock(table.id, lock).await?;
        // The checks of foreign keys would notice this only after the statement can no longer start again.
        if lock == TableLock::Write && self.options.isolation == Isolation::ReadCommitted {
            self.catalog_view().check_parents(table).map_err(Error::before_any_effect)?;
        }
        if lock == TableLock::Write && !table.global_indexes.is_empty() {
            Box::pin(self.entrance().lock_entry_tables(table)).await?;
        }
        if lock == TableLock::Write && !self.public_id.initialized() && self.may_write_versions(table) {
            Box::pin(outcomes::ensure_id(self)).await?;
        }
        if accepts_truncation {
            return self.catalog_view().check_writable(table, self.options.isolation).map_err(Error::before_any_effect);
        }
        self.catalog_view().check_current(table).map_err(Error::before_any_effect)
    }

    async fn queue_for_table(&self, table: &Arc<Table>) -> Result<()> {
        self.locker().queue_for_exclusive_lock(table.id).await?;
        self.catalog_view().check_current(table).map_err(Error::before_any_effect)
    }

    async fn lock_table_shared(&self, table: &Arc<Table>, lock: SharedLock, no_wait: bool) -> Result<()> {
        self.require_own_node()?;
        self.locker().lock_shared(table.id, lock, no_wait).await?;
        if has_partition_gates(table) {
            // A replaced partition fails the check below.
            self.locker().wait_for_partitions(table, (0..table.fragments.len()).collect()).await?;
        }
        self.catalog_view().check_current(table).map_err(Error::before_any_effect)
    }

    fn tables_locked_by_ddl(&self) -> Vec<RelationId> {
        if self.lock_set.mode(DDL_LOCK).is_none() {
            return vec![];
        }
        let held = self.lock_set.table_locks.lock();
        let exclusive = held.iter().filter(|guard| guard.lock == TableLock::Exclusive).map(|guard| guard.table);
        exclusive.filter(|id| !is_ddl_lock(*id)).collect()
    }

    async fn lock_sequence(&self, sequence: RelationId) -> Result<()> {
        self.locker().acquire_table_lock(sequence, TableLock::Write).await
    }

    fn try_lock_for_reading(&self, relation: RelationId) -> bool {
        lock_set::try_lock(&self.node, &self.lock_set, Access::Read(relation))
    }

    async fn lock_for_reading(&self, relation: RelationId) -> Result<()> {
        if self.try_lock_for_reading(relation) {
            return Ok(());
        }
        self.require_own_node()?;
        self.locker().pass_gates(Access::Read(relation)).await
    }

    async fn exclude_readers(&self, relation: RelationId, no_wait: bool) -> Result<()> {
        self.require_own_node()?;
        self.locker().exclude_readers(relation, no_wait).await
    }
}

impl Txn {
    /// Locks a table for writing, and switches to the catalog that has its definition under that lock. The transaction
    /// must not have read anything.
    pub(crate) async fn lock_and_refresh(&self, table: RelationId) -> Result<()> {
        self.locker().acquire_table_lock(table, TableLock::Write).await?;
        self.catalog_state.lock().refresh(&self.node.catalog.current.load_full())
    }

    /// Returns true if a write to a table may store an `xmin`, there or through a foreign key.
    fn may_write_versions(&self, table: &Table) -> bool {
        let catalog = self.node.catalog.current.load();
        table.row_version_position().is_some()
            || (catalog.tags().any(Tag::Versioned) && catalog.tags().references_to(table.id).next().is_some())
    }
}
