//! Chooses the voters of the cluster's consensus group. The other members only receive its log.
//!
//! The votes are spread over the regions first, and then over the zones. The primary region gets a vote that is left
//! over.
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
    /// The member's region. All members without one count as one region.
    pub region: Option<String>,
    /// True if the member is in the primary region.
    pub is_primary: bool,
    /// The member's failure domain. All members without one count as one zone.
    pub zone: Option<String>,
    /// The member's state.
    pub health: Health,
    /// True if the member is a voter now.
    pub is_voter: bool,
    /// True if the member has a role that it would lose with its vote.
    pub is_pinned: bool,
}

/// The votes that a member's place already has, including its own. Less is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Crowding {
    region_votes: usize,
    is_secondary: bool,
    zone_votes: usize,
}

/// Returns the next set of voters, or `None` if the current set should stay.
pub fn next_voters(members: &[Candidate]) -> Option<BTreeSet<NodeId>> {
    let voters = || members.iter().filter(|member| member.is_voter);
    let crowding = |member: &Candidate| {
        let in_region = || voters().filter(|voter| voter.region == member.region && voter.health != Health::Lost);
        let zone_votes = in_region().filter(|voter| voter.zone == member.zone).count();
        Crowding { region_votes: in_region().count(), is_secondary: !member.is_primary, zone_votes }
    };
    let ready = || members.iter().filter(|member| !member.is_voter && member.health == Health::Ready);
    let movable = || voters().filter(|voter| !voter.is_pinned);
    let best = ready().min_by_key(|member| (crowding(member), member.node));
    let worst = movable().max_by_key(|voter| (voter.health, crowding(voter), voter.node));
    let improves = |old: &Candidate, new: &Candidate| {
        let mut after = crowding(new);
        after.region_votes += usize::from(old.region != new.region);
        after.zone_votes += usize::from((&old.region, &old.zone) != (&new.region, &new.zone));
        after < crowding(old)
    };
    // With regions, the most crowded voter may have no better place, although another has one in its own region.
    let pairs = movable().filter(|old| old.region.is_some()).flat_map(|old| ready().map(move |new| (old, new)));
    let exchange = pairs.filter(|(old, new)| improves(old, new)).min_by_key(|(_, new)| (crowding(new), new.node));

    let mut next: BTreeSet<NodeId> = voters().map(|voter| voter.node).collect();
    let count = next.len();
    let limit = voter_limit(members);
    let is_lost = |voter: &Candidate| voter.health == Health::Lost;
    match (best, worst) {
        (Some(best), _) if count < limit => next.insert(best.node),
        (_, Some(worst)) if count > limit => next.remove(&worst.node),
        (Some(best), Some(worst)) if is_lost(worst) || improves(worst, best) => {
            next.remove(&worst.node);
            next.insert(best.node)
        }
        (None, Some(worst)) if is_lost(worst) && count > MIN_FAULT_TOLERANT_VOTERS => next.remove(&worst.node),
        _ => {
            let (old, new) = exchange?;
            next.remove(&old.node);
            next.insert(new.node)
        }
    };
    let added = || members.iter().filter(|member| !member.is_voter && next.contains(&member.node));
    let removed = voters().filter(|voter| !next.contains(&voter.node));
    invariant!(added().count() <= 1 && removed.count() <= 1, "voters change one at a time: {next:?} of {members:?}");
    invariant!(added().all(|member| member.health == Health::Ready), "a new voter is ready: {next:?} of {members:?}");
    Some(next)
}

/// Returns the number of voters to aim for. If only one of three zones has several members, a fourth vote would make
/// the majority depend on that zone. If there are several regions, they take the place of the zones.
fn voter_limit(members: &[Candidate]) -> usize {
    let mut sizes = BTreeMap::<_, usize>::new();
    let can_vote = |m: &&Candidate| m.health == Health::Ready || (m.is_voter && m.health == Health::Unready);
    let has_regions = members.iter().any(|member| member.region != members[0].region);
    for member in members.iter().filter(can_vote) {
        *sizes.entry(if has_regions { &member.region } else { &member.zone }).or_default() += 1;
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
            region: None,
            is_primary: false,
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

    /// Like [`members`], with a region for each member. Region `p` is the primary one.
    fn in_regions(regions: &str, zones: &str, voters: u16) -> Vec<Candidate> {
        let place = |(member, region): (Candidate, char)| Candidate {
            region: Some(region.to_string()),
            is_primary: region == 'p',
            ..member
        };
        members(zones, voters).into_iter().zip(regions.chars()).map(place).collect()
    }

    #[test]
    fn spreads_voters_over_regions_before_zones() {
        assert_eq!(settle(&mut in_regions("aaaaabbcc", "vwxyzxxxx", 5)), [1, 2, 6, 7, 8]);
        assert_eq!(settle(&mut in_regions("aaabc", "xyzxx", 3)), [1, 4, 5]);
        assert_eq!(settle(&mut in_regions("aabbca", "xxxyxy", 5)), [1, 3, 4, 5, 6], "a second zone of region a");
        assert_eq!(settle(&mut in_regions("aabbpp", "xyxyxy", 5)), [1, 2, 3, 5, 6], "the primary region has two");
    }

    #[test]
    fn majority_survives_any_of_three_or_more_regions() {
        for seed in 0..2000 {
            let mut rng = Rng::new(seed);
            let size = rng.between(3, 12);
            let regions: String = (0..size).map(|_| ['a', 'b', 'c', 'p'][rng.below(4)]).collect();
            let zones: String = (0..size).map(|_| ['x', 'y', 'z'][rng.below(3)]).collect();
            let mut members = in_regions(&regions, &zones, rng.between(1, 12) as u16);
            let count = settle(&mut members).len();
            let names = BTreeSet::from_iter(members.iter().map(|member| &member.region));
            for name in names.iter().filter(|_| names.len() >= 3) {
                let votes = members.iter().filter(|member| member.is_voter && member.region == **name).count();
                assert!(2 * votes < count, "seed {seed}: {members:?}");
            }
        }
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
