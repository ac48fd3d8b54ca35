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
mod measure;
mod runs;
mod traffic;

pub use atoll_protocol::membership::{BadOptions, Options, State, Told, View};
pub use runs::Run;

use crate::clock::{Alarm, Driver};
use crate::records::Records;
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{ClusterId, Error, ErrorKind, NodeId, Result};
use atoll_ports::transport::{Answerer, Failure, Service, Transport};
use atoll_protocol::membership::{Address, Effect, Input, Membership, Message};
use atoll_protocol::{Incarnation, Time};
use atoll_storage::Store;
use bytes::Bytes;
use clocks::Clocks;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use traffic::Traffic;

/// Timeout for sending one message.
const DEADLINE: Duration = Duration::from_secs(1);

/// A request to [`Service::Membership`].
#[derive(Debug, Serialize, Deserialize)]
enum Question {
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
    pub run: Run,
    /// The address at which peers reach the node, as `host:port`.
    pub address: String,
}

impl Identity {
    /// Returns the node ID together with the incarnation number.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { node: self.node, run: self.run.number }
    }
}

/// One node's view of the cluster's members.
pub struct Members {
    this: Weak<Members>,
    identity: Identity,
    transport: Arc<dyn Transport>,
    alarm: Alarm,
    machine: Mutex<Membership>,
    traffic: Traffic,
    clocks: Clocks,
    changes: watch::Sender<()>,
    over: watch::Sender<bool>,
    elections: Mutex<Option<Weak<dyn Answerer>>>,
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
        let (me, address) = (identity.incarnation(), Address(identity.address.clone()));
        let machine = Membership::begin(alarm.now(), options, identity.cluster, me, address, identity.run.crashes);
        let members = Arc::new_cyclic(|this| Members {
            this: this.clone(),
            identity,
            transport,
            alarm,
            machine: Mutex::new(machine),
            traffic: Traffic::default(),
            clocks: Clocks::new(options.interval()),
            changes: watch::Sender::default(),
            over: watch::Sender::new(false),
            elections: Mutex::default(),
        });
        members.step(Input::Join(seeds.into_iter().map(Address).collect()));
        Alarm::set(&members);
        members
    }

    /// Returns this node's incarnation.
    pub fn me(&self) -> Incarnation {
        self.identity.incarnation()
    }

    /// Returns all known nodes, starting with this one and including those that have left.
    pub fn views(&self) -> Vec<View> {
        let machine = self.machine.lock();
        machine.nodes(self.alarm.now()).collect()
    }

    /// Returns true if the failure detector considers the node alive.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.is_in(node, State::Alive)
    }

    /// Returns true if the node has left and has not restarted.
    pub fn has_left(&self, node: NodeId) -> bool {
        self.is_in(node, State::Left)
    }

    /// Waits until the node has left or is marked as down.
    pub async fn until_gone(&self, node: NodeId) {
        let mut changes = self.changes();
        while !self.has_left(node) && !self.is_in(node, State::Down) {
            // The sender is a field of `self`, so this cannot fail.
            let _ = changes.changed().await;
        }
    }

    fn is_in(&self, node: NodeId, state: State) -> bool {
        self.views().iter().any(|view| view.node == node && view.state == state)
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
    pub fn tell(&self, told: Told) {
        self.step(Input::Tell(told));
    }

    /// Starts to measure and report this node's load and write latency, until this incarnation ends. Requires a tokio
    /// runtime.
    ///
    /// # Errors
    /// Fails if the store cannot be opened.
    pub fn measure(&self, store: &Arc<Store>) -> Result<()> {
        let records = Records::open(store)?;
        tokio::spawn(measure::run(self.this.clone(), records));
        Ok(())
    }

    /// Permanently removes a node's current incarnation, at an operator's request.
    pub fn remove(&self, node: NodeId) {
        self.step(Input::Remove(node));
    }

    /// Makes this incarnation leave the cluster. Returns when the peers have acknowledged or cannot be reached. A later
    /// incarnation can rejoin. See [`Run::end`].
    pub async fn leave(&self) {
        self.step(Input::Leave);
        self.over().await;
    }

    /// Waits until this incarnation is no longer a member, because it left, was removed or was superseded. It has no
    /// further work then.
    pub async fn over(&self) {
        // The sender is a field of `self`, so this cannot fail.
        let _ = self.over.subscribe().wait_for(|over| *over).await;
    }

    /// Returns true if this incarnation is no longer a member.
    pub fn is_over(&self) -> bool {
        *self.over.borrow()
    }

    /// Sets the handler for election requests from peers.
    pub(crate) fn has_elections_answered_by(&self, answerer: Weak<dyn Answerer>) {
        *self.elections.lock() = Some(answerer);
    }

    /// Sends an election request to another node.
    ///
    /// # Errors
    /// Returns any [`Failure`]. A refused connection is also reported to the failure detector.
    pub(crate) async fn ask(&self, node: NodeId, question: &[u8], within: Duration) -> Result<Bytes, Failure> {
        let address = self.address(node).map_err(Failure::Unreached)?;
        let question = wire::encode(&Question::Election(question.to_vec())).map_err(Failure::Unreached)?;
        let answer = self.transport.ask(&address, Service::Membership, question, within).await;
        if let Err(Failure::Absent(_)) = answer {
            self.step(Input::Absent(node));
        }
        answer
    }

    fn step(&self, input: Input) {
        let effects = {
            let mut machine = self.machine.lock();
            machine.step(self.alarm.now(), input)
        };
        self.alarm.reset();
        effects.into_iter().for_each(|effect| self.carry_out(effect));
    }

    fn carry_out(&self, effect: Effect) {
        match effect {
            Effect::Send(to, message) => self.send(to, message),
            Effect::Changed(run, state) => {
                tracing::info!(node = %run.node, run = run.run, %state, "cluster node changed state");
                self.changes.send_replace(());
            }
            Effect::Refuse(node, address, reason) => {
                tracing::warn!(%node, %address, %reason, "rejected a message from another node");
            }
            Effect::RefusedBy(node, address, reason) => {
                tracing::error!(%node, %address, %reason, "another node rejected this node");
            }
            Effect::Paused(late) => tracing::warn!(?late, "this node was paused"),
            Effect::Over => {
                tracing::info!(me = %self.me(), "this incarnation is no longer a member of the cluster");
                self.over.send_replace(true);
                self.changes.send_replace(());
            }
        }
    }

    fn send(&self, to: Address, message: Message) {
        let question = match wire::encode(&Question::Message(message)) {
            Ok(question) => question,
            Err(error) => return tracing::error!(%error, "could not encode a membership message"),
        };
        if self.traffic.enter(&to) {
            tokio::spawn(deliver(self.this.clone(), self.transport.clone(), to, question));
        }
    }

    /// Handles the result of sending a message, which took `elapsed`.
    fn delivered(&self, to: &Address, taken: Result<Bytes, Failure>, after: Duration) {
        self.traffic.leave(to);
        self.traffic.note(to, taken.as_ref().err());
        let Some(node) = self.machine.lock().node_at(to) else { return };
        match taken {
            Ok(answer) => {
                self.clocks.heard(node, &answer, after);
                self.step(Input::RoundTrip(node, after));
            }
            Err(Failure::Absent(_)) => self.step(Input::Absent(node)),
            Err(Failure::Unreached(_) | Failure::Lost(_) | Failure::Answered(_)) => {}
        }
    }
}

async fn deliver(members: Weak<Members>, transport: Arc<dyn Transport>, to: Address, question: Bytes) {
    let sent = Instant::now();
    let taken = transport.ask(&to.0, Service::Membership, question, DEADLINE).await;
    if let Some(members) = members.upgrade() {
        members.delivered(&to, taken, sent.elapsed());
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
impl Answerer for Members {
    async fn answer(&self, from: NodeId, question: Bytes) -> Result<Bytes> {
        match wire::decode(&question)? {
            Question::Message(message) if message.from.node != from => {
                let message = format!("node {from} sent a message on behalf of node {}", message.from.node);
                Err(Error::new(ErrorKind::ProtocolViolation, message))
            }
            Question::Message(message) => {
                self.step(Input::Received(message));
                clocks::answer()
            }
            Question::Election(question) => {
                let answerer = self.elections.lock().as_ref().and_then(Weak::upgrade);
                let answerer = answerer.ok_or_else(not_ready)?;
                answerer.answer(from, question.into()).await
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
