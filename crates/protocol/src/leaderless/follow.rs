//! What a copy does next, by what it has heard of the others.
//!
//! Invariant: it asks one copy at a time, for all that it lacks of whichever site. So no change comes twice, and any copy can pass on those of one that is dead.

use atoll_model::SiteId;
use atoll_model::leaderless::{Asked, Role, Standing};

/// What the catalog says of a site and a fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// It has a copy that serves.
    Serving,
    /// It is getting one.
    Joining,
    /// It has none, and may stand in.
    Outside,
}

/// Another site, as it was last heard of.
#[derive(Clone, Debug)]
pub struct Other {
    /// Which.
    pub site: SiteId,
    /// What it is meant to be.
    pub place: Place,
    /// How far it is; `None`: it has not been heard of.
    pub standing: Option<Standing>,
    /// Whether it can be reached, and the topology leads from there to here.
    pub is_followed: bool,
}

/// What a copy does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// It asks a site for a transfer.
    Ask(SiteId, Asked),
    /// Another copy has commits of its own that it has lost: it is void.
    Void,
    /// It has stood in, and is needed no more.
    Discard,
}

impl Place {
    /// Whether a site in this place and role has all rows of the fragment.
    pub fn is_whole(self, role: Role) -> bool {
        matches!((self, role), (Place::Serving, Role::Untouched) | (Place::Serving | Place::Joining, Role::Whole))
    }
}

impl Other {
    /// How far it is, if it has all rows.
    pub fn whole(&self) -> Option<&Standing> {
        self.standing.as_ref().filter(|standing| self.place.is_whole(standing.role))
    }
}

/// What the copy at a site has to do, if anything.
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
        // A serving replica that is away may be the only one left with writes that this one has acknowledged.
        let is_away = |other: &Other| other.place == Place::Serving && (!other.is_followed || other.standing.is_none());
        if place == Place::Serving && others.iter().any(is_away) {
            return None;
        }
        // From the copy that has most of this site's earlier writes, as the rest would have it begin anew once more.
        let sources = followed().filter_map(|other| Some((other.whole()?.clock.get(site), other.site)));
        return sources.max().map(|(_, source)| Next::Ask(source, Asked::Everything));
    }
    if others.iter().filter_map(Other::whole).any(|theirs| theirs.clock.get(site) > own.clock.get(site)) {
        return Some(Next::Void);
    }
    let worth = |other: &Other| {
        let stands_in = |theirs: &&Standing| theirs.role == Role::StandIn && own.clock.covers(&theirs.logged_since);
        let theirs = other.whole().or(other.standing.as_ref().filter(stands_in))?;
        // Its transfer would be refused.
        if !theirs.clock.covers(&own.floor) {
            return None;
        }
        let ahead = theirs.clock.iter().filter(|(origin, position)| *position > own.clock.get(*origin));
        // Whose changes have been waiting longest, so that a busy site does not keep another one's away.
        let oldest = ahead.clone().map(|(origin, _)| own.clock.get(origin)).min()?;
        Some((ahead.count(), std::cmp::Reverse(oldest), other.site))
    };
    followed().filter_map(worth).max().map(|(.., source)| Next::Ask(source, Asked::Since(own.clock.clone())))
}
