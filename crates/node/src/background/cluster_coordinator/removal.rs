//! Fences a failed member, recovers its transactions and releases its locks. A later coordinator can repeat every step.
//!
//! Invariants: a member leaves the view only after it is fenced and its lease has ended. Its locks are released only
//! after two more conditions hold:
//!
//! - Its prepared transactions are resolved at all reachable sites, so that no table's schema changes while they are in
//!   doubt.
//! - All nodes have any catalog that it stored but did not broadcast, so that the next catalog is based on that one.

use super::state::Phase;
use super::{ClusterCoordinator, back_off};
use crate::cluster::term::record::{MemberRecord, TermRecord};
use crate::cluster::term::{NodeRequest, Resource};
use crate::coordinator::decisions;
use crate::metadata::persist::{self, Purge};
use crate::shared::context::NodeContext;
use crate::shared::publish;
use atoll_model::{Result, costly_invariant, probes};
use atoll_ports::site::{BranchOptions, FenceTarget};
use atoll_ports::task::{self, delay_point};
use atoll_protocol::Incarnation;
use atoll_protocol::locks::Mode;
use atoll_protocol::view::Input;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Interval between checks for the end of recovery.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The interval between attempts to fence ended incarnations at external databases, and the timeout of each.
const FENCE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const FENCE_RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes a lost member. The task ends with the term.
fn remove(coordinator: Arc<ClusterCoordinator>, member: MemberRecord) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Ok(node) = coordinator.node() else { return };
        tokio::select! {
            biased;
            () = coordinator.term.ended() => {}
            () = fence_and_recover(&coordinator, &node, member) => {}
        }
    })
}

async fn fence_and_recover(coordinator: &Arc<ClusterCoordinator>, node: &NodeContext, member: MemberRecord) {
    let failed = member.incarnation;
    if coordinator.while_current(fence(coordinator, node, member)).await.is_none() {
        probes::rare("removal: the coordinator was replaced during a fence");
        return;
    }
    // Do this before other nodes are notified of the removal, because from then on they consult this node instead of
    // the failed one. Reads wait until the decisions are taken over, so even a replaced coordinator goes that far.
    node.coordinator.mark_coordinator_lost(failed);
    coordinator.step(Input::Fenced(failed));
    coordinator.while_current(publish_removal(coordinator, node, failed)).await;
    let is_not_later = |other: &Incarnation| other.node == failed.node && other.number <= failed.number;
    coordinator.term.wait_for_view(|view| !view.members.iter().any(is_not_later)).await;
    delay_point("removal: after the view without the member").await;
    node.sites.fence_nodes(FenceTarget::Incarnation(failed.number), failed.node).await;
    while let Err(error) = take_over_decisions(node, failed).await {
        back_off("read the decisions of a failed node", error).await;
    }
    delay_point("removal: after the decisions are taken over").await;
    coordinator.while_current(release_locks(coordinator, node, failed)).await;
}

/// Makes sure that a member can neither commit nor serve reads any more.
async fn fence(coordinator: &ClusterCoordinator, node: &NodeContext, member: MemberRecord) {
    let links = coordinator.term.links();
    let failed = member.incarnation;
    let mark_lost = |record: &mut TermRecord| {
        record.members.iter_mut().for_each(|member| member.is_lost |= member.incarnation == failed);
    };
    coordinator.update_record(mark_lost).await;
    delay_point("removal: after a member is marked as lost").await;
    while let Err(error) = links.fence(member.writer).await {
        back_off("fence a failed node", error).await;
    }
    delay_point("removal: before a lease is revoked").await;
    let has_left = coordinator.state.lock().members.get(&failed).is_some_and(|member| member.has_left);
    while !has_left && let Err(error) = links.revoke_lease(failed.node).await {
        back_off("revoke the lease of a failed node", error).await;
    }
    // With a lease, the node could have replaced its terminated connections.
    let unfenced = node.sites.fence_databases(FenceTarget::Incarnation(failed.number)).await;
    if !unfenced.is_empty() {
        coordinator.update_record(|record| record.add_unfenced(failed, &unfenced)).await;
    }
}

