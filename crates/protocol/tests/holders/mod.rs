//! A simulation of nodes that compete for the coordinator role, the replicated register that names the role's holder,
//! and the resources that a holder changes.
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
    pub(crate) delays: usize,
    pub(crate) pauses: usize,
    pub(crate) crashes: usize,
    pub(crate) handovers: usize,
    /// Probability of losing the majority for up to 10 s.
    pub(crate) majority_losses: usize,
    /// Maximum error of clock rates, in parts per million.
    pub(crate) skew: u64,
    pub(crate) bug: InjectedBug,
}

/// A deliberately injected bug, used to verify that the checks detect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InjectedBug {
    None,
    /// The register accepts any proposal for a later epoch or renewal.
    NoCompareAndSet,
    /// The fences admit every epoch.
    NoFencing,
}

/// Statistics of a simulation run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) epochs: u64,
    pub(crate) renewals: u64,
    pub(crate) terms_begun: u64,
    pub(crate) handed_over: u64,
    pub(crate) actions_applied: u64,
    pub(crate) fenced: u64,
}

pub(super) struct Node {
    machine: Option<Holder>,
    incarnation: u32,
    offset: u64,
    rate: u64,
    paused_until: u64,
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
    Action(usize, u64),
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
    no_majority_until: u64,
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
        self.check_one_holder();
    }

    pub(crate) fn new(seed: u64, faults: Faults, options: Options, traced: bool) -> HolderSimulation {
        let mut rng = Rng::new(seed);
        let node = |rng: &mut Rng| Node {
            machine: None,
            incarnation: 0,
            offset: rng.below(1_000_000) as u64,
            // Favor the extreme rates, which are most likely to expose bugs.
            rate: match rng.below(4) {
                0 => MILLION - faults.skew,
                1 => MILLION + faults.skew,
                _ => MILLION - faults.skew + rng.below(2 * faults.skew as usize + 1) as u64,
            },
            paused_until: 0,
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
            no_majority_until: 0,
            leases: vec![None; faults.nodes],
            authorized_until: BTreeMap::new(),
            holders: BTreeMap::new(),
            fences: vec![(Fence::default(), 0); 2],
            counts: Counts::default(),
            traced,
        };
        simulation.trace(format_args!("{faults:?}"));
        (0..faults.nodes).for_each(|node_index| simulation.start(node_index));
        simulation
    }

    fn trace(&self, message: std::fmt::Arguments<'_>) {
        if self.traced {
            println!("{:>8} {message}", self.now);
        }
    }

    // Fault injection.

    fn inject_faults(&mut self) {
        for node_index in 0..self.nodes.len() {
            if self.rng.chance(self.faults.pauses) {
                let until = self.now + self.rng.below(8000) as u64;
                self.nodes[node_index].paused_until = until.max(self.nodes[node_index].paused_until);
                self.trace(format_args!("PAUSE {} until {until}", id(node_index)));
            }
            if self.nodes[node_index].machine.is_none() {
                if self.rng.chance(100) {
                    self.start(node_index);
                }
            } else if self.rng.chance(self.faults.crashes) {
                self.trace(format_args!("CRASH {}", id(node_index)));
                let node = &mut self.nodes[node_index];
                node.machine = None;
                node.inbox.retain(|event| matches!(event, Event::Entry(_)));
                self.leases[node_index] = None;
            }
            if self.rng.chance(self.faults.handovers) {
                let to = self.rng.below(self.nodes.len());
                let successor = self.incarnation_of(to);
                self.step(node_index, Input::HandOver(successor));
            }
            if self.rng.chance(self.faults.handovers)
                && let Some(epoch) = self.register.map(|register| register.epoch)
            {
                self.step(node_index, Input::Interrupted(epoch));
            }
            self.send_action(node_index);
        }
        if self.rng.chance(self.faults.majority_losses) {
            self.no_majority_until = self.now + self.rng.below(10_000) as u64;
            let no_majority_until = self.no_majority_until;
            self.trace(format_args!("NO MAJORITY until {no_majority_until}"));
        }
    }

    fn start(&mut self, node_index: usize) {
        let local = self.local_time(node_index);
        let options = self.options;
        let node = &mut self.nodes[node_index];
        node.incarnation += 1;
        let register = node.applied.checked_sub(1).map(|last| self.log[last]);
        let me = Incarnation { node: id(node_index), number: node.incarnation };
        node.machine = Some(Holder::begin(local, options, me, register));
        self.trace(format_args!("START {}-{}", me.node, me.number));
        self.step(node_index, Input::Tick);
    }

    fn heal(&mut self) {
        self.trace(format_args!("HEAL"));
        let no_faults = Faults {
            loss: 0,
            duplicates: 0,
            delays: 0,
            pauses: 0,
            crashes: 0,
            handovers: 0,
            majority_losses: 0,
            ..self.faults
        };
        self.faults = no_faults;
        self.no_majority_until = self.now;
        for node_index in 0..self.nodes.len() {
            self.nodes[node_index].paused_until = self.nodes[node_index].paused_until.min(self.now);
            if self.nodes[node_index].machine.is_none() {
                self.start(node_index);
            }
        }
    }

    // Time.

    fn local_time(&self, node_index: usize) -> Time {
        let node = &self.nodes[node_index];
        Time(node.offset + self.now * node.rate / MILLION)
    }

    /// Returns the earliest real time at which a node's clock shows `local`.
    fn real_time_of(&self, node_index: usize, local: Time) -> u64 {
        let node = &self.nodes[node_index];
        (local.0.saturating_sub(node.offset) * MILLION).div_ceil(node.rate)
    }

    fn next_wakeup(&self, node_index: usize) -> Option<u64> {
        let node = &self.nodes[node_index];
        let wake_time =
            node.machine.as_ref()?.wake_at().map_or(u64::MAX, |wake_time| self.real_time_of(node_index, wake_time));
        let inbox = if node.inbox.is_empty() { u64::MAX } else { node.paused_until };
        Some(wake_time.max(node.paused_until).min(inbox).max(self.now))
    }

    fn advance(&mut self, millis: u64) {
        let end = self.now + millis;
        loop {
            let node =
                (0..self.nodes.len()).filter_map(|node_index| Some((self.next_wakeup(node_index)?, node_index))).min();
            let event = self.events.first_key_value().map(|(key, _)| key.0);
            match (node, event) {
                (Some((time, node_index)), event) if time <= end && event.is_none_or(|event| time <= event) => {
                    self.now = time;
                    self.wake(node_index);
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

    fn wake(&mut self, node_index: usize) {
        // The node first resumes its interrupted action. Queued events are delivered before or after the tick, at
        // random.
        self.send_action(node_index);
        if self.rng.chance(500) {
            self.step(node_index, Input::Tick);
        }
        for event in std::mem::take(&mut self.nodes[node_index].inbox) {
            self.handle_event(event);
        }
        self.step(node_index, Input::Tick);
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Proposal(proposal) if self.now < self.no_majority_until => {
                let until = self.no_majority_until;
                if self.rng.chance(500) {
                    self.schedule_at(until, Event::Proposal(proposal));
                }
            }
            Event::Proposal(proposal) => self.propose(&proposal),
            Event::Entry(node_index) if self.nodes[node_index].paused_until > self.now => {
                self.nodes[node_index].inbox.push(event)
            }
            Event::Entry(node_index) => self.apply(node_index),
            Event::Input(node_index, incarnation, delayed) => {
                if self.nodes[node_index].incarnation != incarnation || self.nodes[node_index].machine.is_none() {
                    return;
                }
                if self.nodes[node_index].paused_until > self.now {
                    return self.nodes[node_index].inbox.push(event);
                }
                let input = match delayed {
                    DelayedInput::Nominated { request_id, nominee, candidacy_delay } => {
                        Input::Nominated { request_id, nominee, candidacy_delay }
                    }
                    DelayedInput::CaughtUp(successor) => Input::CaughtUp(successor),
                };
                self.step(node_index, input);
            }
            Event::Action(resource, epoch) => self.apply_action(resource, epoch),
        }
    }

    fn propose(&mut self, proposal: &Proposal) {
        let previous = self.register;
        let skips_compare = self.faults.bug == InjectedBug::NoCompareAndSet
            && previous.is_some_and(|previous| {
                (previous.epoch, previous.renewal) < (proposal.value.epoch, proposal.value.renewal)
            });
        if skips_compare {
            self.register = Some(proposal.value);
        }
        if !skips_compare && !Register::compare_and_set(&mut self.register, proposal) {
            return;
        }
        self.log.push(proposal.value);
        self.trace(format_args!("REGISTER {}", proposal.value));
        let value = proposal.value;
        if previous.is_none_or(|previous| previous.epoch < value.epoch) {
            self.counts.epochs += 1;
            self.counts.handed_over += u64::from(value.holder != value.proposed_by);
        } else {
            self.counts.renewals += 1;
        }
        for node_index in 0..self.nodes.len() {
            self.schedule_delayed(Event::Entry(node_index));
        }
    }

    /// Applies the next entry in log order, regardless of which entry triggered the event.
    fn apply(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if let Some(register) = self.log.get(node.applied).copied() {
            node.applied += 1;
            self.step(node_index, Input::Applied(register));
        }
    }

    fn schedule_at(&mut self, time: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((time, self.sequence), event);
    }

    fn schedule_delayed(&mut self, event: Event) {
        let max_delay = if self.rng.chance(self.faults.delays) { 10_000 } else { 30 };
        let time = self.now + 1 + self.rng.below(max_delay) as u64;
        self.schedule_at(time, event);
    }

    fn step(&mut self, node_index: usize, input: Input) {
        let local = self.local_time(node_index);
        let is_paused = self.nodes[node_index].paused_until > self.now;
        let incarnation = self.nodes[node_index].incarnation;
        let Some(machine) = self.nodes[node_index].machine.as_mut().filter(|_| !is_paused) else { return };
        let effects = machine.step(local, input);
        self.check_leases(node_index);
        for effect in effects {
            self.trace(format_args!("{}: {effect}", id(node_index)));
            match effect {
                Effect::Propose(proposal) => {
                    for _ in 0..1 + usize::from(self.rng.chance(self.faults.duplicates)) {
                        if !self.rng.chance(self.faults.loss) {
                            self.schedule_delayed(Event::Proposal(proposal));
                        }
                    }
                }
                Effect::Begin { .. } => self.counts.terms_begun += 1,
                Effect::Nominate { request_id, excluded } => {
                    let (nominee, candidacy_delay) = self.nominate(node_index, &excluded);
                    self.schedule_delayed(Event::Input(
                        node_index,
                        incarnation,
                        DelayedInput::Nominated { request_id, nominee, candidacy_delay },
                    ));
                }
                Effect::CatchUp(successor) => {
                    if !self.rng.chance(self.faults.loss) {
                        self.schedule_delayed(Event::Input(node_index, incarnation, DelayedInput::CaughtUp(successor)));
                    }
                }
                Effect::Stop { .. } | Effect::HandOverFailed(_) => {}
            }
        }
    }

    /// Makes a nomination from this node's view of its peers, which may be wrong.
    fn nominate(&mut self, node_index: usize, excluded: &BTreeSet<NodeId>) -> (Option<NodeId>, Option<Duration>) {
        let mut candidates = vec![];
        for (n, node) in self.nodes.iter().enumerate() {
            let is_misjudged = self.faults.loss > 0 && self.rng.chance(100);
            candidates.push(Candidate {
                node: id(n),
                state: if node.machine.is_some() != is_misjudged { State::Alive } else { State::Down },
                position: Position::default(),
                uptime: Duration::ZERO,
                crashes: node.incarnation.saturating_sub(1),
                round_trips: BTreeMap::new(),
                apply_time: Duration::from_micros(100),
                load: 0,
            });
        }
        let nomination = Nomination::of(&NominationRequest {
            policy: self.faults.policy,
            candidates: &candidates,
            incumbent: None,
            excluded,
            quorum: self.nodes.len() / 2 + 1,
            random_seed: self.rng.below(usize::MAX) as u64,
            timeouts: (Duration::from_millis(150), Duration::from_millis(300)),
            margin: 20,
        });
        (nomination.nominee(), nomination.candidacy_delay(id(node_index)))
    }

    /// Checks whether the node is the holder and, if so, sends an action that arrives after an arbitrary delay.
    fn send_action(&mut self, node_index: usize) {
        let local = self.local_time(node_index);
        let is_paused = self.nodes[node_index].paused_until > self.now;
        let Some(machine) = self.nodes[node_index].machine.as_ref().filter(|_| !is_paused) else { return };
        if let Some(epoch) = machine.held_epoch(local) {
            self.check_acting(node_index);
            let resource = self.rng.below(self.fences.len());
            self.schedule_delayed(Event::Action(resource, epoch));
        }
    }

    fn incarnation_of(&self, node_index: usize) -> Incarnation {
        Incarnation { node: id(node_index), number: self.nodes[node_index].incarnation }
    }
}

fn id(node_index: usize) -> NodeId {
    NodeId(node_index as u16 + 1)
}
