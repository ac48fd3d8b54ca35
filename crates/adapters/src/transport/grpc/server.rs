//! Accepts connections from other nodes.

use super::conversation::reason;
use super::service::Answering;
use super::tls::{Peer, explain};
use super::{CONNECTION_WINDOW, MAX_CALLS, MAX_GIVEN_UP, Options, STREAM_WINDOW};
use crate::transport::sockets::{Connection, Listener};
use atoll_model::{ClusterId, Error, ErrorKind, Result};
use atoll_ports::transport::Answerers;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use std::convert::Infallible;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

/// The maximum number of concurrent connections. Each peer has one per event loop, or two while it replaces one.
const MAX_CONNECTIONS: usize = 1 << 14;

/// A running server for other nodes. Dropping it aborts all calls immediately; see [`Listening::shutdown`].
pub struct Listening {
    address: SocketAddr,
    answering: Arc<Answering>,
    stop: watch::Sender<bool>,
    grace: Duration,
    task: JoinHandle<()>,
}

/// Serves a node's RPC handlers at an address. Port 0 selects any free port.
///
/// # Errors
/// `InvalidParameterValue` if the address is not a loopback address and there is no certificate. `ConfigurationFile` if
/// the certificate belongs to another node. `Io` if the address cannot be bound.
pub async fn listen(address: SocketAddr, answerers: Answerers, options: Options) -> Result<Listening> {
    match &options.tls {
        Some(tls) => tls.is_of(options.node)?,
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
    let workers = Handle::current();
    let event_loop = options.event_loop.clone().unwrap_or_else(|| workers.clone());
    let sockets = options.sockets.clone();
    let listener = event_loop.spawn(async move { sockets.listen(address).await }).await;
    let listener = listener.map_err(io::Error::other).flatten().map_err(fail)?;
    let address = listener.address().map_err(fail)?;
    let answering = Arc::new(Answering {
        own: options.own(),
        answerers,
        codec: options.codec(),
        workers,
        is_peer_address: OnceLock::new(),
    });
    let (stop, stopping) = watch::channel(false);
    let grace = options.grace;
    let server = Server { answering: answering.clone(), options, stopping };
    let task = event_loop.spawn(server.run(listener));
    Ok(Listening { address, answering, stop, grace, task })
}

impl Listening {
    /// Returns the bound address.
    pub fn addr(&self) -> SocketAddr {
        self.address
    }

    /// Sets the node's cluster. Until then, other nodes may call only the service needed for joining,
    /// [`Service::Consensus`](atoll_ports::transport::Service::Consensus).
    pub fn belongs_to(&self, cluster: ClusterId) {
        self.answering.own.belongs_to(cluster);
    }

    /// Returns a function that does what [`Listening::belongs_to`] does.
    pub fn cluster_setter(&self) -> impl Fn(ClusterId) + Send + Sync + use<> {
        let answering = self.answering.clone();
        move |cluster| answering.own.belongs_to(cluster)
    }

    /// Rejects requests that were sent to an address for which `is_peer_address` is true, unless this node advertises
    /// it. After IP addresses have changed, another member's host name may resolve to this node for a while, and a
    /// certificate may be valid for both names. Only the first call has an effect.
    pub fn reject_requests_for(&self, is_peer_address: impl Fn(&str) -> bool + Send + Sync + 'static) {
        let _ = self.answering.is_peer_address.set(Box::new(is_peer_address));
    }

    /// Stops accepting calls and waits for those in progress, for at most [`Options::grace`].
    pub async fn shutdown(mut self) {
        self.stop.send_replace(true);
        // Calls that are still running afterwards are aborted with the task.
        let _ = tokio::time::timeout(self.grace, &mut self.task).await;
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for Listening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listening").field("address", &self.address).finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Server {
    answering: Arc<Answering>,
    options: Options,
    stopping: watch::Receiver<bool>,
}

impl Server {
    /// Accepts connections until shutdown, then waits for the open ones. Dropping this future closes them.
    async fn run(mut self, mut listener: Box<dyn Listener>) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                taken = listener.accept(), if connections.len() < MAX_CONNECTIONS => match taken {
                    Ok((stream, peer)) => drop(connections.spawn(self.clone().serve(stream, peer))),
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
            return self.speak(stream, Peer::default(), peer).await;
        };
        match tokio::time::timeout(self.options.connect_within, tls.accept(stream)).await {
            Ok(Ok((stream, proven))) => self.speak(stream, proven, peer).await,
            Ok(Err(error)) => match explain(&error, &format!("the node connecting from {peer}")) {
                Some(error) => tracing::warn!("{error}"),
                None => tracing::debug!("connection from {peer}: {error}"),
            },
            Err(_) => tracing::debug!(
                "connection from {peer}: TLS handshake timed out after {:?}",
                self.options.connect_within
            ),
        }
    }

    /// Serves the requests on one connection.
    async fn speak(mut self, stream: impl AsyncRead + AsyncWrite + Unpin + Send, proven: Peer, peer: SocketAddr) {
        let mut severed = self.options.severing.connection();
        let on_it = Arc::new((self.answering, proven, severed.whose()));
        let service = service_fn(move |request| {
            let on_it = on_it.clone();
            async move {
                let (answering, proven, whose) = &*on_it;
                Ok::<_, Infallible>(answering.respond(request, proven, whose).await)
            }
        });
        let connection = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_concurrent_streams(MAX_CALLS)
            .max_pending_accept_reset_streams(MAX_GIVEN_UP)
            .max_local_error_reset_streams(None)
            .keep_alive_interval(self.options.silence / 2)
            .keep_alive_timeout(self.options.silence / 2)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection);
        let ended = tokio::select! {
            ended = &mut connection => ended,
            () = severed.wait() => return tracing::debug!("connection from {peer}: closed because the node reported it as lost"),
            _ = self.stopping.changed() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        match ended {
            Err(error) if is_garbage(&error) => {
                let hint = "This port is only for cluster nodes. Clients connect to --sql-addr or --http-addr.";
                tracing::warn!(hint, "closed connection from {peer}: {}", reason(&error));
            }
            // The calls on this connection report the error themselves.
            Err(error) => tracing::debug!("connection from {peer}: {error}"),
            Ok(()) => {}
        }
    }
}

/// Returns true if a connection ended because of a protocol error, not an I/O error or a timeout.
fn is_garbage(error: &hyper::Error) -> bool {
    let failure: &(dyn std::error::Error + 'static) = error;
    let mut causes = std::iter::successors(Some(failure), |cause| cause.source());
    !error.is_timeout() && !causes.any(|cause| cause.is::<io::Error>())
}
