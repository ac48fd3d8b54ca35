//! The properties of a client connection.

use std::net::SocketAddr;

/// A connected client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Client {
    /// The client's address.
    pub(crate) address: SocketAddr,
    /// True if the connection uses TLS.
    pub(crate) tls: bool,
}

impl Client {
    /// Returns true if the client connected from a loopback address.
    pub(crate) fn is_local(self) -> bool {
        self.address.ip().to_canonical().is_loopback()
    }
}
