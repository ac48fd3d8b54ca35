//! Test nodes on each kind of network, and RPC handlers built from closures.

use atoll_adapters::transport::certificates::Authority;
use atoll_adapters::transport::detour::Detours;
use atoll_adapters::transport::grpc::{GrpcTransport, Listening, Options, PeerTls, listen};
use atoll_adapters::transport::memory::Network;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, NodeId, Result};
use atoll_ports::transport::{Answerer, Answerers, Conversation, Service, Transport};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

pub type TestResult<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The timeout for expected events. It allows for a machine that is busy with other tests.
pub const SOON: Duration = Duration::from_secs(30);

/// The id of the client node.
pub const ASKING: NodeId = NodeId(1);

/// The id of the server node.
pub const ANSWERING: NodeId = NodeId(2);

/// The id of a node that reaches both.
pub const BETWEEN: NodeId = NodeId(3);

pub const HOUR: Duration = Duration::from_secs(3600);

pub const CLUSTER: ClusterId = ClusterId(7);

/// A network with one client node and the servers that it calls.
pub struct World {
    pub way: Arc<dyn Transport>,
    kind: Kind,
}

enum Kind {
    Memory(Network),
    /// The direct link is cut, so traffic goes through a relay.
    Detour(Network, Detours),
    Grpc {
        nodes: Mutex<HashMap<String, Listening>>,
        server_options: Options,
    },
}

impl World {
    pub fn memory() -> World {
        let network = Network::default();
        World { way: network.of(ASKING, "asking"), kind: Kind::Memory(network) }
    }

    /// Creates a network in which the client reaches the server only through a third node.
    pub async fn detour() -> TestResult<World> {
        let network = Network::default();
        let detours = Detours::around(network.of(ASKING, "asking"));
        let between = Detours::around(network.of(BETWEEN, "between"));
        network.listen("between", passing_on(&between, heartbeats()));
        detours.ask("between", Service::Membership, Bytes::new(), SOON).await?;
        network.cut("asking", "answering");
        Ok(World { way: Arc::new(detours.clone()), kind: Kind::Detour(network, detours) })
    }

    pub fn grpc() -> World {
        Self::over(options(ASKING), options(ANSWERING))
    }

    pub fn tls() -> TestResult<World> {
        let authority = Authority::new(HOUR)?;
        let with = |node| Ok::<_, Error>(Options { tls: Some(tls(&authority, node)?), ..options(node) });
        Ok(Self::over(with(ASKING)?, with(ANSWERING)?))
    }

    fn over(client_options: Options, server_options: Options) -> World {
        let transport = GrpcTransport::new(client_options);
        transport.belongs_to(CLUSTER);
        World { way: Arc::new(transport), kind: Kind::Grpc { nodes: Mutex::default(), server_options } }
    }

    /// Starts a server for [`Service::Sites`] and returns its address.
    pub async fn listen(&self, answerer: impl Answerer + 'static) -> TestResult<String> {
        match &self.kind {
            Kind::Memory(network) => {
                network.listen("answering", sites(answerer));
                Ok("answering".to_owned())
            }
            Kind::Detour(network, detours) => {
                let own = Detours::around(network.of(ANSWERING, "answering"));
                network.listen("answering", passing_on(&own, sites(answerer)));
                found(detours, "answering").await?;
                Ok("answering".to_owned())
            }
            Kind::Grpc { nodes, server_options } => {
                let node = listening(answerer, server_options.clone()).await?;
                let address = node.addr().to_string();
                nodes.lock().unwrap_or_else(PoisonError::into_inner).insert(address.clone(), node);
                Ok(address)
            }
        }
    }

    /// Simulates the death of the process at an address.
    pub fn kill(&self, address: &str) {
        match &self.kind {
            Kind::Memory(network) | Kind::Detour(network, _) => network.kill(address),
            Kind::Grpc { nodes, .. } => drop(nodes.lock().unwrap_or_else(PoisonError::into_inner).remove(address)),
        }
    }

