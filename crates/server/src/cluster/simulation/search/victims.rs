//! Chooses the nodes that a fault affects.
//!
//! Most bugs need faults at particular nodes, such as a leader and the one follower that has its last batch. Uniform
//! choices seldom find them. All faults of a strike therefore choose by role, with regard to the same replica group.

use atoll_sim::Rng;

use super::draw::one_of;
use super::topology::{Group, Topology};

#[derive(Clone, Copy, Debug)]
pub enum Role {
    /// A node that has triggered the fault.
    Trigger,
    Leader,
    Follower,
    /// Just enough followers to leave their leader without a quorum.
    Followers,
    /// The leader, and enough followers to leave the group without a quorum.
    Majority,
    Coordinator,
    RaftLeader,
    /// The victims of the previous fault. A second one interrupts their recovery, or loses what they have not flushed.
    Previous,
    Everyone,
    Any,
}

/// The roles with their relative frequencies.
const ROLES: [(Role, usize); 9] = [
    (Role::Trigger, 10),
    (Role::Leader, 3),
    (Role::Follower, 1),
    (Role::Followers, 2),
    (Role::Majority, 2),
    (Role::Coordinator, 2),
    (Role::RaftLeader, 1),
    (Role::Previous, 1),
    (Role::Any, 1),
];

impl Role {
    pub fn draw(rng: &mut Rng) -> Role {
        let roles: Vec<Role> = ROLES.into_iter().flat_map(|(role, weight)| vec![role; weight]).collect();
        one_of(rng, &roles)
    }

    /// Draws a role whose failure loses a commit that was acknowledged before it was durable.
    pub fn draw_after_commit(rng: &mut Rng) -> Role {
        one_of(rng, &[Role::Trigger, Role::Leader, Role::Majority, Role::Everyone, Role::Everyone])
    }

    /// Draws a role whose disks hold up commits. Those of the followers leave the rest of a large cluster running.
    pub fn draw_for_stall(rng: &mut Rng) -> Role {
        if rng.chance(800) { Role::Followers } else { one_of(rng, &[Role::Leader, Role::Majority, Role::Coordinator]) }
    }
}

/// The choices of one strike.
#[derive(Default)]
pub struct Victims {
    group: Option<Group>,
    previous: Vec<u16>,
}

impl Victims {
    /// Returns at least one of the `nodes`. If none has the role, any will do.
    pub fn choose(
        &mut self,
        role: Role,
        trigger: Option<u16>,
        topology: &Topology,
        nodes: &[u16],
        rng: &mut Rng,
    ) -> Vec<u16> {
        if self.group.is_none() {
            self.group = draw_group(&topology.groups, trigger, rng);
        }
        let leader = self.group.as_ref().map(|group| group.leader);
        let mut followers = self.group.as_ref().map_or_else(Vec::new, |group| group.followers.clone());
        let mut victims: Vec<u16> = match role {
            Role::Trigger => trigger.into_iter().collect(),
            Role::Leader => leader.into_iter().collect(),
            Role::Follower => rng.pick(&followers).copied().into_iter().collect(),
            Role::Followers => {
                for _ in 0..followers.len().saturating_sub(1) / 2 {
                    followers.swap_remove(rng.below(followers.len()));
                }
                followers
            }
            Role::Majority => {
                for _ in 0..followers.len().div_ceil(2) {
                    followers.swap_remove(rng.below(followers.len()));
                }
                leader.into_iter().chain(followers).collect()
            }
            Role::Coordinator => topology.coordinator.into_iter().collect(),
            Role::RaftLeader => topology.raft_leader.into_iter().collect(),
            Role::Previous => self.previous.clone(),
            Role::Everyone => nodes.to_vec(),
            Role::Any => vec![],
        };
        victims.retain(|node| nodes.contains(node));
        if victims.is_empty() {
            victims.push(one_of(rng, nodes));
        }
        self.previous.clone_from(&victims);
        victims
    }
}

/// Prefers the groups that the triggering node leads, and busy ones.
fn draw_group(groups: &[Group], trigger: Option<u16>, rng: &mut Rng) -> Option<Group> {
    let mut candidates: Vec<&Group> = groups.iter().filter(|group| Some(group.leader) == trigger).collect();
    if candidates.is_empty() || rng.chance(400) {
        candidates = groups.iter().collect();
    }
    (0..5).filter_map(|_| rng.pick(&candidates).copied()).max_by_key(|group| group.batches).cloned()
}

#[test]
fn majority_leaves_a_group_just_short_of_its_quorum() {
    let nodes = [1, 2, 3, 4, 5, 6];
    for (followers, expected) in [(vec![3], 1), (vec![3, 4], 2), (vec![3, 4, 5], 2), (vec![3, 4, 5, 6], 3)] {
        let topology = Topology { groups: vec![Group { leader: 2, followers, batches: 0 }], ..Topology::default() };
        let victims = Victims::default().choose(Role::Majority, None, &topology, &nodes, &mut Rng::new(1));
        assert_eq!((victims[0], victims.len()), (2, expected), "{topology:?}");
    }
}
