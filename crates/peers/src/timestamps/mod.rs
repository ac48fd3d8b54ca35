//! Cluster timestamps: the drivers of [`atoll_protocol::timestamp`], with a server on some nodes and a client on every
//! node.
//!
//! # Wall time
//!
//! Each request raises the server's clock to the [cluster's time](Members::cluster_time). A timestamp is therefore
//! close to the microseconds since the Unix epoch, which `AS OF SYSTEM TIME` uses. The order of timestamps does not
//! depend on that.
//!
//! # Choice of servers
//!
//! The protocol requires a fixed list of servers ([`ServerList`]). Each server stores the list together with its
//! *limit*, a durable upper bound on its clock. Each request includes the list, so a node with the wrong list gets no
//! timestamps instead of wrong ones. To change the list, the coordinator ends the running instance of the protocol,
//! called a *generation*, and starts the next one (`choice.rs`).
//!
//! Invariant: a server replies with a clock value only after it has durably stored a limit above that value.

mod choice;
mod client;
mod cluster;
mod quorum;
mod server;

pub use atoll_protocol::timestamp::client::Options;
pub(crate) use cluster::retire;
pub use cluster::{ClusterTimestamps, TimestampContext};

use crate::membership::Members;
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_ports::transport::{RpcHandler, Service, Transport};
use atoll_protocol::timestamp::{Reply, Request, ServerCount, ServerId};
use atoll_storage::Store;
use bytes::Bytes;
use client::Client;
use quorum::QuorumClient;
use serde::{Deserialize, Serialize};
use server::Server;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The nodes that act as timestamp servers, in server ID order. The set is fixed for a generation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerList(Vec<NodeId>);

impl ServerList {
    /// Chooses the servers from the given nodes. It uses an odd number, because one more server would require one more
    /// response and tolerate no more failures.
    ///
    /// # Errors
    /// Returns `InvalidParameterValue` if there are no nodes.
    pub fn choose_from(candidates: impl IntoIterator<Item = NodeId>) -> Result<ServerList> {
        let mut nodes: Vec<NodeId> = candidates.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes.truncate(usize::from(ServerCount::MAX));
        if nodes.len().is_multiple_of(2) {
            nodes.pop();
        }
        let server_list = ServerList(nodes);
        server_list.server_count().map(|_| server_list)
    }

    fn server_count(&self) -> Result<ServerCount> {
        let number = u8::try_from(self.0.len()).unwrap_or(u8::MAX);
        ServerCount::new(number).map_err(|error| Error::new(ErrorKind::InvalidParameterValue, error.to_string()))
    }

    fn server_id(&self, node: NodeId) -> Option<ServerId> {
        (0..).map(ServerId).zip(&self.0).find(|(_, server)| **server == node).map(|(id, _)| id)
    }

    fn node(&self, server: ServerId) -> Option<NodeId> {
        self.0.get(usize::from(server.0)).copied()
    }
}

/// One instance of the protocol, with its own servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Generation {
    number: u64,
    /// All timestamps of this generation are greater than this value, and none of an earlier generation is.
    floor: Timestamp,
}

impl Generation {
    const FIRST: Generation = Generation { number: 0, floor: Timestamp(0) };
}

/// A request to [`Service::Timestamps`].
#[derive(Serialize, Deserialize)]
enum TimestampRequest {
    /// A request to a server of the first generation. The response is a [`Reply`].
    Tick { server_list: ServerList, request: Request },
    /// Requests the random ID of the node's store.
    Store,
    /// Requests the set of servers from the coordinator, which chooses it if necessary.
    Servers,
    /// A request to a server of a later generation. The response is a [`Reply`].
    TickIn { generation: u64, server_list: ServerList, request: Request },
    /// Has no effect. Release 0.3.0 sends it before it begins a generation.
    SupportsGenerations,
    /// Stops a server permanently. The response is an upper bound on the timestamps that it issued.
    Seal { generation: u64 },
    /// Asks the coordinator to replace this generation, if it is still the current one.
    Replace { generation: u64 },
}

/// A source of unique timestamps in real-time order. A timestamp that is requested after another was received, on any
/// node, is greater.
pub struct Timestamps {
    quorum: QuorumClient,
    client: Arc<Client>,
    router: Arc<ServerRouter>,
}

