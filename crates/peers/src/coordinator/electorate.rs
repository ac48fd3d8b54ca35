//! Makes nominations for the coordinator, by polling all voters concurrently for their liveness and log position.
//!
//! The failure detector is not sufficient, because its heartbeats are seconds apart and carry no log positions. A node
//! that does not respond in time is excluded from this nomination. A refused connection is also reported to the failure
//! detector.
//!
//! Under write load, the logs are never all equal. A node that is behind is therefore polled again, and gets time to
//! reach the latest position that the first poll found. A node that lacks only later writes remains eligible.
//!
//! A member of the current term can continue it, whereas any other coordinator begins a new term and thereby ends all
//! open transactions. While a member is available, the other nodes therefore count as out of date.
//!
//! A node outside the primary region is nominated only if none inside could continue the term.
//!
//! Invariant: a nomination takes at most three times [`Electorate::poll_timeout`], even if nodes do not respond.

use super::options::Options;
use crate::consensus::{Registry, Suitability};
use crate::membership::Members;
use crate::wire;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::join::join_all;
use atoll_protocol::Incarnation;
use atoll_protocol::election::nomination::{self, Candidate, Nomination, Policy, Position};
use atoll_protocol::membership::{State, View};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which a node checks whether its log has reached a position.
const POSITION_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum time that one request waits for this node's log.
const MAX_POSITION_WAIT: Duration = Duration::from_secs(1);

/// The least time that a poll between regions allows for its round trip, which a lost packet can triple.
const MIN_DISTANT_ROUND_TRIP: Duration = Duration::from_millis(450);

/// A request between candidates.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ElectionRequest {
    /// Polls a node's liveness and log position. The node responds with a [`CandidateStatus`] once its log has reached
    /// `at_least`, or after `max_wait`.
    Poll { at_least: Position, max_wait: Duration },
    /// Requests that the coordinator make a nomination, and hand over if another node is nominated. The response is the
    /// [`Nomination`].
    Elect(Policy),
    /// Asks the coordinator whether it still holds `epoch`. `position` is that of the sender's log.
    Confirm { epoch: u64, position: Position },
}

/// The incarnation and log position of a live node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct CandidateStatus {
    pub(super) incarnation: Incarnation,
    position: Position,
    /// True if the node is a member of a term that it could continue.
    is_term_member: bool,
}

/// A nomination, with the status of each live node.
pub(super) struct NominationResult {
    pub(super) nomination: Nomination,
    statuses: BTreeMap<NodeId, CandidateStatus>,
}

impl NominationResult {
    /// Returns the incarnation of the nominee.
    pub(super) fn nominee(&self) -> Option<Incarnation> {
        self.statuses.get(&self.nomination.nominee()?).map(|status| status.incarnation)
    }

    /// Returns true if an incarnation has responded as a member of the term, and its disk is not degraded.
    pub(super) fn is_working(&self, incarnation: Incarnation) -> bool {
        self.statuses.get(&incarnation.node).is_some_and(|status| {
            status.incarnation == incarnation && status.is_term_member && status.position != Position::default()
        })
    }
}

/// One node's view of the nodes that may become the coordinator.
pub(super) struct Electorate {
    pub(super) options: Options,
    pub(super) registry: Arc<dyn Registry>,
    pub(super) members: Arc<Members>,
    pub(super) is_term_member: AtomicBool,
    /// True if this node reports an empty log, so that other nodes are nominated first.
    pub(super) is_degraded: AtomicBool,
}

impl Electorate {
    /// Returns the time within which a live node responds to a poll, given its distance.
    pub(super) fn poll_timeout(&self, node: NodeId) -> Duration {
        let view = self.members.views().into_iter().find(|view| view.node == node);
        let least = if self.registry.spans_regions() { MIN_DISTANT_ROUND_TRIP } else { Duration::ZERO };
        self.options.poll_timeout + view.map_or(Duration::ZERO, |view| view.round_trip_allowance()).max(least)
    }

