//! The [`KeyLock`] of a table, which lets a large statement tell deleted rows from moved ones.
//!
//! Each fragment has a lock that sites treat like that of a row. It thus takes part in deadlock detection, savepoints
//! and prepared transactions. Only embedded sites have it.
//!
//! Invariant: a transaction holds that lock before it gives a row of the fragment another key or fragment.
//! Test: `large_update_skips_deleted_rows_and_follows_moved_ones`.

use super::placement::PlacedChange;
use super::row_locks::RowLocker;
use atoll_model::{Catalog, ColumnMask, Result, Table};
use atoll_ports::cluster::{KeyLock, Release};
use atoll_ports::site::{LockMode, LockWait, RowChange};
use std::collections::BTreeSet;
use std::sync::Arc;

impl RowLocker<'_> {
    /// Takes the key locks of some fragments. Returns false if one of them was not granted.
    pub(super) async fn lock_keys(
        &self,
        table: &Arc<Table>,
        catalog: &Catalog,
        positions: Vec<usize>,
        lock: KeyLock,
    ) -> Result<bool> {
        if table.leaderless().is_some()
            || !catalog.sites().has_only_embedded_replicas(table)
            || !self.node.role.all_nodes_run(Release::V0_6)
        {
            return Ok(false);
        }
        // A freeze must not wait, because a transaction that moves rows may be waiting for one of the caller's rows.
        let (mode, wait) = match lock {
            KeyLock::Change => (LockMode::KeyShared, LockWait::Wait),
            KeyLock::Freeze => (LockMode::Exclusive, LockWait::SkipLocked),
        };
        for position in positions {
            let results = self.lock_rows(table, position, &[Vec::new()], mode, wait, ColumnMask::NONE).await?;
            if !results.iter().all(|result| result.locked) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the fragments of the rows that get another key or fragment, in ascending order.
pub(super) fn fragments_of_moved_rows(table: &Table, placed: &[PlacedChange]) -> Vec<usize> {
    let mut fragments = BTreeSet::new();
    for PlacedChange { change, from, to } in placed {
        let RowChange::Update { old, new } = change else { continue };
        let mut key = table.key.iter().filter_map(|column| table.position(*column));
        if from != to || key.any(|position| old[position] != new[position]) {
            fragments.extend(*from);
        }
    }
    fragments.into_iter().collect()
}
