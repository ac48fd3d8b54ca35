//! Routes around partial network partitions: two nodes that cannot reach each other communicate through a third node,
//! the *relay*, that reaches both. Such a route is a *detour*.
//!
//! Most network faults affect only some pairs of hosts (a switch port, a firewall rule, a route). A database that
//! treats each node as either up or down handles them badly: a transaction prepared at another node holds locks that
//! its coordinator cannot release. Following Alfatafta, Alkhatib, Alquraan and Al-Kiswany, *Toward a Generic Fault
//! Tolerance Technique for Partial Network Partitioning* (OSDI 2020), the nodes form an overlay network that hides such
//! partitions from the layers above.
//!
//! * A node that cannot reach a peer probes it once more and has all reachable nodes probe it too. The first that
//!   succeeds becomes the relay.
//! * Both ends then close the direct connections, because transactions on them hold locks until they end.
//! * While a detour exists, the peer is probed directly every second, and the first response ends the detour. Streams
//!   that were opened through the relay keep using it, and end if it fails.
//! * A relay uses only direct connections, so routes cannot loop.
//!
//! A relay is trusted to name the original sender. Every node is an authenticated cluster member and could modify its
//! own rows anyway.
//!
//! Invariant: an [`RpcError`] reports a request as not delivered only if that is certain, even if the relay detected
//! the failure.

use super::forward_stream;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::task::spawn_essential;
use atoll_ports::transport::{RpcError, RpcHandler, RpcHandlers, RpcStream, Service, Transport, check_message_size};
use atoll_ports::work;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The interval between checks of whether a node behind a detour is directly reachable again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time within which a live node responds to a probe. A request that fails with a shorter timeout does not indicate
/// a partition.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The minimum interval between unsuccessful searches for a route to the same node.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of candidate relays.
const MAX_RELAY_CANDIDATES: usize = 1000;

/// The header of a [`Service::Detours`] request. Any forwarded payload follows it.
#[derive(Serialize, Deserialize)]
enum RelayRequest {
    /// Probes the receiver. Returns `()`.
    Ping,
    /// Asks the receiver to probe the node at this address. Returns `()` if that succeeds, and an error otherwise.
    Probe(String),
    /// Asks the receiver to notify the node at this address that the sender has lost its connections to that node.
    /// Returns `()`.
    NotifyDisconnect(String),
    /// Reports that the given node has lost the connections that it opened to the receiver. Returns `()`.
    Disconnected(NodeId),
    /// Asks the receiver to forward the payload to this address, with the given timeout. The response is a
    /// [`RelayOutcome`].
    Forward { address: String, service: String, timeout: Duration },
    /// A payload that was forwarded on behalf of the given node.
    Forwarded { from: NodeId, service: String },
}

/// The outcome of a forwarded request. The bytes of a successful response follow it.
#[derive(Serialize, Deserialize)]
enum RelayOutcome {
    Response,
    Unreachable(Error),
    ConnectionRefused(Error),
    NoResponse(Error),
    Remote(Error),
}

impl RelayOutcome {
    fn from_error(failure: RpcError) -> RelayOutcome {
        match failure {
            RpcError::Unreachable(error) | RpcError::Outdated(error) => RelayOutcome::Unreachable(error),
            RpcError::ConnectionRefused(error) => RelayOutcome::ConnectionRefused(error),
            RpcError::NoResponse(error) => RelayOutcome::NoResponse(error),
            RpcError::Remote(error) => RelayOutcome::Remote(error),
        }
    }

    fn into_result(self, payload: Bytes) -> Result<Bytes, RpcError> {
        match self {
            RelayOutcome::Response => Ok(payload),
            RelayOutcome::Unreachable(error) => Err(RpcError::Unreachable(error)),
            RelayOutcome::ConnectionRefused(error) => Err(RpcError::ConnectionRefused(error)),
            RelayOutcome::NoResponse(error) => Err(RpcError::NoResponse(error)),
            RelayOutcome::Remote(error) => Err(RpcError::Remote(error)),
        }
    }
}