    /// Adds the nodes that are less suitable than some member of the term that could be nominated.
    fn exclude_unsuitable(&self, statuses: &BTreeMap<NodeId, CandidateStatus>, excluded: &mut BTreeSet<NodeId>) {
        let latest = statuses.values().map(|status| status.position).max().unwrap_or_default();
        let eligible = statuses
            .iter()
            .filter(|(node, status)| status.is_term_member && status.position == latest && !excluded.contains(*node));
        let best = eligible.map(|(node, _)| self.registry.suitability(*node)).min().unwrap_or(Suitability::Witness);
        excluded.extend(statuses.keys().copied().filter(|node| self.registry.suitability(*node) > best));
    }

    /// Makes a nomination. `incumbent` is the current coordinator, if any. `excluded` lists nodes that were already
    /// nominated and did not take over.
    pub(super) async fn nominate(
        &self,
        policy: Policy,
        incumbent: Option<NodeId>,
        excluded: &BTreeSet<NodeId>,
    ) -> NominationResult {
        let voters = self.registry.voters();
        let mut statuses = self.live_statuses(&voters).await;
        prefer_term_members(&mut statuses, incumbent, excluded);
        let mut excluded = excluded.clone();
        self.exclude_unsuitable(&statuses, &mut excluded);
        let views = self.members.views().into_iter().filter(|view| voters.contains(&view.node));
        let candidates: Vec<Candidate> = views.map(|view| candidate(view, &statuses)).collect();
        let nomination = Nomination::of(&nomination::NominationRequest {
            policy,
            candidates: &candidates,
            incumbent,
            excluded: &excluded,
            quorum: voters.len() / 2 + 1,
            random_seed: rand::random(),
            timeouts: self.options.timeouts,
            margin: self.options.margin,
        });
        tracing::debug!(%nomination);
        NominationResult { nomination, statuses }
    }

    /// Waits until the successor's log has everything that this node's log has.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` on timeout, or if a different incarnation responds.
    pub(super) async fn catch_up(&self, successor: Incarnation) -> Result<()> {
        let deadline = Instant::now() + self.options.handover;
        let target_position = self.registry.position();
        while Instant::now() < deadline {
            match self.poll_node(successor.node, target_position, MAX_POSITION_WAIT).await {
                Ok(status) if status.incarnation != successor => break,
                Ok(status) if status.position >= target_position => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(node = %successor.node, %error, "successor is not responding");
                    tokio::time::sleep(self.options.poll_timeout).await;
                }
            }
        }
        Err(Error::new(ErrorKind::SiteUnavailable, format!("node {} has not caught up", successor.node)))
    }

    /// Returns this node's status once its log has reached `at_least`, or after `max_wait`.
    ///
    /// # Errors
    /// Returns `AdminShutdown` if this node is no longer a member.
    pub(super) async fn local_status(&self, at_least: Position, max_wait: Duration) -> Result<CandidateStatus> {
        let deadline = Instant::now() + max_wait.min(MAX_POSITION_WAIT);
        loop {
            if self.members.is_terminated() {
                return Err(Error::new(ErrorKind::AdminShutdown, "this node has left the cluster"));
            }
            let is_degraded = self.is_degraded.load(Ordering::Relaxed);
            let status = CandidateStatus {
                incarnation: self.members.me(),
                position: if is_degraded { Position::default() } else { self.registry.position() },
                is_term_member: self.is_term_member.load(Ordering::Relaxed),
            };
            if status.position >= at_least || deadline <= Instant::now() {
                return Ok(status);
            }
            tokio::time::sleep(POSITION_CHECK_INTERVAL).await;
        }
    }

    /// Returns the status of the live nodes. Positions are capped at the latest one from the first poll.
    async fn live_statuses(&self, nodes: &[NodeId]) -> BTreeMap<NodeId, CandidateStatus> {
        let mut statuses = self.poll_nodes(nodes.iter().copied(), Position::default()).await;
        let latest = statuses.values().map(|status| status.position).max().unwrap_or_default();
        let lagging = statuses.iter().filter(|(_, status)| status.position < latest);
        let lagging: Vec<NodeId> = lagging.map(|(node, _)| *node).collect();
        let mut caught_up = self.poll_nodes(lagging, latest).await;
        caught_up.values_mut().for_each(|status| status.position = status.position.min(latest));
        statuses.extend(caught_up);
        statuses
    }

    async fn poll_nodes(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        at_least: Position,
    ) -> BTreeMap<NodeId, CandidateStatus> {
        let poll = async |node| (node, self.poll_node(node, at_least, self.options.poll_timeout).await);
        let responses = join_all(nodes.into_iter().map(poll)).await;
        let status = |(node, response): (NodeId, Result<CandidateStatus>)| match response {
            Ok(status) => Some((node, status)),
            Err(error) => {
                tracing::debug!(%node, %error, "excluding node from the nomination");
                None
            }
        };
        responses.into_iter().filter_map(status).collect()
    }

    /// Polls one node, which may be this node. With the default position, it responds immediately.
    async fn poll_node(&self, node: NodeId, at_least: Position, max_wait: Duration) -> Result<CandidateStatus> {
        if node == self.members.me().node {
            return self.local_status(at_least, max_wait).await;
        }
        let request = wire::encode(&ElectionRequest::Poll { at_least, max_wait })?;
        let wait = if at_least == Position::default() { Duration::ZERO } else { max_wait };
        let timeout = wait + self.poll_timeout(node);
        wire::decode(&self.members.call_election(node, &request, timeout).await?)
    }
}

