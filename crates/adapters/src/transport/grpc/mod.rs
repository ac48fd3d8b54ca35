//! The port between nodes over gRPC: HTTP/2 on a TCP connection from each event loop of a node to each other node, with mutual TLS between hosts.
//!
//! A question is a call `/atoll.<service>/ask` with one message each way, a conversation a bidirectional stream `/atoll.<service>/converse`.
//! What the port's contract asks beyond HTTP/2 has a module each: `envelope` for damage and errors, `identity` for who may speak to whom,
//! `conversation` for how one ends, `tls` for who somebody is.
//!
//! Invariant: a failure says no more than is known. Only what surely was not sent is `Unreached`, and sent again by itself; everything
//! after that is `Lost`.
//!
//! A question costs a stream of HTTP/2: on one busy machine it took 100 µs there and back, where a message in an open conversation took 35 µs, and 12 µs
//! over TCP alone. So what is asked again and again, as statements are, belongs into a conversation.
//!
//! The connections are hyper's, and not those of tonic's `Channel`: that one keeps to itself whether a request was sent, and puts a queue and a
//! task in front of each connection, which a statement on its way to another node would wait for.

mod call;
mod client;
mod connection;
mod conversation;
mod envelope;
mod identity;
mod server;
mod service;
mod severing;
mod tls;

pub use client::GrpcTransport;
pub use identity::Versions;
pub use server::{Listening, listen};
pub use severing::Severing;
pub use tls::PeerTls;

use crate::transport::sockets::{Sockets, Tcp};
use atoll_model::NodeId;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;

/// Bytes of one conversation that have arrived, or are on their way, and are not read yet. A slow reader holds its sender up there.
const STREAM_WINDOW: u32 = 256 << 10;

/// The same for a whole connection. It is what all its calls can have together, so that slow readers leave enough to the others.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

/// Calls on one connection at a time. Those beyond wait.
const MAX_CALLS: u32 = CONNECTION_WINDOW / STREAM_WINDOW;

/// Calls that are given up before the other node has looked at them. Nodes do that in numbers, whenever one of them is slow for a moment;
/// hyper takes a few for an attack, and ends the connection with all that is said on it. So this is no limit of its own, and there is
/// none to what still arrives for calls that are forgotten: peers are nodes of the cluster.
const MAX_GIVEN_UP: usize = MAX_CALLS as usize;

/// What a node has to know to speak to others.
#[derive(Clone, Debug)]
pub struct Options {
    /// Its number, unique in the cluster.
    pub node: NodeId,
    /// Where others reach it (`host:port`).
    pub address: String,
    /// The versions of the protocol that it speaks: [`Versions::OURS`], or fewer of them.
    pub speaks: Versions,
    /// The network on which it does.
    pub sockets: Arc<dyn Sockets>,
    /// Where it listens: an event loop of its own saves most questions a hand-over between threads. `None`: where [`listen`] is called.
    pub event_loop: Option<Handle>,
    /// Whether it compresses what it sends. All nodes understand that from version 2 of the protocol on.
    pub compresses: bool,
    /// The node's certificate. Without one, it can only be reached from its own host, and takes everybody there at their word.
    pub tls: Option<PeerTls>,
    /// By which connections that a node has made can be ended here.
    pub severing: Severing,
    /// How long making a connection may take, name service and TLS included.
    pub connect_within: Duration,
    /// After how long without a sign of life, not even an answer to a ping, a connection is given up.
    pub silence: Duration,
    /// How long [`Listening::shutdown`] waits for what is under way.
    pub grace: Duration,
}

impl Options {
    /// Those of a node, with time-outs for one data centre.
    pub fn new(node: NodeId, address: impl Into<String>) -> Self {
        Options {
            node,
            address: address.into(),
            speaks: Versions::OURS,
            sockets: Arc::new(Tcp),
            event_loop: None,
            compresses: false,
            tls: None,
            severing: Severing::default(),
            connect_within: Duration::from_secs(3),
            silence: Duration::from_secs(4),
            grace: Duration::from_secs(5),
        }
    }

    fn codec(&self) -> envelope::Codec {
        envelope::Codec { compresses: self.compresses }
    }

    fn own(&self) -> identity::Own {
        identity::Own::new(identity::Identity {
            node: self.node,
            address: self.address.clone(),
            speaks: self.speaks,
            cluster: None,
        })
    }
}
