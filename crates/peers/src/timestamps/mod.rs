//! Cluster timestamps: the drivers of [`atoll_protocol::timestamp`], with a server on some nodes and a client on every
//! node.
//!
//! # Wall time
//!
//! Each request raises the server's clock to the [cluster's time](Members::cluster_time). A timestamp is therefore
//! close to the microseconds since the Unix epoch, which `AS OF SYSTEM TIME` uses. The order of timestamps does not
//! depend on that.
//!
//! # Ways to a timestamp
//!
//! | A waiter tries in turn | Round trips | Module |
//! |---|---|---|
//! | This node's lease | 0 | `holder.rs` |
//! | The holder on another node, or else the nearest majority of the servers | 1 | `quorum.rs` |
//! | All servers, with retries. That ends any lease | 1 or more | `client.rs` |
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
mod holder;
mod quorum;
mod router;
mod server;
mod server_list;

pub use atoll_protocol::timestamp::client::Options;
pub use choice::TimestampContext;
pub use cluster::ClusterTimestamps;
pub(crate) use cluster::retire;
pub use server_list::ServerList;

use crate::membership::Members;
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_ports::transport::{RpcHandler, Transport};
use atoll_protocol::membership::State;
use atoll_protocol::timestamp::{Request, lease};
use atoll_storage::Store;
use bytes::Bytes;
use client::Client;
use holder::Holder;
use quorum::QuorumClient;
use router::{LeaseRequest, ServerRouter, TimestampRequest};
use server::Server;
use server_list::Generation;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The parameters of one generation, on which all nodes agree.
struct Instance {
    server_list: ServerList,
    generation: Generation,
    max_lease: Duration,
}

/// A source of unique timestamps in real-time order. A timestamp that is requested after another was received, on any
/// node, is greater.
pub struct Timestamps {
    quorum: QuorumClient,
    client: Arc<Client>,
    holder: Arc<Holder>,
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
        let instance = Instance { server_list, generation: Generation::FIRST, max_lease: lease::MAX_DURATION };
        Timestamps::open(options, Some(store), transport, members, instance, Duration::ZERO)
    }

    /// Opens one generation. Without a store, this node acts only as a client. `uptime` is that of the process.
    fn open(
        options: Options,
        store: Option<&Arc<Store>>,
        transport: Arc<dyn Transport>,
        members: Arc<Members>,
        Instance { server_list, generation, max_lease }: Instance,
        uptime: Duration,
    ) -> Result<Timestamps> {
        let me = members.me();
        let servers = server_list.server_count()?;
        let server = store
            .zip(server_list.server_id(me.node))
            .map(|(store, id)| Server::open(store, generation, &server_list, id, uptime, max_lease));
        let server = server.transpose()?;
        let router = Arc::new(ServerRouter { generation, server_list, server, transport, members, servers, max_lease });
        let holder = Holder::begin(me, router.clone());
        let quorum = QuorumClient::new(router.clone(), holder.clone());
        Ok(Timestamps { quorum, client: Client::begin(me, servers, options, router.clone()), holder, router })
    }

    fn generation(&self) -> Generation {
        self.router.generation
    }

    /// Returns true if this node is one of the servers, but is sealed (permanently stopped) or has lost its store.
    fn has_stopped_serving(&self) -> bool {
        let ServerRouter { server_list, members, server, .. } = &*self.router;
        server_list.server_id(members.me().node).is_some() && server.as_ref().is_none_or(|server| server.is_sealed())
    }

    /// Returns true if the failure detector considers the nodes of a quorum of the servers alive.
    fn has_live_quorum(&self) -> bool {
        let ServerRouter { server_list, members, servers, .. } = &*self.router;
        let views = members.views();
        let live = views.iter().filter(|view| view.state == State::Alive && server_list.server_id(view.node).is_some());
        live.count() >= servers.quorum()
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

    /// Returns the node that has the lease, if this node is that one or a server.
    fn lease_holder(&self) -> Option<NodeId> {
        let me = self.router.members.me().node;
        if self.holder.has_lease() {
            return Some(me);
        }
        self.router.server.as_ref()?.holder().filter(|holder| *holder != me)
    }

    /// Checks that a client uses the same servers.
    fn check_servers(&self, generation: u64, server_list: &ServerList) -> Result<()> {
        if generation != self.generation().number {
            let message = format!("this node does not use the timestamp servers of generation {generation}");
            return Err(Error::new(ErrorKind::SiteUnavailable, message));
        }
        if *server_list != self.router.server_list {
            let message = format!("the timestamp servers are {:?}, not {:?}", self.router.server_list.0, server_list.0);
            return Err(Error::new(ErrorKind::CantChangeParameter, message)
                .hint("All nodes of a cluster must use the same timestamp servers, in the same order."));
        }
        Ok(())
    }

    async fn tick(&self, generation: u64, server_list: &ServerList, request: Request) -> Result<Bytes> {
        self.check_servers(generation, server_list)?;
        wire::encode(&self.server_of(generation)?.tick(request, self.router.members.cluster_time()).await?)
    }

    async fn handle_lease(&self, generation: u64, server_list: &ServerList, request: LeaseRequest) -> Result<Bytes> {
        self.check_servers(generation, server_list)?;
        let server = || self.server_of(generation);
        let time = || self.router.members.cluster_time();
        match request {
            LeaseRequest::Try(request) => wire::encode(&server()?.try_tick(request, time()).await?),
            LeaseRequest::Claim(claim) => wire::encode(&server()?.claim(claim, time())?),
            LeaseRequest::Release(release) => {
                server()?.release(release);
                wire::encode(&())
            }
            LeaseRequest::Issue(request) => wire::encode(&self.holder.issue(request).await),
        }
    }
}

#[dyn_async]
impl RpcHandler for Timestamps {
    async fn handle_call(&self, _from: NodeId, message: Bytes) -> Result<Bytes> {
        match wire::decode(&message)? {
            TimestampRequest::Tick { server_list, request } => {
                self.tick(Generation::FIRST.number, &server_list, request).await
            }
            TimestampRequest::Lease { generation, server_list, request } => {
                self.handle_lease(generation, &server_list, request).await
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
