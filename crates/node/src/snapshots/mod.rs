//! Takes snapshots of all embedded data, now or at a past time.
//!
//! | module | purpose |
//! |---|---|
//! | `definitions` | the times from which tables and indexes can be read |
//! | `export` | passes a snapshot to a transaction on any node |
//! | `layouts` | keeps the replicas that moves and splits have replaced |
//! | `retention` | tells the store which row versions to keep |
//! | `switch` | turns timestamps on after a rolling upgrade |
//!
//! Invariant: the timestamp service has reached a snapshot's timestamp, so every later commit is above it.

pub(crate) mod definitions;
pub(crate) mod export;
pub(crate) mod layouts;
mod retention;
pub(crate) mod switch;

use crate::context::NodeContext;
use crate::snapshot_registry::{Origin, Snapshot};
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use atoll_ports::supervisor;
use std::sync::Arc;

/// Starts the background jobs.
pub(crate) fn start(node: &Arc<NodeContext>) {
    let weak = Arc::downgrade(node);
    supervisor::spawn("snapshot retention", move |_| retention::run(weak.clone()));
    if !are_available(node) {
        let weak = Arc::downgrade(node);
        node.role.spawn_while_coordinator("switch to timestamps", move |job, _| switch::run(weak.clone(), job));
    }
}

fn are_available(node: &NodeContext) -> bool {
    node.role.term.is_none() || node.role.uses_timestamps()
}

/// Checks that commits have timestamps.
pub(crate) fn check_available(node: &NodeContext) -> Result<()> {
    if node.role.minority.is_some() {
        let message = "cannot use a cluster-wide snapshot while this node reaches no majority of the cluster";
        return Err(Error::new(ErrorKind::CannotConnectNow, message));
    }
    if are_available(node) {
        return Ok(());
    }
    Err(Error::unsupported("cluster-wide snapshots are not available until the upgrade is complete")
        .hint("Upgrade all nodes, and check that they are running."))
}

async fn now(node: &NodeContext) -> Result<CommitTime> {
    match &node.role.term {
        Some(term) => term.now().await,
        None => node.home.site.now().await,
    }
}

/// Takes a snapshot that has all acknowledged commits.
pub(crate) async fn take(node: &NodeContext) -> Result<Snapshot> {
    let at = now(node).await?;
    // Without a lease, the node may have missed a catalog.
    node.role.confirm_term().await?;
    let last_incarnation = node.role.term.as_ref().map_or(0, |term| term.last_incarnation());
    Ok(Snapshot::new(at, node.catalog.current.load_full(), last_incarnation, Origin::Own))
}

/// Returns the snapshot at a past time, in microseconds since the Unix epoch.
pub(crate) async fn take_at(node: &NodeContext, time: i64) -> Result<Snapshot> {
    let (mut at, term) = (CommitTime::at(time.max(0).unsigned_abs()), node.role.term.as_deref());
    let too_old = || Error::new(ErrorKind::SnapshotTooOld, "snapshot too old");
    if at < retention::start_of_period(node) {
        return Err(too_old()
            .detail("The time is before the retention period.")
            .hint("Use a later time, or raise the cluster setting snapshot_retention for future queries."));
    }
    if term.and_then(|term| term.timestamps_since()).is_some_and(|since| at < since) {
        return Err(too_old().detail("The cluster was created or upgraded after that time."));
    }
    if !term.is_some_and(|term| term.has_reached(at)) {
        at = at.min(now(node).await?);
    }
    node.role.confirm_term().await?;
    let later_catalog = node.catalog.current.load_full();
    let origin = Origin::Past(definitions::load(node, later_catalog.version).await?);
    Ok(Snapshot::new(at, later_catalog, term.map_or(0, |term| term.last_incarnation_at(at)), origin))
}
