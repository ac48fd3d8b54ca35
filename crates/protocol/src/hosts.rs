//! Assigns each replica group to its *host*, the node that runs the group's driver.
//!
//! A host serves reads from the leader without asking the other members. Two hosts at once could therefore return stale
//! rows, although the members would accept the commits of only one.
//!
//! Invariants:
//! - A group is reassigned only after its host has released that assignment or has ended.
//!   Test: `group_never_has_two_hosts`.
//! - Each assignment of a group has a higher generation than the earlier ones, and than the number of its host.
//!   Test: `group_never_has_two_hosts`.

use crate::Incarnation;
use atoll_model::{NodeId, SiteId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The reason why a group has its leader.
///
/// It is encoded as the overruled member, which is all that release 0.4.0 stored. The other reasons are IDs that no
/// site has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Option<SiteId>", into = "Option<SiteId>")]
pub enum LeaderChoice {
    /// The first member of the definition leads if it can.
    #[default]
    Preferred,
    /// An operator has elected another member instead of this first one.
    Overruled(SiteId),
    /// An operator has elected the first member by its name.
    Confirmed,
    /// The leader is on the node of [most clients](crate::affinity).
    Clients,
}

const CONFIRMED: SiteId = SiteId(u32::MAX);
const CLIENTS: SiteId = SiteId(u32::MAX - 1);

impl From<Option<SiteId>> for LeaderChoice {
    fn from(encoded: Option<SiteId>) -> LeaderChoice {
        match encoded {
            None => LeaderChoice::Preferred,
            Some(CONFIRMED) => LeaderChoice::Confirmed,
            Some(CLIENTS) => LeaderChoice::Clients,
            Some(member) => LeaderChoice::Overruled(member),
        }
    }
}

impl From<LeaderChoice> for Option<SiteId> {
    fn from(choice: LeaderChoice) -> Option<SiteId> {
        match choice {
            LeaderChoice::Preferred => None,
            LeaderChoice::Overruled(member) => Some(member),
            LeaderChoice::Confirmed => Some(CONFIRMED),
            LeaderChoice::Clients => Some(CLIENTS),
        }
    }
}

/// One node's period as the host of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    /// The host.
    pub host: Incarnation,
    /// Orders the assignments of a group, and the epochs of their drivers.
    pub generation: u32,
    /// True if the previous host ended without releasing the group.
    pub is_failover: bool,
    /// The reason for the leader.
    #[serde(rename = "overruled")]
    pub choice: LeaderChoice,
}

/// A host's report that it has stopped serving a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    /// The group.
    pub group: SiteId,
    /// The generation of the released assignment.
    pub generation: u32,
    /// The node that should be the next host.
    pub successor: NodeId,
    /// The value of [`Assignment::choice`] for the successor.
    pub choice: LeaderChoice,
}

/// The nodes of a term.
#[derive(Clone, Copy, Debug)]
pub struct Nodes<'a> {
    /// The incarnations that may hold a lease.
    pub members: &'a [Incarnation],
    /// The members that are shutting down.
    pub leaving: &'a [Incarnation],
    /// The highest incarnation number that has joined.
    pub last_number: u32,
}

impl Nodes<'_> {
    /// Returns the nodes that accept groups, in the order of their IDs.
    pub fn available(&self) -> Vec<NodeId> {
        self.newest().into_values().filter(|member| !self.leaving.contains(member)).map(|member| member.node).collect()
    }

    fn newest(&self) -> BTreeMap<NodeId, Incarnation> {
        let mut members = self.members.to_vec();
        members.sort();
        members.into_iter().map(|member| (member.node, member)).collect()
    }

    fn has_ended(&self, incarnation: Incarnation) -> bool {
        incarnation.number <= self.last_number && !self.members.contains(&incarnation)
    }
}

/// The hosts of all groups.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Assignments {
    /// Increases with every change.
    pub version: u32,
    /// The current assignment of each group.
    pub groups: BTreeMap<SiteId, Assignment>,
}

