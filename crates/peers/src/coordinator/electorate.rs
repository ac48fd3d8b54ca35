//! Makes nominations for the coordinator, by polling all voters concurrently for their liveness and log position.
//!
//! The failure detector is not sufficient, because its heartbeats are seconds apart and carry no log positions. A node
//! that does not respond in time is excluded from this nomination. A refused connection is also reported to the failure
//! detector.
//!
//! Under write load, the logs are never all equal. A node that is behind therefore gets time to reach the latest
//! position of the first poll. Later writes do not make a node "out of date".
//!
//! Invariant: a nomination takes at most three times [`Options::inquiry`], even if nodes do not respond.

use super::Options;
use crate::consensus::Registry;
use crate::membership::Members;
use crate::wire;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_protocol::Incarnation;
use atoll_protocol::election::nomination::{self, Candidate, Nomination, Policy, Position};
use atoll_protocol::membership::{State, View};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which a node checks whether its log has reached a position.
const LOOK: Duration = Duration::from_millis(5);

/// Maximum time that one request waits for this node's log.
const PATIENCE: Duration = Duration::from_secs(1);

/// A request between candidates.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Question {
    /// Polls a node's liveness and log position. The node responds with a [`CandidateStatus`] once its log has reached
    /// `at_least`, or after `within`.
    Stand { at_least: Position, within: Duration },
    /// Asks the coordinator to make a nomination, and to hand over if another node is nominated. The response is the
    /// [`Nomination`].
    Elect(Policy),
}

/// The incarnation and log position of a live node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) run: Incarnation,
    position: Position,
}

/// A nomination, with the incarnation of each live node.
pub(super) struct Nominated {
    pub(super) nomination: Nomination,
    runs: BTreeMap<NodeId, Incarnation>,
}

impl Nominated {
    /// Returns the incarnation of the nominee.
    pub(super) fn nominee(&self) -> Option<Incarnation> {
        self.runs.get(&self.nomination.nominee()?).copied()
    }
}

/// One node's view of the nodes that may become the coordinator.
pub(super) struct Electorate {
    pub(super) options: Options,
    pub(super) registry: Arc<dyn Registry>,
    pub(super) members: Arc<Members>,
}

impl Electorate {
    /// Makes a nomination. `incumbent` is the current coordinator, if any. `excluded` lists nodes that were already
    /// nominated and did not take over.
    pub(super) async fn nominate(
        &self,
        policy: Policy,
        sitting: Option<NodeId>,
        without: &BTreeSet<NodeId>,
    ) -> Nominated {
        let voters = self.registry.voters();
        let standings = self.standings(&voters).await;
        let views = self.members.views().into_iter().filter(|view| voters.contains(&view.node));
        let candidates: Vec<Candidate> = views.map(|view| candidate(view, &standings)).collect();
        let nomination = Nomination::of(&nomination::Question {
            policy,
            candidates: &candidates,
            sitting,
            without,
            quorum: voters.len() / 2 + 1,
            random: rand::random(),
            timeouts: self.options.timeouts,
            margin: self.options.margin,
        });
        tracing::debug!(%nomination);
        Nominated { nomination, runs: standings.into_iter().map(|(node, standing)| (node, standing.run)).collect() }
    }

    /// Waits until the successor's log has everything that this node's log has.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` on timeout, or if a different incarnation responds.
    pub(super) async fn catch_up(&self, successor: Incarnation) -> Result<()> {
        let until = Instant::now() + self.options.handover;
        let wanted = self.registry.position();
        while Instant::now() < until {
            match self.ask(successor.node, wanted, PATIENCE).await {
                Ok(standing) if standing.run != successor => break,
                Ok(standing) if standing.position >= wanted => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(node = %successor.node, %error, "successor is not responding");
                    tokio::time::sleep(self.options.inquiry).await;
                }
            }
        }
        Err(Error::new(ErrorKind::SiteUnavailable, format!("node {} has not caught up", successor.node)))
    }

    /// Returns this node's status once its log has reached `at_least`, or after `within`.
    ///
    /// # Errors
    /// Returns `AdminShutdown` if this node is no longer a member.
    pub(super) async fn stand(&self, at_least: Position, within: Duration) -> Result<Standing> {
        let until = Instant::now() + within.min(PATIENCE);
        loop {
            if self.members.is_over() {
                return Err(Error::new(ErrorKind::AdminShutdown, "this node has left the cluster"));
            }
            let standing = Standing { run: self.members.me(), position: self.registry.position() };
            if standing.position >= at_least || until <= Instant::now() {
                return Ok(standing);
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Returns the status of the live nodes. Positions are capped at the latest one from the first poll.
    async fn standings(&self, nodes: &[NodeId]) -> BTreeMap<NodeId, Standing> {
        let mut standings = self.inquire(nodes.iter().copied(), Position::default()).await;
        let latest = standings.values().map(|standing| standing.position).max().unwrap_or_default();
        let behind = standings.iter().filter(|(_, standing)| standing.position < latest);
        let behind: Vec<NodeId> = behind.map(|(node, _)| *node).collect();
        let mut caught_up = self.inquire(behind, latest).await;
        caught_up.values_mut().for_each(|standing| standing.position = standing.position.min(latest));
        standings.extend(caught_up);
        standings
    }

    async fn inquire(&self, nodes: impl IntoIterator<Item = NodeId>, at_least: Position) -> BTreeMap<NodeId, Standing> {
        let ask = async |node| (node, self.ask(node, at_least, self.options.inquiry).await);
        let answers = join_all(nodes.into_iter().map(ask)).await;
        let standing = |(node, answer): (NodeId, Result<Standing>)| match answer {
            Ok(standing) => Some((node, standing)),
            Err(error) => {
                tracing::debug!(%node, %error, "excluding node from the nomination");
                None
            }
        };
        answers.into_iter().filter_map(standing).collect()
    }

    /// Polls one node, which may be this node. With the default position, it responds immediately.
    async fn ask(&self, node: NodeId, at_least: Position, within: Duration) -> Result<Standing> {
        if node == self.members.me().node {
            return self.stand(at_least, within).await;
        }
        let question = wire::encode(&Question::Stand { at_least, within })?;
        let way = if at_least == Position::default() { within } else { within + self.options.inquiry };
        wire::decode(&self.members.ask(node, &question, way).await?)
    }
}

/// Builds a candidate from the failure detector's view of a node and its response to the poll.
fn candidate(view: View, standings: &BTreeMap<NodeId, Standing>) -> Candidate {
    let standing = standings.get(&view.node);
    let state = match (standing, view.state) {
        (Some(_), _) => State::Alive,
        (None, State::Alive) => State::Suspect,
        (None, state) => state,
    };
    let position = standing.map(|standing| standing.position).unwrap_or_default();
    Candidate { state, ..Candidate::of(view, position) }
}
