//! Runs the group planner against a model of a cluster, and checks its invariants at every step.

use super::*;
use crate::background::allocator::topology::tests::topology;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const POLICY: GroupPolicy = GroupPolicy { creates_groups: true, replicas: 3, max_repairs: 2, improves: true };

struct Model {
    topology: Topology,
    groups: Groups,
    policy: GroupPolicy,
}

impl Model {
    /// Returns a cluster whose nodes have joined one at a time.
    fn grown(zones: &str) -> Model {
        let mut model = Model { topology: Topology::default(), groups: Groups::new(), policy: POLICY };
        for count in 1..=zones.len() {
            model.topology = topology(&zones[..count]);
            model.settle();
        }
        model
    }

    fn planner(&self) -> GroupPlanner<'_> {
        GroupPlanner::new(&self.topology, &self.groups, self.policy)
    }

    fn set(&mut self, node: u16, liveness: Liveness, is_drained: bool) {
        let state = self.topology.nodes.get_mut(&NodeId(node)).expect("the node exists");
        (state.liveness, state.is_drained) = (liveness, is_drained);
    }

    fn memberships(&self, node: u16) -> usize {
        self.planner().load(NodeId(node))
    }

    /// Applies the next step or else completes a change. Returns false if neither is possible.
    fn advance(&mut self) -> bool {
        let planner = self.planner();
        let Some(GroupStep { owner, members }) = planner.steps().into_iter().next() else {
            let Some(owner) = self.groups.keys().copied().find(|owner| planner.is_progressing(&self.groups[owner]))
            else {
                return false;
            };
            self.groups.entry(owner).and_modify(|group| group.voters = group.members.iter().copied().collect());
            return true;
        };
        let old = self.groups.get(&owner).cloned().unwrap_or(GroupState { members: vec![], voters: BTreeSet::new() });
        assert_eq!(members.iter().collect::<BTreeSet<_>>().len(), members.len(), "two members on one node");
        assert!(members.iter().all(|node| old.members.contains(node) || self.topology.is_eligible(*node)));
        assert!(2 * planner.count_up(&members) > members.len(), "the new members have no quorum");
        assert!(old.voters.is_empty() || 2 * planner.count_up(&old.voters) > old.voters.len(), "no quorum");
        assert!(old.members.is_empty() || planner.running_changes() < self.policy.max_repairs);
        let undrained = old.members.iter().filter(|node| !self.topology.is_drained(**node)).count();
        assert!(
            old.voters.is_empty() || members.len() >= undrained.min(self.policy.replicas),
            "the group shrinks without a reason"
        );
        self.groups.insert(owner, GroupState { members, voters: old.voters });
        true
    }

    /// Advances until nothing is left to do. Returns true if anything has changed.
    fn settle(&mut self) -> bool {
        (0..1000).position(|_| !self.advance()).expect("planning terminates") > 0
    }
}

#[test]
fn each_node_leads_one_group_and_has_an_equal_share() {
    let model = Model::grown("------------");
    assert!(model.groups.iter().all(|(owner, group)| group.members[0] == *owner && group.members.len() == 3));
    assert!((1..=12).all(|node| model.memberships(node) == 3), "{:?}", model.groups);
}

#[test]
fn replaces_lost_node_but_waits_for_one_that_is_down() {
    let mut model = Model::grown("----");
    model.set(2, Liveness::Down, false);
    assert!(!model.settle());
    model.set(2, Liveness::Lost, false);
    model.settle();
    assert_eq!([1, 2, 3, 4].map(|node| model.memberships(node)), [4, 0, 4, 4]);
    model.set(3, Liveness::Lost, false);
    assert!(!model.settle(), "there is no replacement");
}

#[test]
fn new_group_starts_without_member_that_has_failed() {
    let mut model = Model::grown("--");
    model.topology = topology("---");
    model.advance();
    model.set(2, Liveness::Down, false);
    model.settle();
    assert_eq!(model.groups[&NodeId(3)].voters, BTreeSet::from([NodeId(1), NodeId(3)]));
}

#[test]
fn replacement_is_in_an_unused_zone() {
    let mut model = Model::grown("aabbcc");
    model.policy.improves = false;
    model.set(5, Liveness::Lost, false);
    model.settle();
    assert_eq!(model.memberships(6), 6);
    model.set(5, Liveness::Up, false);
    assert!(!model.settle(), "improvements are switched off");
}

#[test]
fn drain_shrinks_groups_unless_a_node_is_expected_back() {
    let mut model = Model::grown("----");
    model.set(4, Liveness::Down, false);
    model.set(3, Liveness::Up, true);
    assert!(model.planner().group_that_needs(NodeId(3)).is_some());
    model.set(4, Liveness::Up, true);
    assert_eq!(model.planner().group_that_needs(NodeId(3)), None);
    model.settle();
    assert_eq!([1, 2, 3, 4].map(|node| model.memberships(node)), [4, 4, 0, 0]);
}

#[test]
fn converges_after_random_faults() {
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let count: u16 = rng.random_range(3..8);
        let zones: String = (0..count).map(|_| rng.random_range('a'..='d')).collect();
        let mut model = Model::grown(&zones);
        for _ in 0..20 {
            let liveness = [Liveness::Up, Liveness::Up, Liveness::Down, Liveness::Lost][rng.random_range(0..4_usize)];
            model.set(rng.random_range(1..=count), liveness, rng.random_bool(0.15));
            model.policy.replicas = if rng.random_bool(0.2) { 5 } else { 3 };
            for _ in 0..rng.random_range(0..6_u32) {
                model.advance();
            }
        }
        model.settle();
        model.topology = topology(&zones);
        model.settle();
        let size = model.policy.replicas.min(count.into());
        let zone_count = zones.chars().collect::<BTreeSet<_>>().len();
        for (owner, GroupState { members, .. }) in &model.groups {
            let used: BTreeSet<_> = members.iter().map(|node| &model.topology.nodes[node].zone).collect();
            assert!(members.contains(owner), "seed {seed}");
            assert_eq!((members.len(), used.len()), (size, size.min(zone_count)), "seed {seed}");
        }
    }
}

#[test]
fn members_spread_over_regions_and_include_the_leader_region() {
    for (regions, expected) in [("aaaapc", "acp"), ("aaappp", "app")] {
        let mut model = Model::grown("xyzxyz");
        for (state, region) in model.topology.nodes.values_mut().zip(regions.chars()) {
            state.region = Some(region.to_string());
        }
        for _ in 0..100 {
            let steps = model.planner().led_from(Some("p")).steps();
            let Some(GroupStep { owner, members }) = steps.into_iter().next() else { break };
            model.groups.insert(owner, GroupState { voters: members.iter().copied().collect(), members });
        }
        for group in model.groups.values() {
            let mut found: Vec<&str> =
                group.members.iter().filter_map(|node| model.topology.region_of(*node)).collect();
            found.sort_unstable();
            assert_eq!(found.concat(), expected, "{regions}: {group:?}");
        }
    }
}
