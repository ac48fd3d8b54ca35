//! Sends Raft messages over the transport between nodes.
//!
//! Openraft abandons an append after one heartbeat interval and resends it. An append that takes longer, because it is
//! large or the follower's disk is slow, would therefore never complete. While it is in flight, the follower would also
//! get no other sign that the leader is alive. An append with entries therefore keeps running until it gets a response,
//! heartbeats are sent alongside it, and its retries wait for the same response.
//!
//! A retry includes the entries that were added meanwhile. It still accepts the response to a shorter append, because
//! otherwise nothing would be committed while entries arrive faster than the follower responds.
//!
//! A round trip between distant nodes exceeds the interval too. An append without entries therefore also keeps running,
//! and the next one accepts its response. Raft needs that response to find the end of a follower's log.
//!
//! Invariant: a response acknowledges only the entries of its own request.

use super::entry::{LogId, Types};
use super::message::{AppendResponse, ConsensusRequest, InstallResponse, VoteReply};
use crate::wire;
use atoll_ports::task::{self, Task};
use atoll_ports::transport::{RpcError, Service, Transport};
use futures::future::select_all;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest};
use openraft::{BasicNode, RaftNetwork, RaftNetworkFactory, Vote};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Timeout for an append with entries.
const APPEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for an append without entries. It is too short for the transport to suspect the connection.
pub(super) const EMPTY_APPEND_TIMEOUT: Duration = Duration::from_millis(450);

/// Maximum number of appends to one replica whose responses are awaited.
const MAX_IN_FLIGHT: usize = 4;

/// The factory for connections to other replicas.
pub(super) struct Network {
    pub(super) transport: Arc<dyn Transport>,
    /// Delay before an unreachable node is contacted again.
    pub(super) retry_delay: Duration,
}

/// The connection to one replica.
pub(super) struct RaftConnection {
    client: RpcClient,
    target: u64,
    /// The appends that Raft abandoned before their responses arrived, shortest first.
    in_flight: Vec<InFlightAppend>,
    /// The append without entries whose response is awaited.
    empty_append: Option<(Start, ResponseTask)>,
}

#[derive(Clone)]
struct RpcClient {
    transport: Arc<dyn Transport>,
    address: String,
    retry_delay: Duration,
}

/// The leader's vote, and the entry that precedes those of an append.
type Start = (Vote<u64>, Option<LogId>);

type ResponseTask = Task<Result<AppendResponse, Unreachable>>;

struct InFlightAppend {
    start: Start,
    last: LogId,
    response: ResponseTask,
}

type RaftRpcError<E = openraft::error::Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;

impl RaftNetworkFactory<Types> for Network {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> RaftConnection {
        let client =
            RpcClient { transport: self.transport.clone(), address: node.addr.clone(), retry_delay: self.retry_delay };
        RaftConnection { client, target, in_flight: vec![], empty_append: None }
    }
}

impl RpcClient {
    async fn call<T: DeserializeOwned>(&self, request: &ConsensusRequest, timeout: Duration) -> Result<T, Unreachable> {
        let result = async {
            let request = wire::encode(request).map_err(RpcError::Remote)?;
            let response = self.transport.call(&self.address, Service::Consensus, request, timeout).await?;
            wire::decode(&response).map_err(RpcError::Remote)
        };
        result.await.map_err(|failure| Unreachable::new(&failure))
    }

    async fn append(self, rpc: AppendEntriesRequest<Types>) -> Result<AppendResponse, Unreachable> {
        let heartbeat = ConsensusRequest::Append(AppendEntriesRequest { entries: vec![], ..rpc.clone() });
        let append = ConsensusRequest::Append(rpc);
        let heartbeats = async {
            loop {
                sleep(self.retry_delay).await;
                // The response to the heartbeat is not needed.
                let _ = self.call::<AppendResponse>(&heartbeat, self.retry_delay).await;
            }
        };
        tokio::select! {
            response = self.call::<AppendResponse>(&append, APPEND_TIMEOUT) => response,
            never = heartbeats => never,
        }
    }
}

impl RaftConnection {
    /// Sends an append without entries, and returns the response to the oldest one that has the same start.
    async fn append_nothing(&mut self, rpc: AppendEntriesRequest<Types>) -> Result<AppendResponse, Unreachable> {
        let start = (rpc.vote, rpc.prev_log_id);
        let client = self.client.clone();
        // Each one is sent, because it is a heartbeat and may have a newer commit index.
        let sent: ResponseTask =
            task::spawn_unboxed(async move { client.call(&ConsensusRequest::Append(rpc), EMPTY_APPEND_TIMEOUT).await });
        self.empty_append.take_if(|(earlier, _)| *earlier != start);
        let (_, oldest) = self.empty_append.get_or_insert((start, sent));
        let response = oldest.await;
        self.empty_append = None;
        response.unwrap_or_else(|panic| Err(Unreachable::new(&panic)))
    }
}