fn encode_relay_message(header: &impl Serialize, payload: &[u8]) -> Result<Bytes> {
    let mut bytes = Vec::with_capacity(payload.len() + 64);
    postcard::to_extend(header, &mut bytes)
        .map_err(|error| Error::internal(format!("could not encode relay message: {error}")))?;
    bytes.extend_from_slice(payload);
    Ok(bytes.into())
}

fn decode_relay_message<T: for<'a> Deserialize<'a>>(message: &Bytes) -> Result<(T, Bytes)> {
    let malformed = |error| Error::new(ErrorKind::ProtocolViolation, format!("malformed relay message: {error}"));
    let (header, payload) = postcard::take_from_bytes(message).map_err(malformed)?;
    Ok((header, message.slice_ref(payload)))
}

/// A transport that relays through other nodes when necessary. Clones share their state.
#[derive(Clone)]
pub struct Detours(Arc<Router>);

struct Router {
    direct: Arc<dyn Transport>,
    /// True if any detour exists.
    has_detours: AtomicBool,
    /// The number of detours that have ended.
    ended_detours: AtomicU64,
    routes: Mutex<RouteTable>,
    /// Signalled when a detour ends.
    detour_ended: Notify,
}

#[derive(Default)]
struct RouteTable {
    /// The addresses of the nodes that responded to their last direct request.
    relay_candidates: BTreeSet<String>,
    /// The relay's address for each node that has a detour.
    detours: BTreeMap<String, String>,
    /// The time of the last search for a route to each node, or `None` while it is in progress.
    searches: BTreeMap<String, Option<Instant>>,
}

impl Detours {
    /// Wraps a transport, which is used directly whenever possible.
    pub fn new(direct: Arc<dyn Transport>) -> Detours {
        Detours(Arc::new(Router {
            direct,
            has_detours: AtomicBool::new(false),
            ended_detours: AtomicU64::new(0),
            routes: Mutex::default(),
            detour_ended: Notify::new(),
        }))
    }

    /// Returns the handler for [`Service::Detours`]. It forwards requests for other nodes, and passes those for this
    /// node to `local_handlers`. `disconnect` is called with each node that has lost its connections to this one.
    pub fn handler(
        &self,
        local_handlers: RpcHandlers,
        disconnect: impl Fn(NodeId) + Send + Sync + 'static,
    ) -> Arc<dyn RpcHandler> {
        Arc::new(RelayHandler { direct: self.0.direct.clone(), local_handlers, disconnect: Box::new(disconnect) })
    }

    /// Returns the address of the relay for a node, or `None` if it is reached directly.
    pub fn relay_for(&self, address: &str) -> Option<String> {
        self.0.detour(address)
    }
}

impl fmt::Debug for Detours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let detours = &self.0.routes.lock().detours;
        f.debug_struct("Detours").field("direct", &self.0.direct).field("detours", detours).finish()
    }
}

#[dyn_async]
impl Transport for Detours {
    async fn call(
        &self,
        address: &str,
        service: Service,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        let answered = work::send_request();
        if let Some(relay) = self.0.detour(address) {
            check_message_size(service, &request).map_err(RpcError::Unreachable)?;
            let response = self.0.call_via(&relay, address, service, &request, timeout).await;
            answered.reach();
            return response;
        }
        let response = self.0.direct.call(address, service, request, timeout).await;
        answered.reach();
        match &response {
            // Requests for these two services are sent to every node regularly, so their responses are enough to track
            // reachability.
            Ok(_) if matches!(service, Service::Membership | Service::Sites) => self.0.mark_reachable(address),
            // A refused connection may come from a firewall on the path rather than from a stopped node, so a detour
            // may still help.
            Err(RpcError::Unreachable(_) | RpcError::ConnectionRefused(_)) => self.0.mark_suspect(address),
            Err(RpcError::NoResponse(_)) if timeout >= PROBE_TIMEOUT => self.0.mark_suspect(address),
            _ => {}
        }
        response
    }

