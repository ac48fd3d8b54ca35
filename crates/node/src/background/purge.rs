//! Purges the rows of replicas that are no longer in the catalog, once no transaction can read them.
//!
//! Invariants:
//! - A replica stays in the durable purge list from the commit that drops it until its rows are deleted, so a crash
//!   leaks nothing. The fragment cannot return to the site meanwhile, so purging twice is harmless.
//! - An earlier attempt has no effect once the fragment can return. A deposed coordinator sends no request, and sites
//!   reject a delayed one. Test: `late_purge_spares_a_fragment_that_has_moved_back`.

use crate::cluster::term::NodeRequest;
use crate::metadata::persist::{self, PURGES, Purge};
use crate::shared::catalog::{CatalogLockGuard, PendingPurge};
use crate::shared::catalog_checks;
use crate::shared::context::NodeContext;
use crate::snapshots::layouts;
use atoll_model::{CatalogVersion, Result, costly_invariant, probes};
use atoll_ports::join::try_join_all;
use atoll_ports::scheduler;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::{self, delay_point};
use atoll_ports::ticks;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between checks for whether older transactions have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between searches for expired layouts while nothing waits to be purged.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// Processes the purge list until the node is dropped.
pub(crate) async fn run(node: Weak<NodeContext>, job: JobHandle) {
    let interval = probes::threshold("purge: interval of checks", Duration::from_millis(50), POLL_INTERVAL);
    let mut delay = interval;
    let mut expired_at = Instant::now();
    loop {
        ticks::pause(delay).await;
        let Some(node) = node.upgrade() else { return };
        delay = job.record_round(purge_ready(&node, &mut expired_at).await, interval);
    }
}

/// Purges the replicas that no transaction can read any more.
async fn purge_ready(node: &Arc<NodeContext>, expired_at: &mut Instant) -> Result<()> {
    let oldest = node.active.oldest().unwrap_or(u64::MAX);
    let mut ready: Vec<PendingPurge> =
        node.catalog.purges.lock().iter().filter(|p| p.boundary <= oldest).copied().collect();
    if !ready.is_empty() || expired_at.elapsed() >= EXPIRY_INTERVAL {
        *expired_at = Instant::now();
        let kept = layouts::expire(node).await?;
        ready.retain(|pending| !kept.contains(&pending.purge));
    }
    if ready.is_empty() {
        return Ok(());
    }
    // A later transaction may have imported the snapshot of an earlier one, or may read an earlier layout.
    let transactions = node.active.all();
    ready.retain(|pending| transactions.iter().all(|txn| txn.catalog_version() >= pending.version));
    drop(transactions);
    if let Some(term) = &node.role.term {
        let requests = term
            .other_members()
            .into_iter()
            .map(|peer| term.call::<CatalogVersion>(peer.node, &NodeRequest::OldestCatalog));
        let in_use = try_join_all(requests).await?;
        ready.retain(|pending| in_use.iter().all(|oldest| *oldest >= pending.version));
    }
    let mut purged_replicas = vec![];
    let mut outcome = Ok(());
    for (site, fragment) in ready.into_iter().map(|pending| pending.purge) {
        costly_invariant!(
            !catalog_checks::has_replica(&node.catalog.latest(), (site, fragment)),
            "fragment {fragment} is purged from site {site} only if the catalog does not list it there"
        );
        let started_at = Instant::now();
        // A site that is down does not prevent purging on the other sites.
        match purge_replica(node, (site, fragment)).await {
            Ok(()) => {
                purged_replicas.push((site, fragment));
                // A pause within a fragment would keep the followers of a group from applying its log.
                scheduler::pace(started_at.elapsed()).await;
            }
            Err(_) if !node.catalog.latest().sites().contains_key(&site) && node.sites.is_on_removed_node(site) => {
                purged_replicas.push((site, fragment));
            }
            Err(error) => {
                probes::rare("purge: a site does not respond");
                outcome = Err(error);
            }
        }
    }
    if purged_replicas.is_empty() {
        return outcome;
    }
    delay_point("purge: between the deletion and its record").await;
    // The catalog lock serializes writers of the list.
    let catalog_lock = node.catalog.lock().await?;
    // Use a separate task, so that all nodes are notified even if this node steps down as the coordinator.
    task::spawn(record_purged(node.clone(), purged_replicas, catalog_lock)).result().await.and(outcome)
}

/// Purges a replica, but stops at the first step at which this node has no lease. External databases have no epochs,
/// so a coordinator that resumes after a long pause could otherwise reconnect and drop a new replica.
async fn purge_replica(node: &NodeContext, (site, fragment): Purge) -> Result<()> {
    let site = node.sites.get_or_open_dropped(site)?;
    node.role.confirm_term().await?;
    let mut purge = pin!(site.purge(fragment));
    poll_fn(|cx| match node.role.term.as_ref().map_or(Ok(()), |term| term.check_lease()) {
        Ok(()) => purge.as_mut().poll(cx),
        Err(error) => Poll::Ready(Err(error)),
    })
    .await
}

/// Removes replicas from the purge list, durably and on all nodes.
async fn record_purged(node: Arc<NodeContext>, purged_replicas: Vec<Purge>, _lock: CatalogLockGuard) -> Result<()> {
    let branch = node.home.branch().await?;
    let mut remaining = persist::purges(&*branch)?;
    remaining.retain(|p| !purged_replicas.contains(p));
    persist::write(&*branch, PURGES, persist::PURGES_FORMAT, &remaining)?;
    branch.commit().await?;
    node.catalog.remove_completed_purges(&purged_replicas);
    if let Some(term) = &node.role.term {
        term.broadcast_purged(&purged_replicas).await;
    }
    tracing::debug!(fragments = purged_replicas.len(), "purged dropped fragments");
    Ok(())
}
