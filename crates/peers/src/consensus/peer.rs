//! Routes requests to the Raft leader, and handles them if this node is the leader.
//!
//! Invariant: a failed request may still have taken effect, so every request is safe to retry.

use super::entry::{LogId, Raft};
use super::message::{ConsensusRequest, Lags, LeaderReply, LeaderRequest};
use super::replica::Replica;
use super::state::State;
use crate::wire;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::task::TaskScope;
use atoll_ports::transport::{RpcError, Service, Transport};
use openraft::error::{ClientWriteError, Fatal, ForwardToLeader, InstallSnapshotError, RaftError, SnapshotMismatch};
use openraft::metrics::RaftServerMetrics;
use openraft::{BasicNode, RaftMetrics, ServerState};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// Timeout for a request to one leader, which may be partitioned from the other nodes.
pub(super) const LEADER_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before an undelivered request is retried, unless the Raft state changes sooner.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Timeout for finding out whether a node refuses connections.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(super) struct Peer {
    pub(super) node_id: u64,
    pub(super) address: Arc<str>,
    pub(super) raft: Raft,
    pub(super) replica: Replica,
    pub(super) transport: Arc<dyn Transport>,
    /// The scope that [`while_running`] returns.
    pub(super) tasks: TaskScope,
    /// True if this replica accepts Raft requests (see `members`).
    pub(super) is_participating: Arc<AtomicBool>,
    /// The replication lag last reported by the leader, if that is another node.
    pub(super) lags: Arc<Mutex<Lags>>,
    /// Set when peers report that this node has been removed.
    pub(super) is_removed: Arc<watch::Sender<bool>>,
    /// True if this node is shutting down or stepping down, and no longer appends commands as the leader.
    pub(super) is_resigning: Arc<AtomicBool>,
    /// The time of the last append request from a leader.
    pub(super) leader_heard_at: Arc<Mutex<Instant>>,
    /// The time after a leader's last message for which a follower rejects candidates.
    pub(super) leader_lease: Duration,
    /// False while this node starts no election after a timeout.
    pub(super) is_candidate: Arc<AtomicBool>,
    /// The end of the log that this process found in the store.
    pub(super) last_entry_at_start: Option<LogId>,
    /// Held while the leader decides on a change of voters and makes it.
    pub(super) changing_voters: Arc<tokio::sync::Mutex<()>>,
}

/// Builds the error for a replica that has stopped, by shutdown or because its store failed.
pub(super) fn stopped(fatal: &Fatal<u64>) -> Error {
    match fatal {
        Fatal::Stopped => Error::new(ErrorKind::AdminShutdown, "this node's replica of the cluster's state is closed"),
        fatal => Error::new(ErrorKind::Io, format!("this node's replica of the cluster's state has stopped: {fatal}"))
            .hint("Fix the cause, and restart the node unless it restarts itself."),
    }
}

/// Converts the error of a call that fails only if the replica has stopped.
pub(super) fn fatal_error(error: RaftError<u64>) -> Error {
    match error {
        RaftError::Fatal(fatal) => stopped(&fatal),
        RaftError::APIError(never) => match never {},
    }
}

/// Extracts the mismatch that a follower reports when it expected a different snapshot chunk.
pub(super) fn mismatch(error: RaftError<u64, InstallSnapshotError>) -> Result<SnapshotMismatch> {
    match error {
        RaftError::Fatal(fatal) => Err(stopped(&fatal)),
        RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch)) => Ok(mismatch),
    }
}

/// Builds the error for a cluster without a majority or a reachable leader.
pub(super) fn unavailable(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("cluster consensus is unavailable: {cause}"))
        .hint("A majority of the voting nodes must be running and able to reach each other.")
}

/// Returns a scope of essential tasks that ends when the replica stops.
pub(super) fn while_running(raft: &Raft) -> TaskScope {
    let metrics = raft.server_metrics();
    TaskScope::default().essential().until(move || {
        let mut metrics = metrics.clone();
        async move { while metrics.changed().await.is_ok() {} }
    })
}