impl Assignments {
    /// Assigns a group unless it has a live host. `preferred` lists the suitable nodes, best first. `release` takes
    /// effect only if it names the group's current assignment.
    pub fn assign(&mut self, group: SiteId, preferred: &[NodeId], nodes: Nodes<'_>, release: Option<Release>) {
        let current = self.groups.get(&group).copied();
        let release = release.filter(|release| {
            release.group == group && current.is_some_and(|current| current.generation == release.generation)
        });
        if release.is_none() && current.is_some_and(|current| !nodes.has_ended(current.host)) {
            return;
        }
        let rank = |member: &Incarnation| {
            (
                nodes.leaving.contains(member),
                release.is_none_or(|release| release.successor != member.node),
                preferred.iter().position(|node| *node == member.node).unwrap_or(usize::MAX),
            )
        };
        let Some(host) = nodes.newest().into_values().min_by_key(rank) else { return };
        self.version = self.version.max(nodes.last_number).saturating_add(1);
        let granted = release.filter(|release| release.successor == host.node);
        let choice = granted.map_or(LeaderChoice::Preferred, |release| release.choice);
        let is_failover = current.is_some() && release.is_none();
        self.groups.insert(group, Assignment { host, generation: self.version, is_failover, choice });
    }

    /// Removes the assignments of dropped groups.
    pub fn remove(&mut self, is_dropped: impl Fn(SiteId) -> bool) {
        let count = self.groups.len();
        self.groups.retain(|group, _| !is_dropped(*group));
        self.version = self.version.saturating_add(u32::from(self.groups.len() < count));
    }
}

/// A request between nodes that concerns hosts. New variants must be appended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum HostRequest {
    /// Announces the stored assignments. Response: `()`.
    Announce(Assignments),
    /// Asks the coordinator to reassign a group. Response: [`Assignments`].
    Release(Release),
    /// Asks a node whether it accepts groups. Response: `bool`.
    Offer,
    /// Briefly delays new writing transactions, so that a group can drain. Response: `()`.
    PauseWriters,
    /// Runs a command on a group's host.
    Command(SiteId, GroupCommand),
    /// Asks a node how many requests it has made to a group since it was last asked. Response: `Demand`.
    Demand(SiteId),
}

