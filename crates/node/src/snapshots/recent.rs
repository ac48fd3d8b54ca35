//! Keeps a recent snapshot for the readers that accept one, so that they wait for no other node.
//!
//! While there are such readers, a task takes snapshots at intervals. It has each closed at the members that serve this
//! node's follower reads, and then offers it.
//!
//! Invariant: the catalog has not changed since before an offered snapshot was requested. Its reader is therefore like
//! a transaction that began at that time.

use super::{retention, take};
use crate::concurrency::snapshot_registry::{Origin, RecentSnapshot, Snapshot};
use crate::shared::context::NodeContext;
use atoll_model::{Result, probes};
use atoll_ports::cluster::Staleness;
use atoll_ports::task;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The number of snapshots that are taken within the strictest bound, which leaves most of it for their messages.
const ROUNDS_PER_BOUND: u32 = 4;
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the node's recent snapshot if it is within the bounds, and arranges for the next ones.
pub(crate) fn find(node: &Arc<NodeContext>, staleness: Staleness) -> Option<Arc<RecentSnapshot>> {
    let interval = (staleness.max_age / ROUNDS_PER_BOUND).clamp(MIN_INTERVAL, MAX_INTERVAL);
    if node.snapshots.request_recent(interval) {
        node.role.in_background(|| drop(task::spawn(refresh(Arc::downgrade(node)))));
    }
    let recent = node.snapshots.recent()?;
    let requested_at = recent.requested.instant;
    let is_usable = requested_at.elapsed() <= staleness.max_age
        && staleness.after.is_none_or(|commit| commit < requested_at)
        && recent.snapshot.later_catalog.version() == node.catalog.current.load().version()
        && recent.snapshot.at >= retention::start_of_period(node);
    is_usable.then_some(recent)
}

/// Runs until no reader has asked for a while, or the term ends.
async fn refresh(node: Weak<NodeContext>) {
    loop {
        let started_at = Instant::now();
        let Some(node) = node.upgrade().filter(|node| !node.coordinator.has_ended()) else { return };
        let Some(interval) = node.snapshots.continue_recent() else { return };
        if let Err(error) = renew(&node).await {
            tracing::debug!(%error, "could not take a snapshot for reads with bounded staleness");
        }
        drop(node);
        sleep_until(started_at + interval).await;
    }
}

async fn renew(node: &NodeContext) -> Result<()> {
    let requested = node.coordinator.ledger_time();
    let catalog = node.catalog.current.load().version();
    let snapshot = Snapshot { origin: Origin::Recent, ..take(node).await? };
    if snapshot.later_catalog.version() != catalog {
        probes::rare("snapshot: the catalog has changed during the request for a recent snapshot");
        return Ok(());
    }
    node.sites.hosts.close_for_followers(snapshot.at).await;
    node.snapshots.offer_recent(RecentSnapshot { snapshot, requested });
    Ok(())
}
