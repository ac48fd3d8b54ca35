//! Which node coordinates: the driver of [`atoll_protocol::election`].
//!
//! The register is in the replicated state machine ([`Registry`]); this hands its changes to the machine, and has it changed as the machine
//! wants. When there is no coordinator, the nodes are asked who lives, and a policy nominates one (`electorate.rs`). While there is one, it asks itself from time to
//! time whether the policy would have another, and hands over to it in order.
//!
//! After a coordinator has died, another begins when its lease is over, a nomination was made and the register has changed.
//!
//! Invariant: [`Coordination::holds`] says so at one node at a time, as long as clocks are no worse than taken. It looks at the clock, so it is right
//! in a process that was stopped for a while, whose [`Coordination::role`] is still the old one.

mod electorate;

pub use atoll_protocol::election::nomination::{Nomination, Policy};

use crate::clock::{Alarm, Driver};
use crate::consensus::Registry;
use crate::membership::Members;
use crate::wire;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId, Result};
use atoll_ports::transport::Answerer;
use atoll_protocol::election::holder::{self, Effect, Holder, Input, Proposal, Register, Skew};
use atoll_protocol::election::nomination::Outcome;
use atoll_protocol::{Incarnation, Time};
use bytes::Bytes;
use electorate::{Electorate, Question};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How a coordinator is found, and for how long it is one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// How long the cluster is without a coordinator after one has died, about.
    pub lease: Duration,
    /// How far the rates of clocks may be from true.
    pub skew: Skew,
    /// Who is nominated.
    pub policy: Policy,
    /// How long a node may take to say that it lives.
    pub inquiry: Duration,
    /// For the policy `raft`: the range from which each node draws how long it waits before it stands.
    pub timeouts: (Duration, Duration),
    /// How often the coordinator looks whether the policy would have another.
    pub review: Duration,
    /// For the policy `seer`: by how many hundredths another must be better than the coordinator to take its place.
    pub margin: u32,
    /// How long a successor may take to catch up.
    pub handover: Duration,
}

impl Default for Options {
    /// A lease of 1.2 s, renewed three times in it. It outlasts the time in which the replicated register has no leader, when that one has died.
    fn default() -> Self {
        let holder::Options { skew, handover, .. } = holder::Options::default();
        Options {
            lease: Duration::from_millis(1200),
            skew,
            policy: Policy::default(),
            inquiry: Duration::from_millis(150),
            timeouts: (Duration::ZERO, Duration::from_millis(100)),
            review: Duration::from_secs(10),
            margin: 25,
            handover,
        }
    }
}

impl Options {
    fn holder(&self) -> holder::Options {
        let Options { lease, skew, handover, .. } = *self;
        // Several times within a lease, so that a proposal that was lost does not cost it.
        holder::Options { lease, skew, retry: lease / 6, handover }
    }
}

/// What a node is to the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// It coordinates. What it does in this role carries the epoch, after the places that it reads or changes have admitted that.
    Coordinator {
        /// Counts coordinators.
        epoch: u64,
    },
    /// Another does.
    Follows {
        /// Who.
        node: NodeId,
        /// Counts coordinators.
        epoch: u64,
    },
    /// Nobody does, as far as this node knows.
    Vacant,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Coordinator { epoch } => write!(f, "coordinates in epoch {epoch}"),
            Role::Follows { node, epoch } => write!(f, "follows node {node} in epoch {epoch}"),
            Role::Vacant => f.write_str("knows no coordinator"),
        }
    }
}

impl Role {
    fn of(machine: &Holder, me: Incarnation, now: Time) -> Role {
        match (machine.holds(now), machine.register()) {
            (Some(epoch), _) => Role::Coordinator { epoch },
            (None, Some(Register { epoch, holder, .. })) if *holder != me && now < machine.vacant_at() => {
                Role::Follows { node: holder.node, epoch: *epoch }
            }
            (None, _) => Role::Vacant,
        }
    }
}

/// One node's part in finding the coordinator.
pub struct Coordination {
    this: Weak<Coordination>,
    me: Incarnation,
    electorate: Arc<Electorate>,
    alarm: Alarm,
    machine: Mutex<Holder>,
    role: watch::Sender<Role>,
}

