//! Tracks a node while it is drained or removed: it may fail at any time, or have failed without being detected yet.
//!
//! Invariants: a drain succeeds only if no fragment has a replica on the node, or is about to get one. A replica of a
//! leaderless table is abandoned only by a statement that found the node down at its start.

use super::{POLL_INTERVAL, embedded_sites_of, node_of};
use crate::background::chunking::is_transient;
use crate::background::replicas::{ReplicaManager, apply_replica_change, backfill_error};
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Fragment, NodeId, Result, Site, Table, probes};
use atoll_ports::cluster::NodeInfo;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum time to wait for an unreachable node or site to return or to be declared down.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits a limited time until the failure detector reports the node as either running or down. Returns true if
/// the node was suspected.
pub(super) async fn wait_while_suspected(node: &Arc<NodeContext>, leaving: NodeId) -> bool {
    let started = Instant::now();
    let is_suspected = |info: &NodeInfo| {
        info.node == leaving && ![NodeInfo::ALIVE, NodeInfo::DOWN, NodeInfo::LEFT].contains(&info.state)
    };
    let mut was_suspected = false;
    while node.sites.nodes().iter().any(is_suspected) && started.elapsed() < DETECTION_TIMEOUT {
        was_suspected = true;
        sleep(POLL_INTERVAL).await;
    }
    was_suspected
}

/// Returns true if the node to be drained is down or has left the cluster. Returns an error instead if it is in one of
/// these states and `remove` is false.
pub(super) fn is_lost(nodes: &[NodeInfo], leaving: NodeId, remove: bool) -> Result<bool> {
    let Some(info) = nodes.iter().find(|info| info.node == leaving) else {
        return Err(Error::new(ErrorKind::UndefinedObject, format!("node {leaving} does not exist"))
            .hint("Use SELECT node FROM atoll.nodes to list the nodes."));
    };
    let error = || Error::new(ErrorKind::NotInPrerequisiteState, format!("node {leaving} is {}", info.state));
    match info.state {
        NodeInfo::ALIVE => Ok(false),
        NodeInfo::DOWN | NodeInfo::LEFT if remove => Ok(true),
        NodeInfo::DOWN | NodeInfo::LEFT => Err(error().hint(
            "Start the node again, or use REMOVE NODE to remove it permanently and rebuild its replicas elsewhere.",
        )),
        _ => Err(error()
            .hint("Retry when the node is either alive or down. SELECT node, state FROM atoll.nodes shows its state.")),
    }
}

/// Marks the replicas of a permanently lost node as stale, so that nothing waits for them.
///
/// # Errors
/// `NotInPrerequisiteState` if the node has the only replica of a fragment.
pub(super) async fn mark_node_lost(node: &Arc<NodeContext>, leaving: NodeId) -> Result<()> {
    let catalog = node.catalog.latest();
    let lost: Vec<&Arc<Site>> = embedded_sites_of(&catalog, leaving).collect();
    let has_only_lost_replicas =
        |fragment: &Fragment| fragment.replicas.iter().all(|site| lost.iter().any(|lost| lost.id == *site));
    let has_lost_fragment = |table: &&Arc<Table>| table.fragments.iter().any(has_only_lost_replicas);
    let tables: Vec<&str> =
        catalog.tables().values().filter(has_lost_fragment).map(|table| table.name.as_str()).collect();
    if !tables.is_empty() {
        return Err(Error::new(
            ErrorKind::NotInPrerequisiteState,
            format!("node {leaving} is down and has the only replica of fragments of {}", tables.join(", ")),
        )
        .hint(
            "Start the node with its original data directory. If that is lost, start it with an empty one and run \
             ACCEPT DATA LOSS, or drop the tables.",
        ));
    }
    let started = Instant::now();
    for site in lost {
        let is_pending = || node.catalog.latest().placement().can_mark_site_stale(site.id, true);
        while is_pending() {
            let command = CatalogCommand::MarkSiteStale { site: site.name.clone(), lost: true };
            match apply_replica_change(node, command).await {
                // The command may conflict with a running backfill.
                Err(error) if is_transient(&error) && started.elapsed() < DETECTION_TIMEOUT => {
                    sleep(POLL_INTERVAL).await;
                }
                Err(error) if is_pending() => return Err(error),
                // Either this command or the background task has marked the replicas.
                _ => break,
            }
        }
    }
    Ok(())
}

/// Marks the node as lost if it has gone down since its removal began. Returns true if it has.
///
/// # Errors
/// `NotInPrerequisiteState` if the node is down and may have data that no other node has.
pub(super) async fn mark_lost_if_down(node: &Arc<NodeContext>, leaving: NodeId) -> Result<bool> {
    let Some(down) = down_error(node, leaving) else { return Ok(false) };
    let catalog = node.catalog.latest();
    let is_on_node = |table: &Arc<Table>| table.fragments.iter().any(|f| has_replica_on(&catalog, f, leaving));
    if catalog.tables().values().any(|table| table.leaderless().is_some() && is_on_node(table)) {
        return Err(down);
    }
    probes::rare("removal: the node fails while it is drained");
    mark_node_lost(node, leaving).await?;
    Ok(true)
}