impl Peer {
    /// Returns an error if this replica has stopped.
    pub(super) fn check_running(&self) -> Result<()> {
        self.raft.metrics().borrow().running_state.as_ref().map_err(stopped).copied()
    }

    /// Waits until this replica has the state of a cluster.
    pub(super) async fn wait_for_cluster(&self) {
        let mut index = self.replica.index();
        while self.replica.read(|state| state.head.cluster.is_none()) && index.changed().await.is_ok() {}
    }

    /// Returns the index of the last membership change that Raft has reported or the replica has applied.
    pub(super) fn membership_index(&self) -> u64 {
        let reported = self.raft.server_metrics().borrow().membership_config.log_id().map_or(0, |id| id.index);
        reported.max(self.replica.membership_index())
    }

    /// Returns the address of a member. This is called for every request to the member, so it must be cheap.
    pub(super) fn address_of(&self, node: u64) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.membership().get_node(&node).map(|raft_node| raft_node.addr.clone())
    }

    /// Returns true if no process listens at a member's address.
    pub(super) async fn refuses_connections(&self, node: u64) -> bool {
        let (Some(address), Ok(request)) = (self.address_of(node), wire::encode(&ConsensusRequest::Identify)) else {
            return false;
        };
        let response = self.transport.call(&address, Service::Consensus, request, REFUSAL_TIMEOUT).await;
        matches!(response, Err(RpcError::ConnectionRefused(_)))
    }

    /// Returns true if this replica has no log and has not been admitted to a cluster.
    pub(super) fn is_blank(&self) -> bool {
        !self.is_participating.load(Ordering::Acquire)
    }

    /// Returns true if this node considers itself the leader.
    pub(super) fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow().state == ServerState::Leader
    }

    /// Returns the address of the last known leader.
    pub(super) fn leader_address(&self) -> Option<String> {
        self.leader_of(&self.raft.server_metrics().borrow())
    }

    fn leader_of(&self, metrics: &RaftServerMetrics<u64, BasicNode>) -> Option<String> {
        let leader = metrics.current_leader?;
        if leader == self.node_id {
            // This node's address may have changed since it joined.
            return Some(self.address.to_string());
        }
        Some(metrics.membership_config.membership().get_node(&leader)?.addr.clone())
    }

    /// Sends a request to the current leader, retrying until it succeeds, is rejected or times out.
    ///
    /// # Errors
    /// Returns the leader's error if it rejects the request. Returns `SiteUnavailable` on timeout, in which case the
    /// request may still take effect.
    pub(super) async fn call_leader(&self, request: &LeaderRequest, time_limit: Duration) -> Result<LeaderReply> {
        let deadline = Instant::now() + time_limit;
        let mut changes = self.raft.server_metrics();
        let mut redirected_to = None;
        loop {
            self.check_running()?;
            let was_redirected = redirected_to.is_some();
            let known_leader = self.leader_address();
            let failure = match redirected_to.take().or_else(|| known_leader.clone()) {
                None => unavailable("there is no leader"),
                Some(address) => {
                    let replaced = changes.wait_for(|metrics| {
                        let current_leader = self.leader_of(metrics);
                        current_leader != known_leader && current_leader.as_deref() != Some(&*address)
                    });
                    let reply = tokio::select! {
                        reply = self.call_at(&address, request, deadline) => reply,
                        _ = replaced => Ok(LeaderReply::NotLeader(None)),
                    };
                    match reply {
                        Ok(LeaderReply::Rejected(error)) => return Err(error),
                        Ok(LeaderReply::Wait) => unavailable("the request is still in progress"),
                        Ok(LeaderReply::NotLeader(other)) => {
                            redirected_to = other.filter(|other| *other != address);
                            unavailable(format!("the node at {address} is no longer the leader"))
                        }
                        Ok(reply) => return Ok(reply),
                        Err(error) => error,
                    }
                }
            };
            if redirected_to.is_some() && !was_redirected {
                continue;
            }
            if Instant::now() + RETRY_DELAY > deadline {
                return Err(failure);
            }
            // Retry after the delay even if nothing has changed.
            let _ = timeout(RETRY_DELAY, changes.changed()).await;
        }
    }

    /// Sends a request to one node, which may be this node.
    pub(super) async fn call_at(
        &self,
        address: &str,
        request: &LeaderRequest,
        deadline: Instant,
    ) -> Result<LeaderReply> {
        let deadline = deadline.min(Instant::now() + LEADER_REQUEST_TIMEOUT);
        if *address == *self.address {
            let call = timeout_at(deadline, self.handle_as_leader(request.clone()));
            return call.await.unwrap_or_else(|_| Err(unavailable("the leader cannot reach a majority")));
        }
        let message = wire::encode(&ConsensusRequest::ToLeader(request.clone()))?;
        let time_limit = deadline.saturating_duration_since(Instant::now());
        wire::decode(&self.transport.call(address, Service::Consensus, message, time_limit).await?)
    }

    /// Handles a request if this node is the leader.
    pub(super) async fn handle_as_leader(&self, request: LeaderRequest) -> Result<LeaderReply> {
        match request {
            LeaderRequest::Write(_) if self.is_resigning.load(Ordering::Relaxed) => Ok(LeaderReply::NotLeader(None)),
            // The confirmation of a read would renew the lease that a transfer between regions waits out.
            LeaderRequest::ReadIndex
                if self.is_resigning.load(Ordering::Relaxed) && self.replica.read(State::is_distant) =>
            {
                Ok(LeaderReply::NotLeader(None))
            }
            LeaderRequest::Write(batch) => match self.raft.client_write(batch).await {
                Ok(_) => Ok(LeaderReply::Done),
                Err(error) => write_failure(error),
            },
            LeaderRequest::ReadIndex => self.read_index().await,
            LeaderRequest::Join(candidate) => self.run_if_leader(self.admit(candidate)).await,
            LeaderRequest::Remove(node) => self.run_if_leader(self.remove_member(node)).await,
            LeaderRequest::Lags => self.run_if_leader(async { Ok(self.lags()) }).await,
        }
    }

    /// Runs `action` only after confirming that this node is the leader, because any other node may have an outdated
    /// member list.
    async fn run_if_leader(&self, action: impl Future<Output = Result<LeaderReply>>) -> Result<LeaderReply> {
        match self.read_index().await? {
            LeaderReply::Index(_) => action.await,
            other => Ok(other),
        }
    }

    fn lags(&self) -> LeaderReply {
        let metrics = self.raft.metrics().borrow().clone();
        // An uncommitted membership change may still be discarded.
        let is_committed = metrics.membership_config.log_id().as_ref() <= metrics.last_applied.as_ref();
        lags(&metrics).filter(|_| is_committed).map_or(LeaderReply::Wait, LeaderReply::Lags)
    }
}

fn redirect(other: ForwardToLeader<u64, BasicNode>) -> LeaderReply {
    LeaderReply::NotLeader(other.leader_node.map(|node| node.addr))
}

/// Converts a failed log write to a redirect or an error.
pub(super) fn write_failure(error: RaftError<u64, ClientWriteError<u64, BasicNode>>) -> Result<LeaderReply> {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(other)) => Ok(redirect(other)),
        // Another membership change is in progress.
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => Err(unavailable(error)),
        RaftError::Fatal(fatal) => Err(stopped(&fatal)),
    }
}

/// Returns the replication lag of each member, if this node is the leader.
pub(super) fn lags(metrics: &RaftMetrics<u64, BasicNode>) -> Option<Lags> {
    let last = metrics.last_log_index?;
    let replication = metrics.replication.as_ref()?;
    let lag = |node| Some(last.saturating_sub(replication.get(node)?.as_ref()?.index));
    Some(metrics.membership_config.membership().nodes().map(|(node, _)| (*node, lag(node))).collect())
}
