//! REBALANCE, DRAIN NODE and REMOVE NODE: chooses fragments to move between nodes, one at a time.
//!
//! Only fragments of hash-fragmented tables are moved for balance, because they have no explicit placement. Other
//! fragments move only when their node is drained. Co-located fragments move together. The first goal is to spread each
//! table evenly, so that all nodes share its load. The second is to balance total bytes. The plan is recomputed after
//! every move, because the data changes in the meantime.
//!
//! Invariant: each step improves the spread of a table, improves the byte balance without worsening any table's spread,
//! or removes a replica from the drained node. The process therefore terminates.

use super::{POLL_INTERVAL, ReplicaManager, cancel_move, drain, evacuate, move_fragment};
use crate::context::NodeContext;
use crate::serving::maintenance_options;
use crate::term::NodeRequest;
use crate::transaction::Txn;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Fragmentation, NodeId, RelationName, Result, Site, SiteEngine, SiteId,
    Table,
};
use atoll_ports::cluster::{MoveRequest, NodeInfo, RebalanceRequest, SiteInfo, Transaction as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Bytes added to the size of each fragment, so that empty fragments are spread as well.
const FRAGMENT_OVERHEAD_BYTES: u64 = 64 << 10;

/// Two nodes are balanced if their sizes differ by less than the mean divided by this value.
const IMBALANCE_DIVISOR: u64 = 10;

/// Timeout for a rebalance that is forwarded to the coordinator.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// A set of co-located fragments that move together.
#[derive(Clone, Debug, PartialEq, Eq)]
struct MoveUnit {
    table: RelationName,
    fragment: String,
    /// The site of the replica on each node.
    replicas: BTreeMap<NodeId, SiteId>,
    is_movable: bool,
    bytes: u64,
}

/// A single move.
#[derive(Clone, Debug, PartialEq, Eq)]
struct MoveStep {
    unit: usize,
    from: NodeId,
    to: NodeId,
}

/// Runs a rebalance, or forwards it to the coordinator.
pub(crate) async fn rebalance(manager: &Arc<ReplicaManager>, order: RebalanceRequest) -> Result<()> {
    if let Some(term) = manager.node.role.follower_term() {
        let RebalanceRequest { drained_node, remove, wait } = order;
        let request = NodeRequest::Rebalance { leaving: drained_node, remove, wait };
        return term.call_with_timeout(term.links().coordinator_node(), &request, REBALANCE_TIMEOUT).await;
    }
    if manager.node.sites.nodes().is_empty() {
        return Err(not_clustered_error());
    }
    let manager = manager.clone();
    let mut lost = None;
    if let Some(drained_node) = order.drained_node {
        let was_suspected = order.remove && drain::wait_while_suspected(&manager.node, drained_node).await;
        let is_node_lost = drain::is_lost(&manager.node.sites.nodes(), drained_node, order.remove)?;
        evacuate::check_spare_nodes(&manager.node, drained_node)?;
        // A node that was only suspected is treated like one that fails during the statement.
        if is_node_lost && !was_suspected {
            drain::mark_node_lost(&manager.node, drained_node).await?;
            lost = Some(drained_node);
        }
    }
    if order.wait {
        return run(&manager, order, lost).await;
    }
    tokio::spawn(async move {
        if let Err(error) = run(&manager, order, lost).await {
            tracing::warn!(?order, %error, "could not move all fragments between nodes");
        }
    });
    Ok(())
}

/// Returns the error for a cluster operation on a standalone server.
pub(crate) fn not_clustered_error() -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, "this server is not part of a cluster")
        .hint("Start the first node of a cluster with --node-id, and further nodes with --join.")
}

