//! Timestamps for a cluster: the drivers of [`atoll_protocol::timestamp`], a server at some nodes and a client at each.
//!
//! # Which nodes are servers
//!
//! The protocol needs a fixed set of servers, the [`Lanes`]. Each server stores the lanes with its limit and each
//! request names them, so a misinformed node gets no timestamps instead of wrong ones. To change the set, the
//! coordinator ends one generation of the protocol and starts the next (`choice.rs`).
//!
//! Invariant: no reply leaves a node before a limit above it is durable there.

mod choice;
mod client;
mod cluster;
mod server;

pub use atoll_protocol::timestamp::client::Options;
pub(crate) use cluster::retire;
pub use cluster::{ClusterTimestamps, Place};

use crate::membership::Members;
use crate::wire;
use atoll_macros::dyn_async;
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

/// Which node is which timestamp server: fixed for a generation.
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

/// One run of the protocol, with its own servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Generation {
    number: u64,
    /// All its timestamps are above this one, and none of an earlier generation is.
    floor: Timestamp,
}

impl Generation {
    const FIRST: Generation = Generation { number: 0, floor: Timestamp(0) };
}

/// What is asked by [`Service::Timestamps`].
#[derive(Serialize, Deserialize)]
enum Question {
    /// A request to a server of the first generation. The answer is a [`Reply`].
    Tick { lanes: Lanes, request: Request },
    /// Which store has this node? The answer is its number.
    Store,
    /// Which are the servers? The coordinator answers with what was chosen, and chooses if nobody has.
    Servers,
    /// A request to a server of a later generation. The answer is a [`Reply`].
    TickIn { generation: u64, lanes: Lanes, request: Request },
    /// Fails at a node whose release knows only the first generation.
    SupportsGenerations,
    /// Stops a server for good. The answer is a timestamp that none of its replies exceeds.
    Seal { generation: u64 },
    /// Asks the coordinator to replace this generation, if it is still the current one.
    Replace { generation: u64 },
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
        Timestamps::open(options, Some(store), transport, members, lanes, Generation::FIRST)
    }

    /// Without a store, this node only draws timestamps.
    fn open(
        options: Options,
        store: Option<&Arc<Store>>,
        transport: Arc<dyn Transport>,
        members: Arc<Members>,
        lanes: Lanes,
        generation: Generation,
    ) -> Result<Timestamps> {
        let (me, servers) = (members.me(), lanes.servers()?);
        let server = store.zip(lanes.of(me.node)).map(|(store, id)| Server::open(store, generation, &lanes, id));
        let server = server.transpose()?;
        let way = Arc::new(Way { generation, lanes, server, transport, members, within: options.answer });
        Ok(Timestamps { client: Client::begin(me, servers, options, way.clone()), way })
    }

    fn generation(&self) -> Generation {
        self.way.generation
    }

    /// Whether this node is one of the servers, but is sealed or has lost its store.
    fn has_stopped_serving(&self) -> bool {
        let Way { lanes, members, server, .. } = &*self.way;
        lanes.of(members.me().node).is_some() && server.as_ref().is_none_or(|server| server.is_sealed())
    }

    fn server_of(&self, generation: u64) -> Result<&Server> {
        self.way.server.as_deref().filter(|_| generation == self.generation().number).ok_or_else(|| {
            Error::new(ErrorKind::SiteUnavailable, format!("this node serves no timestamps of generation {generation}"))
        })
    }

    /// The next one.
    ///
    /// # Errors
    /// `SiteUnavailable`: too few servers have answered in time; `ProgramLimit`: too many wait. Trying again is safe.
    pub async fn next(&self) -> Result<Timestamp> {
        self.client.next().await
    }

    /// Answers a client that takes these nodes for the servers.
    async fn tick(&self, generation: u64, lanes: &Lanes, request: Request) -> Result<Bytes> {
        let server = self.server_of(generation)?;
        if *lanes != self.way.lanes {
            let message = format!("the timestamp servers are {:?}, not {:?}", self.way.lanes.0, lanes.0);
            return Err(Error::new(ErrorKind::CantChangeParameter, message)
                .hint("All nodes of a cluster have to be given the same, in the same order."));
        }
        wire::encode(&server.answer(request).await?)
    }
}

#[dyn_async]
impl Answerer for Timestamps {
    async fn answer(&self, _from: NodeId, question: Bytes) -> Result<Bytes> {
        match wire::decode(&question)? {
            Question::Tick { lanes, request } => self.tick(Generation::FIRST.number, &lanes, request).await,
            _ => Err(Error::unsupported("choosing timestamp servers is not supported")),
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
    generation: Generation,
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
        let lanes = self.lanes.clone();
        let question = wire::encode(&match self.generation {
            Generation::FIRST => Question::Tick { lanes, request },
            Generation { number, .. } => Question::TickIn { generation: number, lanes, request },
        })?;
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
