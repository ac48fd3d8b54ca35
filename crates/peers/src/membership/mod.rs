//! Tracks the cluster's nodes and their liveness by driving [`atoll_protocol::membership`].
//!
//! Each protocol message is sent as one request to [`Service::Membership`], with its own deadline. The response
//! contains only the receiver's wall-clock time. A protocol-level reply is sent as a separate request. The duration of
//! each request is reported as the round-trip time to its node, and a refused connection is reported to the state
//! machine.
//!
//! The same service carries election requests ([`crate::coordinator`]) as opaque bytes.
//!
//! Invariant: the state machine never waits for a message, and no message waits for another.

mod clocks;
mod incarnations;
mod measure;
mod traffic;

pub use atoll_protocol::membership::{InvalidOptions, NodeStats, Options, State, View};
pub use incarnations::IncarnationRecord;

use crate::clock::{Alarm, Driver};
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_ports::task;
use atoll_ports::transport::{RpcError, RpcHandler, Service, Transport};
use atoll_protocol::membership::{Address, Effect, Input, Membership, Message};
use atoll_protocol::{Incarnation, Time};
use bytes::Bytes;
use clocks::ClockMonitor;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use traffic::InFlightLimiter;

/// Timeout for sending one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to [`Service::Membership`].
#[derive(Debug, Serialize, Deserialize)]
enum MembershipRequest {
    /// A message of the membership protocol.
    Message(Message),
    /// An opaque election request. The response is opaque too.
    Election(Vec<u8>),
}

/// The identity that a node presents to its peers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node's ID.
    pub node: NodeId,
    /// The node's current incarnation.
    pub incarnation_record: IncarnationRecord,
    /// The address at which peers reach the node, as `host:port`.
    pub address: String,
}

impl Identity {
    /// Returns the node ID together with the incarnation number.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { node: self.node, number: self.incarnation_record.number }
    }
}

/// One node's view of the cluster's members.
pub struct Members {
    this: Weak<Members>,
    identity: Identity,
    transport: Arc<dyn Transport>,
    alarm: Alarm,
    machine: Mutex<Membership>,
    traffic: InFlightLimiter,
    clocks: ClockMonitor,
    changes: watch::Sender<()>,
    terminated: watch::Sender<bool>,
    elections: Mutex<Option<Weak<dyn RpcHandler>>>,
}

impl Members {
    /// Starts the membership protocol and contacts the `seeds` until the cluster is found. Requires a tokio runtime.
    /// Register the result as the handler of [`Service::Membership`] immediately, because peers treat a node that
    /// refuses connections as dead.
    pub fn begin(
        options: Options,
        transport: Arc<dyn Transport>,
        identity: Identity,
        seeds: impl IntoIterator<Item = String>,
    ) -> Arc<Members> {
        let alarm = Alarm::new();
        let me = identity.incarnation();
        let address = Address(identity.address.clone());
        let machine =
            Membership::begin(alarm.now(), options, identity.cluster, me, address, identity.incarnation_record.crashes);
        let members = Arc::new_cyclic(|this| Members {
            this: this.clone(),
            identity,
            transport,
            alarm,
            machine: Mutex::new(machine),
            traffic: InFlightLimiter::default(),
            clocks: ClockMonitor::new(options.interval()),
            changes: watch::Sender::default(),
            terminated: watch::Sender::new(false),
            elections: Mutex::default(),
        });
        members.step(Input::Join(seeds.into_iter().map(Address).collect()));
        Alarm::spawn(&members);
        members
    }

    /// Returns this node's incarnation.
    pub fn me(&self) -> Incarnation {
        self.identity.incarnation()
    }

    /// Returns the time in microseconds since the Unix epoch. It is that of this node's clock, unless most nodes
    /// disagree with it.
    pub fn cluster_time(&self) -> u64 {
        self.clocks.cluster_time()
    }

    /// Returns all known nodes, starting with this one and including those that have left.
    pub fn views(&self) -> Vec<View> {
        let machine = self.machine.lock();
        machine.nodes(self.alarm.now()).collect()
    }