impl RaftNetwork<Types> for RaftConnection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResponse, RaftRpcError> {
        let Some(last) = rpc.entries.last().map(|entry| entry.log_id) else {
            return Ok(self.append_nothing(rpc).await?);
        };
        let start = (rpc.vote, rpc.prev_log_id);
        self.in_flight.retain(|append| append.start == start && append.last <= last);
        if self.in_flight.last().is_none_or(|append| append.last != last) {
            // The oldest appends complete first, unless their connection is dead. The newest covers that case.
            self.in_flight.truncate(MAX_IN_FLIGHT - 1);
            // Store the append in `self`, because this call may be cancelled at any time.
            let response = task::spawn_unboxed(self.client.clone().append(rpc));
            self.in_flight.push(InFlightAppend { start, last, response });
        }
        loop {
            let responses: Vec<_> = self.in_flight.iter_mut().map(|append| &mut append.response).collect();
            let (response, position, _) = select_all(responses).await;
            let sent = self.in_flight.remove(position).last;
            let response = match response.unwrap_or_else(|panic| Err(Unreachable::new(&panic))) {
                response if sent == last => response,
                Ok(AppendResponse::Success) => Ok(AppendResponse::PartialSuccess(Some(sent))),
                Ok(response) => Ok(response),
                Err(_) => continue,
            };
            self.in_flight.clear();
            return Ok(response?);
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> Result<VoteReply, RaftRpcError> {
        Ok(self.client.call(&ConsensusRequest::Vote(rpc), option.hard_ttl()).await?)
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RaftRpcError<InstallSnapshotError>> {
        let installed: InstallResponse = self.client.call(&ConsensusRequest::Install(rpc), option.hard_ttl()).await?;
        installed.map_err(|mismatch| {
            let error = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
            RPCError::RemoteError(RemoteError::new(self.target, error))
        })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.client.retry_delay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_adapters::transport::memory;
    use atoll_macros::dyn_async;
    use atoll_model::NodeId;
    use atoll_ports::transport::{RpcHandler, RpcHandlers};
    use bytes::Bytes;
    use openraft::{CommittedLeaderId, Entry, EntryPayload};
    use tokio::time::timeout;

    const HEARTBEAT: Duration = Duration::from_millis(100);

    /// A follower that responds after this time.
    struct SlowFollower(Duration);

    #[dyn_async]
    impl RpcHandler for SlowFollower {
        async fn handle_call(&self, _from: NodeId, _request: Bytes) -> atoll_model::Result<Bytes> {
            sleep(self.0).await;
            wire::encode(&AppendResponse::Success)
        }
    }

    async fn connect_to_slow_follower(millis: u64) -> RaftConnection {
        let follower = Arc::new(SlowFollower(Duration::from_millis(millis)));
        let memory = memory::Network::default();
        memory.listen("follower", RpcHandlers::default().with(Service::Consensus, follower));
        let mut network = Network { transport: memory.transport(NodeId(1), "leader"), retry_delay: HEARTBEAT };
        network.new_client(2, &BasicNode::new("follower")).await
    }

    #[tokio::test(start_paused = true)]
    async fn slow_follower_acknowledges_entries_while_the_log_grows() {
        let mut connection = connect_to_slow_follower(650).await;
        let id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
        for last in 1..=7 {
            let entries = (1..=last).map(|index| Entry { log_id: id(index), payload: EntryPayload::Blank }).collect();
            let rpc =
                AppendEntriesRequest { vote: Vote::new(1, 1), prev_log_id: Some(id(0)), entries, leader_commit: None };
            let response = timeout(HEARTBEAT, connection.append_entries(rpc, RPCOption::new(HEARTBEAT))).await;
            let expected = (last == 7).then(|| AppendResponse::PartialSuccess(Some(id(1))));
            assert_eq!(response.ok().and_then(Result::ok), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn distant_follower_answers_an_append_without_entries() {
        let mut connection = connect_to_slow_follower(250).await;
        let mut is_answered = async |index| {
            let prev_log_id = Some(LogId::new(CommittedLeaderId::new(1, 1), index));
            let rpc = AppendEntriesRequest { vote: Vote::new(1, 1), prev_log_id, entries: vec![], leader_commit: None };
            let response = timeout(HEARTBEAT, connection.append_entries(rpc, RPCOption::new(HEARTBEAT))).await;
            response.is_ok_and(|response| response.is_ok())
        };
        for attempt in 1..=3 {
            assert_eq!(is_answered(0).await, attempt == 3);
        }
        for index in 1..=10 {
            assert!(!is_answered(index).await, "a response is only about the entry in its own request");
        }
    }
}
