//! Chooses the hosts and leaders of replica groups. These are pure functions.
//!
//! Invariant: the choices affect only performance. Any node can host any group.

use crate::cluster::term::View;
use crate::sites::groups::Leadership;
use atoll_model::{Catalog, NodeId, Site as Definition, SiteId};
use atoll_protocol::hosts::{LeaderChoice, Nodes};
use std::time::Duration;

/// Time for which a member must have followed the log before it replaces a leader that could stay.
const MIN_UPTIME: Duration = Duration::from_secs(1);

pub(super) fn nodes(view: &View) -> Nodes<'_> {
    Nodes { members: &view.members, leaving: &view.leaving, last_number: view.last_number }
}

/// Returns the node of an embedded member.
pub(super) fn node_of(catalog: &Catalog, member: SiteId) -> Option<NodeId> {
    catalog.sites().get(&member)?.node()
}

/// Returns the nodes that should host a group, best first.
pub(super) fn preferred_hosts(catalog: &Catalog, group: &Definition, available: &[NodeId]) -> Vec<NodeId> {
    let members = catalog.sites().storage_sites(group.id);
    let mut hosts: Vec<NodeId> = members.into_iter().filter_map(|member| node_of(catalog, member)).collect();
    match hosts.split_first_mut() {
        None => return external_host(catalog, group.id, available).into_iter().collect(),
        Some((_, others)) if group.group().is_some_and(|options| options.election == "bully") => others.reverse(),
        Some(_) => {}
    }
    hosts
}

/// Returns the host for a group of external databases. Such groups are dealt out to the nodes in turn.
pub(super) fn external_host(catalog: &Catalog, group: SiteId, available: &[NodeId]) -> Option<NodeId> {
    let earlier = catalog
        .sites()
        .groups()
        .filter(|other| other.id < group && !catalog.sites().is_stored_embedded(other.id))
        .count();
    available.get(earlier.checked_rem(available.len())?).copied()
}

/// Returns true if one of some members leads already, or is stable enough to take over from a leader that could stay.
pub(super) fn can_lead_among(state: &Leadership, is_included: impl Fn(SiteId) -> bool) -> bool {
    (state.members.contains(&state.leader) && is_included(state.leader))
        || state.candidates.iter().any(|&(member, uptime)| uptime >= MIN_UPTIME && is_included(member))
}

/// Returns the member that should lead a group of embedded sites: the one whose clients the group follows, or else the
/// first of the definition, the current leader, or the next that can. `is_available` tells whether a member's node
/// accepts groups.
pub(super) fn choose_leader(
    state: &Leadership,
    choice: LeaderChoice,
    followed: Option<SiteId>,
    is_available: impl Fn(SiteId) -> bool,
) -> Option<SiteId> {
    let is_stable =
        |member: SiteId| state.candidates.iter().any(|&(other, uptime)| other == member && uptime >= MIN_UPTIME);
    if followed.is_some_and(|member| is_available(member) && (member == state.leader || is_stable(member))) {
        return followed;
    }
    let mut candidates = state.candidates.iter().filter(|(member, _)| is_available(*member));
    let (best, _) = *candidates.next()?;
    let is_preferred =
        state.members.first() == Some(&best) && choice != LeaderChoice::Overruled(best) && is_stable(best);
    // A leader that merely lags stays. The driver deposes one that has failed.
    let can_stay = state.members.contains(&state.leader) && is_available(state.leader);
    Some(if can_stay && !is_preferred { state.leader } else { best })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leadership(leader: u32, uptimes: &[(u32, u64)]) -> Leadership {
        Leadership {
            leader: SiteId(leader),
            members: [1, 2, 3].map(SiteId).into(),
            candidates: uptimes.iter().map(|(id, seconds)| (SiteId(*id), Duration::from_secs(*seconds))).collect(),
            can_reopen: true,
            is_rebuilding: false,
        }
    }

    fn choice(leader: u32, uptimes: &[(u32, u64)], overruled: Option<u32>, leaving: u32) -> Option<u32> {
        let choice = LeaderChoice::from(overruled.map(SiteId));
        choose_leader(&leadership(leader, uptimes), choice, None, |member| member.0 != leaving).map(|member| member.0)
    }

    #[test]
    fn followed_member_leads_if_it_can() {
        let follow_second = |leader: u32, uptimes: &[(u32, u64)], leaving: u32| {
            let state = leadership(leader, uptimes);
            choose_leader(&state, LeaderChoice::Preferred, Some(SiteId(2)), |member| member.0 != leaving)
        };
        assert_eq!(follow_second(1, &[(1, 9), (2, 9)], 0), Some(SiteId(2)));
        assert_eq!(follow_second(1, &[(1, 9), (2, 0)], 0), Some(SiteId(1)));
        assert_eq!(follow_second(2, &[(1, 9)], 0), Some(SiteId(2)), "the leader is only slow");
        assert_eq!(follow_second(2, &[(1, 9), (2, 9)], 2), Some(SiteId(1)), "its node is leaving");
    }

    #[test]
    fn leadership_returns_only_to_a_stable_first_member() {
        let all = [(1, 9), (2, 9), (3, 9)];
        assert_eq!(choice(3, &all, None, 0), Some(1));
        assert_eq!(choice(3, &all[1..], None, 0), Some(3));
        assert_eq!(choice(3, &[(1, 0), (3, 9)], None, 0), Some(3));
        assert_eq!(choice(3, &all, None, 1), Some(3), "its node is leaving");
        assert_eq!(choice(3, &all, Some(1), 0), Some(3), "an operator elected the leader");
        assert_eq!(choice(3, &all, Some(2), 0), Some(1), "the order changed after that election");
    }

    #[test]
    fn leadership_leaves_a_leaving_node_or_member() {
        assert_eq!(choice(1, &[(1, 9), (3, 0)], None, 1), Some(3));
        assert_eq!(choice(1, &[(1, 9)], None, 1), None);
        assert_eq!(choice(4, &[(2, 0)], None, 0), Some(2));
        assert_eq!(choice(1, &[(2, 9)], None, 0), Some(1), "the leader is only slow");
    }
}
