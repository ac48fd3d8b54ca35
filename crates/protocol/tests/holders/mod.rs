//! A simulation of nodes that compete for the coordinator role, their replicated register, and the resources that a
//! holder changes.
//!
//! Real time is in milliseconds. Each node's clock runs at its own rate and keeps running while the node is paused. The
//! register is a single log. Proposals reach it late, twice or never, and it stalls at times to simulate the loss of a
//! majority. Each node applies it in order, with arbitrary delay. All choices come from one random generator, so a seed
//! determines the whole run.

mod checks;

use atoll_model::NodeId;
use atoll_protocol::election::Fence;
use atoll_protocol::election::holder::{Effect, Holder, Input, Options, Proposal, Register};
use atoll_protocol::election::nomination::{Candidate, Nomination, NominationRequest, Policy, Position};
use atoll_protocol::membership::State;
use atoll_protocol::{Incarnation, Time};
use atoll_sim::Rng;
use checks::Lease;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The faults to inject. Probabilities are in thousandths, per message or per node and 100 ms.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Faults {
    pub(crate) nodes: usize,
    pub(crate) policy: Policy,
    pub(crate) loss: usize,
    pub(crate) duplicates: usize,
    /// Probability that a message or the application of an entry is delayed by up to 10 s.
    pub(crate) slow: usize,
    pub(crate) sleeps: usize,
    pub(crate) crashes: usize,
    pub(crate) handovers: usize,
    /// Probability of losing the majority for up to 10 s.
    pub(crate) stops: usize,
    /// Maximum error of clock rates, in parts per million.
    pub(crate) skew: u64,
    pub(crate) bug: InjectedBug,
}

/// A deliberately injected bug, used to verify that the checks detect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InjectedBug {
    Nothing,
    /// The register accepts any proposal for a later epoch or renewal.
    Register,
    /// The fences admit every epoch.
    Fences,
}

/// Statistics of a simulation run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) epochs: u64,
    pub(crate) renewals: u64,
    pub(crate) begun: u64,
    pub(crate) handed_over: u64,
    pub(crate) done: u64,
    pub(crate) fenced: u64,
}

pub(super) struct Node {
    machine: Option<Holder>,
    run: u32,
    offset: u64,
    rate: u64,
    asleep: u64,
    /// The number of register log entries that the node has applied durably.
    applied: usize,
    /// Events that arrived while the node was paused.
    inbox: Vec<Event>,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A proposal reaches the register.
    Proposal(Proposal),
    /// The next entry reaches a node.
    Entry(usize),
    /// An input reaches an incarnation of a node.
    Input(usize, u32, DelayedInput),
    /// A holder's action reaches a resource.
    Act(usize, u64),
}

#[derive(Clone, Copy, Debug)]
enum DelayedInput {
    Nominated { request_id: u64, nominee: Option<NodeId>, candidacy_delay: Option<Duration> },
    CaughtUp(Incarnation),
}

/// The state of the simulation.
pub(crate) struct HolderSimulation {
    rng: Rng,
    faults: Faults,
    options: Options,
    now: u64,
    nodes: Vec<Node>,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    register: Option<Register>,
    log: Vec<Register>,
    /// The time until which there is no majority.
    stopped: u64,
    leases: Vec<Option<Lease>>,
    /// For each epoch, the latest time until which nodes authorized by its holder may act.
    authorized_until: BTreeMap<u64, u64>,
    holders: BTreeMap<u64, Incarnation>,
    fences: Vec<(Fence, u64)>,
    pub(crate) counts: Counts,
    traced: bool,
}

const STEPS: usize = 600;
const MILLION: u64 = 1_000_000;

impl HolderSimulation {
    /// Injects faults, then heals the cluster and checks that a holder is elected in time.
    pub(crate) fn run(&mut self) {
        for _ in 0..STEPS {
            self.inject_faults();
            self.advance(100);
        }
        self.heal();
        // Allow for messages in flight, the wait for the last lease, and one failed nomination per node, because a
        // node's view may be outdated.
        let lease = self.options.lease.as_millis() as u64;
        let wait = self.options.takeover_wait().as_millis() as u64;
        self.advance(10_000 + (wait + lease * (self.nodes.len() as u64 + 2)) * 11 / 10);
        self.check_held();
    }

