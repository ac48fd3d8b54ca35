//! Lets a `ReadCommitted` statement return to its snapshot after its routines have taken newer ones.
//!
//! Only embedded data can be read at an earlier timestamp. The transaction keeps the newer catalog, so reads check it
//! against [`Snapshot::statement_catalog`].
//!
//! Invariant: while a saved snapshot exists, the undo log keeps its rows, and the purge keeps its fragments and indexes.
//! Checked in `restore`.

use super::Txn;
use crate::concurrency::snapshot_registry::{Origin, Snapshot};
use crate::snapshots;
use atoll_model::{CommitTime, Result, SiteId, costly_invariant, invariant};
use atoll_ports::cluster::SavedSnapshot;
use atoll_ports::site::Isolation;
use std::sync::Arc;

/// See [`SnapshotControl::save_snapshot`](atoll_ports::cluster::SnapshotControl::save_snapshot).
pub(super) async fn save(txn: &Txn, sites: &[SiteId]) -> Result<Option<SavedSnapshot>> {
    if !can_save(txn, sites)? {
        return Ok(None);
    }
    let mut snapshot = current_snapshot(txn).await?;
    snapshot.statement_catalog.get_or_insert_with(|| txn.catalog_state.lock().committed().clone());
    let snapshot = Arc::new(snapshot);
    txn.snapshot_state.timestamp.lock().hold(&snapshot);
    if txn.node.role.term.is_some() {
        // A guest would otherwise read in the snapshot of its branch.
        read_at(txn, snapshot.at);
    }
    Ok(Some(SavedSnapshot(snapshot)))
}

/// See [`SnapshotControl::restore_snapshot`](atoll_ports::cluster::SnapshotControl::restore_snapshot).
pub(super) fn restore(txn: &Txn, saved: &SavedSnapshot) {
    let snapshot = saved.0.clone().downcast::<Snapshot>().ok();
    invariant!(snapshot.is_some(), "a saved snapshot comes from a transaction of a node");
    let Some(snapshot) = snapshot else { return };
    let state = &txn.snapshot_state;
    if state.current().is_some_and(|current| Arc::ptr_eq(&current, &snapshot)) {
        return;
    }
    let at = snapshot.at;
    costly_invariant!(
        state.timestamp.lock().oldest.is_some_and(|oldest| oldest <= at),
        "the undo log keeps the rows of the saved snapshot at {at}"
    );
    state.renew(txn.node.coordinator.ledger_time());
    state.timestamp.lock().current = Some(snapshot);
    state.local_branches.if_used(Vec::clear);
    txn.replica_choices.if_used(Vec::clear);
    txn.snapshots().set_reads_announced(false);
    read_at(txn, at);
}

fn can_save(txn: &Txn, sites: &[SiteId]) -> Result<bool> {
    let has_timestamps = txn.node.role.term.is_none() || txn.branches().uses_timestamp();
    if txn.options.isolation != Isolation::ReadCommitted || !has_timestamps || !snapshots::are_available(&txn.node) {
        return Ok(false);
    }
    for site in sites {
        if !txn.branches().has_undo_log(txn.node.sites.participant(*site)?) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the snapshot of the current statement, and takes it if necessary.
async fn current_snapshot(txn: &Txn) -> Result<Snapshot> {
    let node = &*txn.node;
    if node.role.term.is_some() || txn.snapshot_state.current().is_some() {
        return txn.branches().ensure_timestamp().await.map(Arc::unwrap_or_clone);
    }
    let branch = txn.branches().branch_at(node.home.site.id()).await?;
    Ok(txn.branches().snapshot_of(&*branch, Origin::Own))
}

fn read_at(txn: &Txn, at: CommitTime) {
    let is_standalone = txn.node.role.term.is_none();
    for (participant, branch) in txn.branch_set.all() {
        // A store that has had no commit since needs no undo log.
        let is_unchanged = is_standalone && CommitTime::at(branch.snapshot().0) == at;
        if txn.branches().has_undo_log(participant) && !is_unchanged {
            branch.read_at(at);
        }
    }
}
