//! Who belongs to the cluster: joining, leaving, and what is known of the members.
//!
//! A node joins as a learner, and votes once it has caught up, so that it never holds up a majority that it cannot be part of yet.
//!
//! A member whose disk was lost comes back without the votes and entries that it had acknowledged, and would break what rests on them if it took
//! part as before. So a replica without a log answers nothing of Raft until the leader has said that it is not a member; if it was one, it
//! is removed first, and joins like any other. A restored store is erased before it gets here ([`crate::marks`]).
//!
//! Invariant: an id stands for one node. One that is alive at another address is not replaced.

use super::entry::{Membership, Types};
use super::message::{Candidate, Lags, Question, Reply, Request, SINCE};
use super::peer::{Peer, not_done, unavailable};
use crate::{bootstrap, wire};
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_ports::transport::{Failure, Service, Transport};
use futures::future::join_all;
use openraft::error::{ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{BasicNode, ChangeMembers, RaftMetrics};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a node is given to say that it is alive.
pub(super) const ALIVE: Duration = Duration::from_secs(1);

/// How long the answer to a node that wants to join may take, or of one that is to.
pub(super) const ANSWERS: Duration = Duration::from_secs(5);

/// Entries that a learner may be behind when it becomes a voter.
pub(super) const NEARLY: u64 = 100;

/// How long an answer to a node that joins waits for it to catch up. It asks again.
const CATCHING_UP: Duration = Duration::from_secs(2);

/// The pause between two attempts to join.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Attempts to join are expected to fail for this long while the nodes of a cluster start.
const LOG_DELAY: Duration = Duration::from_secs(5);

/// How many different causes of failure are logged at most.
const MAX_LOGGED: usize = 32;

/// Logs each cause of a failed attempt to join once, because a node may wait for days.
struct FailureLog {
    began: Instant,
    logged: BTreeSet<String>,
}

impl FailureLog {
    fn new() -> FailureLog {
        FailureLog { began: Instant::now(), logged: BTreeSet::new() }
    }

    fn record(&mut self, cause: &Error) {
        let may_log = self.began.elapsed() >= LOG_DELAY && self.logged.len() < MAX_LOGGED;
        if may_log && self.logged.insert(cause.message().to_owned()) {
            tracing::warn!(cause = cause.message(), hint = cause.hint_text(), "could not join a cluster yet; retrying");
        }
    }
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its id.
    pub node: NodeId,
    /// Where it is reached.
    pub address: String,
    /// Whether its vote counts. One that has joined a moment ago catches up first.
    pub voter: bool,
    /// Whether it leads: writes go through it.
    pub is_leader: bool,
    /// Entries of the log that it is behind, as the leader has said of late. It does not know it of one that it has not reached yet.
    pub lag: Option<u64>,
}

/// How far each member is behind, if this node leads.
pub(super) fn lags(metrics: &RaftMetrics<u64, BasicNode>) -> Option<Lags> {
    let (last, reached) = (metrics.last_log_index?, metrics.replication.as_ref()?);
    let lag = |node| Some(last.saturating_sub(reached.get(node)?.as_ref()?.index));
    Some(metrics.membership_config.membership().nodes().map(|(node, _)| (*node, lag(node))).collect())
}

/// All members, by their ids, without how far they are behind.
pub(super) fn roles(membership: &Membership, leader: Option<u64>) -> Vec<Member> {
    let membership = membership.membership();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let member = |(node, at): (&u64, &BasicNode)| Member {
        node: NodeId(u16::try_from(*node).expect("nodes are known to Raft by the numbers of their ids")),
        address: at.addr.clone(),
        voter: voters.contains(node),
        is_leader: leader == Some(*node),
        lag: None,
    };
    membership.nodes().map(member).collect()
}

/// Checks that the nodes at `addresses` do not all belong to another cluster than this node at `own`. Nodes that do not
/// respond are ignored.
///
/// # Errors
/// `InvalidAuthorization`: every node that responded belongs to another cluster.
pub async fn check_cluster(transport: &dyn Transport, own: &str, addresses: &[String]) -> Result<()> {
    let question = wire::encode(&Question::Name)?;
    let others = addresses.iter().filter(|address| *address != own);
    let asked = others.map(|other| transport.ask(other, Service::Consensus, question.clone(), ALIVE));
    let mut refusal = Ok(());
    for answer in join_all(asked).await {
        match answer {
            Err(Failure::Answered(error)) if error.kind() == ErrorKind::InvalidAuthorization => refusal = Err(error),
            // A node of this cluster rejects the request while it starts.
            Ok(_) | Err(Failure::Answered(_)) => return Ok(()),
            Err(_) => {}
        }
    }
    refusal
}

type Changed = Result<ClientWriteResponse<Types>, RaftError<u64, ClientWriteError<u64, BasicNode>>>;

impl Peer {
    /// All members, by their ids.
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

    /// Has this node made a voter of the cluster that any of these nodes belongs to.
    pub(super) async fn join(&self, seeds: &[String]) -> Result<ClusterId> {
        let mut failures = FailureLog::new();
        loop {
            let (mut next, mut asked) = (VecDeque::from_iter(self.leader()), BTreeSet::new());
            next.extend(seeds.iter().cloned());
            while let Some(address) = next.pop_front() {
                self.check_running()?;
                if !asked.insert(address.clone()) {
                    continue;
                }
                match self.ask_at(&address, &self.candidate(), Instant::now() + ANSWERS).await {
                    Ok(Reply::Joined(cluster)) => return Ok(cluster),
                    Ok(Reply::Refused(error)) => return Err(error),
                    Ok(Reply::Elsewhere(leader)) => leader.into_iter().for_each(|leader| next.push_front(leader)),
                    Ok(Reply::Cleared) => {
                        self.takes_part.store(true, Ordering::Release);
                        asked.remove(&address);
                        next.push_front(address);
                    }
                    Ok(_) => failures.record(&unavailable("this node is still catching up")),
                    Err(error) => failures.record(&error),
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// The cluster of the nodes at these addresses.
    pub(super) async fn cluster_of(&self, addresses: &[String]) -> Result<Option<ClusterId>> {
        let question = wire::encode_since(SINCE, &Question::Cluster)?;
        let mut failures = FailureLog::new();
        loop {
            self.check_running()?;
            let asked = addresses.iter().map(|at| self.transport.ask(at, Service::Consensus, question.clone(), ALIVE));
            let mut is_old = false;
            for answer in join_all(asked).await {
                match answer {
                    Ok(answer) => {
                        if let Some(cluster) = wire::decode::<Option<ClusterId>>(&answer)? {
                            return Ok(Some(cluster));
                        }
                    }
                    Err(Failure::Answered(error)) if error.kind() == ErrorKind::NotSupported => is_old = true,
                    Err(other) => failures.record(&other.error()),
                }
            }
            if is_old {
                return Ok(None);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// The leader's part in joining.
    pub(super) async fn admit(&self, candidate: Candidate) -> Result<Reply> {
        let Some(cluster) = self.replica.read(|state| state.head.cluster) else {
            return Err(unavailable("it is being founded"));
        };
        if candidate.cluster.is_some_and(|other| other != cluster) {
            let error = Error::new(
                ErrorKind::NotInPrerequisiteState,
                format!("node {} belongs to another cluster", candidate.node),
            );
            return Ok(Reply::Refused(error.hint("Start it with an empty data directory to have it join this one.")));
        }
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let known = membership.get_node(&candidate.node).map(|node| node.addr.clone());
        match known {
            Some(address) if address != candidate.address && self.has_twin_at(&candidate, &address).await => {
                let error = Error::new(
                    ErrorKind::DuplicateObject,
                    format!("node {} of this cluster is alive at {address}", candidate.node),
                );
                Ok(Reply::Refused(error.hint("Give the new node another id.")))
            }
            Some(_) if candidate.is_blank => match self.dismiss(candidate.node).await? {
                Reply::Done => Ok(Reply::Cleared),
                other => Ok(other),
            },
            None if candidate.is_blank => Ok(Reply::Cleared),
            Some(address) if address == candidate.address => self.promote(candidate, cluster).await,
            known => {
                let nodes = BTreeMap::from([(candidate.node, BasicNode::new(&candidate.address))]);
                let change = match known {
                    Some(_) => ChangeMembers::SetNodes(nodes),
                    None => ChangeMembers::AddNodes(nodes),
                };
                match self.raft.change_membership(change, true).await {
                    Ok(_) => self.promote(candidate, cluster).await,
                    Err(error) => not_done(error),
                }
            }
        }
    }

    /// Makes a member a voter, once it has nearly everything.
    async fn promote(&self, candidate: Candidate, cluster: ClusterId) -> Result<Reply> {
        let node = candidate.node;
        let is_near = |metrics: &RaftMetrics<u64, BasicNode>| {
            let votes = metrics.membership_config.membership().voter_ids().any(|voter| voter == node);
            votes || lags(metrics).and_then(|lags| *lags.get(&node)?).is_some_and(|lag| lag <= NEARLY)
        };
        if self.raft.wait(Some(CATCHING_UP)).metrics(is_near, "a learner catches up").await.is_err() {
            return Ok(Reply::Wait);
        }
        match self.raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::from([node])), true).await {
            Ok(_) => Ok(Reply::Joined(cluster)),
            Err(error) => not_done(error),
        }
    }

    /// The leader's part in removing a member.
    pub(super) async fn dismiss(&self, node: u64) -> Result<Reply> {
        let membership = self.raft.metrics().borrow().membership_config.membership().clone();
        if membership.get_node(&node).is_none() {
            return Ok(Reply::Done);
        }
        let is_voter = membership.voter_ids().any(|voter| voter == node);
        if is_voter && membership.voter_ids().count() == 1 {
            let error = Error::new(
                ErrorKind::ObjectInUse,
                format!("node {node} is the only one of its cluster that votes, and cannot be removed"),
            );
            return Ok(Reply::Refused(error));
        }
        let gone = BTreeSet::from([node]);
        if is_voter {
            // It first becomes a learner, and hears of it, so that it never stands for election again.
            let changed: Changed = self.raft.change_membership(ChangeMembers::RemoveVoters(gone.clone()), true).await;
            let changed = match changed {
                Ok(changed) => changed.log_id,
                Err(error) => return not_done(error),
            };
            let has_heard = |metrics: &RaftMetrics<u64, BasicNode>| {
                let heard = metrics.replication.as_ref().and_then(|all| all.get(&node));
                heard.is_none_or(|last| *last >= Some(changed))
            };
            // If it is down, it hears nothing.
            let _ = self.raft.wait(Some(ALIVE)).metrics(has_heard, "a node hears that its vote does not count").await;
        }
        let changed: Changed = self.raft.change_membership(ChangeMembers::RemoveNodes(gone), true).await;
        changed.map_or_else(not_done, |_| Ok(Reply::Done))
    }

    /// True if another process with the candidate's id runs at `address`. That address may also lead to the candidate
    /// itself, when it advertises a host name in place of its IP address or the other way round.
    async fn has_twin_at(&self, candidate: &Candidate, address: &str) -> bool {
        if !self.is_alive(candidate.node, address).await {
            return false;
        }
        match bootstrap::status(&*self.transport, address).await {
            Ok(status) => status.address != candidate.address,
            Err(_) => true,
        }
    }

    async fn is_alive(&self, node: u64, address: &str) -> bool {
        let Ok(question) = wire::encode(&Question::Name) else { return false };
        let answer = self.transport.ask(address, Service::Consensus, question, ALIVE).await;
        answer.is_ok_and(|answer| wire::decode::<u64>(&answer).is_ok_and(|name| name == node))
    }

    /// What this node asks to be made a member with.
    pub(super) fn candidate(&self) -> Request {
        Request::Join(Candidate {
            node: self.me,
            address: self.address.to_string(),
            cluster: self.replica.read(|state| state.head.cluster),
            is_blank: self.is_blank(),
        })
    }
}
