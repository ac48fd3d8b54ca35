//! An in-process network that can be partitioned, for testing code that communicates with other nodes.
//!
//! Invariant: as on a real network, a request that cannot be delivered fails with `Unreachable`, or with
//! `ConnectionRefused` if no node is listening. A request whose response is lost fails with `NoResponse`.

use super::{forward_stream, run_stream_handler};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId};
use atoll_ports::task;
use atoll_ports::transport::{RpcError, RpcHandlers, RpcStream, Service, Transport, check_message_size};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A network of nodes in one process. Clones share it.
#[derive(Clone, Default)]
pub struct Network(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Signalled when a link is cut or a node is killed.
    cut: Notify,
}

#[derive(Default)]
struct State {
    nodes: BTreeMap<String, RpcHandlers>,
    /// The cut links, as (from, to) addresses.
    cuts: BTreeSet<(String, String)>,
}

impl Network {
    /// Returns the transport of the node at an address. The node need not be listening.
    pub fn transport(&self, node: NodeId, address: &str) -> Arc<dyn Transport> {
        Arc::new(MemoryTransport { network: self.clone(), node, address: address.to_owned() })
    }

    /// Registers a node's handlers at an address.
    pub fn listen(&self, address: &str, handlers: RpcHandlers) {
        self.0.state.lock().nodes.insert(address.to_owned(), handlers);
    }

    /// Simulates the death of the process at an address.
    pub fn kill(&self, address: &str) {
        self.0.state.lock().nodes.remove(address);
        self.0.cut.notify_waiters();
    }

    /// Blocks traffic from one address to another. The opposite direction is cut separately.
    pub fn cut(&self, from: &str, to: &str) {
        self.0.state.lock().cuts.insert((from.to_owned(), to.to_owned()));
        self.0.cut.notify_waiters();
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.0.state.lock().cuts.clear();
    }

    fn is_open(&self, from: &str, to: &str) -> bool {
        let state = self.0.state.lock();
        state.nodes.contains_key(to) && !state.cuts.contains(&(from.to_owned(), to.to_owned()))
    }

    /// Waits until the link between two nodes is cut in either direction, or the node at `other` is killed.
    async fn wait_until_disconnected(&self, one: &str, other: &str) {
        loop {
            let cut = self.0.cut.notified();
            let mut cut = std::pin::pin!(cut);
            cut.as_mut().enable();
            let is_killed = !self.0.state.lock().nodes.contains_key(other);
            if is_killed
                || !self.is_open(one, other)
                || self.0.state.lock().cuts.contains(&(other.to_owned(), one.to_owned()))
            {
                return;
            }
            cut.await;
        }
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.state.lock().nodes.keys()).finish()
    }
}

#[derive(Debug)]
struct MemoryTransport {
    network: Network,
    node: NodeId,
    address: String,
}

impl MemoryTransport {
    fn handlers_at(&self, address: &str) -> Result<RpcHandlers, RpcError> {
        let handlers = self.network.0.state.lock().nodes.get(address).cloned();
        let refused_error = || Error::new(ErrorKind::SiteUnavailable, format!("connection refused at {address}"));
        let handlers = handlers.ok_or_else(|| RpcError::ConnectionRefused(refused_error()))?;
        if self.network.is_open(&self.address, address) {
            Ok(handlers)
        } else {
            Err(RpcError::unreachable(address, "the network is partitioned"))
        }
    }
}

#[dyn_async]
impl Transport for MemoryTransport {
    async fn call(
        &self,
        address: &str,
        service: Service,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        check_message_size(service, &request).map_err(RpcError::Unreachable)?;
        let handler = self.handlers_at(address)?.of(service).cloned().map_err(RpcError::Remote)?;
        // Use a separate task, so that the handler continues if the caller is cancelled, as on a real network.
        let node = self.node;
        let handler_task = task::spawn(async move { handler.handle_call(node, request).await });
        tokio::select! {
            response = handler_task => match response {
                Ok(response) => response.and_then(|response| check_message_size(service, &response).map(|()| response)).map_err(RpcError::Remote),
                Err(panic) => Err(RpcError::no_response(address, panic)),
            },
            () = self.network.wait_until_disconnected(&self.address, address) => Err(RpcError::no_response(address, "the network was partitioned")),
            () = tokio::time::sleep(timeout) => Err(RpcError::no_response(address, format!("no response within {timeout:?}"))),
        }
    }

    async fn open_stream(&self, address: &str, service: Service, opening: Bytes) -> Result<RpcStream, RpcError> {
        check_message_size(service, &opening).map_err(RpcError::Unreachable)?;
        let handlers = self.handlers_at(address)?;
        let (caller_stream, client_side) = RpcStream::pair();
        let (handler_stream, server_side) = RpcStream::pair();
        let spawn_forwarder = |from, to, source_address: &str| {
            let network = self.network.clone();
            let local_address = self.address.clone();
            let other = address.to_owned();
            let partition_error = RpcError::no_response(source_address, "the network was partitioned").error();
            task::spawn(async move {
                tokio::select! {
                    _ = forward_stream(from, &to) => {}
                    () = network.wait_until_disconnected(&local_address, &other) => drop(to.fail(partition_error).await),
                }
            });
        };
        spawn_forwarder(client_side.incoming, server_side.outgoing, &self.address);
        spawn_forwarder(server_side.incoming, client_side.outgoing, address);
        match handlers.of(service) {
            Ok(handler) => drop(task::spawn(run_stream_handler(handler.clone(), self.node, opening, handler_stream))),
            Err(error) => drop(handler_stream.outgoing.fail(error).await),
        }
        Ok(caller_stream)
    }

    fn fail_pending(&self, _address: &str) {}

    fn route_generation(&self) -> u64 {
        0
    }
}
