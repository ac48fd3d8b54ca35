//! Nodes for the checks, over each kind of network; and answerers from closures.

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

/// For what has to happen: long enough for a machine that is busy with other tests.
pub const SOON: Duration = Duration::from_secs(30);

/// The node that asks.
pub const ASKING: NodeId = NodeId(1);

/// The node that answers.
pub const ANSWERING: NodeId = NodeId(2);

/// A node that reaches both.
pub const BETWEEN: NodeId = NodeId(3);

pub const HOUR: Duration = Duration::from_secs(3600);

pub const CLUSTER: ClusterId = ClusterId(7);

/// A network with one node that asks, and others that answer.
pub struct World {
    pub way: Arc<dyn Transport>,
    kind: Kind,
}

enum Kind {
    Memory(Network),
    /// The direct way is cut.
    Detour(Network, Detours),
    Grpc {
        nodes: Mutex<HashMap<String, Listening>>,
        answering: Options,
    },
}

impl World {
    pub fn memory() -> World {
        let network = Network::default();
        World { way: network.of(ASKING, "asking"), kind: Kind::Memory(network) }
    }

    /// Both nodes are connected by a third one alone.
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

    fn over(asking: Options, answering: Options) -> World {
        let transport = GrpcTransport::new(asking);
        transport.belongs_to(CLUSTER);
        World { way: Arc::new(transport), kind: Kind::Grpc { nodes: Mutex::default(), answering } }
    }

    /// Has a node answer for [`Service::Sites`]; returns its address.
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
            Kind::Grpc { nodes, answering } => {
                let node = listening(answerer, answering.clone()).await?;
                let address = node.addr().to_string();
                nodes.lock().unwrap_or_else(PoisonError::into_inner).insert(address.clone(), node);
                Ok(address)
            }
        }
    }

    /// The process at an address is gone.
    pub fn kill(&self, address: &str) {
        match &self.kind {
            Kind::Memory(network) | Kind::Detour(network, _) => network.kill(address),
            Kind::Grpc { nodes, .. } => drop(nodes.lock().unwrap_or_else(PoisonError::into_inner).remove(address)),
        }
    }

    /// An address at which nobody listens.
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

/// The options of a node on this host.
pub fn options(node: NodeId) -> Options {
    Options::new(node, format!("node-{node}.example:1"))
}

/// The certificate of a node on this host.
pub fn tls(authority: &Authority, node: NodeId) -> Result<PeerTls> {
    let issued = authority.issue(node, &["127.0.0.1".to_owned()], HOUR)?;
    PeerTls::from_pem(authority.certificate().as_bytes(), issued.certificate.as_bytes(), issued.key.as_bytes())
}

/// A node of the cluster that answers for [`Service::Sites`] at a free port.
pub async fn listening(answerer: impl Answerer + 'static, options: Options) -> TestResult<Listening> {
    let node = listen("127.0.0.1:0".parse()?, sites(answerer), options).await?;
    node.belongs_to(CLUSTER);
    Ok(node)
}

pub fn sites(answerer: impl Answerer + 'static) -> Answerers {
    Answerers::default().with(Service::Sites, Arc::new(answerer))
}

/// What a node answers that passes on what is for others.
pub fn passing_on(detours: &Detours, own: Answerers) -> Answerers {
    own.clone().with(Service::Detours, detours.answerer(own, |_| {}))
}

/// A node that takes heartbeats.
pub fn heartbeats() -> Answerers {
    Answerers::default().with(Service::Membership, Arc::new(echo()))
}

/// Asks a node until there is a detour to it.
pub async fn found(detours: &Detours, address: &str) -> TestResult {
    let asking = async {
        while detours.to(address).is_none() {
            let _ = detours.ask(address, Service::Membership, Bytes::new(), SOON).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    soon("a detour", asking).await
}

type Answering = Box<dyn Fn(NodeId, Bytes) -> BoxFuture<'static, Result<Bytes>> + Send + Sync>;
type Holding = Box<dyn Fn(Bytes, Conversation) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// Answers questions with a closure.
pub struct Answers(Answering);

/// Holds conversations with a closure.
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

/// Answers each question with itself.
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
        Err(Error::unsupported("a question"))
    }

    async fn converse(&self, _: NodeId, opening: Bytes, conversation: Conversation) -> Result<()> {
        (self.0)(opening, conversation).await
    }
}

/// What has to happen, or the test fails.
pub async fn soon<T>(what: &str, happens: impl Future<Output = T>) -> TestResult<T> {
    tokio::time::timeout(SOON, happens).await.map_err(|_| format!("{what}: not within {SOON:?}").into())
}
