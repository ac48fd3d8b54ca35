//! One replica among the others: what only the leader can do is asked of whoever leads, be it this one.
//!
//! Invariant: a request that fails may have been taken, so each of them can be repeated.

use super::entry::Raft;
use super::members::lags;
use super::message::{Lags, Question, Reply, Request};
use super::replica::Replica;
use crate::wire;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::transport::{Service, Transport};
use openraft::error::{ClientWriteError, Fatal, ForwardToLeader, InstallSnapshotError, RaftError, SnapshotMismatch};
use openraft::metrics::RaftServerMetrics;
use openraft::{BasicNode, ServerState};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a request is left with one leader, who may have been cut off from the others.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

/// After how long a request that could not be passed on is tried again, if nothing changes before.
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(super) struct Peer {
    pub(super) me: u64,
    pub(super) address: Arc<str>,
    pub(super) raft: Raft,
    pub(super) replica: Replica,
    pub(super) transport: Arc<dyn Transport>,
    /// It answers what Raft asks (see `members`).
    pub(super) takes_part: Arc<AtomicBool>,
    /// What the leader has said of late, if that is another node.
    pub(super) lags: Arc<Mutex<Lags>>,
    /// The others say that this node is no member any more.
    pub(super) is_removed: Arc<watch::Sender<bool>>,
}

/// The error of a replica that has stopped: at an orderly end, or because its store fails.
pub(super) fn stopped(fatal: &Fatal<u64>) -> Error {
    match fatal {
        Fatal::Stopped => Error::new(ErrorKind::AdminShutdown, "this node's replica of the cluster's state is closed"),
        fatal => Error::new(ErrorKind::Io, format!("this node's replica of the cluster's state has stopped: {fatal}"))
            .hint("Start the node again when that is mended."),
    }
}

/// The error of a call that fails only when the replica has stopped.
pub(super) fn broken(error: RaftError<u64>) -> Error {
    match error {
        RaftError::Fatal(fatal) => stopped(&fatal),
        RaftError::APIError(never) => match never {},
    }
}

/// What a follower says when it had expected another piece of a snapshot.
pub(super) fn mismatch(error: RaftError<u64, InstallSnapshotError>) -> Result<SnapshotMismatch> {
    match error {
        RaftError::Fatal(fatal) => Err(stopped(&fatal)),
        RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch)) => Ok(mismatch),
    }
}

/// No majority, no leader, or no way to it.
pub(super) fn unavailable(why: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("the cluster cannot decide now: {why}"))
        .hint("More than half of its voting nodes have to be up and reach each other.")
}

impl Peer {
    /// Why this replica does nothing any more, if so.
    pub(super) fn check_running(&self) -> Result<()> {
        self.raft.metrics().borrow().running_state.as_ref().map_err(stopped).copied()
    }

    /// Whether this replica has neither a log nor a cluster's word that it may begin one.
    pub(super) fn is_blank(&self) -> bool {
        !self.takes_part.load(Ordering::Acquire)
    }

    /// Whether this node takes itself for the leader.
    pub(super) fn leads(&self) -> bool {
        self.raft.server_metrics().borrow().state == ServerState::Leader
    }

    /// The address of the leader, as far as this node knows.
    pub(super) fn leader(&self) -> Option<String> {
        self.leader_of(&self.raft.server_metrics().borrow())
    }

    fn leader_of(&self, metrics: &RaftServerMetrics<u64, BasicNode>) -> Option<String> {
        let leader = metrics.current_leader?;
        if leader == self.me {
            // It may have moved since it became a member.
            return Some(self.address.to_string());
        }
        Some(metrics.membership_config.membership().get_node(&leader)?.addr.clone())
    }