    pub(crate) fn new(seed: u64, faults: Faults, options: Options, traced: bool) -> HolderSimulation {
        let mut rng = Rng::new(seed);
        let node = |rng: &mut Rng| Node {
            machine: None,
            run: 0,
            offset: rng.below(1_000_000) as u64,
            // Favor the extreme rates, which are most likely to expose bugs.
            rate: match rng.below(4) {
                0 => MILLION - faults.skew,
                1 => MILLION + faults.skew,
                _ => MILLION - faults.skew + rng.below(2 * faults.skew as usize + 1) as u64,
            },
            asleep: 0,
            applied: 0,
            inbox: vec![],
        };
        let nodes = (0..faults.nodes).map(|_| node(&mut rng)).collect();
        let mut simulation = HolderSimulation {
            rng,
            faults,
            options,
            now: 0,
            nodes,
            events: BTreeMap::new(),
            sequence: 0,
            register: None,
            log: vec![],
            stopped: 0,
            leases: vec![None; faults.nodes],
            authorized_until: BTreeMap::new(),
            holders: BTreeMap::new(),
            fences: vec![(Fence::default(), 0); 2],
            counts: Counts::default(),
            traced,
        };
        simulation.trace(format_args!("{faults:?}"));
        (0..faults.nodes).for_each(|at| simulation.start(at));
        simulation
    }

    fn trace(&self, message: std::fmt::Arguments<'_>) {
        if self.traced {
            println!("{:>8} {message}", self.now);
        }
    }

    // Fault injection.

    fn inject_faults(&mut self) {
        for at in 0..self.nodes.len() {
            if self.rng.chance(self.faults.sleeps) {
                let until = self.now + self.rng.below(8000) as u64;
                self.nodes[at].asleep = until.max(self.nodes[at].asleep);
                self.trace(format_args!("PAUSE {} until {until}", id(at)));
            }
            if self.nodes[at].machine.is_none() {
                if self.rng.chance(100) {
                    self.start(at);
                }
            } else if self.rng.chance(self.faults.crashes) {
                self.trace(format_args!("CRASH {}", id(at)));
                let node = &mut self.nodes[at];
                node.machine = None;
                node.inbox.retain(|event| matches!(event, Event::Entry(_)));
                self.leases[at] = None;
            }
            if self.rng.chance(self.faults.handovers) {
                let to = self.rng.below(self.nodes.len());
                let successor = self.incarnation_of(to);
                self.step(at, Input::HandOver(successor));
            }
            if self.rng.chance(self.faults.handovers)
                && let Some(epoch) = self.register.map(|register| register.epoch)
            {
                self.step(at, Input::Interrupted(epoch));
            }
            self.act(at);
        }
        if self.rng.chance(self.faults.stops) {
            self.stopped = self.now + self.rng.below(10_000) as u64;
            let stopped = self.stopped;
            self.trace(format_args!("NO MAJORITY until {stopped}"));
        }
    }

    fn start(&mut self, at: usize) {
        let (local, options) = (self.local(at), self.options);
        let node = &mut self.nodes[at];
        node.run += 1;
        let register = node.applied.checked_sub(1).map(|last| self.log[last]);
        let me = Incarnation { node: id(at), run: node.run };
        node.machine = Some(Holder::begin(local, options, me, register));
        self.trace(format_args!("START {}-{}", me.node, me.run));
        self.step(at, Input::Tick);
    }

    fn heal(&mut self) {
        self.trace(format_args!("HEAL"));
        let quiet =
            Faults { loss: 0, duplicates: 0, slow: 0, sleeps: 0, crashes: 0, handovers: 0, stops: 0, ..self.faults };
        self.faults = quiet;
        self.stopped = self.now;
        for at in 0..self.nodes.len() {
            self.nodes[at].asleep = self.nodes[at].asleep.min(self.now);
            if self.nodes[at].machine.is_none() {
                self.start(at);
            }
        }
    }

