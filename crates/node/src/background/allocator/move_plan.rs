//! Chooses fragments to move between nodes, without I/O.
//!
//! The first goal of balancing is to keep the replicas of a fragment in different regions and zones. The second is to
//! spread each table evenly, so that all nodes share its load. The third is to balance total bytes.
//!
//! Invariant: each step advances one goal without harming an earlier one, or removes a replica from a node that is not
//! a target. The process therefore terminates.

use super::topology::Topology;
use atoll_model::{FragmentId, NodeId, RelationName, SiteId};
use std::collections::BTreeMap;

#[cfg(test)]
mod tests;

/// Two nodes are balanced if their sizes differ by less than the mean divided by this value.
const IMBALANCE_DIVISOR: u64 = 10;

/// A set of co-located fragments that move together, represented by the fragment of the root table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MoveUnit {
    pub(super) table: RelationName,
    pub(super) fragment: String,
    pub(super) id: FragmentId,
    /// The site of the replica on each node. A default group counts as a site of its owner.
    pub(super) replicas: BTreeMap<NodeId, SiteId>,
    /// True if the unit may move now.
    pub(super) is_movable: bool,
    /// True for a hash fragment that follows no other. Only these move for balance, because nothing else places them.
    pub(super) is_hashed: bool,
    pub(super) bytes: u64,
    /// For an unspread table, the home group of its database. Such a unit never moves for balance.
    pub(super) home: Option<SiteId>,
}

/// The move of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MoveStep {
    pub(super) unit: MoveUnit,
    pub(super) from: NodeId,
    pub(super) to: SiteId,
}

/// The cause of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trigger {
    /// An operator's statement.
    Statement,
    /// The background task.
    Automatic,
}

/// Plans for one state of the cluster.
pub(super) struct MovePlanner<'a> {
    topology: &'a Topology,
    units: &'a [MoveUnit],
    /// The nodes that may receive replicas, each with the site to use.
    targets: BTreeMap<NodeId, SiteId>,
    bytes: BTreeMap<NodeId, u64>,
    fragment_counts: BTreeMap<(&'a RelationName, NodeId), u64>,
}

impl<'a> MovePlanner<'a> {
    pub(super) fn new(topology: &'a Topology, units: &'a [MoveUnit], targets: BTreeMap<NodeId, SiteId>) -> Self {
        let mut bytes: BTreeMap<NodeId, u64> = targets.keys().map(|node| (*node, 0)).collect();
        let mut fragment_counts = BTreeMap::new();
        for unit in units {
            for node in unit.replicas.keys() {
                *bytes.entry(*node).or_default() += unit.bytes;
                *fragment_counts.entry((&unit.table, *node)).or_default() += 1;
            }
        }
        MovePlanner { topology, units, targets, bytes, fragment_counts }
    }

    /// Returns the move that advances the goals most.
    ///
    /// An automatic move for balance goes only to a site that is newer than the fragment. A new node thus receives its
    /// share, but a cluster whose nodes stay the same does not keep moving data as its tables grow.
    pub(super) fn balance_step(&self, trigger: Trigger) -> Option<MoveStep> {
        let mean = self.targets.keys().map(|node| self.bytes[node]).sum::<u64>() / self.targets.len().max(1) as u64;
        let gain = |unit: &'a MoveUnit, nodes: &[NodeId], from: NodeId, to: NodeId| {
            let separation_gain = self.topology.separation_gain(nodes, from, to)?;
            let spread_gain = self.fragment_count(unit, from).checked_sub(self.fragment_count(unit, to) + 1);
            let gap = self.bytes[&from].saturating_sub(self.bytes[&to]).saturating_sub(unit.bytes);
            // Sites and fragments take their IDs from the same counter.
            let is_allowed = trigger == Trigger::Statement || self.targets[&to].0 > unit.id.0;
            let is_worthwhile = spread_gain.is_some_and(|gain| gain > 0 || gap > mean / IMBALANCE_DIVISOR);
            (separation_gain > 0 || (is_allowed && is_worthwhile)).then_some((
                separation_gain,
                spread_gain,
                gap.min(unit.bytes),
            ))
        };
        let mut best_gain = None;
        let mut best = None;
        for unit in self.units.iter().filter(|unit| unit.is_movable && unit.is_hashed && unit.home.is_none()) {
            let nodes: Vec<NodeId> = unit.replicas.keys().copied().collect();
            for from in nodes.iter().copied().filter(|from| self.targets.contains_key(from)) {
                for (to, site) in self.targets.iter().filter(|(to, _)| !unit.replicas.contains_key(*to)) {
                    let gain = gain(unit, &nodes, from, *to);
                    if gain > best_gain {
                        (best_gain, best) = (gain, Some((unit, from, *site)));
                    }
                }
            }
        }
        best.map(|(unit, from, to)| MoveStep { unit: unit.clone(), from, to })
    }

    /// Returns the next move off a node for which `is_leaving` is true. Skips the replicas that no node can take.
    pub(super) fn drain_step(&self, is_leaving: impl Fn(NodeId) -> bool) -> Option<MoveStep> {
        self.units
            .iter()
            .filter(|unit| unit.is_movable)
            .find_map(|unit| self.move_off(unit, unit.replicas.keys().copied().find(|node| is_leaving(*node))?))
    }

    /// Returns the best move of a unit's replica on `from`, or `None` if all targets already have a replica.
    pub(super) fn move_off(&self, unit: &'a MoveUnit, from: NodeId) -> Option<MoveStep> {
        let rank = |node: &NodeId| {
            let remaining = unit.replicas.keys().filter(|other| **other != from);
            (self.topology.crowding(*node, remaining), self.fragment_count(unit, *node), self.bytes[node])
        };
        let free = self.targets.keys().copied().filter(|node| !unit.replicas.contains_key(node));
        let to = free.min_by_key(|node| (unit.home != Some(self.targets[node]), rank(node)))?;
        Some(MoveStep { unit: unit.clone(), from, to: self.targets[&to] })
    }

    /// Counts the fragments that the unit's table has on a node.
    fn fragment_count(&self, unit: &'a MoveUnit, node: NodeId) -> u64 {
        self.fragment_counts.get(&(&unit.table, node)).copied().unwrap_or(0)
    }
}
