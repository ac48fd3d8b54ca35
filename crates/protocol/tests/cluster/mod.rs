//! A small deterministic cluster simulation for the membership protocol. Clocks drift. The network delays, drops and
//! duplicates messages, and links fail in one or both directions. Nodes pause, crash, restart and leave.
//!
//! Real time is in milliseconds. All choices come from one random generator, so a seed determines the whole run.

mod checks;

use atoll_model::{ClusterId, NodeId};
use atoll_protocol::membership::{
    Address, Body, Claim, Effect, Input, MAX_UPDATES, Membership, Message, Options, State,
};
use atoll_protocol::{Incarnation, Time};
use atoll_sim::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The faults to inject. Probabilities are in thousandths, per message or per node and second.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    pub(crate) loss: usize,
    pub(crate) duplicates: usize,
    /// Probability that a message is delayed by up to 3 s.
    pub(crate) slow: usize,
    /// Probability that a node pauses for up to 20 s.
    pub(crate) sleeps: usize,
    /// If set, only this node pauses.
    pub(crate) sleeper: Option<usize>,
    pub(crate) crashes: usize,
    pub(crate) leaves: usize,
    pub(crate) cuts: usize,
    /// A link that is cut from the start.
    pub(crate) cut: Option<(usize, usize)>,
    /// Maximum error of clock rates, in parts per million.
    pub(crate) skew: usize,
    /// True if hosts refuse connections to processes that have exited.
    pub(crate) refusing: bool,
}

/// The size of a simulation run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) nodes: usize,
    pub(crate) options: Options,
    /// Duration of the fault injection phase, in seconds.
    pub(crate) seconds: u64,
}

/// Statistics of a simulation run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) messages: u64,
    /// Transitions to "suspect" for a running incarnation, whether observed locally or received by gossip.
    /// `wrongly_down` counts the transitions to "down" likewise.
    pub(crate) wrongly_suspected: u64,
    pub(crate) wrongly_down: u64,
    /// The false "suspect" and "down" transitions for nodes that never paused.
    pub(crate) false_positives_without_pause: u64,
    /// Transitions from suspect or down back to alive.
    pub(crate) refuted: u64,
    pub(crate) rightly_down: u64,
    pub(crate) left: u64,
    pub(crate) restarts: u64,
    pub(crate) pauses: u64,
}

struct InFlightMessage {
    to: usize,
    message: Message,
    /// The send time of this ping, or of the ping that this message acknowledges.
    ping: u64,
}

struct Node {
    machine: Option<Membership>,
    run: u32,
    offset: u64,
    rate: u64,
    asleep: u64,
    has_slept: bool,
    leaving: Option<LeaveState>,
    inbox: Vec<InFlightMessage>,
    claims: BTreeMap<NodeId, Claim>,
}

/// The state of an incarnation that is leaving.
struct LeaveState {
    /// The start of the leave, on the node's own clock.
    at: Time,
    /// The nodes that it considers alive, each with the incarnation that it has recorded.
    recipients: Vec<(usize, u32)>,
}

/// The simulated cluster.
pub(crate) struct Cluster {
    rng: Rng,
    faults: Faults,
    size: Size,
    now: u64,
    nodes: Vec<Node>,
    flights: BTreeMap<(u64, u64), InFlightMessage>,
    sequence: u64,
    cuts: BTreeSet<(usize, usize)>,
    /// The incarnations that were instructed to leave.
    leavers: BTreeSet<Incarnation>,
    pub(crate) counts: Counts,
    traced: bool,
}

const CLUSTER: ClusterId = ClusterId(7);
const MILLION: u64 = 1_000_000;

