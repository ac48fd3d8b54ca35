//! The transport between nodes over TCP. Each event loop of a node has one connection to each other node for each class
//! of `traffic`, with mutual TLS between hosts.
//!
//! A connection begins with a `greeting`, and then carries the `framed` protocol. Its messages use `envelope` for
//! checksums and errors, `identity` for authorization, and `tls` for authentication.
//!
//! Invariant: only a request that was certainly not sent fails with `RpcError::Unreachable` or is retried
//! automatically. Any later failure is `RpcError::NoResponse`.

mod client;
mod connection;
mod connection_count;
mod disconnect;
mod dispatch;
mod envelope;
mod framed;
mod greeting;
mod identity;
mod server;
mod timeout;
mod tls;
mod traffic;

pub use client::TcpTransport;
pub use connection_count::ConnectionCount;
pub use disconnect::DisconnectSignal;
pub use identity::Versions;
pub use server::{RpcServer, listen};
pub use tls::PeerTls;

use crate::transport::sockets::{Sockets, Tcp};
use atoll_model::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// The flow control window of one stream in bytes. A slow reader blocks its sender at this limit.
const STREAM_WINDOW: u32 = 256 << 10;

/// The maximum number of concurrent calls on one connection. Further calls wait.
const MAX_CALLS: u32 = 8191;

/// The configuration of a node's transport.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node's ID, which is unique in the cluster.
    pub node: NodeId,
    /// The address at which other nodes reach this node (`host:port`).
    pub address: String,
    /// The supported protocol versions: [`Versions::CURRENT`] or a subrange.
    pub versions: Versions,
    /// The network to use.
    pub sockets: Arc<dyn Sockets>,
    /// The runtime that serves the streams of sites and queries, or `None` for the one that calls [`listen`]. A
    /// dedicated event loop saves most requests a handoff between threads.
    pub event_loop: Option<Handle>,
    /// Whether to compress outgoing messages.
    pub compress: bool,
    /// The node's certificate. Without one, the node can listen only on a loopback address and does not authenticate
    /// its peers.
    pub tls: Option<PeerTls>,
    /// The signal that closes the incoming connections of a given node.
    pub disconnect_signal: DisconnectSignal,
    /// The timeout for connecting, including name resolution and the TLS handshake.
    pub connect_timeout: Duration,
    /// The time without any traffic, including ping responses, after which a connection is closed. It is longer for
    /// an unused connection of a node that has many.
    pub keepalive_timeout: Duration,
    /// The count of the node's connections.
    pub connection_count: ConnectionCount,
    /// How long [`RpcServer::shutdown`] waits for calls in progress.
    pub shutdown_timeout: Duration,
}

impl Options {
    /// Creates a node's options, with timeouts that suit a single data center.
    pub fn new(node: NodeId, address: impl Into<String>) -> Self {
        Options {
            node,
            address: address.into(),
            versions: Versions::CURRENT,
            sockets: Arc::new(Tcp),
            event_loop: None,
            compress: false,
            tls: None,
            disconnect_signal: DisconnectSignal::default(),
            connect_timeout: Duration::from_secs(3),
            keepalive_timeout: Duration::from_secs(4),
            connection_count: ConnectionCount::default(),
            shutdown_timeout: Duration::from_secs(5),
        }
    }

    fn codec(&self) -> envelope::Codec {
        envelope::Codec { compress: self.compress }
    }

    fn local_identity(&self) -> identity::LocalIdentity {
        identity::LocalIdentity::new(identity::Identity {
            node: self.node,
            address: self.address.clone(),
            versions: self.versions,
            cluster: None,
        })
    }
}