    // Time.

    fn local(&self, at: usize) -> Time {
        let node = &self.nodes[at];
        Time(node.offset + self.now * node.rate / MILLION)
    }

    /// Returns the earliest real time at which a node's clock shows `local`.
    fn real_time_of(&self, at: usize, local: Time) -> u64 {
        let node = &self.nodes[at];
        (local.0.saturating_sub(node.offset) * MILLION).div_ceil(node.rate)
    }

    fn next_wakeup(&self, at: usize) -> Option<u64> {
        let node = &self.nodes[at];
        let alarm = node.machine.as_ref()?.wake_at().map_or(u64::MAX, |alarm| self.real_time_of(at, alarm));
        let inbox = if node.inbox.is_empty() { u64::MAX } else { node.asleep };
        Some(alarm.max(node.asleep).min(inbox).max(self.now))
    }

    fn advance(&mut self, millis: u64) {
        let end = self.now + millis;
        loop {
            let node = (0..self.nodes.len()).filter_map(|at| Some((self.next_wakeup(at)?, at))).min();
            let event = self.events.first_key_value().map(|(key, _)| key.0);
            match (node, event) {
                (Some((time, at)), event) if time <= end && event.is_none_or(|event| time <= event) => {
                    self.now = time;
                    self.wake(at);
                }
                (_, Some(time)) if time <= end => {
                    self.now = time.max(self.now);
                    if let Some((_, event)) = self.events.pop_first() {
                        self.handle_event(event);
                    }
                }
                _ => break,
            }
        }
        self.now = end;
    }