/// Waits until the node being drained is down, and returns the error to report.
pub(super) async fn wait_until_down(node: &Arc<NodeContext>, leaving: NodeId) -> Error {
    loop {
        if let Some(error) = down_error(node, leaving) {
            return error;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a move off `leaving` has long needed another node that is down, and returns the error to report.
pub(super) async fn wait_until_blocked(node: &Arc<NodeContext>, leaving: NodeId) -> Error {
    let mut last_unblocked = Instant::now();
    loop {
        match blocking_node(node, leaving) {
            None => last_unblocked = Instant::now(),
            Some(other) if last_unblocked.elapsed() >= DETECTION_TIMEOUT => {
                let message = format!("cannot move replicas off node {leaving} while node {other} is down");
                return Error::new(ErrorKind::NotInPrerequisiteState, message)
                    .hint(format!("Start or remove node {other}, and repeat the statement."));
            }
            Some(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns a node that is down, and from which a move off `leaving` must read.
fn blocking_node(node: &Arc<NodeContext>, leaving: NodeId) -> Option<NodeId> {
    let catalog = node.catalog.latest();
    let is_moving = |own: &&Fragment| !own.joining.is_empty() && has_replica_on(&catalog, own, leaving);
    catalog.tables().values().find_map(|table| {
        // Each leaderless replica may have writes that the others lack. Other backfills read only the first replica.
        let sources = if table.leaderless().is_some() { usize::MAX } else { 1 };
        let sites = table.fragments.iter().filter(is_moving).flat_map(|own| own.replicas.iter().take(sources));
        let mut nodes = sites.filter_map(|site| node_of(&catalog, *site));
        nodes.find(|other| *other != leaving && down_error(node, *other).is_some())
    })
}

/// Returns the error to report if the node is down or has left the cluster.
fn down_error(node: &Arc<NodeContext>, leaving: NodeId) -> Option<Error> {
    let nodes = node.sites.nodes();
    is_lost(&nodes, leaving, false).err().filter(|_| matches!(is_lost(&nodes, leaving, true), Ok(true)))
}

fn has_replica_on(catalog: &Catalog, fragment: &Fragment, node: NodeId) -> bool {
    fragment.all_replicas().any(|replica| embedded_sites_of(catalog, node).any(|site| site.id == replica))
}

/// Returns true if a repartition or a layout change will give the node a replica, which can be moved only afterwards.
///
/// # Errors
/// `NotInPrerequisiteState` instead, if the drain has waited too long.
pub(super) fn expects_replica(catalog: &Catalog, leaving: NodeId, last_progress: Instant) -> Result<bool> {
    let is_arriving = |table: &&Arc<Table>| {
        let targets = table.target_fragments().iter().flat_map(|target| &target.replicas);
        let planned = table.repartitioning.replica_change.iter().flat_map(|change| change.sites.iter().flatten());
        targets.chain(planned).any(|site| node_of(catalog, *site) == Some(leaving))
    };
    let Some(table) = catalog.tables().values().find(is_arriving) else { return Ok(false) };
    if last_progress.elapsed() < DETECTION_TIMEOUT {
        return Ok(true);
    }
    let message = format!("cannot drain node {leaving} while table \"{}\" is moving to it", table.name);
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
        .hint("Wait until atoll.progress lists no work on the table, and repeat the statement."))
}

/// Returns true if the node has no replicas left, and false if the drain must wait for fragments that cannot be moved
/// yet. Call it when `catalog` allows no further move. A running backfill advances `last_progress`.
///
/// # Errors
/// The error of a failed backfill, or `NotInPrerequisiteState` if a stale replica keeps blocking the drain.
pub(super) fn is_drained(
    manager: &ReplicaManager,
    catalog: &Catalog,
    leaving: NodeId,
    last_progress: &mut Instant,
) -> Result<bool> {
    let mut fragments = catalog.tables().values().flat_map(|table| table.fragments.iter().map(move |f| (table, f)));
    let Some((table, fragment)) = fragments.find(|(_, fragment)| has_replica_on(catalog, fragment, leaving)) else {
        return Ok(true);
    };
    if let Some(error) = fragment.joining.keys().find_map(|site| backfill_error(manager, (fragment.id, *site))) {
        return Err(error);
    }
    if !fragment.joining.is_empty() {
        *last_progress = Instant::now();
    }
    if last_progress.elapsed() < DETECTION_TIMEOUT {
        return Ok(false);
    }
    let message = format!("cannot move fragment \"{}\" of table \"{}\" off node {leaving}", fragment.name, table.name);
    Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
        .detail("The fragment has a stale replica that is not catching up.")
        .hint("Fix the problem that atoll.moves reports, and repeat the statement."))
}
