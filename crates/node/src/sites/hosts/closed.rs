//! A closed timestamp, and the member of a group that serves this node's reads up to it.
//!
//! That is the node's own member. If it has none and the leader is in another region, it is a *nearby* member, on
//! another node of the same region.
//!
//! Invariant: [`Closed::still_holds`] is true only if the member has stayed complete since the timestamp was closed.

use crate::cluster::term::wire::{ClosedPosition, MemberRequest};
use crate::cluster::term::{NodeRequest, Term};
use crate::sites::groups::{FollowerReads, LocalMember};
use atoll_model::{CatalogVersion, NodeId, SiteId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum time for closing a timestamp and applying its batch.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// A member that can serve follower reads.
#[derive(Clone)]
pub(super) enum Follower {
    Own(Arc<LocalMember>),
    Nearby { node: NodeId, reads: FollowerReads, term: Arc<Term> },
}

impl Follower {
    pub(super) fn reads(&self) -> &FollowerReads {
        match self {
            Follower::Own(member) => &member.reads,
            Follower::Nearby { reads, .. } => reads,
        }
    }
}

/// A closed timestamp, and the member that has applied its batch.
#[derive(Clone)]
pub(super) struct Closed {
    pub(super) follower: Follower,
    pub(super) position: ClosedPosition,
}

impl Closed {
    /// Returns false if this node knows that the member no longer has the timestamp's rows.
    pub(super) fn may_hold(&self) -> bool {
        match &self.follower {
            Follower::Own(member) => member.has_applied(self.position.revision, self.position.index),
            Follower::Nearby { term, .. } => term.includes(self.position.holder),
        }
    }

    /// Returns true if the member still has the timestamp's rows.
    pub(super) async fn still_holds(&self, group: SiteId) -> bool {
        let Follower::Nearby { node, term, .. } = &self.follower else { return self.may_hold() };
        let request = NodeRequest::Member(group, MemberRequest::Holds(self.position));
        Box::pin(term.call_with_timeout(*node, &request, CATCH_UP_TIMEOUT)).await.unwrap_or(false)
    }
}

/// What this node knows about the member that serves its follower reads of a group.
#[derive(Default)]
pub(super) struct FollowerState {
    /// The catalog in which `own` and `nearby` were looked up.
    pub(super) catalog: Option<CatalogVersion>,
    pub(super) own: Option<Arc<LocalMember>>,
    pub(super) nearby: Option<(NodeId, FollowerReads)>,
    /// The highest timestamp that it can serve.
    pub(super) closed: Option<Closed>,
    /// The last time that it has failed to serve a statement that could also read from the leader.
    pub(super) failed_at: Option<Instant>,
}