    fn wake(&mut self, at: usize) {
        // The node first resumes its interrupted action. Queued events are delivered before or after the tick, at
        // random.
        self.act(at);
        if self.rng.chance(500) {
            self.step(at, Input::Tick);
        }
        for event in std::mem::take(&mut self.nodes[at].inbox) {
            self.handle_event(event);
        }
        self.step(at, Input::Tick);
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Proposal(proposal) if self.now < self.stopped => {
                let until = self.stopped;
                if self.rng.chance(500) {
                    self.schedule_at(until, Event::Proposal(proposal));
                }
            }
            Event::Proposal(proposal) => self.propose(&proposal),
            Event::Entry(at) if self.nodes[at].asleep > self.now => self.nodes[at].inbox.push(event),
            Event::Entry(at) => self.apply(at),
            Event::Input(at, run, delayed) => {
                if self.nodes[at].run != run || self.nodes[at].machine.is_none() {
                    return;
                }
                if self.nodes[at].asleep > self.now {
                    return self.nodes[at].inbox.push(event);
                }
                let input = match delayed {
                    DelayedInput::Nominated { request_id, nominee, candidacy_delay } => {
                        Input::Nominated { request_id, nominee, candidacy_delay }
                    }
                    DelayedInput::CaughtUp(successor) => Input::CaughtUp(successor),
                };
                self.step(at, input);
            }
            Event::Act(resource, epoch) => self.apply_action(resource, epoch),
        }
    }

    fn propose(&mut self, proposal: &Proposal) {
        let before = self.register;
        let broken = self.faults.bug == InjectedBug::Register
            && before
                .is_some_and(|before| (before.epoch, before.renewal) < (proposal.value.epoch, proposal.value.renewal));
        if broken {
            self.register = Some(proposal.value);
        }
        if !broken && !Register::compare_and_set(&mut self.register, proposal) {
            return;
        }
        self.log.push(proposal.value);
        self.trace(format_args!("REGISTER {}", proposal.value));
        let value = proposal.value;
        if before.is_none_or(|before| before.epoch < value.epoch) {
            self.counts.epochs += 1;
            self.counts.handed_over += u64::from(value.holder != value.proposed_by);
        } else {
            self.counts.renewals += 1;
        }
        for at in 0..self.nodes.len() {
            self.schedule_delayed(Event::Entry(at));
        }
    }

    /// Applies the next entry in log order, regardless of which entry triggered the event.
    fn apply(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if let Some(register) = self.log.get(node.applied).copied() {
            node.applied += 1;
            self.step(at, Input::Applied(register));
        }
    }

    fn schedule_at(&mut self, time: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((time, self.sequence), event);
    }

    fn schedule_delayed(&mut self, event: Event) {
        let max_delay = if self.rng.chance(self.faults.slow) { 10_000 } else { 30 };
        let time = self.now + 1 + self.rng.below(max_delay) as u64;
        self.schedule_at(time, event);
    }

    fn step(&mut self, at: usize, input: Input) {
        let local = self.local(at);
        let asleep = self.nodes[at].asleep > self.now;
        let run = self.nodes[at].run;
        let Some(machine) = self.nodes[at].machine.as_mut().filter(|_| !asleep) else { return };
        let effects = machine.step(local, input);
        self.check(at);
        for effect in effects {
            self.trace(format_args!("{}: {effect}", id(at)));
            match effect {
                Effect::Propose(proposal) => {
                    for _ in 0..1 + usize::from(self.rng.chance(self.faults.duplicates)) {
                        if !self.rng.chance(self.faults.loss) {
                            self.schedule_delayed(Event::Proposal(proposal));
                        }
                    }
                }
                Effect::Begin { .. } => self.counts.begun += 1,
                Effect::Nominate { request_id, excluded } => {
                    let (nominee, candidacy_delay) = self.nominate(at, &excluded);
                    self.schedule_delayed(Event::Input(
                        at,
                        run,
                        DelayedInput::Nominated { request_id, nominee, candidacy_delay },
                    ));
                }
                Effect::CatchUp(successor) => {
                    if !self.rng.chance(self.faults.loss) {
                        self.schedule_delayed(Event::Input(at, run, DelayedInput::CaughtUp(successor)));
                    }
                }
                Effect::Stop { .. } | Effect::HandOverFailed(_) => {}
            }
        }
    }

    /// Makes a nomination from this node's view of its peers, which may be wrong.
    fn nominate(&mut self, at: usize, excluded: &BTreeSet<NodeId>) -> (Option<NodeId>, Option<Duration>) {
        let mut candidates = vec![];
        for (n, node) in self.nodes.iter().enumerate() {
            let wrong = self.faults.loss > 0 && self.rng.chance(100);
            candidates.push(Candidate {
                node: id(n),
                state: if node.machine.is_some() != wrong { State::Alive } else { State::Down },
                position: Position::default(),
                uptime: Duration::ZERO,
                crashes: node.run.saturating_sub(1),
                round_trips: BTreeMap::new(),
                apply: Duration::from_micros(100),
                load: 0,
            });
        }
        let nomination = Nomination::of(&NominationRequest {
            policy: self.faults.policy,
            candidates: &candidates,
            incumbent: None,
            excluded,
            quorum: self.nodes.len() / 2 + 1,
            random: self.rng.below(usize::MAX) as u64,
            timeouts: (Duration::from_millis(150), Duration::from_millis(300)),
            margin: 20,
        });
        (nomination.nominee(), nomination.candidacy_delay(id(at)))
    }

    /// Checks whether the node is the holder and, if so, sends an action that arrives after an arbitrary delay.
    fn act(&mut self, at: usize) {
        let local = self.local(at);
        let asleep = self.nodes[at].asleep > self.now;
        let Some(machine) = self.nodes[at].machine.as_ref().filter(|_| !asleep) else { return };
        if let Some(epoch) = machine.held_epoch(local) {
            self.check_acting(at);
            let resource = self.rng.below(self.fences.len());
            self.schedule_delayed(Event::Act(resource, epoch));
        }
    }

    fn incarnation_of(&self, at: usize) -> Incarnation {
        Incarnation { node: id(at), run: self.nodes[at].run }
    }
}

fn id(at: usize) -> NodeId {
    NodeId(at as u16 + 1)
}
