//! Messages between nodes about leaderless tables, encoded with `postcard`. Released messages must not change, and new
//! variants must be appended.

use super::Replicator;
use super::layout::{LeaderlessReplicaId, unavailable};
use atoll_model::leaderless::{Clock, ReplicaProgress, RequestRecord, TransferChunk, TransferHeader, TransferRequest};
use atoll_model::{Error, ErrorKind, FragmentId, NodeId, RelationId, Result, SiteId};
use atoll_ports::transport::{RpcStream, Service};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A request to another node. Each variant documents its response.
#[derive(Serialize, Deserialize)]
pub(super) enum LeaderlessRequest {
    /// Reports the progress of the sender's replicas. Response: `i64`, the receiver's wall-clock time.
    ReportProgress(Vec<(LeaderlessReplicaId, ReplicaProgress)>),
    /// Requests the progress of a complete replica. Response: [`ReplicaProgress`].
    GetProgress(LeaderlessReplicaId),
    /// Makes a replica catch up. Response: [`ReplicaProgress`], once it has.
    CatchUp(CatchUp),
    /// Lists the node's replicas. Response: `Vec<LeaderlessReplicaInfo>`.
    ListReplicas,
    /// Requests a page of a table's lost updates on a site, from an offset. Response: `Vec<LostUpdate>`, empty at the
    /// end.
    ListLostUpdates(RelationId, SiteId, usize),
    /// Makes a replica collect the rows of these stale replicas. Response: `()`, once it serves again.
    Salvage(LeaderlessReplicaId, Vec<(SiteId, ReplicaProgress)>),
    /// Requests a page of a replica's request records after a key. Response: `Vec<RequestRecord>`, empty at the end.
    Requests(LeaderlessReplicaId, Vec<u8>),
    /// Stores a source fragment's request records for a target fragment. Response: `()`.
    InheritRequests(LeaderlessReplicaId, FragmentId, Vec<RequestRecord>),
    /// Marks a replica stale, so that it is rebuilt from the others. Response: `()`.
    Invalidate(LeaderlessReplicaId),
}

/// A request for a replica to catch up to a clock.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CatchUp {
    pub(super) replica: LeaderlessReplicaId,
    pub(super) required: Clock,
    /// Sites that together have all the required changes.
    pub(super) sources: Vec<SiteId>,
    /// True if the site is to act as a stand-in, which stores writes for an unavailable replica (hinted handoff).
    pub(super) is_stand_in: bool,
}

/// The first message of a transfer stream. The response is a [`FirstResponse`], followed by [`TransferChunk`]s.
#[derive(Serialize, Deserialize)]
pub(super) enum TransferOpenRequest {
    Transfer(LeaderlessReplicaId, TransferRequest),
    /// Requests all rows of a replica, even though it is stale.
    StaleRows(LeaderlessReplicaId),
}

/// The first response of a transfer. `None` if the requester must start again from an empty replica.
pub(super) type FirstResponse = Option<(TransferHeader, TransferChunk)>;

pub(super) fn encode(message: &impl Serialize) -> Result<Bytes> {
    postcard::to_vec(message).map(Bytes::from).map_err(|error| Error::internal(error.to_string()))
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let unrecognized = |_| Error::new(ErrorKind::NotSupported, "unrecognized message about leaderless tables");
    postcard::from_bytes(bytes).map_err(unrecognized)
}

impl Replicator {
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &LeaderlessRequest,
        timeout: Duration,
    ) -> Result<T> {
        let (peers, address) = self.address(node)?;
        decode(&peers.transport.call(&address, Service::Leaderless, encode(request)?, timeout).await?)
    }

    pub(super) async fn open_stream(&self, node: NodeId, opening: &TransferOpenRequest) -> Result<RpcStream> {
        let (peers, address) = self.address(node)?;
        Ok(peers.transport.open_stream(&address, Service::Leaderless, encode(opening)?).await?)
    }

    fn address(&self, node: NodeId) -> Result<(&super::Peers, String)> {
        let peers_and_address = self.peers.as_ref().and_then(|peers| Some((peers, (peers.address)(node)?)));
        peers_and_address.ok_or_else(|| unavailable(format!("node {node} is not a member of the cluster")))
    }
}
