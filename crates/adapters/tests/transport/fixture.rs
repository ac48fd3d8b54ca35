//! Test nodes on each kind of network, and RPC handlers built from closures.

use atoll_adapters::transport::certificates::Authority;
use atoll_adapters::transport::detour::Detours;
use atoll_adapters::transport::memory::Network;
use atoll_adapters::transport::tcp::{Options, PeerTls, RpcServer, TcpTransport, listen};
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, NodeId, Result};
use atoll_ports::transport::{RpcHandler, RpcHandlers, RpcStream, Service, Transport};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

pub type TestResult<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The timeout for expected events. It allows for a machine that is busy with other tests.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The id of the client node.
pub const CLIENT: NodeId = NodeId(1);

/// The id of the server node.
pub const SERVER: NodeId = NodeId(2);

/// The id of the relay node, which can reach both the client and the server.
pub const RELAY: NodeId = NodeId(3);

pub const HOUR: Duration = Duration::from_secs(3600);

pub const CLUSTER: ClusterId = ClusterId(7);

/// A network with one client node and the servers that it calls.
pub struct Fixture {
    pub transport: Arc<dyn Transport>,
    kind: NetworkKind,
}

enum NetworkKind {
    Memory(Network),
    /// The direct link is cut, so traffic goes through a relay.
    Detour(Network, Detours),
    Tcp {
        nodes: Mutex<HashMap<String, RpcServer>>,
        server_options: Options,
    },
}

impl Fixture {
    pub fn memory() -> Fixture {
        let network = Network::default();
        Fixture { transport: network.transport(CLIENT, "asking"), kind: NetworkKind::Memory(network) }
    }

    /// Creates a network in which the client reaches the server only through a third node.
    pub async fn detour() -> TestResult<Fixture> {
        let network = Network::default();
        let detours = Detours::new(network.transport(CLIENT, "asking"));
        let relay = Detours::new(network.transport(RELAY, "between"));
        network.listen("between", with_relay(&relay, heartbeats()));
        detours.call("between", Service::Membership, Bytes::new(), TEST_TIMEOUT).await?;
        network.cut("asking", "answering");
        Ok(Fixture { transport: Arc::new(detours.clone()), kind: NetworkKind::Detour(network, detours) })
    }

    pub fn tcp() -> Fixture {
        Self::with_options(options(CLIENT), options(SERVER))
    }

    pub fn tls() -> TestResult<Fixture> {
        let authority = Authority::new(HOUR)?;
        let tls_options = |node| Ok::<_, Error>(Options { tls: Some(tls(&authority, node)?), ..options(node) });
        Ok(Self::with_options(tls_options(CLIENT)?, tls_options(SERVER)?))
    }

    fn with_options(client_options: Options, server_options: Options) -> Fixture {
        let transport = TcpTransport::new(client_options);
        transport.set_cluster(CLUSTER);
        Fixture { transport: Arc::new(transport), kind: NetworkKind::Tcp { nodes: Mutex::default(), server_options } }
    }

    /// Starts a server for [`Service::Sites`] and returns its address.
    pub async fn listen(&self, handler: impl RpcHandler + 'static) -> TestResult<String> {
        match &self.kind {
            NetworkKind::Memory(network) => {
                network.listen("answering", sites(handler));
                Ok("answering".to_owned())
            }
            NetworkKind::Detour(network, detours) => {
                let server_detours = Detours::new(network.transport(SERVER, "answering"));
                network.listen("answering", with_relay(&server_detours, sites(handler)));
                wait_for_detour(detours, "answering").await?;
                Ok("answering".to_owned())
            }
            NetworkKind::Tcp { nodes, server_options } => {
                let node = start_server(handler, server_options.clone()).await?;
                let address = node.addr().to_string();
                nodes.lock().unwrap_or_else(PoisonError::into_inner).insert(address.clone(), node);
                Ok(address)
            }
        }
    }

    /// Simulates the death of the process at an address.
    pub fn kill(&self, address: &str) {
        match &self.kind {
            NetworkKind::Memory(network) | NetworkKind::Detour(network, _) => network.kill(address),
            NetworkKind::Tcp { nodes, .. } => {
                drop(nodes.lock().unwrap_or_else(PoisonError::into_inner).remove(address))
            }
        }
    }

