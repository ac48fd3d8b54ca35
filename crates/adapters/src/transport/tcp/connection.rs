//! Opens connections to other nodes.
//!
//! Invariant: a connection is returned only after the peer has sent its first bytes, which proves that it is alive and
//! has accepted this node. The kernel accepts connections even for a hung process, and with TLS 1.3 a client receives
//! the rejection of its certificate only after the handshake.

use super::Options;
use super::framed::Connection;
use super::greeting::{self, HandshakeError};
use super::timeout::{before, elapse};
use super::tls::explain_tls_error;
use super::traffic::TrafficClass;
use crate::transport::sockets::{self, Sockets};
use atoll_model::{Error, ErrorKind};
use atoll_ports::transport::RpcError;
use std::io::{self, ErrorKind as Io};
use std::pin::pin;
use std::sync::Arc;

/// Connects to the node at an address. `on_misdirected` is called if the address turns out to lead to another node.
///
/// # Errors
/// `ConnectionRefused` if the connection is refused, `Outdated` for a node of too old a release, and `Unreachable`
/// otherwise.
pub(super) async fn connect(
    address: &str,
    class: TrafficClass,
    options: &Options,
    on_misdirected: impl Fn() + Send + 'static,
) -> Result<Arc<Connection>, RpcError> {
    let connecting = async {
        let socket = dial(address, &*options.sockets).await?;
        match handshake(socket, address, class, options).await {
            Ok(socket) => Ok(Arc::new(Connection::start(socket, address, options, on_misdirected))),
            Err(HandshakeError::Outdated) => Err(RpcError::outdated(address)),
            Err(HandshakeError::Foreign | HandshakeError::UsesTls) => {
                Err(RpcError::unreachable(address, "the peer is not a node of Atoll"))
            }
            Err(HandshakeError::Io(error)) => Err(handshake_failure(address, &error)),
        }
    };
    let timed_out = || {
        // A TLS listener sends nothing until the client starts the handshake.
        let tls_hint = if options.tls.is_none() { "; the node may require TLS" } else { "" };
        RpcError::unreachable(address, format!("no response within {:?}{tls_hint}", options.connect_timeout))
    };
    before(pin!(elapse(options.connect_timeout)), connecting).await.unwrap_or_else(|| Err(timed_out()))
}

/// Performs the TLS handshake, and exchanges the greeting.
async fn handshake(
    socket: Box<dyn sockets::Connection>,
    address: &str,
    class: TrafficClass,
    options: &Options,
) -> Result<Box<dyn sockets::Connection>, HandshakeError> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let mut socket: Box<dyn sockets::Connection> = match &options.tls {
        Some(tls) => Box::new(tls.connect(host, socket).await?),
        None => socket,
    };
    greeting::as_client(&mut socket, class).await?;
    Ok(socket)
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
