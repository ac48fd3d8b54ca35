//! Reads and locks one row by its key, as `SELECT ... FOR UPDATE` does.
//!
//! Invariant: a row is locked only after the snapshot has shown it. An embedded site also locks a missing key, which
//! would wait for an uncommitted insert and block later ones.

use super::{Txn, local_replicas};
use crate::sites::route;
use atoll_model::{ColumnMask, Result, Row, SiteId, Value};
use atoll_ports::cluster::{CatalogAccess as _, FragmentRef, RowLocks as _, RowReads as _, TableLock};
use atoll_ports::site::{LockMode, LockWait, LockedRow};

/// Implements [`RowLocks::lock_single_row`](atoll_ports::cluster::RowLocks::lock_single_row).
pub(super) async fn run(
    txn: &Txn,
    fragment: &FragmentRef,
    key: &[Value],
    mode: LockMode,
    wait: LockWait,
    needed: ColumnMask,
) -> Result<Option<Row>> {
    let locked = if let Some(group) = remote_group(txn, fragment)? {
        Box::pin(lock_at_host(txn, group, fragment, key, mode, wait, needed)).await?
    } else {
        let key_positions = fragment.table.key_positions();
        if txn.get_single_row(fragment, key, &key_positions).await?.is_none() {
            return Ok(None);
        }
        txn.lock(fragment, &[key.to_vec()], mode, wait, needed).await?.pop()
    };
    Ok(locked.filter(|locked| locked.locked).and_then(|locked| locked.row))
}

/// Returns the group of embedded members that alone locks a fragment's rows, if another node hosts it.
fn remote_group(txn: &Txn, fragment: &FragmentRef) -> Result<Option<SiteId>> {
    let &[site] = route::of_fragment(&fragment.table, fragment.position)?.locks else { return Ok(None) };
    if !local_replicas::is_remote(txn, site) {
        return Ok(None);
    }
    let catalog = txn.catalog();
    Ok((catalog.sites().is_group(site) && catalog.sites().is_stored_embedded(site)).then_some(site))
}

/// Sends the lookup and the lock in one request, with the checks of both.
async fn lock_at_host(
    txn: &Txn,
    group: SiteId,
    fragment: &FragmentRef,
    key: &[Value],
    mode: LockMode,
    wait: LockWait,
    needed: ColumnMask,
) -> Result<Option<LockedRow>> {
    let table = &fragment.table;
    let position = fragment.position;
    txn.locker().acquire_table_lock(table.id, TableLock::Write).await?;
    txn.catalog_view().check_locks(table, position)?;
    txn.locker().lock_partition(table, position).await?;
    txn.reader().record_read(fragment);
    txn.node.meters.count_key(table, position, key);
    let replica = route::replica(table, position, group)?.needing(needed);
    txn.snapshots().set_reads_announced(true);
    let branch = txn.snapshots().branch_for_read(group).await?;
    let locking = branch.lock_existing(&replica, key, mode, wait);
    let locked = txn.node.deadlocks().with_deadlock_detection(txn.id, locking).await;
    let locked = txn.branches().detect_site_failure(group, locked)?;
    // The branch takes its snapshot with the request, so the replica is checked afterwards.
    txn.catalog_view().record_later_catalog();
    txn.catalog_view().confirm_serves(table, position, group).await?;
    Ok(locked)
}