/// An operation that needs a group's driver. New variants must be appended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum GroupCommand {
    /// Response: `Option<GroupInfo>`.
    Status,
    /// Elects a leader, optionally with a policy. Response: `GroupElection`.
    Elect(Option<String>),
    /// Lists the lock waits on the leader. Response: `Vec<(u64, u64)>`.
    Waits,
    /// Rebuilds a member. Response: `()`.
    Rebuild(SiteId),
    /// Continues after data loss. Response: `bool`, true if data was lost.
    AcceptLoss,
    /// Continues from one member. Response: `Vec<String>`, the notices.
    Reopen {
        /// The member whose rows are kept.
        survivor: SiteId,
        /// False if the command only reports what may be lost.
        accepts_loss: bool,
    },
    /// Commits a batch, and checks that the group could lose its members on a node. Response: `Vec<SiteId>`, the other
    /// members that have the whole log, or none if they are too few.
    CommitWithout(NodeId),
    /// Cancels the rebuild of a member, or lets it continue. Response: `bool`, false if nothing has changed.
    CancelRebuild {
        /// The member.
        member: SiteId,
        /// False if the rebuild continues.
        is_cancelled: bool,
    },
    /// Like `Rebuild`, but responds as soon as the rebuild has started. Release 0.5.0 lacks this command.
    StartRebuild(SiteId),
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const GROUP: SiteId = SiteId(9);

    fn incarnation(node: u16, number: u32) -> Incarnation {
        Incarnation { node: NodeId(node), number }
    }

    #[test]
    fn chooses_successor_then_preferred_node_and_avoids_leaving_ones() {
        let members = [incarnation(1, 1), incarnation(2, 4), incarnation(2, 2), incarnation(3, 3)];
        let mut assignments = Assignments::default();
        let mut next_host = |successor: u16, leaving: &[Incarnation]| {
            let generation = assignments.version;
            let release =
                Release { group: GROUP, generation, successor: NodeId(successor), choice: LeaderChoice::Preferred };
            let nodes = Nodes { members: &members, leaving, last_number: 4 };
            assignments.assign(GROUP, &[7, 2, 3].map(NodeId), nodes, Some(release));
            assignments.groups[&GROUP].host
        };
        assert_eq!(next_host(1, &[]), incarnation(2, 4), "nothing was released");
        assert_eq!(next_host(1, &[]), incarnation(1, 1));
        assert_eq!(next_host(2, &members[1..2]), incarnation(3, 3));
        assert_eq!(next_host(7, &members), incarnation(2, 4));
    }

    #[test]
    fn choice_is_stored_as_the_overruled_member() -> serde_json::Result<()> {
        for (choice, stored) in [
            (LeaderChoice::Preferred, "null"),
            (LeaderChoice::Overruled(SiteId(7)), "7"),
            (LeaderChoice::Confirmed, "4294967295"),
            (LeaderChoice::Clients, "4294967294"),
        ] {
            let assignment = Assignment { host: incarnation(1, 1), generation: 2, is_failover: false, choice };
            let json = serde_json::to_string(&assignment)?;
            assert!(json.ends_with(&format!(r#""overruled":{stored}}}"#)), "{json}");
            assert_eq!(serde_json::from_str::<Assignment>(&json)?, assignment);
        }
        Ok(())
    }

    #[test]
    fn removal_changes_the_version_only_if_a_group_was_dropped() {
        let nodes = Nodes { members: &[incarnation(1, 1)], leaving: &[], last_number: 1 };
        let dropped = SiteId(10);
        let mut assignments = Assignments::default();
        assignments.assign(GROUP, &[], nodes, None);
        assignments.assign(dropped, &[], nodes, None);
        let version = assignments.version;
        for _ in 0..2 {
            assignments.remove(|group| group == dropped);
            assert_eq!(assignments.groups.keys().copied().collect::<Vec<_>>(), [GROUP]);
            assert_eq!(assignments.version, version + 1);
        }
    }

    /// Nodes restart, releases are delayed and repeated, and the coordinator acts on outdated views.
    #[test]
    fn group_never_has_two_hosts() {
        for seed in 1..=200_u64 {
            let mut state = seed;
            let mut below = |limit: usize| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (state >> 33) as usize % limit
            };
            let mut members = [1, 2, 3].map(|n| incarnation(n, n.into()));
            let mut last_number = 3;
            let mut views = vec![(members, last_number)];
            let mut releases = vec![None];
            let mut assignments = Assignments::default();
            let mut serving = BTreeSet::<(u32, Incarnation)>::new();
            for _ in 0..200 {
                match below(6) {
                    0 => {
                        last_number += 1;
                        members[below(3)].number = last_number;
                        views.push((members, last_number));
                    }
                    1 => releases.push(serving.pop_first().map(|(generation, _)| Release {
                        group: GROUP,
                        generation,
                        successor: members[below(3)].node,
                        choice: LeaderChoice::Preferred,
                    })),
                    _ => {
                        let (view, last_number) = views[views.len() - 1 - below(views.len().min(3))];
                        let release = releases[releases.len() - 1 - below(releases.len().min(3))];
                        let before = assignments.groups.get(&GROUP).copied();
                        assignments.assign(GROUP, &[], Nodes { members: &view, leaving: &[], last_number }, release);
                        let after = assignments.groups[&GROUP];
                        if before != Some(after) {
                            let floor = before.map_or(0, |before| before.generation).max(after.host.number);
                            assert!(after.generation > floor, "seed {seed}");
                            serving.insert((after.generation, after.host));
                        }
                        assert!(after.host.number > last_number || view.contains(&after.host), "seed {seed}");
                    }
                }
                serving.retain(|(_, host)| members.contains(host));
                assert!(serving.len() <= 1, "seed {seed}: {serving:?}");
            }
        }
    }
}
