//! Accepts connections from other nodes.

use super::dispatch::{Dispatcher, LocalNode};
use super::greeting::{self, HandshakeError};
use super::tls::{Peer, explain_tls_error};
use super::traffic::StallDetector;
use super::{Options, framed};
use crate::transport::sockets::{Connection, Listener};
use atoll_model::{ClusterId, Error, ErrorKind, Result};
use atoll_ports::task::{Task, TaskScope, TaskSet, spawn_essential};
use atoll_ports::transport::{RpcError, RpcHandlers};
use parking_lot::Mutex;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The maximum number of concurrent connections. Each peer has up to three per event loop, and their replacements.
const MAX_CONNECTIONS: usize = 1 << 14;

/// The minimum interval between warnings about incompatible nodes, which reconnect many times a second.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A running server for other nodes. Dropping it aborts all calls immediately; see [`RpcServer::shutdown`].
pub struct RpcServer {
    address: SocketAddr,
    node: Arc<LocalNode>,
    stop: watch::Sender<bool>,
    shutdown_timeout: Duration,
    task: Task<()>,
}

/// Serves a node's RPC handlers at an address. Port 0 selects any free port.
///
/// # Errors
/// `InvalidParameterValue` if the address is not a loopback address and there is no certificate. `ConfigurationFile` if
/// the certificate belongs to another node. `Io` if the address cannot be bound.
pub async fn listen(address: SocketAddr, handlers: RpcHandlers, options: Options) -> Result<RpcServer> {
    match &options.tls {
        Some(tls) => tls.check_node(options.node)?,
        None if !address.ip().is_loopback() => {
            let message = format!(
                "cannot listen for other nodes at {address} without certificates: any client could impersonate a node"
            );
            return Err(Error::new(ErrorKind::InvalidParameterValue, message)
                .hint("Create certificates with `atoll cert`, or listen on a loopback address."));
        }
        None => {}
    }
    let fail = |error| Error::new(ErrorKind::Io, format!("could not listen for other nodes at {address}: {error}"));
    let listener = options.sockets.listen(address).await.map_err(fail)?;
    let address = listener.address().map_err(fail)?;
    let node = Arc::new(LocalNode {
        identity: options.local_identity(),
        handlers,
        workers: TaskScope::current(),
        stall_detector: options.event_loop.clone().map(|own| StallDetector::new(own, options.keepalive_timeout)),
        is_peer_address: OnceLock::new(),
    });
    let (stop, stopping) = watch::channel(false);
    let shutdown_timeout = options.shutdown_timeout;
    let server = Server { node: node.clone(), options, stopping, warned_at: Arc::default() };
    let task = server.spawn(listener);
    Ok(RpcServer { address, node, stop, shutdown_timeout, task })
}

impl RpcServer {
    /// Returns the bound address.
    pub fn addr(&self) -> SocketAddr {
        self.address
    }

    /// Sets the node's cluster. Until then, other nodes may call only the service needed for joining,
    /// [`Service::Consensus`](atoll_ports::transport::Service::Consensus).
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.node.identity.set_cluster(cluster);
    }

    /// Returns a closure that is equivalent to [`RpcServer::set_cluster`].
    pub fn cluster_setter(&self) -> impl Fn(ClusterId) + Send + Sync + use<> {
        let node = self.node.clone();
        move |cluster| node.identity.set_cluster(cluster)
    }

    /// Rejects requests that were sent to an address for which `is_peer_address` is true, unless this node advertises
    /// it. After IP addresses have changed, another member's host name may resolve to this node for a while, and a
    /// certificate may be valid for both names. Only the first call has an effect.
    pub fn reject_requests_for(&self, is_peer_address: impl Fn(&str) -> bool + Send + Sync + 'static) {
        let _ = self.node.is_peer_address.set(Box::new(is_peer_address));
    }

    /// Stops accepting calls and waits for those in progress, for at most [`Options::shutdown_timeout`].
    pub async fn shutdown(mut self) {
        self.stop.send_replace(true);
        // Calls that are still running afterwards are aborted with the task.
        let _ = tokio::time::timeout(self.shutdown_timeout, &mut self.task).await;
    }
}

