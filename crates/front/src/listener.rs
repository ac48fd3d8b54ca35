//! TCP listener for client connections.
//!
//! Invariant: the server listens only on loopback until some role has a password or host rules are set, because no
//! remote client could log in before then. Once it listens on the configured address, it never reverts to loopback.

use crate::access::DatabaseAccess;
use atoll_model::{Error, ErrorKind, Result};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;

/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 1024;

/// Delay after a failed `accept`. The usual cause is a temporary lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Delay between attempts to listen on the configured address.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A listener for SQL or HTTP clients.
pub(crate) struct ClientListener {
    protocol: &'static str,
    /// The listening socket. `None` if the fallback to loopback failed, for example because the port is in use.
    listener: Option<TcpListener>,
    address: SocketAddr,
    /// True if the socket listens on `address`, false while loopback is used instead.
    uses_configured_address: bool,
    access: DatabaseAccess,
}

impl ClientListener {
    /// Opens a listener for `address`. Port 0 selects a free port. `has_initial_password` is true if a role already has
    /// a password at startup, before the database is open.
    ///
    /// # Errors
    /// `Io` if the address is in use or does not belong to this machine.
    pub(crate) fn open(
        address: SocketAddr,
        protocol: &'static str,
        access: DatabaseAccess,
        has_initial_password: bool,
    ) -> Result<ClientListener> {
        let listen_error =
            |e: io::Error| Error::new(ErrorKind::Io, format!("could not listen on {address} for {protocol}: {e}"));
        let socket = bind(address).map_err(listen_error)?;
        let address = socket.local_addr().map_err(listen_error)?;
        if address.ip().to_canonical().is_loopback() || has_initial_password || access.admits_remote_clients() {
            let listener = Some(socket.listen(BACKLOG).map_err(listen_error)?);
            return Ok(ClientListener { protocol, listener, address, uses_configured_address: true, access });
        }
        drop(socket);
        tracing::info!(%address, "listening for {protocol} on loopback only until a role has a password");
        Ok(ClientListener {
            protocol,
            listener: listen_on_loopback(address),
            address,
            uses_configured_address: false,
            access,
        })
    }

    /// Returns the current listening address, or the configured address if there is no socket.
    pub(crate) fn address(&self) -> SocketAddr {
        self.listener.as_ref().and_then(|listener| listener.local_addr().ok()).unwrap_or(self.address)
    }

    /// Accepts connections and passes each to the callback, until shutdown.
    pub(crate) async fn accept_until_shutdown(
        mut self,
        shutdown: &CancellationToken,
        mut on_accept: impl FnMut(TcpStream, SocketAddr),
    ) {
        let mut has_failed = false;
        loop {
            let rebind_due = async {
                match (self.uses_configured_address, has_failed) {
                    (true, _) => std::future::pending().await,
                    (false, true) => tokio::time::sleep(BIND_RETRY_DELAY).await,
                    (false, false) => self.access.wait_for_remote_logins().await,
                }
            };
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = rebind_due => {}
                () = accept(self.listener.as_ref(), &mut on_accept) => {}
            }
            match self.listen_on_configured_address() {
                Ok(()) => {
                    tracing::info!(address = %self.address, "listening beyond loopback for {} because remote clients can now log in", self.protocol);
                }
                Err(error) if !has_failed => {
                    has_failed = true;
                    tracing::error!(address = %self.address, %error, "could not listen beyond loopback for {}, retrying", self.protocol);
                }
                Err(_) => {}
            }
        }
    }

    /// Switches to the configured address. Falls back to loopback on failure.
    fn listen_on_configured_address(&mut self) -> io::Result<()> {
        // Close the loopback socket first, because it conflicts with a wildcard address on the same port.
        self.listener = None;
        let listening = bind(self.address).and_then(|socket| socket.listen(BACKLOG));
        self.uses_configured_address = listening.is_ok();
        let (listener, outcome) = match listening {
            Ok(listener) => (Some(listener), Ok(())),
            Err(error) => (listen_on_loopback(self.address), Err(error)),
        };
        self.listener = listener;
        outcome
    }
}

/// Binds a socket to `address` without listening on it.
fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Allow binding while connections of a previous process are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Listens on the loopback interface at the port of `address`. Failure is only logged, because this is not the
/// configured address.
fn listen_on_loopback(address: SocketAddr) -> Option<TcpListener> {
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, address.port()));
    let listening = bind(loopback).and_then(|socket| socket.listen(BACKLOG));
    listening
        .inspect_err(|error| tracing::warn!("could not listen on {loopback} as a fallback for {address}: {error}"))
        .ok()
}

/// Accepts connections in a loop. Never returns.
async fn accept(listener: Option<&TcpListener>, on_accept: &mut impl FnMut(TcpStream, SocketAddr)) {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        match listener.accept().await {
            Ok((socket, address)) => on_accept(socket, address),
            Err(error) => {
                tracing::warn!(%error, "could not accept new connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}