/// Resets the positions of the nodes outside the term, unless no member is left to nominate. The incumbent is exempt,
/// because it may be about to begin a term.
fn prefer_term_members(
    statuses: &mut BTreeMap<NodeId, CandidateStatus>,
    incumbent: Option<NodeId>,
    excluded: &BTreeSet<NodeId>,
) {
    if statuses.iter().any(|(node, status)| status.is_term_member && !excluded.contains(node)) {
        for (node, status) in statuses {
            if !status.is_term_member && incumbent != Some(*node) {
                status.position = Position::default();
            }
        }
    }
}

/// Builds a candidate from the failure detector's view of a node and its response to the poll.
fn candidate(view: View, statuses: &BTreeMap<NodeId, CandidateStatus>) -> Candidate {
    let status = statuses.get(&view.node);
    let state = match (status, view.state) {
        (Some(_), _) => State::Alive,
        (None, State::Alive) => State::Suspect,
        (None, state) => state,
    };
    let position = status.map(|status| status.position).unwrap_or_default();
    Candidate { state, ..Candidate::of(view, position) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: Position = Position { epoch: 2, index: 9 };

    fn status(node: u16, is_term_member: bool) -> CandidateStatus {
        let incarnation = Incarnation { node: NodeId(node), number: 1 };
        CandidateStatus { incarnation, position: POSITION, is_term_member }
    }

    #[test]
    fn node_outside_the_term_is_the_last_resort() {
        let is_eligible = |incumbent, excluded: &[NodeId]| {
            let mut statuses = BTreeMap::from([1, 2, 3].map(|node| (NodeId(node), status(node, node != 1))));
            prefer_term_members(&mut statuses, incumbent, &excluded.iter().copied().collect());
            statuses[&NodeId(1)].position == POSITION
        };
        assert!(!is_eligible(None, &[]) && !is_eligible(None, &[NodeId(2)]) && !is_eligible(Some(NodeId(2)), &[]));
        assert!(is_eligible(None, &[NodeId(2), NodeId(3)]) && is_eligible(Some(NodeId(1)), &[]));
    }
}
