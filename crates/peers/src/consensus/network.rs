//! Sends Raft messages over the transport between nodes.
//!
//! Openraft abandons an append after one heartbeat interval and resends it. An append that takes longer, because it is
//! large or the follower's disk is slow, would therefore never complete. While it is in flight, the follower would also
//! get no other sign that the leader is alive. An append with entries therefore keeps running until it gets a response,
//! heartbeats are sent alongside it, and its retries wait for the same response.

use super::entry::{LogId, Types};
use super::message::{AppendResponse, ConsensusRequest, InstallResponse, VoteReply};
use crate::wire;
use atoll_ports::transport::{RpcError, Service, Transport};
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest};
use openraft::{BasicNode, RaftNetwork, RaftNetworkFactory, Vote};
use serde::de::DeserializeOwned;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Timeout for an append with entries.
const APPEND_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// An append that Raft abandoned before its response arrived.
    in_flight: Option<InFlightAppend>,
}

#[derive(Clone)]
struct RpcClient {
    transport: Arc<dyn Transport>,
    address: String,
    retry_delay: Duration,
}

struct InFlightAppend {
    append: AppendId,
    response: JoinHandle<Result<AppendResponse, Unreachable>>,
}

/// The identity of an append: the leader's vote, the preceding entry and the last entry.
type AppendId = (Vote<u64>, Option<LogId>, Option<LogId>);

type RaftRpcError<E = openraft::error::Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;

impl RaftNetworkFactory<Types> for Network {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> RaftConnection {
        let client =
            RpcClient { transport: self.transport.clone(), address: node.addr.clone(), retry_delay: self.retry_delay };
        RaftConnection { client, target, in_flight: None }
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
        let mut response = pin!(self.call(&append, APPEND_TIMEOUT));
        loop {
            tokio::select! {
                response = &mut response => return response,
                () = sleep(self.retry_delay) => {
                    // The response to the heartbeat is not needed.
                    let _ = self.call::<AppendResponse>(&heartbeat, self.retry_delay).await;
                }
            }
        }
    }
}

impl RaftNetwork<Types> for RaftConnection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResponse, RaftRpcError> {
        let Some(last) = rpc.entries.last() else {
            return Ok(self.client.call(&ConsensusRequest::Append(rpc), option.hard_ttl()).await?);
        };
        let append = (rpc.vote, rpc.prev_log_id, Some(last.log_id));
        let in_flight = self.in_flight.take().filter(|in_flight| in_flight.append == append);
        let begin = || InFlightAppend { append, response: tokio::spawn(self.client.clone().append(rpc)) };
        // Store the append in `self`, because this call may be cancelled at any time.
        let in_flight = self.in_flight.insert(in_flight.unwrap_or_else(begin));
        let response = (&mut in_flight.response).await;
        self.in_flight = None;
        Ok(response.unwrap_or_else(|panic| Err(Unreachable::new(&panic)))?)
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