/// Moves fragments one at a time. `lost` is the drained node if it is down and its replicas are marked stale.
async fn run(manager: &ReplicaManager, request: RebalanceRequest, mut lost: Option<NodeId>) -> Result<()> {
    let mut last_progress = Instant::now();
    loop {
        if let Some(leaving) = request.drained_node.filter(|_| request.remove && lost.is_none())
            && drain::mark_lost_if_down(&manager.node, leaving).await?
        {
            lost = Some(leaving);
        }
        let nodes: BTreeSet<NodeId> = manager
            .node
            .sites
            .nodes()
            .iter()
            .filter(|info| info.state == NodeInfo::ALIVE)
            .map(|info| info.node)
            .collect();
        let catalog = manager.node.catalog.latest();
        let units = movable_units(&manager.node, &catalog, lost);
        let step = match request.drained_node {
            None => next_balance_step(&units, &nodes),
            Some(leaving) => next_drain_step(&units, &nodes, leaving)?,
        };
        let Some(MoveStep { unit, from, to }) = step else {
            let Some(leaving) = request.drained_node else { break };
            if drain::is_drained(manager, &catalog, leaving, &mut last_progress)? {
                break;
            }
            manager.node.role.check_term()?;
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let unit = &units[unit];
        let target = embedded_sites_of(&catalog, to).next().ok_or_else(|| no_site_error(to))?;
        tracing::info!(fragment = unit.fragment, %from, %to, "moving a fragment to another node");
        // Only the move of a leaderless table needs the replica that it replaces to be available.
        let is_leaderless = catalog.fragment_named(Some(&unit.table), &unit.fragment)?.0.leaderless().is_some();
        let watches_source = (is_leaderless || request.remove) && request.drained_node.is_some() && lost.is_none();
        let request = MoveRequest {
            table: unit.table.clone(),
            fragment: unit.fragment.clone(),
            from: unit.replicas.get(&from).map(|site| catalog.site_name(*site)),
            to: target.name.clone(),
            wait: true,
        };
        tokio::select! {
            biased;
            result = move_fragment(manager, request) => result?,
            down = drain::wait_until_down(&manager.node, from), if watches_source => {
                // A leaderless replica may hold writes that no other node has, so the operator must run another
                // statement to discard it. Any other move continues once the next iteration has marked the node lost.
                if is_leaderless {
                    if let Err(error) = cancel_move(&manager.node, &unit.table, &unit.fragment).await {
                        tracing::warn!(fragment = unit.fragment, %error, "could not cancel a move from a lost node");
                    }
                    return Err(down);
                }
            }
        }
        last_progress = Instant::now();
    }
    if let Some(leaving) = request.drained_node {
        evacuate::replace_members(&manager.node, leaving).await?;
    }
    match request.drained_node.filter(|_| request.remove) {
        Some(leaving) => remove_node(manager, leaving).await,
        None => Ok(()),
    }
}

/// Drops the sites of a drained node and removes it from the cluster.
async fn remove_node(manager: &ReplicaManager, leaving: NodeId) -> Result<()> {
    let catalog = manager.node.catalog.latest();
    let txn = Txn::begin(&manager.node, maintenance_options());
    for site in embedded_sites_of(&catalog, leaving) {
        txn.apply(CatalogCommand::DropSite { name: site.name.clone() }).await?;
    }
    txn.commit().await?;
    if let (Some(term), Some(lead)) = (&manager.node.role.term, &manager.cluster_coordinator) {
        term.links().remove_node(leaving).await?;
        lead.remove_member(leaving);
    }
    Ok(())
}

fn no_site_error(node: NodeId) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, format!("node {node} has no embedded site yet"))
        .hint("A node's embedded site is created within seconds after the node joins.")
}

/// Returns a node's embedded sites, oldest first.
pub(super) fn embedded_sites_of(catalog: &Catalog, node: NodeId) -> impl Iterator<Item = &Arc<Site>> {
    catalog.sites.values().filter(move |site| site.engine == SiteEngine::Embedded && site.node() == Some(node))
}

/// Returns the units that can be moved, including stale replicas on the `lost` node.
fn movable_units(node: &Arc<NodeContext>, catalog: &Catalog, lost: Option<NodeId>) -> Vec<MoveUnit> {
    let is_root = |table: &&Arc<Table>| !matches!(table.fragmentation, Fragmentation::Derived { .. });
    let node_of = |site: &SiteId| Some((catalog.sites.get(site)?.node()?, *site));
    let is_lost = |site: &SiteId| lost.is_some() && node_of(site).map(|(node, _)| node) == lost;
    let mut units = vec![];
    for table in catalog.tables.values().filter(is_root) {
        let group: Vec<&Arc<Table>> =
            catalog.co_located(table.id).iter().filter_map(|id| catalog.tables.get(id)).collect();
        for (fragment_index, fragment) in table.fragments.iter().enumerate() {
            // Skip fragments that are already being moved or have other stale replicas.
            if !fragment.joining.is_empty() || !fragment.stale_replicas.keys().all(is_lost) {
                continue;
            }
            let bytes = |table: &&Arc<Table>| {
                table
                    .fragments
                    .get(fragment_index)
                    .map_or(0, |fragment| node.sites.statistics(table, fragment.id).bytes + FRAGMENT_OVERHEAD_BYTES)
            };
            units.push(MoveUnit {
                table: table.name.clone(),
                fragment: fragment.name.clone(),
                replicas: fragment.replicas.iter().chain(fragment.stale_replicas.keys()).filter_map(node_of).collect(),
                is_movable: matches!(table.fragmentation, Fragmentation::Hash { .. }),
                bytes: group.iter().map(bytes).sum(),
            });
        }
    }
    units
}

