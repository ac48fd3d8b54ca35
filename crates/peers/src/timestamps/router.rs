//! Sends a request to a timestamp server, which may be on this node.

use std::sync::Arc;
use std::time::Duration;

use atoll_model::{Error, Result, Timestamp};
use atoll_ports::transport::{Service, Transport};
use atoll_protocol::timestamp::{Reply, Request, ServerCount, ServerId};
use serde::{Deserialize, Serialize};

use super::server::Server;
use super::server_list::{Generation, ServerList};
use crate::membership::Members;
use crate::wire;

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
}

/// Routes requests to the servers, one of which may be this node.
pub(super) struct ServerRouter {
    pub(super) generation: Generation,
    pub(super) server_list: ServerList,
    pub(super) server: Option<Arc<Server>>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) members: Arc<Members>,
    pub(super) servers: ServerCount,
}

impl ServerRouter {
    /// Requests values that are also above `time`, which is in microseconds since the Unix epoch.
    pub(super) async fn call(&self, server: ServerId, request: Request, time: u64, timeout: Duration) -> Result<Reply> {
        let request = Request { above: request.above.max(self.servers.clock_at(Timestamp(time))), ..request };
        let node = self.server_list.node(server).ok_or_else(|| Error::internal("timestamp server does not exist"))?;
        if let Some(server) = self.server.as_ref().filter(|_| node == self.members.me().node) {
            return server.handle_request(request, time).await;
        }
        let address = self.members.address(node)?;
        let server_list = self.server_list.clone();
        let message = wire::encode(&match self.generation {
            Generation::FIRST => TimestampRequest::Tick { server_list, request },
            Generation { number, .. } => TimestampRequest::TickIn { generation: number, server_list, request },
        })?;
        wire::decode(&self.transport.call(&address, Service::Timestamps, message, timeout).await?)
    }
}
