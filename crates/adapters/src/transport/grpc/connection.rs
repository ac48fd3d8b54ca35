//! Opens connections to other nodes.
//!
//! Invariant: a connection is returned only after the peer has sent its first bytes, which proves that it is alive and
//! has accepted this node. The kernel accepts connections even for a hung process, and with TLS 1.3 a client receives
//! the rejection of its certificate only after the handshake.

use super::tls::explain_tls_error;
use super::{CONNECTION_WINDOW, FRAME_BYTES, Options, STREAM_WINDOW};
use crate::transport::sockets::{self, Sockets};
use atoll_model::{Error, ErrorKind};
use atoll_ports::transport::RpcError;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::http::uri::Authority;
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::io::{self, ErrorKind as Io};
use std::sync::{Arc, OnceLock};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::task::AbortHandle;
use tonic::body::Body;

/// A connection to a node. Clones share it, and it closes when the last one is dropped.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub requests: SendRequest<Body>,
    pub authority: Authority,
    /// The task that owns the socket. Aborting it ends all calls.
    pub task: AbortHandle,
}

/// Connects to the node at an address.
///
/// # Errors
/// `ConnectionRefused` if the connection is refused, and `Unreachable` otherwise.
pub(super) async fn connect(address: &str, options: &Options) -> Result<Connection, RpcError> {
    let authority = Authority::try_from(address).map_err(|error| RpcError::unreachable(address, error))?;
    let connecting = async {
        let stream = dial(address, &*options.sockets).await?;
        let handshake = match &options.tls {
            None => http2_handshake(stream, options).await,
            Some(tls) => {
                let host = authority.host().trim_matches(['[', ']']);
                match tls.connect(host, stream).await {
                    Ok(stream) => http2_handshake(stream, options).await,
                    Err(error) => Err(error),
                }
            }
        };
        let (requests, task) = handshake.map_err(|error| handshake_failure(address, &error))?;
        Ok(Connection { requests, authority, task })
    };
    let timed_out = || {
        // A TLS listener sends nothing until the client starts the handshake.
        let tls_hint = if options.tls.is_none() { "; the node may require TLS" } else { "" };
        RpcError::unreachable(address, format!("no response within {:?}{tls_hint}", options.connect_timeout))
    };
    tokio::time::timeout(options.connect_timeout, connecting).await.unwrap_or_else(|_| Err(timed_out()))
}

/// Converts a handshake error. Certificate problems are also logged, because they persist until an operator fixes them.
fn handshake_failure(address: &str, error: &io::Error) -> RpcError {
    match explain_tls_error(error, &format!("the node at {address}")) {
        Some(error) => {
            tracing::warn!("{error}");
            RpcError::Unreachable(error)
        }
        None => RpcError::unreachable(address, error),
    }
}

/// Connects to the first of the resolved addresses that accepts.
async fn dial(address: &str, sockets: &dyn Sockets) -> Result<Box<dyn sockets::Connection>, RpcError> {
    let mut failure = None;
    for host in tokio::net::lookup_host(address).await.map_err(|error| RpcError::unreachable(address, error))? {
        match sockets.connect(host).await {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == Io::ConnectionRefused => {
                // Report a refusal only if no address failed in another way, because a refusal implies that the node is
                // not running.
                failure.get_or_insert_with(|| {
                    RpcError::ConnectionRefused(Error::new(
                        ErrorKind::SiteUnavailable,
                        format!("connection refused at {address}"),
                    ))
                });
            }
            Err(error) => failure = Some(RpcError::unreachable(address, error)),
        }
    }
    Err(failure.unwrap_or_else(|| RpcError::unreachable(address, "the host name does not resolve to any address")))
}

/// Waits for the server's preface and performs the HTTP/2 handshake.
async fn http2_handshake<S>(stream: S, options: &Options) -> io::Result<(SendRequest<Body>, AbortHandle)>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    // Keep the buffer small, so that later reads bypass it.
    let mut stream = BufReader::with_capacity(64, stream);
    if stream.fill_buf().await?.is_empty() {
        return Err(io::Error::new(Io::UnexpectedEof, "the node closed the connection immediately"));
    }
    let tasks = Tasks::default();
    let (requests, connection) = Builder::new(tasks.clone())
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_BYTES)
        .max_local_error_reset_streams(None)
        .keep_alive_interval(options.keepalive_timeout / 2)
        .keep_alive_timeout(options.keepalive_timeout / 2)
        .keep_alive_while_idle(true)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    // A connection error is reported to the calls that it ends.
    let calls = tokio::spawn(connection).abort_handle();
    Ok((requests, tasks.0.get().cloned().unwrap_or(calls)))
}

/// Spawns the tasks of a connection and records the first, which owns the socket. The others end with it.
#[derive(Clone, Default)]
struct Tasks(Arc<OnceLock<AbortHandle>>);

impl<F> Executor<F> for Tasks
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    fn execute(&self, task: F) {
        let task = tokio::spawn(task);
        self.0.get_or_init(|| task.abort_handle());
    }
}
