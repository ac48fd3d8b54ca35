//! Cluster membership in Raft: joining, removal and member status.
//!
//! A node joins as a learner and becomes a voter once it has caught up, so that it never delays a majority that it
//! cannot contribute to yet. If the cluster has enough voters, the node remains a learner (see `topology`).
//!
//! A member that lost its disk has also lost the votes and entries that it acknowledged, and would violate Raft's
//! safety if it participated as before. A replica without a log therefore rejects all Raft requests until the leader
//! confirms that it is not a member. A former member is removed first, and then joins like a new node. A restored store
//! is erased before it reaches this module ([`crate::marks`]).
//!
//! Invariant: an ID identifies one node. A node that is alive at another address is never replaced.

use super::entry::{Membership, Types};
use super::message::{Candidate, ConsensusRequest, INVITE_VERSION, LeaderReply, LeaderRequest};
use super::peer::{Peer, lags, unavailable, write_failure};
use crate::{node_status, wire};
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_ports::join::join_all;
use atoll_ports::transport::{RpcError, Service, Transport};
use atoll_protocol::voters::MAX_VOTERS;
use openraft::error::{ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{BasicNode, ChangeMembers, RaftMetrics};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for a node's response to a liveness check.
pub(super) const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a join request or an invitation.
pub(super) const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of entries that a learner may be behind when it is promoted to voter.
pub(super) const MAX_PROMOTION_LAG: u64 = 100;

/// Maximum time that a join request waits for the node to catch up. The node then retries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay between two attempts to join.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Attempts to join are expected to fail for this long while the nodes of a cluster start.
const LOG_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of distinct failure causes that are logged.
const MAX_LOGGED_CAUSES: usize = 32;

/// Logs each cause of a failed attempt to join once, because a node may wait for days.
struct FailureLog {
    started_at: Instant,
    logged: BTreeSet<String>,
}

impl FailureLog {
    fn new() -> FailureLog {
        FailureLog { started_at: Instant::now(), logged: BTreeSet::new() }
    }

    fn record(&mut self, cause: &Error) {
        let may_log = self.started_at.elapsed() >= LOG_DELAY && self.logged.len() < MAX_LOGGED_CAUSES;
        if may_log && self.logged.insert(cause.message().to_owned()) {
            tracing::warn!(cause = cause.message(), hint = cause.hint_text(), "could not join a cluster yet; retrying");
        }
    }
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The node's ID.
    pub node: NodeId,
    /// The node's address.
    pub address: String,
    /// True if the node is a voter. A new member must catch up first, and the number of voters is limited.
    pub voter: bool,
    /// True if the node is the Raft leader, which handles all writes.
    pub is_leader: bool,
    /// The number of log entries by which the node is behind, as last reported by the leader. `None` if the leader has
    /// not reached it yet.
    pub lag: Option<u64>,
}

/// Returns all members, ordered by ID, without their replication lag.
pub(super) fn roles(membership: &Membership, leader: Option<u64>) -> Vec<Member> {
    let membership = membership.membership();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let member = |(node, raft_node): (&u64, &BasicNode)| Member {
        node: NodeId(u16::try_from(*node).expect("Raft node IDs are created from u16 node IDs")),
        address: raft_node.addr.clone(),
        voter: voters.contains(node),
        is_leader: leader == Some(*node),
        lag: None,
    };
    membership.nodes().map(member).collect()
}

/// Checks that the nodes at `addresses` are not all in a different cluster from this node, whose address is
/// `own_address`. Nodes that do not respond are ignored.
///
/// # Errors
/// Returns `InvalidAuthorization` if every node that responded belongs to another cluster.
pub async fn check_cluster(transport: &dyn Transport, own_address: &str, addresses: &[String]) -> Result<()> {
    let request = wire::encode(&ConsensusRequest::Identify)?;
    let others = addresses.iter().filter(|address| *address != own_address);
    let calls = others.map(|other| transport.call(other, Service::Consensus, request.clone(), LIVENESS_TIMEOUT));
    let mut rejection = Ok(());
    for response in join_all(calls).await {
        match response {
            Err(RpcError::Remote(error)) if error.kind() == ErrorKind::InvalidAuthorization => rejection = Err(error),
            // A node of this cluster rejects the request with a different error while it is starting, so such an error
            // counts as a match.
            Ok(_) | Err(RpcError::Remote(_)) => return Ok(()),
            Err(_) => {}
        }
    }
    rejection
}

type MembershipChangeResult = Result<ClientWriteResponse<Types>, RaftError<u64, ClientWriteError<u64, BasicNode>>>;

impl Peer {
    /// Returns all members, ordered by ID.
    pub(super) fn members(&self) -> Vec<Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let lags = lags(&metrics).unwrap_or_else(|| self.lags.lock().clone());
        let mut all = roles(&metrics.membership_config, metrics.current_leader);
        for member in &mut all {
            member.lag = lags.get(&u64::from(member.node.0)).copied().flatten();
        }
        all
    }

    /// Returns true if further members remain learners.
    pub(super) fn has_enough_voters(&self) -> bool {
        self.members().iter().filter(|member| member.voter).count() >= MAX_VOTERS
    }

    /// Makes this node a member of the cluster of any of the `seeds`.
    pub(super) async fn join(&self, seeds: &[String]) -> Result<ClusterId> {
        let mut failures = FailureLog::new();
        loop {
            let mut next = VecDeque::from_iter(self.leader_address());
            let mut contacted = BTreeSet::new();
            next.extend(seeds.iter().cloned());
            while let Some(address) = next.pop_front() {
                self.check_running()?;
                if !contacted.insert(address.clone()) {
                    continue;
                }
                match self.call_at(&address, &self.join_request(), Instant::now() + JOIN_REQUEST_TIMEOUT).await {
                    Ok(LeaderReply::Joined(cluster)) => return Ok(cluster),
                    Ok(LeaderReply::Rejected(error)) => return Err(error),
                    Ok(LeaderReply::NotLeader(leader)) => leader.into_iter().for_each(|leader| next.push_front(leader)),
                    Ok(LeaderReply::Cleared) => {
                        self.is_participating.store(true, Ordering::Release);
                        contacted.remove(&address);
                        next.push_front(address);
                    }
                    Ok(_) => failures.record(&unavailable("this node is still catching up")),
                    Err(error) => failures.record(&error),
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until one of the nodes at `addresses` reports its cluster ID.
    pub(super) async fn cluster_of(&self, addresses: &[String]) -> Result<ClusterId> {
        let request = wire::encode_since(INVITE_VERSION, &ConsensusRequest::Cluster)?;
        let mut failures = FailureLog::new();
        loop {
            self.check_running()?;
            let calls = addresses
                .iter()
                .map(|address| self.transport.call(address, Service::Consensus, request.clone(), LIVENESS_TIMEOUT));
            for response in join_all(calls).await {
                match response {
                    Ok(response) => {
                        if let Some(cluster) = wire::decode::<Option<ClusterId>>(&response)? {
                            return Ok(cluster);
                        }
                    }
                    Err(error) => failures.record(&error.error()),
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Handles a join request on the leader.
    pub(super) async fn admit(&self, candidate: Candidate) -> Result<LeaderReply> {
        let Some(cluster) = self.replica.read(|state| state.head.cluster) else {
            return Err(unavailable("the cluster is still being created"));
        };
        if candidate.cluster.is_some_and(|other| other != cluster) {
            let error = Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("node {} belongs to another cluster", candidate.node),
            );
            return Ok(LeaderReply::Rejected(
                error.hint("To join this cluster, start the node with an empty data directory."),
            ));
        }
        if self.runs_older_release(&candidate.address).await {
            let message = format!("node {} runs an older version of Atoll than this cluster requires", candidate.node);
            return Ok(LeaderReply::Rejected(Error::unsupported(message).hint("Upgrade the node.")));
        }
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let recorded_address = membership.get_node(&candidate.node).map(|node| node.addr.clone());
        match recorded_address {
            Some(address) if address != candidate.address && self.has_duplicate_at(&candidate, &address).await => {
                let error = Error::new(
                    ErrorKind::DuplicateObject,
                    format!("node {} of this cluster is already running at {address}", candidate.node),
                );
                Ok(LeaderReply::Rejected(error.hint("Give the new node a different ID.")))
            }
            Some(_) if candidate.is_blank => match self.remove_member(candidate.node).await? {
                LeaderReply::Done => Ok(LeaderReply::Cleared),
                other => Ok(other),
            },
            None if candidate.is_blank => Ok(LeaderReply::Cleared),
            Some(address) if address == candidate.address => self.promote(candidate, cluster).await,
            recorded_address => {
                let nodes = BTreeMap::from([(candidate.node, BasicNode::new(&candidate.address))]);
                let change = match recorded_address {
                    Some(_) => ChangeMembers::SetNodes(nodes),
                    None => ChangeMembers::AddNodes(nodes),
                };
                match self.raft.change_membership(change, true).await {
                    Ok(_) => self.promote(candidate, cluster).await,
                    Err(error) => write_failure(error),
                }
            }
        }
    }

    /// Completes a join once the member has nearly caught up, and promotes it to voter if one is needed.
    async fn promote(&self, candidate: Candidate, cluster: ClusterId) -> Result<LeaderReply> {
        let node = candidate.node;
        let is_caught_up = |metrics: &RaftMetrics<u64, BasicNode>| {
            let votes = metrics.membership_config.membership().voter_ids().any(|voter| voter == node);
            votes || lags(metrics).and_then(|lags| *lags.get(&node)?).is_some_and(|lag| lag <= MAX_PROMOTION_LAG)
        };
        if self.raft.wait(Some(CATCH_UP_TIMEOUT)).metrics(is_caught_up, "learner has caught up").await.is_err() {
            return Ok(LeaderReply::Wait);
        }
        let _changing = self.changing_voters.lock().await;
        if self.has_enough_voters() {
            return Ok(LeaderReply::Joined(cluster));
        }
        match self.raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::from([node])), true).await {
            Ok(_) => Ok(LeaderReply::Joined(cluster)),
            Err(error) => write_failure(error),
        }
    }

    /// Handles a removal request on the leader.
    pub(super) async fn remove_member(&self, node: u64) -> Result<LeaderReply> {
        let _changing = self.changing_voters.lock().await;
        let membership = self.raft.metrics().borrow().membership_config.membership().clone();
        if membership.get_node(&node).is_none() {
            return Ok(LeaderReply::Done);
        }
        let is_voter = membership.voter_ids().any(|voter| voter == node);
        if is_voter && membership.voter_ids().count() == 1 {
            let error = Error::new(
                ErrorKind::ObjectInUse,
                format!("cannot remove node {node} because it is the only voter of the cluster"),
            );
            return Ok(LeaderReply::Rejected(error));
        }
        let removed = BTreeSet::from([node]);
        if is_voter {
            // Demote the node to learner first and let it receive that change, so that it never starts an election
            // again.
            let changed: MembershipChangeResult =
                self.raft.change_membership(ChangeMembers::RemoveVoters(removed.clone()), true).await;
            let changed = match changed {
                Ok(changed) => changed.log_id,
                Err(error) => return write_failure(error),
            };
            let has_replicated = |metrics: &RaftMetrics<u64, BasicNode>| {
                let matched = metrics.replication.as_ref().and_then(|all| all.get(&node));
                matched.is_none_or(|last| *last >= Some(changed))
            };
            // Ignore a timeout, because the node may be down.
            let _ = self
                .raft
                .wait(Some(LIVENESS_TIMEOUT))
                .metrics(has_replicated, "demoted node has received the membership change")
                .await;
        }
        let changed: MembershipChangeResult =
            self.raft.change_membership(ChangeMembers::RemoveNodes(removed), true).await;
        changed.map_or_else(write_failure, |_| Ok(LeaderReply::Done))
    }

    /// Returns true if another process with the candidate's ID runs at `address`. That address may also resolve to the
    /// candidate itself, if the candidate now advertises a host name instead of its IP address, or vice versa.
    async fn has_duplicate_at(&self, candidate: &Candidate, address: &str) -> bool {
        if !self.is_alive(candidate.node, address).await {
            return false;
        }
        match node_status::status(&*self.transport, address).await {
            Ok(status) => status.address != candidate.address,
            Err(_) => true,
        }
    }

    async fn is_alive(&self, node: u64, address: &str) -> bool {
        let Ok(request) = wire::encode(&ConsensusRequest::Identify) else { return false };
        let response = self.transport.call(address, Service::Consensus, request, LIVENESS_TIMEOUT).await;
        response.is_ok_and(|response| wire::decode::<u64>(&response).is_ok_and(|name| name == node))
    }

    /// Builds this node's join request.
    pub(super) fn join_request(&self) -> LeaderRequest {
        LeaderRequest::Join(Candidate {
            node: self.node_id,
            address: self.address.to_string(),
            cluster: self.replica.read(|state| state.head.cluster),
            is_blank: self.is_blank(),
        })
    }
}