impl Cluster {
    /// Injects faults, then heals the cluster and checks that all nodes converge in time.
    pub(crate) fn run(&mut self) {
        for _ in 0..self.size.seconds {
            self.inject_faults();
            self.advance(1000);
        }
        self.heal();
        // Allow for the slowest message in flight and the slowest clock.
        let bound = self.size.options.convergence_time(self.size.nodes).as_millis() as u64;
        self.advance(3000 + bound + bound * self.faults.skew as u64 / MILLION + 100);
        self.check_agreement();
    }

    pub(crate) fn new(seed: u64, size: Size, faults: Faults, traced: bool) -> Cluster {
        let mut rng = Rng::new(seed);
        let node = |rng: &mut Rng| Node {
            machine: None,
            run: 0,
            offset: rng.below(1_000_000) as u64,
            rate: MILLION - faults.skew as u64 + rng.below(2 * faults.skew + 1) as u64,
            asleep: 0,
            has_slept: false,
            leaving: None,
            inbox: vec![],
            claims: BTreeMap::new(),
        };
        let nodes = (0..size.nodes).map(|_| node(&mut rng)).collect();
        let mut cluster = Cluster {
            rng,
            faults,
            size,
            now: 0,
            nodes,
            flights: BTreeMap::new(),
            sequence: 0,
            cuts: faults.cut.into_iter().collect(),
            leavers: BTreeSet::new(),
            counts: Counts::default(),
            traced,
        };
        cluster.trace(format_args!("{size:?} {faults:?}"));
        (0..size.nodes).for_each(|at| cluster.start(at));
        cluster
    }

    fn trace(&self, message: std::fmt::Arguments<'_>) {
        if self.traced {
            println!("{:>9} {message}", self.now);
        }
    }

    // Fault injection.

    fn inject_faults(&mut self) {
        for at in 0..self.nodes.len() {
            let may_sleep = self.faults.sleeper.is_none_or(|sleeper| sleeper == at);
            if may_sleep && self.rng.chance(self.faults.sleeps) {
                let max_millis = if self.rng.chance(300) { 20_000 } else { 2_000 };
                self.sleep(at, max_millis);
            }
            if self.nodes[at].machine.is_none() {
                if self.rng.chance(100) {
                    self.start(at);
                }
            } else if self.rng.chance(self.faults.crashes) {
                self.crash(at);
            } else if self.rng.chance(self.faults.leaves) {
                self.leave(at);
            }
        }
        if self.rng.chance(self.faults.cuts) {
            self.cut();
        } else if self.rng.chance(self.faults.cuts) {
            let cut: Vec<(usize, usize)> = self.cuts.iter().copied().collect();
            self.cuts = cut.into_iter().filter(|_| self.rng.chance(500)).collect();
        }
    }

    fn cut(&mut self) {
        let n = self.nodes.len();
        let (from, to) = (self.rng.below(n), self.rng.below(n));
        match self.rng.below(4) {
            0 => self.cuts.extend([(from, to)]),
            1 => self.cuts.extend([(from, to), (to, from)]),
            // Cut all outgoing links of one node.
            2 => self.cuts.extend((0..n).map(|to| (from, to))),
            // Split the cluster into two partitions.
            _ => {
                let half: Vec<bool> = (0..n).map(|_| self.rng.chance(500)).collect();
                let pairs = (0..n).flat_map(|a| (0..n).map(move |b| (a, b)));
                self.cuts.extend(pairs.filter(|(a, b)| half[*a] != half[*b]));
            }
        }
        let cuts = self.cuts.len();
        self.trace(format_args!("CUT, {cuts} links are now cut"));
    }

    fn leave(&mut self, at: usize) {
        let (local, node) = (self.local(at), &self.nodes[at]);
        let Some(machine) = node.machine.as_ref().filter(|_| node.asleep <= self.now) else { return };
        if node.leaving.is_none() {
            let claim = |n: usize| machine.claim(id(n)).filter(|claim| n != at && !is_gone(claim.state()));
            let recipients = (0..self.nodes.len()).filter_map(|n| Some((n, claim(n)?.run))).collect();
            self.leavers.insert(Incarnation { node: id(at), run: node.run });
            self.nodes[at].leaving = Some(LeaveState { at: local, recipients });
        }
        self.trace(format_args!("LEAVE {}", id(at)));
        self.step(at, Input::Leave);
    }

