//! Chooses the next synchronization action of a leaderless table's replica from the last reported states of its peers.
//!
//! Invariant: a replica pulls from one peer at a time and requests all missing changes, whatever their origin. No
//! change is therefore received twice, and any replica can relay the changes of a failed one.
//! Test: `leaderless_follow.txt`.

use atoll_model::SiteId;
use atoll_model::leaderless::{ReplicaProgress, ReplicaRole, TransferRequest};

/// A site's relation to a fragment according to the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllocationStatus {
    /// The site has a serving replica.
    Serving,
    /// The site's replica is being backfilled.
    Joining,
    /// The site has no replica, but may act as a stand-in, which stores the changes for a replica that is down.
    Unallocated,
}

/// The last reported state of another site.
#[derive(Clone, Debug)]
pub struct PeerReplica {
    /// The site's ID.
    pub site: SiteId,
    /// The site's status in the catalog.
    pub status: AllocationStatus,
    /// The state of the site's replica, or `None` if no report has been received.
    pub state: Option<ReplicaProgress>,
    /// True if the site is reachable and the replication topology lets this site pull from it.
    pub can_pull_from: bool,
    /// True if a recent transfer from the site has met a damaged file. It is then the last choice.
    pub is_damaged: bool,
}

/// A synchronization action of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncAction {
    /// Request a transfer from a site.
    Pull(SiteId, TransferRequest),
    /// Mark this replica invalid, because a peer has commits of this site that this replica has lost.
    MarkInvalid,
    /// Discard this site's data for the fragment, such as that of a stand-in, because it is no longer needed.
    Discard,
}

impl AllocationStatus {
    /// Returns true if a site with this status and `role` has all rows of the fragment.
    pub fn is_complete(self, role: ReplicaRole) -> bool {
        matches!(
            (self, role),
            (AllocationStatus::Serving, ReplicaRole::Initial)
                | (AllocationStatus::Serving | AllocationStatus::Joining, ReplicaRole::Complete)
        )
    }
}

impl PeerReplica {
    /// Returns the peer's replica state if it has all rows.
    pub fn complete_state(&self) -> Option<&ReplicaProgress> {
        self.state.as_ref().filter(|state| self.status.is_complete(state.role))
    }
}

/// Returns the next action for the replica at `site`, if any.
pub fn next_sync_action(
    site: SiteId,
    status: AllocationStatus,
    local: &ReplicaProgress,
    peers: &[PeerReplica],
) -> Option<SyncAction> {
    if local.role == ReplicaRole::StandIn {
        let has_all_changes =
            |peer: &PeerReplica| peer.complete_state().is_some_and(|remote| remote.clock.covers(&local.clock));
        return peers
            .iter()
            .filter(|peer| peer.status == AllocationStatus::Serving)
            .all(has_all_changes)
            .then_some(SyncAction::Discard);
    }
    if status == AllocationStatus::Unallocated {
        return (local.role == ReplicaRole::Invalid).then_some(SyncAction::Discard);
    }
    let pull_sources = || peers.iter().filter(|peer| peer.can_pull_from);
    if !status.is_complete(local.role) {
        // An unreachable serving replica may be the only one left with writes that this replica acknowledged.
        let is_unreachable = |peer: &PeerReplica| {
            peer.status == AllocationStatus::Serving && (!peer.can_pull_from || peer.state.is_none())
        };
        if status == AllocationStatus::Serving && peers.iter().any(is_unreachable) {
            return None;
        }
        // Rebuild from the replica that has the most of this site's earlier writes. If another peer had more of them,
        // this replica would be marked invalid and rebuilt again.
        let rank = |peer: &PeerReplica| Some((!peer.is_damaged, peer.complete_state()?.clock.get(site), peer.site));
        return pull_sources()
            .filter_map(rank)
            .max()
            .map(|(.., source)| SyncAction::Pull(source, TransferRequest::Everything));
    }
    if peers.iter().filter_map(PeerReplica::complete_state).any(|remote| remote.clock.get(site) > local.clock.get(site))
    {
        return Some(SyncAction::MarkInvalid);
    }
    let priority = |peer: &PeerReplica| {
        let is_usable_stand_in =
            |remote: &&ReplicaProgress| remote.role == ReplicaRole::StandIn && local.clock.covers(&remote.logged_since);
        let remote = peer.complete_state().or(peer.state.as_ref().filter(is_usable_stand_in))?;
        // This replica may have purged tombstones up to `floor`, so it would reject a transfer from a peer whose clock
        // is behind that position.
        if !remote.clock.covers(&local.floor) {
            return None;
        }
        let newer_origins = remote.clock.iter().filter(|(origin, position)| *position > local.clock.get(*origin));
        // Prefer the peer with the oldest missing changes, so that a busy site cannot starve the others.
        let oldest = newer_origins.clone().map(|(origin, _)| local.clock.get(origin)).min()?;
        Some((!peer.is_damaged, newer_origins.count(), std::cmp::Reverse(oldest), peer.site))
    };
    pull_sources()
        .filter_map(priority)
        .max()
        .map(|(.., source)| SyncAction::Pull(source, TransferRequest::Since(local.clock.clone())))
}
