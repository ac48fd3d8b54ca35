//! Sends a request to a timestamp server, which may be on this node, or to the holder of the lease.

use std::sync::Arc;
use std::time::Duration;

use atoll_model::{Error, NodeId, Result, Timestamp};
use atoll_ports::transport::{Service, Transport};
use atoll_protocol::timestamp::lease::{self, Claim, Promise, Release};
use atoll_protocol::timestamp::{Reply, Request, ServerCount, ServerId};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::server::{Server, TickResponse};
use super::server_list::{Generation, ServerList};
use crate::membership::Members;
use crate::wire;

/// The version of [`wire`] that has introduced leases.
const LEASE_VERSION: u8 = 5;

/// A request to [`Service::Timestamps`].
#[derive(Serialize, Deserialize)]
pub(super) enum TimestampRequest {
    /// A request to a server of the first generation. The response is a [`Reply`].
    Tick { server_list: ServerList, request: Request },
    /// Requests the random ID of the node's store.
    Store,
    /// Requests the set of servers from the coordinator, which chooses it if necessary.
    Servers,
    /// A request to a server of a later generation. The response is a [`Reply`].
    TickIn { generation: u64, server_list: ServerList, request: Request },
    /// Never sent.
    RetiredSupportsGenerations,
    /// Stops a server permanently. The response is an upper bound on the timestamps that it issued.
    Seal { generation: u64 },
    /// Asks the coordinator to replace this generation, if it is still the current one.
    Replace { generation: u64 },
    /// A request to a server or to the holder of the lease.
    Lease { generation: u64, server_list: ServerList, request: LeaseRequest },
}

/// A request that only a cluster with leases sends.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum LeaseRequest {
    /// A request to a server that does not wait for a lease. The response is a [`TickResponse`].
    Try(Request),
    /// A request to a server. The response is an optional [`Promise`].
    Claim(Claim),
    /// A notice to a server.
    Release(Release),
    /// A request to the holder. The response is a [`Reply`], unless the node has no lease.
    Issue(Request),
}

/// Routes requests to the servers, one of which may be this node.
pub(super) struct ServerRouter {
    pub(super) generation: Generation,
    pub(super) server_list: ServerList,
    pub(super) server: Option<Arc<Server>>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) members: Arc<Members>,
    pub(super) servers: ServerCount,
    /// The longest promise of this generation.
    pub(super) max_lease: Duration,
}

impl ServerRouter {
    /// Returns true if the servers were chosen for several regions.
    pub(super) fn is_distant(&self) -> bool {
        self.max_lease > lease::MAX_DURATION
    }

    /// Requests values that are also above `time`, which is in microseconds since the Unix epoch.
    pub(super) async fn tick(&self, server: ServerId, request: Request, time: u64, timeout: Duration) -> Result<Reply> {
        let request = self.above(request, time);
        let node = self.node(server)?;
        if let Some(server) = self.local_server(node) {
            return server.tick(request, time).await;
        }
        let server_list = self.server_list.clone();
        let message = wire::encode(&match self.generation {
            Generation::FIRST => TimestampRequest::Tick { server_list, request },
            Generation { number, .. } => TimestampRequest::TickIn { generation: number, server_list, request },
        })?;
        self.call(node, message, timeout).await
    }

    /// Like [`ServerRouter::tick`], but the server may offer the lease or name its holder.
    pub(super) async fn try_tick(
        &self,
        server: ServerId,
        request: Request,
        time: u64,
        timeout: Duration,
    ) -> Result<TickResponse> {
        let request = self.above(request, time);
        let node = self.node(server)?;
        match self.local_server(node) {
            Some(server) => server.try_tick(request, time).await,
            None => self.call_lease(node, LeaseRequest::Try(request), timeout).await,
        }
    }

    pub(super) async fn claim(&self, server: ServerId, claim: Claim) -> Result<Option<Promise>> {
        let node = self.node(server)?;
        match self.local_server(node) {
            Some(server) => server.claim(claim, self.members.cluster_time()),
            None => self.call_lease(node, LeaseRequest::Claim(claim), claim.duration).await,
        }
    }

    pub(super) async fn release(&self, server: ServerId, release: Release) -> Result<()> {
        let node = self.node(server)?;
        let Some(server) = self.local_server(node) else {
            return self.call_lease(node, LeaseRequest::Release(release), lease::max_wait(self.max_lease)).await;
        };
        server.release(release);
        Ok(())
    }

    /// Asks another node for values from its lease.
    pub(super) async fn issue(&self, holder: NodeId, request: Request, timeout: Duration) -> Result<Option<Reply>> {
        self.call_lease(holder, LeaseRequest::Issue(request), timeout).await
    }

    fn above(&self, request: Request, time: u64) -> Request {
        Request { above: request.above.max(self.servers.clock_at(Timestamp(time))), ..request }
    }

    fn node(&self, server: ServerId) -> Result<NodeId> {
        self.server_list.node(server).ok_or_else(|| Error::internal("timestamp server does not exist"))
    }

    fn local_server(&self, node: NodeId) -> Option<&Server> {
        self.server.as_deref().filter(|_| node == self.members.me().node)
    }

    async fn call_lease<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: LeaseRequest,
        timeout: Duration,
    ) -> Result<T> {
        let server_list = self.server_list.clone();
        let request = TimestampRequest::Lease { generation: self.generation.number, server_list, request };
        self.call(node, wire::encode_since(LEASE_VERSION, &request)?, timeout).await
    }

    async fn call<T: DeserializeOwned>(&self, node: NodeId, message: Bytes, timeout: Duration) -> Result<T> {
        let address = self.members.address(node)?;
        wire::decode(&self.transport.call(&address, Service::Timestamps, message, timeout).await?)
    }
}
