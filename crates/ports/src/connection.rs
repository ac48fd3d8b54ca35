//! The network connection of a wire protocol client.
//!
//! Invariant: these properties do not change during a session.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A client's connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientConnection {
    /// Its two ends.
    pub addresses: Addresses,
    /// `None` if it is not encrypted.
    pub tls: Option<TlsState>,
}

/// The two ends of a connection.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Addresses {
    /// The client's address.
    pub client: SocketAddr,
    /// The address at which the server accepted the connection.
    pub server: SocketAddr,
}

/// The result of a TLS handshake, with the names that OpenSSL uses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TlsState {
    /// The protocol version.
    pub version: String,
    /// The cipher suite.
    pub cipher: String,
    /// The length of the cipher's key.
    pub bits: i32,
}