impl Coordination {
    /// Takes part from now on, until it is dropped. Needs a tokio runtime.
    pub fn begin(options: Options, registry: Arc<dyn Registry>, members: Arc<Members>) -> Arc<Coordination> {
        let (me, alarm) = (members.me(), Alarm::new());
        let mut register = registry.register();
        let known = *register.borrow_and_update();
        let machine = Holder::begin(alarm.now(), options.holder(), me, known);
        let role = Role::of(&machine, me, alarm.now());
        let coordination = Arc::new_cyclic(|this: &Weak<Coordination>| Coordination {
            this: this.clone(),
            me,
            electorate: Arc::new(Electorate { options, registry, members }),
            alarm,
            machine: Mutex::new(machine),
            role: watch::Sender::new(role),
        });
        coordination.electorate.members.has_elections_answered_by(coordination.this.clone());
        Alarm::set(&coordination);
        tokio::spawn(follow(coordination.this.clone(), coordination.electorate.registry.clone(), register));
        // By `raft` whoever coordinates stays.
        if options.policy != Policy::Raft {
            tokio::spawn(review(coordination.this.clone(), options));
        }
        coordination
    }

    /// What this node is, and each change of it. Values may be skipped, the last one never is. A coordinator that has lost its role has it again in a new
    /// epoch only.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    /// The epoch in which this node coordinates now. To be asked before each thing that is done in its name.
    pub fn holds(&self) -> Option<u64> {
        self.machine.lock().holds(self.alarm.now())
    }

    /// For how long this node coordinates in any case; nothing, if it does not.
    pub fn tenure(&self) -> Duration {
        let (machine, now) = (self.machine.lock(), self.alarm.now());
        let until = machine.holds(now).and_then(|_| machine.lease());
        until.map_or(Duration::ZERO, |until| until.since(now))
    }

    /// For how long from now on nodes may still act whom earlier coordinators have let, than the one that this node knows.
    pub fn grace(&self) -> Duration {
        let (machine, now) = (self.machine.lock(), self.alarm.now());
        machine.grace().since(now)
    }

    /// What this node leads in this epoch has broken off. If it still coordinates in it, it does so again in a new one, where what is left of the old one is refused.
    pub fn has_broken_off(&self, epoch: u64) {
        self.step(Input::BrokenOff(epoch));
    }

    /// Makes a nomination now, and says how each candidate scored. If another than the coordinator is nominated, it begins to hand over; that it
    /// has is seen in [`Coordination::role`]. May be asked at any node.
    ///
    /// # Errors
    /// `SiteUnavailable`: the coordinator does not answer. `CoordinatorChanged`: it is another by now, which this node will hear of.
    pub async fn elect(&self, policy: Policy) -> Result<Nomination> {
        let role = *self.role.borrow();
        match role {
            Role::Follows { node, .. } => {
                let question = wire::encode(&Question::Elect(policy))?;
                // A nomination takes three of these at most, and the way there and back.
                let within = self.electorate.options.inquiry * 5;
                wire::decode(&self.electorate.members.ask(node, &question, within).await?)
            }
            Role::Coordinator { .. } | Role::Vacant => Ok(self.elect_here(policy).await),
        }
    }

    /// Has another node coordinate, if this one does and there is another. Returns when it has begun to, or cannot in time. For a node that is about to leave.
    pub async fn resign(&self) {
        let mut role = self.role();
        let Electorate { options, members, .. } = &*self.electorate;
        while let Some(epoch) = self.holds() {
            let others = self.electorate.nominate(options.policy, None, &BTreeSet::from([self.me.node])).await;
            let Some(successor) = others.nominee() else {
                return tracing::info!(outcome = %others.nomination.outcome, "there is nobody to hand over to");
            };
            self.step(Input::HandOver(successor));
            let taken = role.wait_for(|role| matches!(role, Role::Follows { epoch: later, .. } if *later > epoch));
            tokio::select! {
                taken = tokio::time::timeout(options.handover, taken) => {
                    if taken.is_err() {
                        tracing::warn!(node = %successor.node, "the successor has not taken over");
                    }
                    return;
                }
                // All nodes may be stopped at once. If this one still coordinates, it looks for another.
                () = members.until_gone(successor.node) => {
                    tracing::info!(node = %successor.node, "the successor is gone");
                }
            }
        }
    }

    async fn elect_here(&self, policy: Policy) -> Nomination {
        let sitting = self.holds().map(|_| self.me.node);
        let nominated = self.electorate.nominate(policy, sitting, &BTreeSet::new()).await;
        if let Some(successor) = nominated.nominee().filter(|successor| sitting.is_some() && *successor != self.me) {
            tracing::info!(node = %successor.node, %policy, "another node is to coordinate");
            self.step(Input::HandOver(successor));
        }
        nominated.nomination
    }