    /// Returns an address on which no process is listening.
    pub async fn nobody(&self) -> TestResult<String> {
        match &self.kind {
            Kind::Memory(_) | Kind::Detour(..) => Ok("nobody".to_owned()),
            Kind::Grpc { .. } => Ok(tokio::net::TcpListener::bind("127.0.0.1:0").await?.local_addr()?.to_string()),
        }
    }

    pub async fn ask(
        &self,
        address: &str,
        question: impl Into<Bytes>,
    ) -> Result<Bytes, atoll_ports::transport::Failure> {
        self.way.ask(address, Service::Sites, question.into(), SOON).await
    }

    pub async fn converse(&self, address: &str, opening: &'static str) -> TestResult<Conversation> {
        Ok(self.way.converse(address, Service::Sites, Bytes::from_static(opening.as_bytes())).await?)
    }
}

/// Returns the options of a local test node.
pub fn options(node: NodeId) -> Options {
    Options::new(node, format!("node-{node}.example:1"))
}

/// Issues a certificate for a local test node.
pub fn tls(authority: &Authority, node: NodeId) -> Result<PeerTls> {
    let issued = authority.issue(node, &["127.0.0.1".to_owned()], HOUR)?;
    PeerTls::from_pem(authority.certificate().as_bytes(), issued.certificate.as_bytes(), issued.key.as_bytes())
}

/// Starts a cluster node that serves [`Service::Sites`] on a free port.
pub async fn listening(answerer: impl Answerer + 'static, options: Options) -> TestResult<Listening> {
    let node = listen("127.0.0.1:0".parse()?, sites(answerer), options).await?;
    node.belongs_to(CLUSTER);
    Ok(node)
}

pub fn sites(answerer: impl Answerer + 'static) -> Answerers {
    Answerers::default().with(Service::Sites, Arc::new(answerer))
}

/// Adds the relay service to a node's handlers.
pub fn passing_on(detours: &Detours, own: Answerers) -> Answerers {
    own.clone().with(Service::Detours, detours.answerer(own, |_| {}))
}

/// Returns handlers that accept heartbeats.
pub fn heartbeats() -> Answerers {
    Answerers::default().with(Service::Membership, Arc::new(echo()))
}

/// Sends requests to a node until a detour to it exists.
pub async fn found(detours: &Detours, address: &str) -> TestResult {
    let asking = async {
        while detours.to(address).is_none() {
            let _ = detours.ask(address, Service::Membership, Bytes::new(), SOON).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    soon("detour", asking).await
}

type Answering = Box<dyn Fn(NodeId, Bytes) -> BoxFuture<'static, Result<Bytes>> + Send + Sync>;
type Holding = Box<dyn Fn(Bytes, Conversation) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// A handler of unary requests that calls a closure.
pub struct Answers(Answering);

/// A handler of streams that calls a closure.
pub struct Holds(Holding);

pub fn answering<F: Future<Output = Result<Bytes>> + Send + 'static>(
    answer: impl Fn(NodeId, Bytes) -> F + Send + Sync + 'static,
) -> Answers {
    Answers(Box::new(move |from, question| Box::pin(answer(from, question))))
}

pub fn holding<F: Future<Output = Result<()>> + Send + 'static>(
    hold: impl Fn(Bytes, Conversation) -> F + Send + Sync + 'static,
) -> Holds {
    Holds(Box::new(move |opening, conversation| Box::pin(hold(opening, conversation))))
}

/// Returns a handler that echoes each request.
pub fn echo() -> Answers {
    answering(|_, question| async { Ok(question) })
}

#[dyn_async]
impl Answerer for Answers {
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes> {
        (self.0)(from, question).await
    }
}

#[dyn_async]
impl Answerer for Holds {
    async fn answer(&self, _: NodeId, _: Bytes) -> Result<Bytes> {
        Err(Error::unsupported("unary requests are not supported"))
    }

    async fn converse(&self, _: NodeId, opening: Bytes, conversation: Conversation) -> Result<()> {
        (self.0)(opening, conversation).await
    }
}

/// Waits for an expected event, and fails after [`SOON`].
pub async fn soon<T>(what: &str, happens: impl Future<Output = T>) -> TestResult<T> {
    tokio::time::timeout(SOON, happens).await.map_err(|_| format!("{what}: timed out after {SOON:?}").into())
}
