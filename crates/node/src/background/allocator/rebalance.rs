//! REBALANCE, DRAIN NODE and REMOVE NODE. They move one fragment at a time. The plan is recomputed after every move,
//! because the data changes in the meantime.
//!
//! Invariant: a statement that is interrupted leaves all replicas intact, and can be repeated.

use super::default_groups::{ClusterSnapshot, Snapshots};
use super::move_plan::{MovePlanner, MoveStep, Trigger};
use super::{
    Allocator, POLL_INTERVAL, change_catalog, drain, embedded_sites_of, evacuate, families, healer, lock_catalog,
    moves, regions, units,
};
use crate::background::replicas;
use crate::cluster::term::{NodeRequest, term_ended};
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, NodeId, Result, probes};
use atoll_ports::cluster::{CatalogAccess as _, NodeInfo, RebalanceRequest};
use atoll_ports::task;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedRwLockReadGuard;
use tokio::time::{Instant, sleep};

/// Timeout for a rebalance that is forwarded to the coordinator.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum time to wait for a running node to get its embedded site and to enter the term.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a rebalance, or forwards it to the coordinator.
pub(crate) async fn rebalance(allocator: &Arc<Allocator>, request: RebalanceRequest) -> Result<()> {
    let role = &allocator.node.role;
    role.check_majority()?;
    let Some(epoch) = role.term.as_ref().and(role.coordinator_epoch()) else {
        return forward(&allocator.node, request).await;
    };
    let mut task = Rebalance { allocator: allocator.clone(), epoch, request, lost: None, closed_region: None };
    let prepared = Box::pin(task.prepare()).await;
    if prepared.is_err() {
        return task.forward_if_deposed(prepared).await;
    }
    let completion = Box::pin(async move {
        let outcome = task.run().await;
        task.forward_if_deposed(outcome).await
    });
    if request.wait {
        return completion.await;
    }
    task::spawn(async move {
        if let Err(error) = completion.await {
            tracing::warn!(?request, %error, "could not move all fragments between nodes");
        }
    });
    Ok(())
}

async fn forward(node: &NodeContext, request: RebalanceRequest) -> Result<()> {
    let term = node.role.term.as_ref().ok_or_else(not_clustered_error)?;
    let RebalanceRequest { drained_node: leaving, remove, wait } = request;
    let message = NodeRequest::Rebalance { leaving, remove, wait };
    let links = term.links();
    let epoch = links.coordinator().epoch;
    tokio::select! {
        biased;
        () = links.wait_until_replaced(epoch), if !is_repeatable(node, request) => Err(term_ended()),
        outcome = term.call_coordinator_with_timeout(&message, REBALANCE_TIMEOUT) => outcome,
    }
}

/// Returns false if repeating a statement could discard the leaderless replicas of a node that has failed meanwhile.
fn is_repeatable(node: &NodeContext, request: RebalanceRequest) -> bool {
    !request.remove || node.catalog.latest().tables().values().all(|table| table.leaderless().is_none())
}

/// Returns the error for a cluster operation on a standalone server.
pub(crate) fn not_clustered_error() -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, "this server is not part of a cluster")
        .hint("Start the first node of a cluster with --node-id, and further nodes with --join.")
}

/// A running statement.
struct Rebalance {
    allocator: Arc<Allocator>,
    /// The coordinator's epoch, with which the statement ends.
    epoch: u64,
    request: RebalanceRequest,
    /// The drained node, if it is down and its replicas are marked stale.
    lost: Option<NodeId>,
    /// The region whose groups end with the drained node, and a share of [`Allocator::closings`].
    closed_region: Option<(String, OwnedRwLockReadGuard<()>)>,
}

impl Rebalance {
    /// Checks that the statement can succeed.
    async fn prepare(&mut self) -> Result<()> {
        let node = &self.allocator.node;
        let started = Instant::now();
        while self.has_joining_node() && started.elapsed() < JOIN_TIMEOUT {
            self.pause().await?;
        }
        let Some(leaving) = self.request.drained_node else { return Ok(()) };
        let was_suspected = self.request.remove && drain::wait_while_suspected(node, leaving).await;
        let is_lost = drain::is_lost(&node.sites.nodes(), leaving, self.request.remove)?;
        let catalog = node.catalog.latest();
        let topology = self.allocator.topology(&catalog);
        let closing = regions::closing_region(&catalog, &topology, leaving);
        evacuate::check_spare_nodes(&self.allocator, leaving, closing).await?;
        if let Some(region) = closing {
            let closing = self.allocator.closings.clone().read_owned().await;
            Box::pin(regions::close(node, &topology, region, leaving)).await?;
            self.closed_region = Some((region.to_owned(), closing));
        }
        // A node that was only suspected is treated like one that fails during the statement.
        if is_lost && !was_suspected {
            drain::mark_node_lost(node, leaving).await?;
            self.lost = Some(leaving);
        }
        Ok(())
    }