    fn step(&self, input: Input) {
        let effects = {
            let mut machine = self.machine.lock();
            let now = self.alarm.now();
            let effects = machine.step(now, input);
            // Under the lock, so that roles are told in their order.
            let role = Role::of(&machine, self.me, now);
            if self.role.send_if_modified(|known| std::mem::replace(known, role) != role) {
                tracing::info!(me = %self.me, "this node {role}");
            }
            effects
        };
        self.alarm.reset();
        effects.into_iter().for_each(|effect| self.carry_out(effect));
    }

    fn carry_out(&self, effect: Effect) {
        let (this, electorate) = (self.this.clone(), self.electorate.clone());
        match effect {
            Effect::Propose(proposal) => drop(tokio::spawn(propose(electorate, proposal))),
            // The role says so.
            Effect::Begin { .. } | Effect::Stop { .. } => {}
            Effect::Nominate { question, without } => {
                drop(tokio::spawn(nominate(this, electorate, question, without)));
            }
            Effect::CatchUp(successor) => drop(tokio::spawn(catch_up(this, electorate, successor))),
            Effect::HandOverFailed(successor) => {
                tracing::warn!(node = %successor.node, "it did not catch up in time: this node goes on coordinating");
            }
        }
    }
}

/// Proposals under way are bounded, as each ends when the lease would and the machine makes one per retry.
async fn propose(electorate: Arc<Electorate>, proposal: Proposal) {
    let proposed = tokio::time::timeout(electorate.options.lease, electorate.registry.propose(proposal)).await;
    if let Ok(Err(error)) = proposed {
        tracing::debug!(%error, "a proposal for the coordinator's register");
    }
}

/// Says who should fill a vacancy. While too few live for that, it looks again, until the machine asks anew.
async fn nominate(this: Weak<Coordination>, electorate: Arc<Electorate>, question: u64, without: BTreeSet<NodeId>) {
    let Options { lease, inquiry, policy, .. } = electorate.options;
    let asks_anew = Instant::now() + lease;
    loop {
        let nomination = electorate.nominate(policy, None, &without).await.nomination;
        let Some(this) = this.upgrade() else { return };
        if !matches!(nomination.outcome, Outcome::TooFew { .. }) || asks_anew <= Instant::now() {
            return this.step(Input::nominated(question, &nomination, this.me.node));
        }
        drop(this);
        tokio::time::sleep(inquiry).await;
    }
}

async fn catch_up(this: Weak<Coordination>, electorate: Arc<Electorate>, successor: Incarnation) {
    match (electorate.catch_up(successor).await, this.upgrade()) {
        (Ok(()), Some(this)) => this.step(Input::CaughtUp(successor)),
        // The machine goes on by itself when the time for it is over.
        (Err(error), _) => tracing::debug!(%error, "a hand-over"),
        (Ok(()), None) => {}
    }
}

/// Hands on what becomes of the register.
async fn follow(this: Weak<Coordination>, registry: Arc<dyn Registry>, mut changes: watch::Receiver<Option<Register>>) {
    while changes.changed().await.is_ok() {
        let register = *changes.borrow_and_update();
        let Some(this) = this.upgrade() else { return };
        if let Some(register) = register {
            this.step(Input::AppliedLate(register, registry.register_age()));
        }
    }
}

/// Has a coordinator yield when the policy would have another.
async fn review(this: Weak<Coordination>, options: Options) {
    loop {
        tokio::time::sleep(options.review).await;
        let Some(this) = this.upgrade() else { return };
        if this.holds().is_some() {
            this.elect_here(options.policy).await;
        }
    }
}

impl Driver for Coordination {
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

/// What others ask about elections, by way of [`Members`].
#[dyn_async]
impl Answerer for Coordination {
    async fn answer(&self, _from: NodeId, question: Bytes) -> Result<Bytes> {
        match wire::decode(&question)? {
            Question::Stand { at_least, within } => wire::encode(&self.electorate.stand(at_least, within).await?),
            Question::Elect(_) if self.holds().is_none() => {
                Err(Error::new(ErrorKind::CoordinatorChanged, "this node does not coordinate any more"))
            }
            Question::Elect(policy) => wire::encode(&self.elect_here(policy).await),
        }
    }
}

impl fmt::Debug for Coordination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordination").field("me", &self.me).field("role", &*self.role.borrow()).finish_non_exhaustive()
    }
}