    /// Returns an address on which no process is listening.
    pub async fn unused_address(&self) -> TestResult<String> {
        match &self.kind {
            NetworkKind::Memory(_) | NetworkKind::Detour(..) => Ok("nobody".to_owned()),
            NetworkKind::Tcp { .. } => {
                Ok(tokio::net::TcpListener::bind("127.0.0.1:0").await?.local_addr()?.to_string())
            }
        }
    }

    pub async fn call(
        &self,
        address: &str,
        request: impl Into<Bytes>,
    ) -> Result<Bytes, atoll_ports::transport::RpcError> {
        self.transport.call(address, Service::Sites, request.into(), TEST_TIMEOUT).await
    }

    pub async fn open_stream(&self, address: &str, opening: &'static str) -> TestResult<RpcStream> {
        Ok(self.transport.open_stream(address, Service::Sites, Bytes::from_static(opening.as_bytes())).await?)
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
pub async fn start_server(handler: impl RpcHandler + 'static, options: Options) -> TestResult<RpcServer> {
    let node = listen("127.0.0.1:0".parse()?, sites(handler), options).await?;
    node.set_cluster(CLUSTER);
    Ok(node)
}

pub fn sites(handler: impl RpcHandler + 'static) -> RpcHandlers {
    RpcHandlers::default().with(Service::Sites, Arc::new(handler))
}

/// Adds the relay service to a node's handlers.
pub fn with_relay(detours: &Detours, handlers: RpcHandlers) -> RpcHandlers {
    handlers.clone().with(Service::Detours, detours.handler(handlers, |_| {}))
}

/// Returns handlers that accept heartbeats.
pub fn heartbeats() -> RpcHandlers {
    RpcHandlers::default().with(Service::Membership, Arc::new(echo()))
}

/// Sends requests to a node until a detour to it exists.
pub async fn wait_for_detour(detours: &Detours, address: &str) -> TestResult {
    let probing = async {
        while detours.relay_for(address).is_none() {
            let _ = detours.call(address, Service::Membership, Bytes::new(), TEST_TIMEOUT).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    within_timeout("detour", probing).await
}

type UnaryFn = Box<dyn Fn(NodeId, Bytes) -> BoxFuture<'static, Result<Bytes>> + Send + Sync>;
type StreamFn = Box<dyn Fn(Bytes, RpcStream) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// A handler of unary requests that calls a closure.
pub struct UnaryHandler(UnaryFn);

/// A handler of streams that calls a closure.
pub struct StreamHandler(StreamFn);

pub fn unary_handler<F: Future<Output = Result<Bytes>> + Send + 'static>(
    handle: impl Fn(NodeId, Bytes) -> F + Send + Sync + 'static,
) -> UnaryHandler {
    UnaryHandler(Box::new(move |from, request| Box::pin(handle(from, request))))
}

pub fn stream_handler<F: Future<Output = Result<()>> + Send + 'static>(
    handle: impl Fn(Bytes, RpcStream) -> F + Send + Sync + 'static,
) -> StreamHandler {
    StreamHandler(Box::new(move |opening, stream| Box::pin(handle(opening, stream))))
}

/// Returns a handler that echoes each request.
pub fn echo() -> UnaryHandler {
    unary_handler(|_, request| async { Ok(request) })
}

#[dyn_async]
impl RpcHandler for UnaryHandler {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        (self.0)(from, request).await
    }
}

#[dyn_async]
impl RpcHandler for StreamHandler {
    async fn handle_call(&self, _: NodeId, _: Bytes) -> Result<Bytes> {
        Err(Error::unsupported("unary requests are not supported"))
    }

    async fn handle_stream(&self, _: NodeId, opening: Bytes, stream: RpcStream) -> Result<()> {
        (self.0)(opening, stream).await
    }
}

/// Waits for an expected event, and fails after [`TEST_TIMEOUT`].
pub async fn within_timeout<T>(description: &str, event: impl Future<Output = T>) -> TestResult<T> {
    tokio::time::timeout(TEST_TIMEOUT, event)
        .await
        .map_err(|_| format!("{description}: timed out after {TEST_TIMEOUT:?}").into())
}