    fn sleep(&mut self, at: usize, max_millis: usize) {
        let node = &mut self.nodes[at];
        node.asleep = node.asleep.max(self.now + self.rng.below(max_millis) as u64);
        node.has_slept = true;
        let until = node.asleep;
        self.trace(format_args!("PAUSE {} until {until}", id(at)));
    }

    pub(crate) fn crash(&mut self, at: usize) {
        self.trace(format_args!("CRASH {}", id(at)));
        self.nodes[at].machine = None;
        self.nodes[at].inbox.clear();
        if self.faults.refusing {
            // The host closes the connections and refuses the peers' attempts to reconnect.
            (0..self.nodes.len()).for_each(|other| self.step(other, Input::ConnectionRefused(id(at))));
        }
    }

    fn start(&mut self, at: usize) {
        let seeds: Vec<Address> = (0..self.nodes.len()).map(address).collect();
        let (options, local) = (self.size.options, self.local(at));
        let node = &mut self.nodes[at];
        node.run += 1;
        node.leaving = None;
        // End the previous incarnation's pause, or the new one would miss its seed addresses.
        node.asleep = node.asleep.min(self.now);
        node.claims.clear();
        let me = Incarnation { node: id(at), run: node.run };
        node.machine = Some(Membership::begin(local, options, CLUSTER, me, address(at), 0));
        self.counts.restarts += u64::from(me.run > 1);
        self.trace(format_args!("START {}-{}", me.node, me.run));
        // Every node has the first node as a seed, and some have others too.
        let seeds = seeds.into_iter().enumerate().filter(|(seed, _)| *seed == 0 || self.rng.chance(300));
        let seeds = seeds.map(|(_, seed)| seed).collect();
        self.step(at, Input::Join(seeds));
    }

    fn heal(&mut self) {
        self.trace(format_args!("HEAL"));
        self.cuts.clear();
        let Faults { skew, refusing, .. } = self.faults;
        self.faults = Faults { skew, refusing, ..Faults::default() };
        for at in 0..self.nodes.len() {
            self.nodes[at].asleep = self.nodes[at].asleep.min(self.now);
            // Stopped nodes may restart. The first one always does, because it is every node's seed.
            if self.nodes[at].machine.is_none() && (at == 0 || self.rng.chance(500)) {
                self.start(at);
            }
        }
    }

    // Time.

    fn local(&self, at: usize) -> Time {
        let node = &self.nodes[at];
        Time(node.offset + self.now * node.rate / MILLION)
    }

    /// Returns the time at which a node must wake up if no message arrives.
    fn next_wakeup(&self, at: usize) -> Option<u64> {
        let node = &self.nodes[at];
        let alarm = node.machine.as_ref()?.wake_at()?;
        let alarm = ((alarm.0.saturating_sub(node.offset)) * MILLION).div_ceil(node.rate);
        let inbox = if node.inbox.is_empty() { u64::MAX } else { node.asleep };
        Some(alarm.max(node.asleep).min(inbox).max(self.now))
    }

    pub(crate) fn advance(&mut self, millis: u64) {
        let end = self.now + millis;
        loop {
            let node = (0..self.nodes.len()).filter_map(|at| Some((self.next_wakeup(at)?, at))).min();
            let flight = self.flights.first_key_value().map(|(key, _)| key.0);
            match (node, flight) {
                (Some((time, at)), flight) if time <= end && flight.is_none_or(|flight| time <= flight) => {
                    self.now = time;
                    self.wake(at);
                }
                (_, Some(time)) if time <= end => {
                    self.now = time.max(self.now);
                    if let Some((_, flight)) = self.flights.pop_first() {
                        self.deliver(flight);
                    }
                }
                _ => break,
            }
        }
        self.now = end;
    }