    async fn open_stream(&self, address: &str, service: Service, first_message: Bytes) -> Result<RpcStream, RpcError> {
        let Some(relay) = self.0.detour(address) else {
            let opened = self.0.direct.open_stream(address, service, first_message).await;
            if opened.is_err() {
                self.0.mark_suspect(address);
            }
            return opened;
        };
        check_message_size(service, &first_message).map_err(RpcError::Unreachable)?;
        let header = RelayRequest::Forward {
            address: address.to_owned(),
            service: service.name().to_owned(),
            timeout: PROBE_TIMEOUT,
        };
        let first_message = encode_relay_message(&header, &first_message).map_err(RpcError::Unreachable)?;
        let opened = self.0.direct.open_stream(&relay, Service::Detours, first_message).await;
        opened.map_err(|failure| self.0.relay_failure(address, &relay, failure))
    }

    fn route_generation(&self) -> u64 {
        self.0.ended_detours.load(Ordering::Acquire)
    }

    fn fail_pending(&self, address: &str) {
        self.0.direct.fail_pending(address);
    }
}

impl Router {
    fn detour(&self, address: &str) -> Option<String> {
        if !self.has_detours.load(Ordering::Relaxed) {
            return None;
        }
        self.routes.lock().detours.get(address).cloned()
    }

    async fn call_via(
        &self,
        relay: &str,
        address: &str,
        service: Service,
        request: &Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        let header = RelayRequest::Forward { address: address.to_owned(), service: service.name().to_owned(), timeout };
        let request = encode_relay_message(&header, request).map_err(RpcError::Unreachable)?;
        match self.direct.call(relay, Service::Detours, request, timeout).await {
            Ok(response) => {
                let (relay_outcome, payload) =
                    decode_relay_message::<RelayOutcome>(&response).map_err(RpcError::NoResponse)?;
                let outcome = relay_outcome.into_result(payload);
                if let Err(RpcError::Unreachable(_) | RpcError::ConnectionRefused(_)) = &outcome {
                    self.remove_detour(address, relay);
                }
                outcome
            }
            Err(failure) => Err(self.relay_failure(address, relay, failure)),
        }
    }

    /// Converts a failure to reach the relay to a failure for the destination.
    fn relay_failure(&self, address: &str, relay: &str, failure: RpcError) -> RpcError {
        match failure {
            RpcError::ConnectionRefused(error) | RpcError::Unreachable(error) | RpcError::Outdated(error) => {
                self.remove_detour(address, relay);
                RpcError::Unreachable(error)
            }
            // The request may have been forwarded.
            other => other,
        }
    }

    fn mark_reachable(&self, address: &str) {
        let mut routes = self.routes.lock();
        if routes.relay_candidates.len() < MAX_RELAY_CANDIDATES && !routes.relay_candidates.contains(address) {
            routes.relay_candidates.insert(address.to_owned());
        }
    }

    /// Removes a detour if it still uses the given relay.
    fn remove_detour(&self, address: &str, relay: &str) {
        let mut routes = self.routes.lock();
        if routes.detours.get(address).is_some_and(|current| current == relay) {
            routes.detours.remove(address);
            self.has_detours.store(!routes.detours.is_empty(), Ordering::Relaxed);
            self.ended_detours.fetch_add(1, Ordering::Release);
            self.detour_ended.notify_waiters();
        }
    }

    /// Starts a search for a detour to an unresponsive node, unless there was one recently.
    fn mark_suspect(self: &Arc<Self>, address: &str) {
        {
            let mut routes = self.routes.lock();
            routes.relay_candidates.remove(address);
            let is_due = |last: &Option<Instant>| last.is_some_and(|last| last.elapsed() >= SEARCH_INTERVAL);
            if routes.relay_candidates.is_empty() || !routes.searches.get(address).is_none_or(is_due) {
                return;
            }
            // Remove expired entries.
            routes.searches.retain(|_, last| last.is_none_or(|last| last.elapsed() < SEARCH_INTERVAL));
            routes.searches.insert(address.to_owned(), None);
        }
        spawn_essential(maintain_detour(Arc::downgrade(self), address.to_owned()));
    }

