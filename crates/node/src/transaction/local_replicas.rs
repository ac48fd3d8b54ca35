//! Lets a statement read this node's members of replica groups, instead of asking their leaders for each row.
//!
//! The statement takes a timestamp and opens its branches as usual. These send nothing until they are used. A branch on
//! the local member then stands in for each of them.
//!
//! Invariant: a local branch serves only while it has the same rows as the leader's. So it reads at the same timestamp,
//! ends with its statement, and is passed over once the transaction has written in its group.
//! Test: `local_replicas_have_the_snapshot_of_the_leaders`.

use super::Txn;
use super::snapshot_state::SnapshotState;
use atoll_model::{Result, SiteId};
use atoll_ports::cluster::{LocalReplicas, TransactionActivity as _};
use atoll_ports::site::{Branch, Isolation};
use atoll_ports::work::join_all;
use std::sync::Arc;

/// Returns the branch that serves a read of `site`, given the transaction's own.
pub(super) fn reading_branch(state: &SnapshotState, site: SiteId, own: Arc<dyn Branch>) -> Arc<dyn Branch> {
    state.local_branch(site).filter(|_| !own.has_writes()).unwrap_or(own)
}

pub(super) fn is_remote(txn: &Txn, site: SiteId) -> bool {
    txn.node.sites.get(site).is_ok_and(|open| open.site.pushdown().is_some())
        && txn.snapshot_state.local_branch(site).is_none()
}

/// See [`ReadPlacement::local_replicas`](atoll_ports::cluster::ReadPlacement::local_replicas).
pub(super) fn state(txn: &Txn, groups: &[SiteId]) -> LocalReplicas {
    if !is_permitted(txn) {
        return LocalReplicas::Unavailable;
    }
    let remote = groups.iter().filter(|group| is_remote(txn, **group));
    remote.map(|group| txn.node.sites.hosts.own_member_state(*group)).max().unwrap_or(LocalReplicas::Idle)
}

fn is_permitted(txn: &Txn) -> bool {
    // The versions of fragments, which the result cache records, are comparable only at one member.
    txn.options.isolation != Isolation::Serializable
        && txn.branch_set.guest().is_none()
        && !txn.has_writes()
        && !txn.usage().is_recording()
        && txn.branches().uses_timestamp()
        && (txn.snapshot_state.current().is_some()
            || txn.snapshot_state.snapshot_set.lock().open_participants.is_empty())
}

/// See [`ReadPlacement::use_local_replicas`](atoll_ports::cluster::ReadPlacement::use_local_replicas).
pub(super) async fn open(txn: &Txn, groups: &[SiteId]) -> Result<bool> {
    if !is_permitted(txn) {
        return Ok(false);
    }
    let snapshots = txn.snapshots();
    snapshots.set_reads_announced(false);
    groups.iter().for_each(|group| snapshots.announce(*group));
    let mut leaders = Vec::new();
    for group in groups {
        let branch = snapshots.branch_for_read(*group).await?;
        if is_remote(txn, *group) {
            leaders.push((*group, branch));
        }
    }
    let Some(at) = txn.snapshot_state.current().map(|snapshot| snapshot.at) else { return Ok(false) };
    let mut openings = Vec::with_capacity(leaders.len());
    for (group, leader) in &leaders {
        openings.push(txn.node.sites.hosts.read_own_member(*group, leader.clone(), at));
    }
    let opened = join_all(openings).await;
    let Some(branches) = opened.into_iter().collect::<Option<Vec<_>>>() else { return Ok(false) };
    txn.snapshot_state.local_branches.lock().extend(leaders.iter().map(|(group, _)| *group).zip(branches));
    Ok(true)
}