/// Returns the number of bytes on each node.
fn bytes_per_node(units: &[MoveUnit], nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, u64> {
    let mut loads: BTreeMap<NodeId, u64> = nodes.iter().map(|node| (*node, 0)).collect();
    for unit in units {
        for node in unit.replicas.keys() {
            *loads.entry(*node).or_default() += unit.bytes;
        }
    }
    loads
}

/// Returns the number of fragments of each table on each node.
fn fragments_per_node(units: &[MoveUnit]) -> BTreeMap<(&str, NodeId), u64> {
    let mut fragment_counts = BTreeMap::new();
    for unit in units {
        for node in unit.replicas.keys() {
            *fragment_counts.entry((unit.table.as_str(), *node)).or_default() += 1;
        }
    }
    fragment_counts
}

/// Returns the move that most improves the spread of a table or, failing that, the balance of total bytes.
fn next_balance_step(units: &[MoveUnit], nodes: &BTreeSet<NodeId>) -> Option<MoveStep> {
    let (loads, fragment_counts) = (bytes_per_node(units, nodes), fragments_per_node(units));
    let mean = nodes.iter().map(|node| loads[node]).sum::<u64>() / nodes.len().max(1) as u64;
    // The improvement in table spread and then in byte balance, or `None` if the move is not worthwhile.
    let gain = |unit: &MoveUnit, from: NodeId, to: NodeId| {
        let fragment_count = |node| fragment_counts.get(&(unit.table.as_str(), node)).copied().unwrap_or(0);
        let spread_gain = fragment_count(from).checked_sub(fragment_count(to) + 1)?;
        let gap = loads[&from].saturating_sub(loads[&to]).saturating_sub(unit.bytes);
        (spread_gain > 0 || gap > mean / IMBALANCE_DIVISOR).then_some((spread_gain, gap.min(unit.bytes)))
    };
    let mut best = None;
    for (unit_index, unit) in units.iter().enumerate().filter(|(_, unit)| unit.is_movable) {
        for from in unit.replicas.keys().copied().filter(|from| nodes.contains(from)) {
            for to in nodes.iter().copied().filter(|to| !unit.replicas.contains_key(to)) {
                let gain = gain(unit, from, to);
                if gain > best.as_ref().and_then(|(best, _)| *best) {
                    best = Some((gain, MoveStep { unit: unit_index, from, to }));
                }
            }
        }
    }
    best.map(|(_, step)| step)
}

/// Returns the next move off the node `leaving`. The target is the least loaded node that has no replica of the
/// fragment.
///
/// # Errors
/// `NotInPrerequisiteState` if there is no such node.
fn next_drain_step(units: &[MoveUnit], nodes: &BTreeSet<NodeId>, leaving: NodeId) -> Result<Option<MoveStep>> {
    let Some((unit_index, unit)) = units.iter().enumerate().find(|(_, unit)| unit.replicas.contains_key(&leaving))
    else {
        return Ok(None);
    };
    let loads = bytes_per_node(units, nodes);
    let others = nodes.iter().copied().filter(|node| *node != leaving && !unit.replicas.contains_key(node));
    match others.min_by_key(|node| (loads.get(node).copied().unwrap_or(0), *node)) {
        Some(to) => Ok(Some(MoveStep { unit: unit_index, from: leaving, to })),
        None => Err(Error::new(
            ErrorKind::NotInPrerequisiteState,
            format!("no other node can take the replica of fragment \"{}\" from node {leaving}", unit.fragment),
        )
        .hint("All other running nodes already have a replica. Add a node first, or drop the table.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(bytes: u64, replicas: &[u16]) -> MoveUnit {
        let replicas = replicas.iter().map(|node| (NodeId(*node), SiteId(u32::from(*node)))).collect();
        MoveUnit { table: "t".into(), fragment: format!("t_{bytes}"), replicas, is_movable: true, bytes }
    }

    fn nodes(nodes: &[u16]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    /// Applies steps until there are none left, and returns their number.
    fn run_to_completion(units: &mut [MoveUnit], next: impl Fn(&[MoveUnit]) -> Option<MoveStep>) -> usize {
        for steps in 0..1000 {
            let Some(MoveStep { unit, from, to }) = next(units) else { return steps };
            assert!(units[unit].replicas.remove(&from).is_some(), "the source node has a replica");
            assert!(units[unit].replicas.insert(to, SiteId(u32::from(to.0))).is_none(), "two replicas on one node");
        }
        panic!("rebalancing does not terminate: {units:?}");
    }

    #[test]
    fn new_node_receives_equal_share() {
        let mut units: Vec<MoveUnit> = (0..12).map(|n| unit(1000, &[1 + n % 3])).collect();
        let all = nodes(&[1, 2, 3, 4]);
        assert_eq!(run_to_completion(&mut units, |units| next_balance_step(units, &all)), 3, "no unnecessary moves");
        assert!(bytes_per_node(&units, &all).values().all(|load| *load == 3000));
    }

    #[test]
    fn spreads_each_table_before_balancing_bytes() {
        let table_unit =
            |table: &str, bytes, node| MoveUnit { table: RelationName::public(table), ..unit(bytes, &[node]) };
        let all = nodes(&[1, 2, 3, 4]);
        // With fewer fragments than nodes, one node always has no large fragment.
        let mut units: Vec<MoveUnit> = (1..=3).map(|n| table_unit("large", 1_000_000, n)).collect();
        assert_eq!(next_balance_step(&units, &all), None);
        // Small fragments do not all move to that node, although that would balance the bytes.
        units.extend((0..8).map(|n| table_unit("small", 10, 1 + n % 4)));
        assert_eq!(next_balance_step(&units, &all), None);
        units.extend((0..4).map(|n| table_unit("other", 10, 1 + n % 2)));
        assert_eq!(run_to_completion(&mut units, |units| next_balance_step(units, &all)), 2);
        let fragment_counts = fragments_per_node(&units);
        assert!(all.iter().all(|node| fragment_counts[&("other", *node)] == 1), "{fragment_counts:?}");
        // When every table is spread as evenly as possible, total bytes decide the placement.
        let mut units: Vec<MoveUnit> = (0..60).map(|n| table_unit(&format!("t{}", n / 3), 1000, 1 + n % 3)).collect();
        run_to_completion(&mut units, |units| next_balance_step(units, &all));
        let loads = bytes_per_node(&units, &all);
        assert!(loads.values().all(|load| (13_000..=17_000).contains(load)), "{loads:?}");
    }

    #[test]
    fn replicas_of_a_fragment_stay_on_different_nodes() {
        let mut units: Vec<MoveUnit> = (0..12).map(|n| unit(1000 + n, &[1, 2])).collect();
        let all = nodes(&[1, 2, 3]);
        run_to_completion(&mut units, |units| next_balance_step(units, &all));
        let loads = bytes_per_node(&units, &all);
        let (min_load, max_load) = (loads.values().min(), loads.values().max());
        assert!(max_load.zip(min_load).is_some_and(|(max_load, min_load)| max_load - min_load < 1100), "{loads:?}");
    }

    #[test]
    fn explicitly_placed_fragment_moves_only_on_drain() -> Result<()> {
        let mut units = vec![MoveUnit { is_movable: false, ..unit(9000, &[1]) }, unit(10, &[2])];
        let all = nodes(&[1, 2, 3]);
        assert_eq!(next_balance_step(&units, &all), None);
        run_to_completion(&mut units, |units| next_drain_step(units, &all, NodeId(1)).ok().flatten());
        assert!(units[0].replicas.contains_key(&NodeId(3)), "moves to the least loaded node");
        let everywhere = [unit(1, &[1, 2, 3])];
        let rejected = next_drain_step(&everywhere, &all, NodeId(1)).map_err(|error| error.kind());
        assert_eq!(rejected, Err(ErrorKind::NotInPrerequisiteState));
        Ok(())
    }
}