    /// Has the leader do something, whoever that is, and repeats it until it is done or refused.
    ///
    /// # Errors
    /// Why it was refused; `SiteUnavailable`: it was not done in time, and may still be.
    pub(super) async fn ask_leader(&self, request: &Request, within: Duration) -> Result<Reply> {
        let until = Instant::now() + within;
        let mut changes = self.raft.server_metrics();
        let mut told = None;
        loop {
            self.check_running()?;
            let is_told = told.is_some();
            let known = self.leader();
            let failure = match told.take().or_else(|| known.clone()) {
                None => unavailable("it has no leader"),
                Some(address) => {
                    let replaced = changes.wait_for(|metrics| {
                        let now = self.leader_of(metrics);
                        now != known && now.as_deref() != Some(&*address)
                    });
                    let reply = tokio::select! {
                        reply = self.ask_at(&address, request, until) => reply,
                        _ = replaced => Ok(Reply::Elsewhere(None)),
                    };
                    match reply {
                        Ok(Reply::Refused(error)) => return Err(error),
                        Ok(Reply::Wait) => unavailable("what was asked for is still under way"),
                        Ok(Reply::Elsewhere(other)) => {
                            told = other.filter(|other| *other != address);
                            unavailable(format!("the node at {address} does not lead any more"))
                        }
                        Ok(reply) => return Ok(reply),
                        Err(error) => error,
                    }
                }
            };
            if told.is_some() && !is_told {
                continue;
            }
            if Instant::now() + PAUSE > until {
                return Err(failure);
            }
            // Whether something has changed or not, it is tried again.
            let _ = timeout(PAUSE, changes.changed()).await;
        }
    }

    /// Asks one node, which may be this one.
    pub(super) async fn ask_at(&self, address: &str, request: &Request, until: Instant) -> Result<Reply> {
        let until = until.min(Instant::now() + PATIENCE);
        if *address == *self.address {
            let asked = timeout_at(until, self.lead(request.clone()));
            return asked.await.unwrap_or_else(|_| Err(unavailable("the leader does not reach a majority")));
        }
        let question = wire::encode(&Question::Lead(request.clone()))?;
        let within = until.saturating_duration_since(Instant::now());
        wire::decode(&self.transport.ask(address, Service::Consensus, question, within).await?)
    }

    /// Does what a leader is asked for, if this node is it.
    pub(super) async fn lead(&self, request: Request) -> Result<Reply> {
        match request {
            Request::Write(batch) => match self.raft.client_write(batch).await {
                Ok(_) => Ok(Reply::Done),
                Err(error) => not_done(error),
            },
            Request::ReadIndex => self.read_index().await,
            Request::Join(candidate) => self.if_it_leads(self.admit(candidate)).await,
            Request::Remove(node) => self.if_it_leads(self.dismiss(node)).await,
            Request::Lags => self.if_it_leads(async { Ok(self.lags()) }).await,
        }
    }

    /// Does something for which one has to know who the members are. Whoever does not lead may not.
    async fn if_it_leads(&self, act: impl Future<Output = Result<Reply>>) -> Result<Reply> {
        match self.read_index().await? {
            Reply::Index(_) => act.await,
            other => Ok(other),
        }
    }

    fn lags(&self) -> Reply {
        let metrics = self.raft.metrics().borrow().clone();
        // Before it is committed, a change may come to nothing.
        let is_settled = metrics.membership_config.log_id().as_ref() <= metrics.last_applied.as_ref();
        lags(&metrics).filter(|_| is_settled).map_or(Reply::Wait, Reply::Lags)
    }

    async fn read_index(&self) -> Result<Reply> {
        use openraft::error::CheckIsLeaderError::{ForwardToLeader, QuorumNotEnough};
        match self.raft.get_read_log_id().await {
            Ok((upto, _)) => Ok(Reply::Index(upto.map_or(0, |upto| upto.index))),
            Err(RaftError::APIError(ForwardToLeader(other))) => Ok(elsewhere(other)),
            Err(RaftError::APIError(QuorumNotEnough(_))) => Err(unavailable("the leader does not reach a majority")),
            Err(RaftError::Fatal(fatal)) => Err(stopped(&fatal)),
        }
    }
}

fn elsewhere(other: ForwardToLeader<u64, BasicNode>) -> Reply {
    Reply::Elsewhere(other.leader_node.map(|node| node.addr))
}

/// Why something was not put into the log.
pub(super) fn not_done(error: RaftError<u64, ClientWriteError<u64, BasicNode>>) -> Result<Reply> {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(other)) => Ok(elsewhere(other)),
        // Another change of the members is under way.
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => Err(unavailable(error)),
        RaftError::Fatal(fatal) => Err(stopped(&fatal)),
    }
}
