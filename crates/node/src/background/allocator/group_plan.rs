//! Chooses the members of the default groups, without I/O. A group is identified by its *owner*, the node for which it
//! was created.
//!
//! A *repair* replaces members on lost or drained nodes, and grows or shrinks a group to the configured size. An
//! *improvement* exchanges one member to include the owner, to use better regions and zones, or to even out the
//! memberships.
//!
//! Invariants:
//!
//! - A group changes only if a majority of both its current and its new members is up.
//! - A group that has started shrinks below the configured size only if a drained node has no replacement.
//! - An improvement advances one of its three goals without harming an earlier one, so improvements terminate.

use super::topology::{Liveness, OTHER_REGION_COST, Topology};
use atoll_model::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(test)]
mod tests;

/// The members of a default group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GroupState {
    /// The members in the catalog, starting with the preferred leader.
    pub(super) members: Vec<NodeId>,
    /// The members that count toward quorums. Empty until the group has started.
    pub(super) voters: BTreeSet<NodeId>,
}

impl GroupState {
    /// Returns true until all members are built and their predecessors have left.
    pub(super) fn is_changing(&self) -> bool {
        self.voters.len() != self.members.len() || !self.members.iter().all(|node| self.voters.contains(node))
    }
}

/// The default groups by owner.
pub(super) type Groups = BTreeMap<NodeId, GroupState>;

/// The settings that guide the planner.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupPolicy {
    /// True if each eligible node gets a group.
    pub(super) creates_groups: bool,
    pub(super) replicas: usize,
    /// Maximum number of groups that build members at the same time.
    pub(super) max_repairs: usize,
    pub(super) improves: bool,
}

/// Sets the members of a node's group, creating the group if necessary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GroupStep {
    pub(super) owner: NodeId,
    pub(super) members: Vec<NodeId>,
}

/// Plans for one state of the cluster.
pub(super) struct GroupPlanner<'a> {
    topology: &'a Topology,
    groups: &'a Groups,
    policy: GroupPolicy,
    leader_region: Option<&'a str>,
    /// The only region whose nodes get a group.
    owner_region: Option<&'a str>,
    /// The number of groups with a member on each node.
    memberships: BTreeMap<NodeId, usize>,
}

impl<'a> GroupPlanner<'a> {
    pub(super) fn new(topology: &'a Topology, groups: &'a Groups, policy: GroupPolicy) -> Self {
        let mut memberships = BTreeMap::new();
        for node in groups.values().flat_map(|group| &group.members) {
            *memberships.entry(*node).or_default() += 1;
        }
        GroupPlanner { topology, groups, policy, leader_region: None, owner_region: None, memberships }
    }

    /// Gives each group a member in `region`, and more there than elsewhere if the regions cannot have equally many.
    pub(super) fn led_from(self, region: Option<&'a str>) -> Self {
        GroupPlanner { leader_region: region, ..self }
    }

    /// Plans groups that belong to `region`. Only its nodes get one.
    pub(super) fn owned_by(self, region: &'a str) -> Self {
        GroupPlanner { leader_region: Some(region), owner_region: Some(region), ..self }
    }

    /// Returns the cost of a member on `node` beside `others`.
    fn cost(&self, node: NodeId, others: &[NodeId]) -> usize {
        let is_elsewhere = self.leader_region.is_some_and(|region| self.topology.region_of(node) != Some(region));
        self.topology.crowding(node, others) + if is_elsewhere { OTHER_REGION_COST } else { 0 }
    }

    /// Returns the possible next steps, the most urgent first. The caller applies one and plans again.
    pub(super) fn steps(&self) -> Vec<GroupStep> {
        let lacks_group = |node: &NodeId| self.policy.creates_groups && !self.groups.contains_key(node);
        let may_own = |node: &NodeId| self.owner_region.is_none_or(|own| self.topology.region_of(*node) == Some(own));
        let owners = self.topology.eligible_nodes().filter(lacks_group).filter(may_own);
        let mut steps: Vec<GroupStep> =
            owners.map(|owner| GroupStep { owner, members: self.filled(owner, vec![]) }).collect();
        let mut groups: Vec<(NodeId, &GroupState)> = self.groups.iter().map(|(owner, group)| (*owner, group)).collect();
        groups.sort_by_key(|(_, group)| self.count_up(&group.voters));
        let running = self.running_changes();
        for (owner, group) in groups.iter().copied() {
            if running < self.policy.max_repairs && !self.is_progressing(group) {
                steps.extend(self.repaired(owner, group).map(|members| GroupStep { owner, members }));
            }
        }
        if self.policy.improves && running == 0 && steps.is_empty() {
            for (owner, group) in groups {
                steps.extend(self.improved(owner, group).map(|members| GroupStep { owner, members }));
            }
        }
        steps
    }