    fn has_joining_node(&self) -> bool {
        let topology = self.allocator.topology(&self.allocator.node.catalog.latest());
        let nodes = self.allocator.node.sites.nodes();
        let mut others = nodes.iter().filter(|info| Some(info.node) != self.request.drained_node);
        others.any(|info| info.state == NodeInfo::ALIVE && !topology.is_up(info.node))
    }

    /// Lets the next coordinator continue the statement if it has failed because this node stepped down.
    async fn forward_if_deposed(&self, outcome: Result<()>) -> Result<()> {
        let node = &self.allocator.node;
        let may_forward = node.role.coordinator_epoch() != Some(self.epoch) && is_repeatable(node, self.request);
        match outcome {
            Err(error) if may_forward && error.kind() == ErrorKind::CoordinatorChanged => {
                forward(node, self.request).await
            }
            outcome => outcome,
        }
    }

    async fn run(&mut self) -> Result<()> {
        let allocator = self.allocator.clone();
        let _shared = allocator.statements.read().await;
        let Some(leaving) = self.request.drained_node else { return self.balance().await };
        if let Some((region, _closing)) = self.closed_region.take() {
            Box::pin(regions::drop_groups(&allocator, self.epoch, &region, leaving)).await?;
        }
        tokio::select! {
            biased;
            result = self.drain_fragments(leaving) => result?,
            error = drain::wait_until_blocked(&allocator.node, leaving) => return Err(error),
        }
        update_drained_nodes(&allocator.node, |nodes| nodes.extend([leaving])).await?;
        evacuate::replace_members(&allocator, self.epoch, leaving).await?;
        if self.request.remove { remove_node(&allocator.node, leaving).await } else { Ok(()) }
    }

    async fn balance(&self) -> Result<()> {
        let allocator = &*self.allocator;
        let node = &self.allocator.node;
        update_drained_nodes(node, BTreeSet::clear).await?;
        loop {
            let snapshots = evacuate::settle_default_groups(allocator, self.epoch, true).await?;
            let snapshot = &snapshots.ordinary;
            if snapshot.catalog.tables().values().any(|table| moves::is_repartition_running(node, table))
                || families::is_splitting(&snapshot.catalog)
            {
                self.pause().await?;
                continue;
            }
            let realignment = snapshots.iter().find_map(|own| families::next_realignment(node, own, |_| true));
            if let Some(step) = realignment {
                Box::pin(allocator.splits.run(&step.table.name, step.operation, true)).await?;
                continue;
            }
            let Some(step) = next_balance_step(node, &snapshots) else { return Ok(()) };
            moves::run_step(allocator, &snapshot.catalog, &step).await?;
        }
    }

    /// Moves the replicas on the embedded sites of `leaving` to other nodes.
    async fn drain_fragments(&mut self, leaving: NodeId) -> Result<()> {
        let allocator = self.allocator.clone();
        let mut last_progress = Instant::now();
        let node = &allocator.node;
        let remove = self.request.remove;
        loop {
            node.role.confirm_coordinator(self.epoch).await?;
            if remove && self.lost.is_none() && drain::mark_lost_if_down(node, leaving).await? {
                self.lost = Some(leaving);
            }
            let catalog = node.catalog.latest();
            let lost = self.lost;
            let is_lost = move |node: NodeId| Some(node) == lost;
            if moves::cancel_command(&catalog, is_lost).is_some() {
                moves::cancel_copy(node, Trigger::Statement, is_lost).await?;
                continue;
            }
            let Some(step) = self.next_drain_step(&catalog, leaving)? else {
                let is_empty = drain::is_drained(&allocator.replicas, &catalog, leaving, &mut last_progress)?;
                // No change can switch to a replica on a lost node.
                if is_empty && (lost.is_some() || !drain::expects_replica(&catalog, leaving, last_progress)?) {
                    return Ok(());
                }
                self.pause().await?;
                continue;
            };
            // Only the move of a leaderless table needs the replica that it replaces to be available.
            let unit = &step.unit;
            let is_leaderless =
                catalog.placement().fragment_named(Some(&unit.table), &unit.fragment)?.0.leaderless().is_some();
            let watches_source = (is_leaderless || remove) && self.lost.is_none();
            tokio::select! {
                biased;
                result = moves::run_step(&allocator, &catalog, &step) => result?,
                down = drain::wait_until_down(node, leaving), if watches_source => {
                    // A leaderless replica may hold writes that no other node has, so the operator must run another
                    // statement to discard it. Any other move continues once the node is marked lost.
                    if is_leaderless {
                        if let Err(error) = replicas::cancel_move(node, &unit.table, &unit.fragment).await {
                            tracing::warn!(fragment = unit.fragment, %error, "could not cancel a move");
                        }
                        return Err(down);
                    }
                }
            }
            last_progress = Instant::now();
        }
    }