impl Timestamps {
    /// Starts the client, and also a server if this node is in the server list. Requires a tokio runtime.
    ///
    /// # Errors
    /// Returns `CantChangeParameter` if this node was a server in a different list. Also returns the store's errors.
    pub fn begin(
        options: Options,
        store: &Arc<Store>,
        transport: Arc<dyn Transport>,
        members: Arc<Members>,
        server_list: ServerList,
    ) -> Result<Timestamps> {
        Timestamps::open(options, Some(store), transport, members, server_list, Generation::FIRST)
    }

    /// Opens one generation. Without a store, this node acts only as a client.
    fn open(
        options: Options,
        store: Option<&Arc<Store>>,
        transport: Arc<dyn Transport>,
        members: Arc<Members>,
        server_list: ServerList,
        generation: Generation,
    ) -> Result<Timestamps> {
        let (me, servers) = (members.me(), server_list.server_count()?);
        let server = store
            .zip(server_list.server_id(me.node))
            .map(|(store, id)| Server::open(store, generation, &server_list, id));
        let server = server.transpose()?;
        let router = Arc::new(ServerRouter { generation, server_list, server, transport, members, servers });
        let quorum = QuorumClient::new(router.clone());
        Ok(Timestamps { quorum, client: Client::begin(me, servers, options, router.clone()), router })
    }

    fn generation(&self) -> Generation {
        self.router.generation
    }

    /// Returns true if this node is one of the servers, but is sealed (permanently stopped) or has lost its store.
    fn has_stopped_serving(&self) -> bool {
        let ServerRouter { server_list, members, server, .. } = &*self.router;
        server_list.server_id(members.me().node).is_some() && server.as_ref().is_none_or(|server| server.is_sealed())
    }

    fn server_of(&self, generation: u64) -> Result<&Server> {
        self.router.server.as_deref().filter(|_| generation == self.generation().number).ok_or_else(|| {
            Error::new(
                ErrorKind::SiteUnavailable,
                format!("this node is not a timestamp server of generation {generation}"),
            )
        })
    }

    /// Returns a new timestamp.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if too few servers respond in time, and `ProgramLimit` if too many requests are
    /// waiting. Both are safe to retry.
    pub async fn next(&self) -> Result<Timestamp> {
        match self.quorum.next().await {
            Some(timestamp) => Ok(timestamp),
            None => self.client.next().await,
        }
    }

    /// Handles a request from a client, after checking that the client uses the same server list.
    async fn tick(&self, generation: u64, server_list: &ServerList, request: Request) -> Result<Bytes> {
        let server = self.server_of(generation)?;
        if *server_list != self.router.server_list {
            let message = format!("the timestamp servers are {:?}, not {:?}", self.router.server_list.0, server_list.0);
            return Err(Error::new(ErrorKind::CantChangeParameter, message)
                .hint("All nodes of a cluster must use the same timestamp servers, in the same order."));
        }
        wire::encode(&server.handle_request(request, self.router.members.cluster_time()).await?)
    }
}

#[dyn_async]
impl RpcHandler for Timestamps {
    async fn handle_call(&self, _from: NodeId, message: Bytes) -> Result<Bytes> {
        match wire::decode(&message)? {
            TimestampRequest::Tick { server_list, request } => {
                self.tick(Generation::FIRST.number, &server_list, request).await
            }
            _ => Err(Error::unsupported("choosing timestamp servers is not supported")),
        }
    }
}

impl fmt::Debug for Timestamps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Timestamps").field("server_list", &self.router.server_list).finish_non_exhaustive()
    }
}

/// Routes requests to the servers, one of which may be this node.
struct ServerRouter {
    generation: Generation,
    server_list: ServerList,
    server: Option<Arc<Server>>,
    transport: Arc<dyn Transport>,
    members: Arc<Members>,
    servers: ServerCount,
}

impl ServerRouter {
    /// Requests values that are also above `time`, which is in microseconds since the Unix epoch.
    async fn call(&self, server: ServerId, request: Request, time: u64, timeout: Duration) -> Result<Reply> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_odd_number_of_servers_in_id_order() -> Result<()> {
        let among = |nodes: &[u16]| ServerList::choose_from(nodes.iter().copied().map(NodeId));
        assert_eq!(among(&[7, 3, 5])?, ServerList(vec![NodeId(3), NodeId(5), NodeId(7)]));
        assert_eq!(among(&[4, 2, 1, 3, 4])?, among(&[1, 2, 3])?);
        assert_eq!(among(&[2, 1])?, among(&[1])?);
        assert!(among(&[]).is_err());
        Ok(())
    }
}
