//! Who is there, and who lives: the driver of [`atoll_protocol::membership`].
//!
//! One message is one question on [`Service::Membership`], with a deadline of its own and an answer that only says what time it is there. What the machine has to say to a
//! question comes as a question in turn. The time that a message takes is the round trip to its node; "nobody listens there" is passed on.
//!
//! The same service carries what nodes ask each other about elections ([`crate::coordinator`]), as bytes that mean nothing here.
//!
//! Invariant: the machine never waits for a message, nor a message for another.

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

/// For how long a message is under way at most.
const DEADLINE: Duration = Duration::from_secs(1);

/// What is asked by [`Service::Membership`].
#[derive(Debug, Serialize, Deserialize)]
enum Question {
    /// A message of the machine.
    Message(Message),
    /// Something about elections, and so is the answer.
    Election(Vec<u8>),
}

/// Who a node is to others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster that it belongs to.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// This run of it.
    pub run: Run,
    /// Where others reach it, as `host:port`.
    pub address: String,
}

impl Identity {
    /// The node in this run.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { node: self.node, run: self.run.number }
    }
}

/// The nodes of a cluster, as one of them sees them.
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
    /// Begins to look for the cluster at the addresses given, and goes on until it is found. Needs a tokio runtime. Have it answer for
    /// [`Service::Membership`] at once, as others take a node where nobody listens for dead.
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

    /// This node, in this run.
    pub fn me(&self) -> Incarnation {
        self.identity.incarnation()
    }

    /// All nodes that are known: this one first, and those included that have left.
    pub fn views(&self) -> Vec<View> {
        let machine = self.machine.lock();
        machine.nodes(self.alarm.now()).collect()
    }

    /// Whether a node has been heard of late.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.is_in(node, State::Alive)
    }

    /// Whether a node has said goodbye, and was not started again.
    pub fn has_left(&self, node: NodeId) -> bool {
        self.is_in(node, State::Left)
    }

    /// Resolves when a node has said goodbye, or is found to be down.
    pub async fn until_gone(&self, node: NodeId) {
        let mut changes = self.changes();
        while !self.has_left(node) && !self.is_in(node, State::Down) {
            // The sender is part of this, so it lives.
            let _ = changes.changed().await;
        }
    }

    fn is_in(&self, node: NodeId, state: State) -> bool {
        self.views().iter().any(|view| view.node == node && view.state == state)
    }

    /// Where another node listens.
    ///
    /// # Errors
    /// `SiteUnavailable`: it is not known.
    pub fn address(&self, node: NodeId) -> Result<String> {
        let unknown = || Error::new(ErrorKind::SiteUnavailable, format!("node {node} has not been heard of"));
        self.machine.lock().address(node).map(|address| address.0.clone()).ok_or_else(unknown)
    }

    /// Is told when something else is believed of a node than before: a state, or another run.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// What this node measures of itself, for others to know.
    pub fn tell(&self, told: Told) {
        self.step(Input::Tell(told));
    }

    /// Has this node tell how busy it is, and how long its store takes to write, until this run is over. Needs a tokio runtime.
    ///
    /// # Errors
    /// Those of the store.
    pub fn measure(&self, store: &Arc<Store>) -> Result<()> {
        let records = Records::open(store)?;
        tokio::spawn(measure::run(self.this.clone(), records));
        Ok(())
    }

    /// An operator says that a node, in the run that is known, will not come back.
    pub fn remove(&self, node: NodeId) {
        self.step(Input::Remove(node));
    }

    /// Leaves the cluster for good with this run, and returns when others know, or cannot be told. A later run can join again. See [`Run::end`].
    pub async fn leave(&self) {
        self.step(Input::Leave);
        self.over().await;
    }

    /// Resolves when this run is no member any more: it has left, was removed, or a later one took its place. There is nothing left for it to do then.
    pub async fn over(&self) {
        // The sender is part of this, so it lives.
        let _ = self.over.subscribe().wait_for(|over| *over).await;
    }

    /// Whether that is so by now.
    pub fn is_over(&self) -> bool {
        *self.over.borrow()
    }

    /// Says who answers what others ask about elections from now on.
    pub(crate) fn has_elections_answered_by(&self, answerer: Weak<dyn Answerer>) {
        *self.elections.lock() = Some(answerer);
    }

    /// Asks another node something about elections.
    ///
    /// # Errors
    /// Each [`Failure`]. That nobody listens there is known to the failure detector then.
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
                tracing::info!(node = %run.node, run = run.run, %state, "a node of the cluster");
                self.changes.send_replace(());
            }
            Effect::Refuse(node, address, reason) => {
                tracing::warn!(%node, %address, %reason, "a node is refused, and was told why");
            }
            Effect::RefusedBy(node, address, reason) => {
                tracing::error!(%node, %address, %reason, "a node refuses this one");
            }
            Effect::Paused(late) => tracing::warn!(?late, "this node was not awake"),
            Effect::Over => {
                tracing::info!(me = %self.me(), "this run is no member of the cluster any more");
                self.over.send_replace(true);
                self.changes.send_replace(());
            }
        }
    }

    fn send(&self, to: Address, message: Message) {
        let question = match wire::encode(&Question::Message(message)) {
            Ok(question) => question,
            Err(error) => return tracing::error!(%error, "a message to another node"),
        };
        if self.traffic.enter(&to) {
            tokio::spawn(deliver(self.this.clone(), self.transport.clone(), to, question));
        }
    }

    /// What became of a message that was sent so long ago.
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
                let message = format!("node {from} speaks for node {}", message.from.node);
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
    Error::new(ErrorKind::CannotConnectNow, "this node takes no part in elections yet")
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Members").field("identity", &self.identity).finish_non_exhaustive()
    }
}