impl Drop for RpcServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for RpcServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RpcServer").field("address", &self.address).finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Server {
    node: Arc<LocalNode>,
    options: Options,
    stopping: watch::Receiver<bool>,
    /// The time of the last warning about an incompatible node.
    warned_at: Arc<Mutex<Option<Instant>>>,
}

impl Server {
    /// Neither `async` nor inlined, so that the task is compiled in this crate, at its optimization level.
    #[inline(never)]
    fn spawn(self, listener: Box<dyn Listener>) -> Task<()> {
        spawn_essential(self.run(listener))
    }

    /// Accepts connections until shutdown, then waits for the open ones. Dropping this future closes them.
    async fn run(mut self, mut listener: Box<dyn Listener>) {
        let mut connections = TaskSet::default();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, peer)) => connections.spawn(self.clone().serve(stream, peer)),
                    Err(error) => {
                        // The likely cause is too many open files, so retry after a pause.
                        tracing::warn!("could not accept connection from another node: {error}");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(_) = connections.join_next() => {}
                _ = self.stopping.changed() => break,
            }
        }
        drop(listener);
        while connections.join_next().await.is_some() {}
    }

    async fn serve(self, stream: Box<dyn Connection>, peer: SocketAddr) {
        let Some(tls) = self.options.tls.clone() else {
            return self.serve_requests(stream, Peer::default(), peer).await;
        };
        match tokio::time::timeout(self.options.connect_timeout, tls.accept(stream)).await {
            Ok(Ok((stream, authenticated))) => self.serve_requests(Box::new(stream), authenticated, peer).await,
            Ok(Err(error)) => match explain_tls_error(&error, &format!("the node connecting from {peer}")) {
                Some(error) => tracing::warn!("{error}"),
                None => tracing::debug!("connection from {peer}: {error}"),
            },
            Err(_) => tracing::debug!(
                "connection from {peer}: TLS handshake timed out after {:?}",
                self.options.connect_timeout
            ),
        }
    }

    /// Serves the requests on one connection.
    async fn serve_requests(self, mut socket: Box<dyn Connection>, client: Peer, peer: SocketAddr) {
        let mut disconnect = self.options.disconnect_signal.subscribe();
        let greeted = tokio::time::timeout(self.options.keepalive_timeout, greeting::as_server(&mut socket)).await;
        let carries_data = match greeted.unwrap_or_else(|elapsed| Err(HandshakeError::Io(elapsed.into()))) {
            Ok(carries_data) => carries_data,
            Err(HandshakeError::Outdated) => return self.warn_of_outdated_node(peer),
            Err(HandshakeError::UsesTls) => {
                let hint = "Either all nodes of a cluster have certificates, or none has.";
                return self.warn_of_incompatible_node(peer, "the peer uses TLS, and this node does not", Some(hint));
            }
            Err(HandshakeError::Foreign) => {
                let hint = "This port is only for cluster nodes. Clients connect to --sql-addr or --http-addr.";
                tracing::warn!(hint, "closed connection from {peer}: the peer is not a node of Atoll");
                return;
            }
            Err(HandshakeError::Io(error)) => {
                tracing::debug!("connection from {peer}: {error}");
                return;
            }
        };
        let Server { node, options, stopping, .. } = self;
        let dispatcher = Dispatcher { node, client, client_address: peer, client_node: disconnect.peer() };
        tokio::select! {
            () = framed::serve(socket, carries_data, dispatcher, &options, stopping) => {}
            () = disconnect.wait() => {
                tracing::debug!("connection from {peer}: closed because the node reported it as lost");
            }
        }
    }

    fn warn_of_outdated_node(&self, peer: SocketAddr) {
        let error = RpcError::outdated(&peer.ip().to_string()).error();
        self.warn_of_incompatible_node(peer, error.message(), error.hint_text());
    }

    fn warn_of_incompatible_node(&self, peer: SocketAddr, reason: &str, hint: Option<&str>) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_some_and(|time| time.elapsed() < WARNING_INTERVAL) {
            return;
        }
        *warned_at = Some(Instant::now());
        tracing::warn!(hint, "closed connection from {peer}: {reason}");
    }
}