    /// Returns the owners of the groups with a change that can complete with the nodes that are up.
    pub(super) fn changing_owners(&self) -> impl Iterator<Item = NodeId> {
        self.groups.iter().filter(move |(_, group)| self.is_progressing(group)).map(|(owner, _)| *owner)
    }

    pub(super) fn running_changes(&self) -> usize {
        self.changing_owners().count()
    }

    /// Returns the owner of a group that cannot give up its member on the `drained` node.
    pub(super) fn group_that_needs(&self, drained: NodeId) -> Option<NodeId> {
        self.groups.iter().find_map(|(owner, group)| {
            let members = self.repaired(*owner, group).unwrap_or_else(|| group.members.clone());
            members.contains(&drained).then_some(*owner)
        })
    }

    fn is_progressing(&self, group: &GroupState) -> bool {
        let can_be_built = |node: &NodeId| group.voters.contains(node) || self.topology.is_up(*node);
        group.is_changing() && self.has_quorum(group) && group.members.iter().all(can_be_built)
    }

    fn has_quorum(&self, group: &GroupState) -> bool {
        group.voters.is_empty() || 2 * self.count_up(&group.voters) > group.voters.len()
    }

    fn count_up<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeId>) -> usize {
        nodes.into_iter().filter(|node| self.topology.is_up(**node)).count()
    }

    fn load(&self, node: NodeId) -> usize {
        self.memberships.get(&node).copied().unwrap_or(0)
    }

    /// Returns the members after a repair, or `None` if none is needed or possible.
    fn repaired(&self, owner: NodeId, group: &GroupState) -> Option<Vec<NodeId>> {
        let topology = self.topology;
        // A new group starts only when all its members respond. It has no data yet, so it need not wait for any.
        if group.voters.is_empty() && (1..group.members.len()).contains(&self.count_up(&group.members)) {
            return Some(
                self.filled(owner, group.members.iter().copied().filter(|node| topology.is_up(*node)).collect()),
            );
        }
        let stays = |node: &NodeId| topology.liveness(*node) != Liveness::Lost && !topology.is_drained(*node);
        let (remaining, leaving): (Vec<NodeId>, Vec<NodeId>) = group.members.iter().copied().partition(stays);
        let mut members = self.filled(owner, self.trimmed(owner, remaining));
        // A lost member without a replacement is kept, because its node may return.
        let may_stay = |node: &NodeId| !topology.is_drained(*node) || topology.expects_node_back();
        let vacancies = self.policy.replicas - members.len();
        members.extend(leaving.into_iter().filter(may_stay).take(vacancies));
        let is_same = members.len() == group.members.len() && members.iter().all(|node| group.members.contains(node));
        (!is_same && self.has_quorum(group) && 2 * self.count_up(&members) > members.len()).then_some(members)
    }

    /// Adds eligible nodes up to the configured size. The owner becomes the preferred leader when it joins.
    fn filled(&self, owner: NodeId, mut members: Vec<NodeId>) -> Vec<NodeId> {
        while members.len() < self.policy.replicas {
            let rank = |node: &NodeId| (*node != owner, self.cost(*node, &members), self.load(*node));
            let best = self.topology.eligible_nodes().filter(|node| !members.contains(node)).min_by_key(rank);
            let Some(node) = best else { break };
            members.insert(if node == owner { 0 } else { members.len() }, node);
        }
        members
    }

    /// Removes the least useful members down to the configured size.
    fn trimmed(&self, owner: NodeId, mut members: Vec<NodeId>) -> Vec<NodeId> {
        while members.len() > self.policy.replicas {
            let rank = |node: &NodeId| {
                let cost = self.cost(*node, &members);
                (!self.topology.is_up(*node), *node != owner, cost, *node != members[0], self.load(*node))
            };
            let surplus = members.iter().copied().max_by_key(rank);
            members.retain(|node| Some(*node) != surplus);
        }
        members
    }

    /// Returns the members after the best improvement, if there is one.
    fn improved(&self, owner: NodeId, group: &GroupState) -> Option<Vec<NodeId>> {
        let members = &group.members;
        if group.is_changing() || self.count_up(members) < members.len() {
            return None;
        }
        if self.topology.is_eligible(owner) && !members.contains(&owner) {
            return Some(self.trimmed(owner, [owner].iter().chain(members).copied().collect()));
        }
        let mut best = None;
        for from in members.iter().copied().filter(|node| *node != owner) {
            let others: Vec<NodeId> = members.iter().copied().filter(|node| *node != from).collect();
            for to in self.topology.eligible_nodes().filter(|node| !members.contains(node)) {
                let Some(gain) = self.cost(from, &others).checked_sub(self.cost(to, &others)) else { continue };
                if gain > 0 || (from != members[0] && self.load(from) > self.load(to) + 1) {
                    best = best.max(Some((gain, self.load(from), Reverse(self.load(to)), from, to)));
                }
            }
        }
        let (.., from, to) = best?;
        Some(members.iter().copied().filter(|node| *node != from).chain([to]).collect())
    }
}