    /// Wakes a node for a timer or after a pause. Queued messages are delivered before or after the tick, at random.
    fn wake(&mut self, at: usize) {
        let clock_first = self.rng.chance(500);
        if clock_first {
            self.step(at, Input::Tick);
        }
        for flight in std::mem::take(&mut self.nodes[at].inbox) {
            self.deliver(flight);
        }
        self.step(at, Input::Tick);
    }

    fn deliver(&mut self, flight: InFlightMessage) {
        let at = flight.to;
        let node = &mut self.nodes[at];
        if node.machine.is_none() {
            return;
        }
        if node.asleep > self.now {
            node.inbox.push(flight);
            return;
        }
        let InFlightMessage { message, ping, .. } = flight;
        self.trace(format_args!("{} -> {}: {message}", message.from.node, id(at)));
        self.counts.messages += 1;
        if let Body::Ack(_) = message.body {
            let trip = Duration::from_millis(self.now - ping);
            self.step_answering(at, Input::RoundTrip(message.from.node, trip), ping);
        }
        self.step_answering(at, Input::Received(message), ping);
    }

    fn step(&mut self, at: usize, input: Input) {
        let now = self.now;
        self.step_answering(at, input, now);
    }

    fn step_answering(&mut self, at: usize, input: Input, ping: u64) {
        let local = self.local(at);
        let asleep = self.nodes[at].asleep > self.now;
        let Some(machine) = self.nodes[at].machine.as_mut().filter(|_| !asleep) else { return };
        let effects = machine.step(local, input);
        for effect in effects {
            match effect {
                Effect::Send(to, message) => {
                    let ping = if matches!(message.body, Body::Ack(_)) { ping } else { self.now };
                    self.send(at, &to, message, ping);
                }
                Effect::Changed(run, state) => self.changed(at, run, state),
                Effect::Paused(_) => self.counts.pauses += 1,
                Effect::Terminated => {
                    self.trace(format_args!("TERMINATE {}", id(at)));
                    self.check_goodbye(at, local);
                    self.nodes[at].machine = None;
                }
                // Rejections only affect messages to or from earlier incarnations, because there is no other cluster.
                Effect::Rejected(..) | Effect::RejectedBy(..) => {}
            }
        }
        self.check(at);
    }

    fn send(&mut self, from: usize, to: &Address, message: Message, ping: u64) {
        if let Body::Ping(heartbeat) | Body::Ack(heartbeat) = &message.body {
            assert!(heartbeat.gossip.len() <= MAX_UPDATES, "{} updates in a message", heartbeat.gossip.len());
        }
        let Some(to) = (0..self.nodes.len()).find(|at| address(*at) == *to) else { panic!("no node at {to}") };
        if self.cuts.contains(&(from, to)) || self.rng.chance(self.faults.loss) {
            return;
        }
        if self.faults.refusing && self.nodes[to].machine.is_none() {
            self.step(from, Input::ConnectionRefused(id(to)));
            return;
        }
        let copies = 1 + usize::from(self.rng.chance(self.faults.duplicates));
        for _ in 0..copies {
            let max_millis = if self.rng.chance(self.faults.slow) { 3000 } else { 20 };
            let arrival = self.now + 1 + self.rng.below(max_millis) as u64;
            self.sequence += 1;
            self.flights.insert((arrival, self.sequence), InFlightMessage { to, message: message.clone(), ping });
        }
    }
}

fn id(at: usize) -> NodeId {
    NodeId(at as u16 + 1)
}

fn address(at: usize) -> Address {
    Address(format!("n{}", at + 1))
}

fn is_gone(state: State) -> bool {
    matches!(state, State::Down | State::Left)
}

fn is_bad(state: State) -> bool {
    matches!(state, State::Suspect | State::Down)
}