    /// Returns true if the node responds to a direct probe.
    async fn is_directly_reachable(&self, address: &str) -> bool {
        let Ok(request) = encode_relay_message(&RelayRequest::Ping, &[]) else { return false };
        // Allow time for the transport to drop a dead connection, and for a slow node to respond.
        let response = self.direct.call(address, Service::Detours, request, 2 * PROBE_TIMEOUT).await;
        let is_direct = matches!(response, Ok(_) | Err(RpcError::Remote(_)));
        if is_direct {
            self.mark_reachable(address);
        }
        is_direct
    }

    /// Returns true if the given relay can reach the node.
    async fn can_relay(&self, relay: &str, address: &str) -> bool {
        let Ok(request) = encode_relay_message(&RelayRequest::Probe(address.to_owned()), &[]) else { return false };
        self.direct.call(relay, Service::Detours, request, 2 * PROBE_TIMEOUT).await.is_ok()
    }

    /// Returns the first other node that reports that it can reach the node.
    async fn find_relay(&self, address: &str) -> Option<String> {
        let candidates: Vec<String> =
            self.routes.lock().relay_candidates.iter().filter(|other| *other != address).cloned().collect();
        let probes = candidates.into_iter().map(async |relay| self.can_relay(&relay, address).await.then_some(relay));
        let probes: FuturesUnordered<_> = probes.collect();
        probes.filter_map(std::future::ready).next().await
    }

    /// Establishes a detour, if the node needs one and a relay is available.
    async fn establish_detour(&self, address: &str) -> Option<String> {
        let started_at = Instant::now();
        // A node that is merely slow needs no detour.
        let (is_direct, candidate) = tokio::join!(self.is_directly_reachable(address), self.find_relay(address));
        let relay = candidate.filter(|_| !is_direct)?;
        // If the direct probe was refused, the node may have started between the two probes.
        if started_at.elapsed() < 2 * PROBE_TIMEOUT && self.is_directly_reachable(address).await {
            return None;
        }
        // Check again, because the node may have stopped between the two probes.
        if !self.can_relay(&relay, address).await {
            return None;
        }
        tracing::warn!(node = address, relay = relay, "node is not directly reachable; relaying through another node");
        // Switch first. Callers retry as soon as their requests fail, and would wait on the direct route again.
        self.routes.lock().detours.insert(address.to_owned(), relay.clone());
        self.has_detours.store(true, Ordering::Relaxed);
        // Close the direct connections at both ends. Their transactions hold locks until the connections are closed.
        self.direct.fail_pending(address);
        if let Ok(request) = encode_relay_message(&RelayRequest::NotifyDisconnect(address.to_owned()), &[])
            && let Err(failure) = self.direct.call(&relay, Service::Detours, request, 2 * PROBE_TIMEOUT).await
        {
            tracing::debug!(node = address, %failure, "could not notify node of its lost connections");
        }
        Some(relay)
    }

    /// Returns true if a detour is still needed and still works.
    async fn is_detour_valid(&self, address: &str, relay: &str) -> bool {
        if self.detour(address).is_none() {
            return false;
        }
        let (is_direct, can_relay) = tokio::join!(self.is_directly_reachable(address), self.can_relay(relay, address));
        if is_direct {
            tracing::info!(node = address, "node is directly reachable again");
        }
        can_relay && !is_direct && self.detour(address).is_some()
    }
}

/// Searches for a detour to a node and monitors it until none is needed.
async fn maintain_detour(router: Weak<Router>, address: String) {
    while let Some(this) = router.upgrade() {
        let Some(relay) = this.establish_detour(&address).await else {
            this.routes.lock().searches.insert(address, Some(Instant::now()));
            return;
        };
        drop(this);
        loop {
            let Some(this) = router.upgrade() else { return };
            // Wake early if a detour fails, so that it is replaced immediately.
            let _ = tokio::time::timeout(RECHECK_INTERVAL, this.detour_ended.notified()).await;
            if !this.is_detour_valid(&address, &relay).await {
                this.remove_detour(&address, &relay);
                break;
            }
        }
    }
}