/// Waits until all members have acknowledged the removal, and have any catalog that the failed member stored.
async fn publish_removal(coordinator: &ClusterCoordinator, node: &NodeContext, failed: Incarnation) {
    coordinator.wait_until(|state| state.has_reached(failed, Phase::Removed)).await;
    // The takeover covers a member whose locks are unknown.
    coordinator.term.role.wait_until_active(coordinator.epoch).await;
    if coordinator.state.lock().locks.holders(Resource::Catalog).contains(&(failed, Mode::Exclusive)) {
        probes::rare("removal: a failed node held the catalog lock");
        distribute_stored_catalog(coordinator, node).await;
    }
}

async fn take_over_decisions(node: &NodeContext, failed: Incarnation) -> Result<()> {
    let branch = node.home.branch().await?;
    node.coordinator.take_over(failed, decisions(&*branch)?);
    Ok(())
}

async fn release_locks(coordinator: &ClusterCoordinator, node: &NodeContext, failed: Incarnation) {
    costly_invariant!(
        coordinator.state.lock().has_reached(failed, Phase::Removed),
        "all members reject {failed} before its locks are released"
    );
    coordinator.update(|state| state.advance(failed, Phase::Recovering));
    while !node.coordinator.is_recovery_complete() {
        sleep(POLL_INTERVAL).await;
    }
    coordinator.update(|state| {
        state.update_locks(|locks| locks.remove_node(failed));
        state.members.remove(&failed);
    });
    delay_point("removal: after the locks are released").await;
    coordinator.update_record(|record| record.members.retain(|member| member.incarnation != failed)).await;
}

/// Makes the stored catalog current on all members. No live member may hold the exclusive catalog lock.
pub(super) async fn distribute_stored_catalog(coordinator: &ClusterCoordinator, node: &NodeContext) {
    while let Err(error) = reload_catalog(node).await {
        back_off("read the catalog that a failed node has stored", error).await;
    }
    coordinator.term.broadcast(&NodeRequest::ReloadCatalog).await;
}

/// Applies the stored catalog and purge list on this node.
///
/// # Errors
/// Any error from reading the metadata.
pub(crate) async fn reload_catalog(node: &NodeContext) -> Result<()> {
    let known: BTreeSet<Purge> = node.catalog.purges.lock().iter().map(|pending| pending.purge).collect();
    let branch = node.home.branch().await?;
    let catalog = persist::catalog(&*branch)?;
    let stored: BTreeSet<Purge> = persist::purges(&*branch)?.into_iter().collect();
    node.catalog.remove_completed_purges(&known.difference(&stored).copied().collect::<Vec<_>>());
    let dropped: Vec<Purge> = stored.difference(&known).copied().collect();
    if let Some(catalog) = catalog {
        publish::apply_received(node, catalog, dropped);
    }
    Ok(())
}

/// Repeats the fences that have failed at external databases, for which the archiver of the change log waits.
pub(super) async fn retry_database_fences(coordinator: Arc<ClusterCoordinator>) {
    loop {
        sleep(FENCE_RETRY_INTERVAL).await;
        if let Err(error) = fence_remaining(&coordinator).await {
            tracing::debug!(%error, "could not read the record of the term");
        }
    }
}

async fn fence_remaining(coordinator: &ClusterCoordinator) -> Result<()> {
    let node = coordinator.node()?;
    let branch = node.home.site.begin(BranchOptions::default()).await?;
    let mut fenced = BTreeSet::new();
    let mut failed = BTreeSet::new();
    for (number, id) in TermRecord::read(&*branch)?.unfenced {
        if !failed.contains(&id) && node.catalog.latest().sites().contains_key(&id) {
            let site = node.sites.get(id)?.site;
            let result = timeout(FENCE_RETRY_TIMEOUT, site.fence_incarnations(FenceTarget::Incarnation(number))).await;
            if !matches!(result, Ok(Ok(()))) {
                failed.insert(id);
            }
        }
        if !failed.contains(&id) {
            fenced.insert((number, id));
        }
    }
    if !fenced.is_empty() {
        coordinator.update_record(|record| record.unfenced.retain(|entry| !fenced.contains(entry))).await;
    }
    Ok(())
}

impl ClusterCoordinator {
    /// Feeds an input to the view manager, and starts to remove the members that are now lost.
    pub(super) fn step(self: &Arc<Self>, input: Input) {
        for member in self.update(|state| state.step(input)) {
            task::spawn(remove(self.clone(), member));
        }
    }
}
