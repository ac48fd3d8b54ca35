//! Implements [`RowLocks`]: locks on rows and on unique values.

use crate::transaction::conflicts::ConflictLookup;
use crate::transaction::constraints::exclusion::ConflictSearch;
use crate::transaction::truncation::has_partition_gates;
use crate::transaction::{Txn, single_row_lock};
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Exclusion, IndexId, Result, Row, RowPlacement, Table, Value};
use atoll_ports::cluster::{
    FoundRow, FragmentKeys, FragmentRef, KeyLock, OnConflict, RowLocks, TableLock, UniqueLookup,
};
use atoll_ports::site::{LockMode, LockWait, LockedRow};
use std::pin::pin;
use std::sync::Arc;

#[dyn_async]
impl RowLocks for Txn {
    async fn lock(
        &self,
        fragment: &FragmentRef,
        keys: &[Vec<Value>],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>> {
        // Row locks are valid only as long as their replica is not replaced. The table lock prevents that replacement.
        self.locker().acquire_table_lock(fragment.table.id, TableLock::Write).await?;
        self.catalog_view().check_locks(&fragment.table, fragment.position)?;
        self.locker().lock_partition(&fragment.table, fragment.position).await?;
        let locker = self.row_locks();
        let lock = pin!(locker.lock_rows(&fragment.table, fragment.position, keys, mode, wait, needed));
        self.node.deadlocks().with_deadlock_detection(self.id, lock).await
    }

    async fn lock_single_row(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        mode: LockMode,
        wait: LockWait,
        needed: ColumnMask,
    ) -> Result<Option<Row>> {
        single_row_lock::run(self, fragment, key, mode, wait, needed).await
    }

    async fn lock_in_fragments(
        &self,
        table: &Arc<Table>,
        sets: &[FragmentKeys],
        mode: LockMode,
        needed: ColumnMask,
    ) -> Result<Vec<LockedRow>> {
        self.locker().acquire_table_lock(table.id, TableLock::Write).await?;
        sets.iter().try_for_each(|(position, _)| self.catalog_view().check_locks(table, *position))?;
        for (position, _) in sets {
            self.locker().lock_partition(table, *position).await?;
        }
        self.node
            .deadlocks()
            .with_deadlock_detection(self.id, self.row_locks().lock_in_fragments(table, sets, mode, needed))
            .await
    }

    async fn lock_keys(&self, table: &Arc<Table>, lock: KeyLock) -> Result<bool> {
        self.locker().acquire_table_lock(table.id, TableLock::Write).await?;
        let positions: Vec<usize> = (0..table.fragments.len()).collect();
        positions.iter().try_for_each(|position| self.catalog_view().check_locks(table, *position))?;
        let definitions = self.catalog_view().definitions();
        let locker = self.row_locks();
        let locking = pin!(locker.lock_keys(table, &definitions, positions, lock));
        self.node.deadlocks().with_deadlock_detection(self.id, locking).await
    }

    async fn find_unique(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
    ) -> Result<Option<(usize, Row)>> {
        if has_partition_gates(table) {
            Box::pin(self.lock_partitions_with(table, index, values)).await?;
        }
        let locker = self.row_locks();
        let needed = ColumnMask::ALL;
        let lookup = ConflictLookup { table, index, values, row_lock: None, keeps_locks: index.is_none(), needed };
        self.node.deadlocks().with_deadlock_detection(self.id, locker.find_conflict(lookup)).await
    }

    async fn find_conflict(
        &self,
        table: &Arc<Table>,
        index: Option<IndexId>,
        values: &[Value],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<FoundRow> {
        let locker = self.row_locks();
        let row_lock = locker.row_lock(action, index.is_some());
        if row_lock.is_some() {
            self.locker().acquire_table_lock(table.id, TableLock::Write).await?;
        }
        if has_partition_gates(table) {
            Box::pin(self.lock_partitions_with(table, index, values)).await?;
        }
        let lookup = ConflictLookup { table, index, values, row_lock, keeps_locks: locker.keeps_locks(action), needed };
        self.node.deadlocks().with_deadlock_detection(self.id, locker.find_conflict(lookup)).await
    }

    async fn try_find_unique(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        action: OnConflict,
        needed: ColumnMask,
    ) -> Result<Option<Vec<FoundRow>>> {
        if has_partition_gates(table) {
            for (index, values) in lookups {
                Box::pin(self.lock_partitions_with(table, *index, values)).await?;
            }
        }
        let locker = self.row_locks();
        self.node
            .deadlocks()
            .with_deadlock_detection(self.id, locker.try_find_unique(table, lookups, action, needed))
            .await
    }

    async fn find_excluding(
        &self,
        table: &Arc<Table>,
        exclusion: &Exclusion<'_>,
        row: &[Value],
    ) -> Result<Option<(usize, Row)>> {
        if has_partition_gates(table)
            && let RowPlacement::Fragment(position) = table.place(row)
        {
            self.locker().lock_partition(table, position).await?;
        }
        let search = ConflictSearch { row_locks: self.row_locks(), table, exclusion };
        self.node.deadlocks().with_deadlock_detection(self.id, search.find(row)).await
    }
}

impl Txn {
    /// Locks the partitions that can have a row with the values of a unique index.
    async fn lock_partitions_with(&self, table: &Arc<Table>, index: Option<IndexId>, values: &[Value]) -> Result<()> {
        let positions = self.placement().fragments_of_unique(table, index, values).await?;
        for position in positions {
            self.locker().lock_partition(table, position).await?;
        }
        Ok(())
    }
}
