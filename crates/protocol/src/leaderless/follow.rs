//! Chooses a replica's next synchronization action from the last reported states of its peers.
//!
//! Invariant: a replica pulls from one peer at a time and requests all missing changes, whatever their origin. No
//! change is therefore received twice, and any replica can relay the changes of a failed one.

use atoll_model::SiteId;
use atoll_model::leaderless::{Asked, Role, Standing};

/// A site's relation to a fragment according to the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The site has a serving replica.
    Serving,
    /// The site's replica is being backfilled.
    Joining,
    /// The site has no replica, but may act as a stand-in.
    Outside,
}

/// The last reported state of another site.
#[derive(Clone, Debug)]
pub struct Other {
    /// The site's ID.
    pub site: SiteId,
    /// The site's status in the catalog.
    pub place: Place,
    /// The state of the site's replica, or `None` if no report has been received.
    pub standing: Option<Standing>,
    /// True if the site is reachable and the replication topology lets this site pull from it.
    pub is_followed: bool,
}

/// A synchronization action of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Request a transfer from a site.
    Ask(SiteId, Asked),
    /// Mark this replica void, because a peer has commits of this site that this replica has lost.
    Void,
    /// Discard this stand-in, which is no longer needed.
    Discard,
}

impl Place {
    /// Returns true if a site with this status and `role` has all rows of the fragment.
    pub fn is_whole(self, role: Role) -> bool {
        matches!((self, role), (Place::Serving, Role::Untouched) | (Place::Serving | Place::Joining, Role::Whole))
    }
}

impl Other {
    /// Returns the peer's replica state if it has all rows.
    pub fn whole(&self) -> Option<&Standing> {
        self.standing.as_ref().filter(|standing| self.place.is_whole(standing.role))
    }
}

/// Returns the next action for the replica at `site`, if any.
pub fn next(site: SiteId, place: Place, own: &Standing, others: &[Other]) -> Option<Next> {
    if own.role == Role::StandIn {
        let has_all = |other: &Other| other.whole().is_some_and(|theirs| theirs.clock.covers(&own.clock));
        return others.iter().filter(|other| other.place == Place::Serving).all(has_all).then_some(Next::Discard);
    }
    if place == Place::Outside {
        return (own.role == Role::Void).then_some(Next::Discard);
    }
    let followed = || others.iter().filter(|other| other.is_followed);
    if !place.is_whole(own.role) {
        // An unreachable serving replica may be the only one left with writes that this replica acknowledged.
        let is_away = |other: &Other| other.place == Place::Serving && (!other.is_followed || other.standing.is_none());
        if place == Place::Serving && others.iter().any(is_away) {
            return None;
        }
        // Rebuild from the replica with the most of this site's earlier writes. Otherwise the missing writes would
        // trigger another rebuild.
        let sources = followed().filter_map(|other| Some((other.whole()?.clock.get(site), other.site)));
        return sources.max().map(|(_, source)| Next::Ask(source, Asked::Everything));
    }
    if others.iter().filter_map(Other::whole).any(|theirs| theirs.clock.get(site) > own.clock.get(site)) {
        return Some(Next::Void);
    }
    let worth = |other: &Other| {
        let stands_in = |theirs: &&Standing| theirs.role == Role::StandIn && own.clock.covers(&theirs.logged_since);
        let theirs = other.whole().or(other.standing.as_ref().filter(stands_in))?;
        // A transfer from this peer would be rejected as out of date.
        if !theirs.clock.covers(&own.floor) {
            return None;
        }
        let ahead = theirs.clock.iter().filter(|(origin, position)| *position > own.clock.get(*origin));
        // Prefer the peer with the oldest missing changes, so that a busy site cannot starve the others.
        let oldest = ahead.clone().map(|(origin, _)| own.clock.get(origin)).min()?;
        Some((ahead.count(), std::cmp::Reverse(oldest), other.site))
    };
    followed().filter_map(worth).max().map(|(.., source)| Next::Ask(source, Asked::Since(own.clock.clone())))
}
