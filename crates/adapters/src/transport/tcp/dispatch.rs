//! Decides whether a request is served, and by which handler.
//!
//! Invariant: a handler is returned only for an authenticated and authorized sender.

use super::disconnect::ConnectionPeer;
use super::identity::{Identity, LocalIdentity};
use super::tls::Peer;
use super::traffic::{CallKind, StallDetector};
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::task::TaskScope;
use atoll_ports::transport::{RpcHandler, RpcHandlers, Service};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

/// Returns true if another member of the cluster advertises the address.
type IsPeerAddress = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// The state that all incoming connections share.
pub(super) struct LocalNode {
    pub identity: LocalIdentity,
    pub handlers: RpcHandlers,
    /// The runtime for handlers that may take longer.
    pub workers: TaskScope,
    /// Present if the server has an event loop.
    pub stall_detector: Option<StallDetector>,
    pub is_peer_address: OnceLock<IsPeerAddress>,
}

/// Finds the handlers for the requests of one connection.
pub(super) struct Dispatcher {
    pub node: Arc<LocalNode>,
    pub client: Peer,
    pub client_address: SocketAddr,
    pub client_node: ConnectionPeer,
}

impl Dispatcher {
    /// Returns true if `target`, which the client has dialed, is another member's address.
    pub fn is_misdirected(&self, target: &str) -> bool {
        !self.node.identity.advertises(target) && self.node.is_peer_address.get().is_some_and(|is_peer| is_peer(target))
    }

    /// Authenticates and authorizes a request. Returns its sender and its handler.
    pub fn admit(
        &self,
        from: Option<&Identity>,
        service: Service,
        call: CallKind,
    ) -> Result<(NodeId, Arc<dyn RpcHandler>)> {
        let anonymous = || Error::new(ErrorKind::ProtocolViolation, "request does not identify the sending node");
        let from = from.ok_or_else(anonymous)?;
        self.client.verify(from.node)?;
        self.node.identity.authorize(from, service)?;
        self.client_node.get_or_init(|| from.node);
        let handler = self.node.handlers.of(service)?.clone();
        if call == CallKind::Unary && matches!(service, Service::Sites | Service::Groups) {
            // These calls are probes. They do not pass through the event loop, but must report its state.
            self.node.stall_detector.as_ref().map_or(Ok(()), StallDetector::check)?;
        }
        Ok((from.node, handler))
    }
}