    /// Returns the next move off `leaving`, or an error if no node can take one of its replicas.
    fn next_drain_step(&self, catalog: &Catalog, leaving: NodeId) -> Result<Option<MoveStep>> {
        let topology = self.allocator.topology(catalog);
        // The removal of one dead node must not wait for the stale replicas of another.
        let is_lost = |node: NodeId| self.lost.is_some_and(|lost| node == lost || !topology.is_up(node));
        let all = units::on_embedded_sites(&self.allocator.node, catalog, Trigger::Statement, is_lost);
        let Some(unit) = all.iter().find(|unit| unit.replicas.contains_key(&leaving)) else { return Ok(None) };
        let step = MovePlanner::new(&topology, &all, units::target_sites(&topology)).move_off(unit, leaving);
        step.map(Some).ok_or_else(|| {
            Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("no other node can take the replica of fragment \"{}\" from node {leaving}", unit.fragment),
            )
            .hint("All other running nodes already have a replica or are drained. Add a node first, or drop the table.")
        })
    }

    async fn pause(&self) -> Result<()> {
        sleep(POLL_INTERVAL).await;
        self.allocator.node.role.confirm_coordinator(self.epoch).await
    }
}

fn next_balance_step(node: &NodeContext, snapshots: &Snapshots) -> Option<MoveStep> {
    let ClusterSnapshot { catalog, topology, .. } = &snapshots.ordinary;
    let between_groups = |own: &ClusterSnapshot| {
        let grouped = units::in_default_groups(node, catalog, own.locality.as_ref());
        let groups = MovePlanner::new(topology, &grouped, own.target_groups());
        groups.drain_step(|owner| own.is_retiring(owner)).or_else(|| groups.balance_step(Trigger::Statement))
    };
    let embedded = units::on_embedded_sites(node, catalog, Trigger::Statement, |_| false);
    let sites = MovePlanner::new(topology, &embedded, units::target_sites(topology));
    snapshots.iter().find_map(between_groups).or_else(|| sites.balance_step(Trigger::Statement))
}

async fn update_drained_nodes(
    node: &Arc<NodeContext>,
    change: impl Fn(&mut BTreeSet<NodeId>) + Send + Sync,
) -> Result<()> {
    if drained_nodes_command(&node.catalog.latest(), &change).is_none() {
        return Ok(());
    }
    change_catalog(node, Trigger::Statement, |catalog| Ok(Vec::from_iter(drained_nodes_command(catalog, &change))))
        .await
}

/// Returns the command that changes the drained nodes, if any. A cluster in which nothing moves by itself does not
/// record them, so that older releases can still read its catalog.
fn drained_nodes_command(catalog: &Catalog, change: impl Fn(&mut BTreeSet<NodeId>)) -> Option<CatalogCommand> {
    let mut settings = catalog.cluster_settings().clone();
    change(&mut settings.drained_nodes);
    let is_needed = healer::is_enabled(catalog) && settings != *catalog.cluster_settings();
    is_needed.then_some(CatalogCommand::SetClusterSettings(settings))
}

/// Drops the sites of a drained node and removes it from the cluster.
///
/// The coordinator gives a site to every member that has none. The catalog therefore stays locked during the removal,
/// or the new site would outlive its node.
async fn remove_node(node: &Arc<NodeContext>, leaving: NodeId) -> Result<()> {
    let term = node.role.term.as_ref().ok_or_else(not_clustered_error)?;
    let sites: Vec<_> = embedded_sites_of(&node.catalog.latest(), leaving).map(|site| site.id).collect();
    super::unread_changes::wait(node, &sites).await?;
    let _catalog_lock = loop {
        change_catalog(node, Trigger::Statement, |catalog| {
            let drops =
                embedded_sites_of(catalog, leaving).map(|site| CatalogCommand::DropSite { name: site.name.clone() });
            Ok(drops.chain(drained_nodes_command(catalog, |nodes| nodes.retain(|node| *node != leaving))).collect())
        })
        .await?;
        let txn = lock_catalog(node, Trigger::Statement).await?;
        if embedded_sites_of(&txn.catalog(), leaving).next().is_none() {
            break txn;
        }
        probes::rare("removal: the node has got a new site");
    };
    term.links().remove_node(leaving).await?;
    term.expel(leaving);
    // Raft's leader may be another node. A node that has removed itself may never get the entry.
    while !term.has_ended() && node.sites.nodes().iter().any(|info| info.node == leaving && !info.is_local) {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
