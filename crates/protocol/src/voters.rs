//! Chooses the voters of the cluster's consensus group. The other members only receive its log.
//!
//! Invariants:
//! - A change adds at most one voter and removes at most one. A new voter is always ready, so no change costs the group
//!   its majority. Checked in `next_voters`.
//! - Repeating the changes reaches a fixed point. Test: `random_clusters_settle`.

use atoll_model::{NodeId, invariant};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of voters. Five tolerate two failures, and each additional voter slows down every commit.
pub const MAX_VOTERS: usize = 5;

/// The fewest voters that tolerate a failure. Above this number, a lost voter only raises the majority.
const MIN_FAULT_TOLERANT_VOTERS: usize = 3;

/// The state of a member, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Health {
    /// The member is alive and has nearly the whole log.
    Ready,
    /// The member lags, or has been unreachable for a short time.
    Unready,
    /// The member has been unreachable for long enough to be replaced.
    Lost,
}

/// A member of the cluster.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The member's ID.
    pub node: NodeId,
    /// The member's failure domain. All members without one count as one zone.
    pub zone: Option<String>,
    /// The member's state.
    pub health: Health,
    /// True if the member is a voter now.
    pub is_voter: bool,
    /// True if the member has a role that it would lose with its vote.
    pub is_pinned: bool,
}

/// Returns the next set of voters, or `None` if the current set should stay.
pub fn next_voters(members: &[Candidate]) -> Option<BTreeSet<NodeId>> {
    let voters = || members.iter().filter(|member| member.is_voter);
    let zone_votes =
        |member: &Candidate| voters().filter(|voter| voter.zone == member.zone && voter.health != Health::Lost).count();
    let ready = members.iter().filter(|member| !member.is_voter && member.health == Health::Ready);
    let best = ready.min_by_key(|member| (zone_votes(member), member.node));
    let worst = voters().filter(|voter| !voter.is_pinned).max_by_key(|v| (v.health, zone_votes(v), v.node));

    let mut next: BTreeSet<NodeId> = voters().map(|voter| voter.node).collect();
    let count = next.len();
    let limit = voter_limit(members);
    let is_lost = |voter: &Candidate| voter.health == Health::Lost;
    match (best, worst) {
        (Some(best), _) if count < limit => next.insert(best.node),
        (_, Some(worst)) if count > limit => next.remove(&worst.node),
        (Some(best), Some(worst)) if is_lost(worst) || zone_votes(worst) > zone_votes(best) + 1 => {
            next.remove(&worst.node);
            next.insert(best.node)
        }
        (None, Some(worst)) if is_lost(worst) && count > MIN_FAULT_TOLERANT_VOTERS => next.remove(&worst.node),
        _ => return None,
    };
    let added = || members.iter().filter(|member| !member.is_voter && next.contains(&member.node));
    let removed = voters().filter(|voter| !next.contains(&voter.node));
    invariant!(added().count() <= 1 && removed.count() <= 1, "voters change one at a time: {next:?} of {members:?}");
    invariant!(added().all(|member| member.health == Health::Ready), "a new voter is ready: {next:?} of {members:?}");
    Some(next)
}

/// Returns the number of voters to aim for. If only one of three zones has several members, a fourth vote would make
/// the majority depend on that zone.
fn voter_limit(members: &[Candidate]) -> usize {
    let mut sizes = BTreeMap::<_, usize>::new();
    let can_vote = |m: &&Candidate| m.health == Health::Ready || (m.is_voter && m.health == Health::Unready);
    for member in members.iter().filter(can_vote) {
        *sizes.entry(&member.zone).or_default() += 1;
    }
    let has_dominant_zone = sizes.len() == 3 && sizes.values().filter(|size| **size > 1).count() == 1;
    if has_dominant_zone { MIN_FAULT_TOLERANT_VOTERS } else { MAX_VOTERS }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_sim::Rng;

    /// Creates ready members with the given zones, of which the first `voters` vote.
    fn members(zones: &str, voters: u16) -> Vec<Candidate> {
        let member = |(zone, node): (char, u16)| Candidate {
            node: NodeId(node),
            zone: Some(zone.to_string()),
            health: Health::Ready,
            is_voter: node <= voters,
            is_pinned: node == 1,
        };
        zones.chars().zip(1..).map(member).collect()
    }

    /// Applies changes until there is none, checking each, and returns the voters.
    fn settle(members: &mut [Candidate]) -> Vec<u16> {
        for _ in 0..20 {
            let Some(next) = next_voters(members) else {
                return members.iter().filter(|member| member.is_voter).map(|member| member.node.0).collect();
            };
            for member in members.iter_mut().filter(|member| member.is_voter != next.contains(&member.node)) {
                assert!(if member.is_voter { !member.is_pinned } else { member.health == Health::Ready }, "{member:?}");
                member.is_voter = !member.is_voter;
            }
        }
        panic!("the voters keep changing: {members:?}");
    }

    #[test]
    fn spreads_five_voters_over_the_zones() {
        assert_eq!(settle(&mut members("aaa", 1)), [1, 2, 3]);
        assert_eq!(settle(&mut members("aaaaaaa", 7)), [1, 2, 3, 4, 5]);
        assert_eq!(settle(&mut members("aaaaabbcc", 5)), [1, 2, 6, 7, 8]);
        assert_eq!(settle(&mut members("aaabbbccc", 9)), [1, 2, 4, 5, 7]);
    }

    #[test]
    fn no_zone_of_three_has_half_of_the_votes() {
        assert_eq!(settle(&mut members("abca", 4)), [1, 2, 3]);
        assert_eq!(settle(&mut members("aaabc", 3)), [1, 4, 5]);
        assert_eq!(settle(&mut members("abcab", 3)), [1, 2, 3, 4, 5]);
        let mut members = members("abcab", 4);
        members[4].health = Health::Unready;
        assert_eq!(settle(&mut members), [1, 2, 3]);
    }

    #[test]
    fn replaces_a_lost_voter_from_its_zone() {
        let mut members = members("aabbcac", 5);
        members[4].health = Health::Unready;
        assert_eq!(settle(&mut members), [1, 2, 3, 4, 5]);
        members[4].health = Health::Lost;
        assert_eq!(settle(&mut members), [1, 2, 3, 4, 7]);
    }

    #[test]
    fn lost_voter_is_demoted_if_three_others_remain() {
        let mut members = members("aaaa", 3);
        members[2].health = Health::Lost;
        assert_eq!(settle(&mut members[..3]), [1, 2, 3]);
        assert_eq!(settle(&mut members), [1, 2, 4]);
        members[2].health = Health::Ready;
        assert_eq!(settle(&mut members), [1, 2, 3, 4]);
    }

    #[test]
    fn random_clusters_settle() {
        for seed in 0..2000 {
            let mut rng = Rng::new(seed);
            let zones: String = (0..rng.between(1, 12)).map(|_| ['a', 'b', 'c', 'd'][rng.below(4)]).collect();
            let mut members = members(&zones, rng.between(1, 12) as u16);
            for member in &mut members[1..] {
                member.health = [Health::Ready, Health::Ready, Health::Unready, Health::Lost][rng.below(4)];
            }
            let count = settle(&mut members).len();
            let has = |is_voter, health| members.iter().any(|m| m.is_voter == is_voter && m.health == health);
            assert!(count <= MAX_VOTERS, "seed {seed}");
            assert!(
                !has(false, Health::Ready) || (count == voter_limit(&members) && !has(true, Health::Lost)),
                "seed {seed}"
            );
        }
    }
}
