//! The state of the cluster's nodes, as the planners see it.
//!
//! Invariant: a node is lost only after every observation for a whole `replace_after` period has found it down.

use atoll_model::{NodeId, SiteId};
use std::collections::BTreeMap;
use std::time::Duration;

/// The costs of a replica's place, each of which outweighs the next in any group: of sharing a region with another
/// replica, of being outside the leader's region, and of sharing a zone.
const SHARED_REGION_COST: usize = 1 << 16;
pub(super) const OTHER_REGION_COST: usize = 1 << 8;
const SHARED_ZONE_COST: usize = 1;

/// The availability of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    Up,
    /// Down, but expected to return.
    Down,
    /// Down for so long that its replicas are replaced.
    Lost,
}

/// A node that has an embedded site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeState {
    /// The site that receives the node's new replicas.
    pub(super) site: SiteId,
    pub(super) region: Option<String>,
    pub(super) zone: Option<String>,
    pub(super) liveness: Liveness,
    pub(super) is_drained: bool,
}

/// The nodes that have an embedded site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Topology {
    pub(super) nodes: BTreeMap<NodeId, NodeState>,
}

impl Topology {
    /// Returns a node's availability. A node that was removed is lost.
    pub(super) fn liveness(&self, node: NodeId) -> Liveness {
        self.nodes.get(&node).map_or(Liveness::Lost, |state| state.liveness)
    }

    /// Returns true if a node is lost. One that is not listed may have just joined.
    pub(super) fn is_known_lost(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|state| state.liveness == Liveness::Lost)
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.liveness(node) == Liveness::Up
    }

    pub(super) fn is_drained(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|state| state.is_drained)
    }

    /// Returns true if the node may receive replicas.
    pub(super) fn is_eligible(&self, node: NodeId) -> bool {
        self.is_up(node) && !self.is_drained(node)
    }

    pub(super) fn eligible_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied().filter(move |node| self.is_eligible(*node))
    }

    /// Returns true if a node that is down is expected to store replicas again.
    pub(super) fn expects_node_back(&self) -> bool {
        self.nodes.values().any(|state| state.liveness == Liveness::Down && !state.is_drained)
    }

    pub(super) fn region_of(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node)?.region.as_deref()
    }

    /// Returns the cost of the regions and zones that `node` shares with the other nodes in `nodes`. A node without a
    /// region or a zone shares none.
    pub(super) fn crowding<'a>(&self, node: NodeId, nodes: impl IntoIterator<Item = &'a NodeId>) -> usize {
        let Some(own) = self.nodes.get(&node) else { return 0 };
        let others = nodes.into_iter().filter(|other| **other != node).filter_map(|other| self.nodes.get(other));
        let cost = |other: &NodeState| {
            let region_cost = if own.region.is_some() { SHARED_REGION_COST } else { 0 };
            let zone_cost = if own.zone.is_some() && own.zone == other.zone { SHARED_ZONE_COST } else { 0 };
            region_cost + zone_cost
        };
        others.filter(|other| other.region == own.region).map(cost).sum()
    }

    /// Returns how much the cost of shared regions and zones falls if `to` replaces `from`, or `None` if it rises.
    pub(super) fn separation_gain(&self, nodes: &[NodeId], from: NodeId, to: NodeId) -> Option<usize> {
        let remaining = nodes.iter().filter(|node| **node != from);
        self.crowding(from, nodes).checked_sub(self.crowding(to, remaining))
    }
}

/// The time at which each node that is down was first seen to be down.
#[derive(Default)]
pub(super) struct Outages(BTreeMap<NodeId, Duration>);

impl Outages {
    /// Records an observation at time `now`, and marks the nodes that have been down for `replace_after` as lost.
    pub(super) fn observe(&mut self, topology: &mut Topology, now: Duration, replace_after: Option<Duration>) {
        self.0.retain(|node, _| topology.liveness(*node) == Liveness::Down);
        for (node, state) in topology.nodes.iter_mut().filter(|(_, state)| state.liveness == Liveness::Down) {
            let downtime = now.saturating_sub(*self.0.entry(*node).or_insert(now));
            if replace_after.is_some_and(|limit| downtime >= limit) {
                state.liveness = Liveness::Lost;
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns running nodes numbered from 1, one for each character. A letter is a zone, and `-` means no zone.
    pub(in crate::background::allocator) fn topology(zones: &str) -> Topology {
        let node = |(id, zone): (u16, char)| {
            let zone = (zone != '-').then(|| zone.to_string());
            (
                NodeId(id),
                NodeState { site: SiteId(id.into()), region: None, zone, liveness: Liveness::Up, is_drained: false },
            )
        };
        Topology { nodes: (1..).zip(zones.chars()).map(node).collect() }
    }

    #[test]
    fn node_is_lost_only_after_uninterrupted_downtime() {
        let mut outages = Outages::default();
        let mut observe = |liveness: Liveness, now: u64, limit: Option<u64>| {
            let mut nodes = topology("-");
            nodes.nodes.entry(NodeId(1)).and_modify(|state| state.liveness = liveness);
            outages.observe(&mut nodes, Duration::from_secs(now), limit.map(Duration::from_secs));
            nodes.liveness(NodeId(1))
        };
        assert_eq!(observe(Liveness::Down, 100, Some(10)), Liveness::Down);
        assert_eq!(observe(Liveness::Up, 105, Some(10)), Liveness::Up);
        assert_eq!(observe(Liveness::Down, 111, Some(10)), Liveness::Down);
        assert_eq!(observe(Liveness::Down, 121, Some(10)), Liveness::Lost);
        assert_eq!(observe(Liveness::Down, 999, None), Liveness::Down);
    }
}