    /// Returns true if the failure detector considers the node alive.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.has_state(node, State::Alive)
    }

    /// Returns true if the node has left and has not restarted.
    pub fn has_left(&self, node: NodeId) -> bool {
        self.has_state(node, State::Left)
    }

    /// Waits until the node has left or is marked as down.
    pub async fn wait_until_left_or_down(&self, node: NodeId) {
        let mut changes = self.changes();
        while !self.has_left(node) && !self.has_state(node, State::Down) {
            // The sender is a field of `self`, so this cannot fail.
            let _ = changes.changed().await;
        }
    }

    fn has_state(&self, node: NodeId, state: State) -> bool {
        self.machine.lock().claim(node).is_some_and(|claim| claim.state() == state)
    }

    /// Limits heartbeats to the pairs of nodes that include one of the `monitors`.
    pub(crate) fn set_monitors(&self, monitors: BTreeSet<NodeId>) {
        self.step(Input::SetMonitors(monitors));
    }

    /// Returns the address of another node.
    ///
    /// # Errors
    /// Returns `SiteUnavailable` if the node is unknown.
    pub fn address(&self, node: NodeId) -> Result<String> {
        let unknown = || Error::new(ErrorKind::SiteUnavailable, format!("address of node {node} is not known"));
        self.machine.lock().address(node).map(|address| address.0.clone()).ok_or_else(unknown)
    }

    /// Returns a watch that is notified when a node's state or incarnation changes.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Sets the load statistics that this node reports to its peers.
    pub fn set_stats(&self, stats: NodeStats) {
        self.step(Input::SetStats(stats));
    }

    /// Permanently removes a node's current incarnation, at an operator's request.
    pub fn remove(&self, node: NodeId) {
        self.step(Input::Remove(node));
    }

    /// Makes this incarnation leave the cluster. Returns when the peers have acknowledged or cannot be reached. A later
    /// incarnation can rejoin. See [`IncarnationRecord::end`].
    pub async fn leave(&self) {
        self.step(Input::Leave);
        self.terminated().await;
    }

    /// Waits until this incarnation is no longer a member, because it left, was removed or was superseded. The driver
    /// does no further work after that.
    pub async fn terminated(&self) {
        // The sender is a field of `self`, so this cannot fail.
        let _ = self.terminated.subscribe().wait_for(|is_terminated| *is_terminated).await;
    }

    /// Returns true if this incarnation is no longer a member.
    pub fn is_terminated(&self) -> bool {
        *self.terminated.borrow()
    }

    /// Sets the handler for election requests from peers.
    pub(crate) fn set_election_handler(&self, handler: Weak<dyn RpcHandler>) {
        *self.elections.lock() = Some(handler);
    }

    /// Sends an election request to another node.
    ///
    /// # Errors
    /// Returns any [`RpcError`]. A refused connection is also reported to the failure detector.
    pub(crate) async fn call_election(
        &self,
        node: NodeId,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, RpcError> {
        let address = self.address(node).map_err(RpcError::Unreachable)?;
        let request = wire::encode(&MembershipRequest::Election(request.to_vec())).map_err(RpcError::Unreachable)?;
        let response = self.transport.call(&address, Service::Membership, request, timeout).await;
        if let Err(RpcError::ConnectionRefused(_)) = response {
            self.step(Input::ConnectionRefused(node));
        }
        response
    }

    fn step(&self, input: Input) {
        let effects = {
            let mut machine = self.machine.lock();
            machine.step(self.alarm.now(), input)
        };
        self.alarm.reset();
        effects.into_iter().for_each(|effect| self.execute_effect(effect));
    }

    fn execute_effect(&self, effect: Effect) {
        match effect {
            Effect::Send(to, message) => self.send(to, message),
            Effect::Changed(incarnation, state) => {
                tracing::info!(node = %incarnation.node, run = incarnation.number, %state, "cluster node changed state");
                self.changes.send_replace(());
            }
            Effect::Rejected(node, address, reason) => {
                tracing::warn!(%node, %address, %reason, "rejected a message from another node");
            }
            Effect::RejectedBy(node, address, reason) => {
                tracing::error!(%node, %address, %reason, "another node rejected this node");
            }
            Effect::Paused(late) => tracing::warn!(?late, "this node was paused"),
            Effect::Terminated => {
                tracing::info!(me = %self.me(), "this incarnation is no longer a member of the cluster");
                self.terminated.send_replace(true);
                self.changes.send_replace(());
            }
        }
    }

    fn send(&self, to: Address, message: Message) {
        let request = match wire::encode(&MembershipRequest::Message(message)) {
            Ok(request) => request,
            Err(error) => return tracing::error!(%error, "could not encode a membership message"),
        };
        if self.traffic.try_acquire(&to) {
            task::spawn(deliver(self.this.clone(), self.transport.clone(), to, request));
        }
    }

    /// Handles the result of sending a message, which took `elapsed`.
    fn on_send_result(&self, to: &Address, result: Result<Bytes, RpcError>, elapsed: Duration) {
        self.traffic.release(to);
        self.traffic.log_result(to, result.as_ref().err());
        let Some(node) = self.machine.lock().node_at(to) else { return };
        match result {
            Ok(response) => {
                self.clocks.record_response(node, &response, elapsed);
                self.step(Input::RoundTrip(node, elapsed));
            }
            Err(RpcError::ConnectionRefused(_)) => self.step(Input::ConnectionRefused(node)),
            Err(_) => {}
        }
    }
}

async fn deliver(members: Weak<Members>, transport: Arc<dyn Transport>, to: Address, request: Bytes) {
    let sent_at = Instant::now();
    let result = transport.call(&to.0, Service::Membership, request, SEND_TIMEOUT).await;
    if let Some(members) = members.upgrade() {
        members.on_send_result(&to, result, sent_at.elapsed());
    }
}

impl Driver for Members {
    fn alarm(&self) -> &Alarm {
        &self.alarm
    }

    fn wake_at(&self) -> Option<Time> {
        self.machine.lock().wake_at()
    }

    fn tick(&self) {
        self.step(Input::Tick);
    }
}

#[dyn_async]
impl RpcHandler for Members {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        match wire::decode(&request)? {
            MembershipRequest::Message(message) if message.from.node != from => {
                let message = format!("node {from} sent a message on behalf of node {}", message.from.node);
                Err(Error::new(ErrorKind::ProtocolViolation, message))
            }
            MembershipRequest::Message(message) => {
                self.step(Input::Received(message));
                clocks::encode_current_time()
            }
            MembershipRequest::Election(request) => {
                let handler = self.elections.lock().as_ref().and_then(Weak::upgrade);
                let handler = handler.ok_or_else(not_ready)?;
                handler.handle_call(from, request.into()).await
            }
        }
    }
}

fn not_ready() -> Error {
    Error::new(ErrorKind::CannotConnectNow, "this node is not participating in elections yet")
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Members").field("identity", &self.identity).finish_non_exhaustive()
    }
}