/// Handles [`Service::Detours`], both as a relay and as the destination.
struct RelayHandler {
    direct: Arc<dyn Transport>,
    local_handlers: RpcHandlers,
    disconnect: Box<dyn Fn(NodeId) + Send + Sync>,
}

impl RelayHandler {
    async fn call_node(&self, address: &str, request: &RelayRequest) -> Result<Bytes> {
        self.direct
            .call(address, Service::Detours, encode_relay_message(request, &[])?, PROBE_TIMEOUT)
            .await
            .map_err(RpcError::error)
    }
}

fn relayable_service(name: &str) -> Result<Service> {
    let relayable = Service::by_name(name).filter(|service| *service != Service::Detours);
    relayable.ok_or_else(|| Error::unsupported(format!("relaying requests for service {name} is not supported")))
}

#[dyn_async]
impl RpcHandler for RelayHandler {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        let (header, payload) = decode_relay_message(&request)?;
        match header {
            RelayRequest::Ping => Ok(Bytes::new()),
            RelayRequest::Probe(address) => self.call_node(&address, &RelayRequest::Ping).await,
            RelayRequest::NotifyDisconnect(address) => {
                self.call_node(&address, &RelayRequest::Disconnected(from)).await
            }
            RelayRequest::Disconnected(node) => {
                (self.disconnect)(node);
                Ok(Bytes::new())
            }
            RelayRequest::Forward { address, service, timeout } => {
                let request = encode_relay_message(&RelayRequest::Forwarded { from, service }, &payload)?;
                match self.direct.call(&address, Service::Detours, request, timeout).await {
                    Ok(response) => encode_relay_message(&RelayOutcome::Response, &response),
                    Err(failure) => encode_relay_message(&RelayOutcome::from_error(failure), &[]),
                }
            }
            RelayRequest::Forwarded { from, service: name } => {
                let service = relayable_service(&name)?;
                let response = self.local_handlers.of(service)?.handle_call(from, payload).await?;
                check_message_size(service, &response).map(|()| response)
            }
        }
    }

    async fn handle_stream(&self, from: NodeId, first_message: Bytes, stream: RpcStream) -> Result<()> {
        let (header, payload) = decode_relay_message(&first_message)?;
        match header {
            RelayRequest::Forward { address, service, .. } => {
                let first_message = encode_relay_message(&RelayRequest::Forwarded { from, service }, &payload)?;
                let onward = self.direct.open_stream(&address, Service::Detours, first_message).await?;
                relay_stream(stream, onward).await;
                Ok(())
            }
            RelayRequest::Forwarded { from, service: name } => {
                self.local_handlers.of(relayable_service(&name)?)?.handle_stream(from, payload, stream).await
            }
            RelayRequest::Ping
            | RelayRequest::Probe(_)
            | RelayRequest::NotifyDisconnect(_)
            | RelayRequest::Disconnected(_) => {
                Err(Error::new(ErrorKind::ProtocolViolation, "this relay request cannot open a stream"))
            }
        }
    }
}

/// Forwards both directions of a stream until the destination ends it or no receiver remains.
async fn relay_stream(client: RpcStream, onward: RpcStream) {
    // Completing this future drops the sender, which signals the end of input to the destination. The destination may
    // keep responding.
    let upstream = async move { forward_stream(client.incoming, &onward.outgoing).await };
    let downstream = forward_stream(onward.incoming, &client.outgoing);
    match select(pin!(upstream), pin!(downstream)).await {
        Either::Left((_, downstream)) => _ = downstream.await,
        Either::Right((true, _)) => {}
        // The client has stopped receiving, but may still be sending.
        Either::Right((false, upstream)) => _ = upstream.await,
    }
}
