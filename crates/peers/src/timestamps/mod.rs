//! Timestamps for a cluster: the drivers of [`atoll_protocol::timestamp`], a server at some nodes and a client at each.
//!
//! # Which nodes are servers
//!
//! The guarantees rest on a fixed set: a server's number means one server for ever, and their number does not change. So the [`Lanes`] are agreed upon once,
//! and kept with what all nodes agree on ([`ClusterTimestamps`]); nodes that vote later do not become servers. Each server keeps the lanes with its limit and
//! is not opened with others, and each question names them, so a node that was told wrong gets no timestamps instead of wrong ones.
//!
//! A server that has lost its disk must not come back, and does not, even if its node does (`cluster.rs`).
//!
//! Invariant: no reply leaves a node before a limit above it is durable there.

mod client;
mod cluster;
mod server;

pub use atoll_protocol::timestamp::client::Options;
pub(crate) use cluster::retire;
pub use cluster::{ClusterTimestamps, Place};

use crate::membership::Members;
use crate::wire;
use async_trait::async_trait;
use atoll_model::{Error, ErrorKind, NodeId, Result, Timestamp};
use atoll_ports::transport::{Answerer, Service, Transport};
use atoll_protocol::timestamp::{Reply, Request, ServerId, Servers};
use atoll_storage::Store;
use bytes::Bytes;
use client::Client;
use serde::{Deserialize, Serialize};
use server::Server;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Which node is which timestamp server: fixed for the life of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lanes(Vec<NodeId>);

impl Lanes {
    /// For a cluster that is being made by these nodes: an odd number of them, as one more would need one more answer and survive no more failures.
    ///
    /// # Errors
    /// `InvalidParameterValue`: there is no node.
    pub fn among(founders: impl IntoIterator<Item = NodeId>) -> Result<Lanes> {
        let mut nodes: Vec<NodeId> = founders.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes.truncate(usize::from(Servers::MOST));
        if nodes.len().is_multiple_of(2) {
            nodes.pop();
        }
        let lanes = Lanes(nodes);
        lanes.servers().map(|_| lanes)
    }

    fn servers(&self) -> Result<Servers> {
        let number = u8::try_from(self.0.len()).unwrap_or(u8::MAX);
        Servers::new(number).map_err(|error| Error::new(ErrorKind::InvalidParameterValue, error.to_string()))
    }

    fn of(&self, node: NodeId) -> Option<ServerId> {
        (0..).map(ServerId).zip(&self.0).find(|(_, server)| **server == node).map(|(id, _)| id)
    }

    fn node(&self, server: ServerId) -> Option<NodeId> {
        self.0.get(usize::from(server.0)).copied()
    }
}

/// What is asked by [`Service::Timestamps`].
#[derive(Serialize, Deserialize)]
enum Question {
    /// A request to a server. The answer is a [`Reply`].
    Tick { lanes: Lanes, request: Request },
    /// Which store has this node? The answer is its number.
    Store,
    /// Which are the servers? The coordinator answers with what was chosen, and chooses if nobody has.
    Servers,
}

/// Unique timestamps in real-time order: one that is drawn after another was received, wherever, is greater.
pub struct Timestamps {
    client: Arc<Client>,
    way: Arc<Way>,
}

impl Timestamps {
    /// Begins to draw them, and to serve them if this node is one of the servers. Needs a tokio runtime.
    ///
    /// # Errors
    /// `CantChangeParameter`: this node was a server among others; those of the store.
    pub fn begin(
        options: Options,
        store: &Arc<Store>,
        transport: Arc<dyn Transport>,
        members: Arc<Members>,
        lanes: Lanes,
    ) -> Result<Timestamps> {
        let servers = lanes.servers()?;
        let server = lanes.of(members.me().node).map(|id| Server::open(store, &lanes, servers, id)).transpose()?;
        Timestamps::with(server, options, transport, members, lanes)
    }

    /// With this node's own server, if it has one.
    fn with(
        server: Option<Arc<Server>>,
        options: Options,
        transport: Arc<dyn Transport>,
        members: Arc<Members>,
        lanes: Lanes,
    ) -> Result<Timestamps> {
        let (me, servers) = (members.me(), lanes.servers()?);
        let way = Arc::new(Way { lanes, server, transport, members, within: options.answer });
        Ok(Timestamps { client: Client::begin(me, servers, options, way.clone()), way })
    }

    /// The next one.
    ///
    /// # Errors
    /// `SiteUnavailable`: too few servers have answered in time; `ProgramLimit`: too many wait. Trying again is safe.
    pub async fn next(&self) -> Result<Timestamp> {
        self.client.next().await
    }

    /// Answers a client that takes these nodes for the servers.
    async fn tick(&self, lanes: &Lanes, request: Request) -> Result<Bytes> {
        if *lanes != self.way.lanes {
            let message = format!("the timestamp servers are {:?}, not {:?}", self.way.lanes.0, lanes.0);
            return Err(Error::new(ErrorKind::CantChangeParameter, message)
                .hint("All nodes of a cluster have to be given the same, in the same order."));
        }
        let server = self
            .way
            .server
            .as_ref()
            .ok_or_else(|| Error::unsupported("timestamps from this node are not supported"))?;
        wire::encode(&server.answer(request).await?)
    }
}

#[async_trait]
impl Answerer for Timestamps {
    async fn answer(&self, _from: NodeId, question: Bytes) -> Result<Bytes> {
        match wire::decode(&question)? {
            Question::Tick { lanes, request } => self.tick(&lanes, request).await,
            Question::Store | Question::Servers => {
                Err(Error::unsupported("choosing timestamp servers is not supported"))
            }
        }
    }
}

impl fmt::Debug for Timestamps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Timestamps").field("lanes", &self.way.lanes).finish_non_exhaustive()
    }
}

/// The way to the servers, of which this node may be one.
struct Way {
    lanes: Lanes,
    server: Option<Arc<Server>>,
    transport: Arc<dyn Transport>,
    members: Arc<Members>,
    within: Duration,
}

impl Way {
    async fn ask(&self, server: ServerId, request: Request) -> Result<Reply> {
        let node = self.lanes.node(server).ok_or_else(|| Error::internal("a timestamp server that there is not"))?;
        if let Some(server) = self.server.as_ref().filter(|_| node == self.members.me().node) {
            return server.answer(request).await;
        }
        let address = self.members.address(node)?;
        let question = wire::encode(&Question::Tick { lanes: self.lanes.clone(), request })?;
        wire::decode(&self.transport.ask(&address, Service::Timestamps, question, self.within).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_odd_number_of_the_founders_are_servers_in_the_order_of_their_ids() -> Result<()> {
        let among = |nodes: &[u16]| Lanes::among(nodes.iter().copied().map(NodeId));
        assert_eq!(among(&[7, 3, 5])?, Lanes(vec![NodeId(3), NodeId(5), NodeId(7)]));
        assert_eq!(among(&[4, 2, 1, 3, 4])?, among(&[1, 2, 3])?);
        assert_eq!(among(&[2, 1])?, among(&[1])?);
        assert!(among(&[]).is_err());
        Ok(())
    }
}
