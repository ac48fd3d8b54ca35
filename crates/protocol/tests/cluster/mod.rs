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
    pub(crate) delays: usize,
    /// Probability that a node pauses for up to 20 s.
    pub(crate) pauses: usize,
    /// If set, only this node pauses.
    pub(crate) pausing_node: Option<usize>,
    pub(crate) crashes: usize,
    pub(crate) leaves: usize,
    pub(crate) cuts: usize,
    /// A link that is cut from the start.
    pub(crate) cut: Option<(usize, usize)>,
    /// Maximum error of clock rates, in parts per million.
    pub(crate) skew: usize,
    /// True if hosts refuse connections to processes that have exited.
    pub(crate) refuses_connections: bool,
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
    pub(crate) correctly_down: u64,
    pub(crate) left: u64,
    pub(crate) restarts: u64,
    pub(crate) pauses: u64,
}

struct InFlightMessage {
    to: usize,
    message: Message,
    /// The send time of this ping, or of the ping that this message acknowledges.
    ping_sent_at: u64,
}

struct Node {
    machine: Option<Membership>,
    incarnation: u32,
    offset: u64,
    rate: u64,
    paused_until: u64,
    has_paused: bool,
    leaving: Option<LeaveState>,
    inbox: Vec<InFlightMessage>,
    claims: BTreeMap<NodeId, Claim>,
}

/// The state of an incarnation that is leaving.
struct LeaveState {
    /// The start of the leave, on the node's own clock.
    started_at: Time,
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
    in_flight: BTreeMap<(u64, u64), InFlightMessage>,
    sequence: u64,
    cuts: BTreeSet<(usize, usize)>,
    /// The incarnations that were instructed to leave.
    leaving_incarnations: BTreeSet<Incarnation>,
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
            incarnation: 0,
            offset: rng.below(1_000_000) as u64,
            rate: MILLION - faults.skew as u64 + rng.below(2 * faults.skew + 1) as u64,
            paused_until: 0,
            has_paused: false,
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
            in_flight: BTreeMap::new(),
            sequence: 0,
            cuts: faults.cut.into_iter().collect(),
            leaving_incarnations: BTreeSet::new(),
            counts: Counts::default(),
            traced,
        };
        cluster.trace(format_args!("{size:?} {faults:?}"));
        (0..size.nodes).for_each(|node_index| cluster.start(node_index));
        cluster
    }

    fn trace(&self, message: std::fmt::Arguments<'_>) {
        if self.traced {
            println!("{:>9} {message}", self.now);
        }
    }

    // Fault injection.

    fn inject_faults(&mut self) {
        for node_index in 0..self.nodes.len() {
            let may_pause = self.faults.pausing_node.is_none_or(|pausing_node| pausing_node == node_index);
            if may_pause && self.rng.chance(self.faults.pauses) {
                let max_millis = if self.rng.chance(300) { 20_000 } else { 2_000 };
                self.pause(node_index, max_millis);
            }
            if self.nodes[node_index].machine.is_none() {
                if self.rng.chance(100) {
                    self.start(node_index);
                }
            } else if self.rng.chance(self.faults.crashes) {
                self.crash(node_index);
            } else if self.rng.chance(self.faults.leaves) {
                self.leave(node_index);
            }
        }
        if self.rng.chance(self.faults.cuts) {
            self.cut_random_links();
        } else if self.rng.chance(self.faults.cuts) {
            let cut: Vec<(usize, usize)> = self.cuts.iter().copied().collect();
            self.cuts = cut.into_iter().filter(|_| self.rng.chance(500)).collect();
        }
    }

    fn cut_random_links(&mut self) {
        let n = self.nodes.len();
        let from = self.rng.below(n);
        let to = self.rng.below(n);
        match self.rng.below(4) {
            0 => self.cuts.extend([(from, to)]),
            1 => self.cuts.extend([(from, to), (to, from)]),
            // Cut all outgoing links of one node.
            2 => self.cuts.extend((0..n).map(|to| (from, to))),
            // Split the cluster into two partitions.
            _ => {
                let partition: Vec<bool> = (0..n).map(|_| self.rng.chance(500)).collect();
                let pairs = (0..n).flat_map(|a| (0..n).map(move |b| (a, b)));
                self.cuts.extend(pairs.filter(|(a, b)| partition[*a] != partition[*b]));
            }
        }
        let cuts = self.cuts.len();
        self.trace(format_args!("CUT, {cuts} links are now cut"));
    }

    fn leave(&mut self, node_index: usize) {
        let local = self.local_time(node_index);
        let node = &self.nodes[node_index];
        let Some(machine) = node.machine.as_ref().filter(|_| node.paused_until <= self.now) else { return };
        if node.leaving.is_none() {
            let claim =
                |n: usize| machine.claim(id(n)).filter(|claim| n != node_index && !is_down_or_left(claim.state()));
            let recipients = (0..self.nodes.len()).filter_map(|n| Some((n, claim(n)?.incarnation))).collect();
            self.leaving_incarnations.insert(Incarnation { node: id(node_index), number: node.incarnation });
            self.nodes[node_index].leaving = Some(LeaveState { started_at: local, recipients });
        }
        self.trace(format_args!("LEAVE {}", id(node_index)));
        self.step(node_index, Input::Leave);
    }

    fn pause(&mut self, node_index: usize, max_millis: usize) {
        let node = &mut self.nodes[node_index];
        node.paused_until = node.paused_until.max(self.now + self.rng.below(max_millis) as u64);
        node.has_paused = true;
        let until = node.paused_until;
        self.trace(format_args!("PAUSE {} until {until}", id(node_index)));
    }

    /// Makes the given nodes the monitors of all running nodes.
    pub(crate) fn set_monitors(&mut self, monitors: std::ops::Range<usize>) {
        let monitors: BTreeSet<NodeId> = monitors.map(id).collect();
        (0..self.nodes.len()).for_each(|node_index| self.step(node_index, Input::SetMonitors(monitors.clone())));
    }

    pub(crate) fn crash(&mut self, node_index: usize) {
        self.trace(format_args!("CRASH {}", id(node_index)));
        self.nodes[node_index].machine = None;
        self.nodes[node_index].inbox.clear();
        if self.faults.refuses_connections {
            // The host closes the connections and refuses the peers' attempts to reconnect.
            (0..self.nodes.len()).for_each(|other| self.step(other, Input::ConnectionRefused(id(node_index))));
        }
    }

    fn start(&mut self, node_index: usize) {
        let seeds: Vec<Address> = (0..self.nodes.len()).map(address).collect();
        let options = self.size.options;
        let local = self.local_time(node_index);
        let node = &mut self.nodes[node_index];
        node.incarnation += 1;
        node.leaving = None;
        // End the previous incarnation's pause, or the new one would miss its seed addresses.
        node.paused_until = node.paused_until.min(self.now);
        node.claims.clear();
        let me = Incarnation { node: id(node_index), number: node.incarnation };
        node.machine = Some(Membership::begin(local, options, CLUSTER, me, address(node_index), 0));
        self.counts.restarts += u64::from(me.number > 1);
        self.trace(format_args!("START {}-{}", me.node, me.number));
        // Every node has the first node as a seed, and some have others too.
        let seeds = seeds.into_iter().enumerate().filter(|(seed, _)| *seed == 0 || self.rng.chance(300));
        let seeds = seeds.map(|(_, seed)| seed).collect();
        self.step(node_index, Input::Join(seeds));
    }

    fn heal(&mut self) {
        self.trace(format_args!("HEAL"));
        self.cuts.clear();
        let Faults { skew, refuses_connections, .. } = self.faults;
        self.faults = Faults { skew, refuses_connections, ..Faults::default() };
        for node_index in 0..self.nodes.len() {
            self.nodes[node_index].paused_until = self.nodes[node_index].paused_until.min(self.now);
            // Stopped nodes may restart. The first one always does, because it is every node's seed.
            if self.nodes[node_index].machine.is_none() && (node_index == 0 || self.rng.chance(500)) {
                self.start(node_index);
            }
        }
    }

    // Time.

    fn local_time(&self, node_index: usize) -> Time {
        let node = &self.nodes[node_index];
        Time(node.offset + self.now * node.rate / MILLION)
    }

    /// Returns the time at which a node must wake up if no message arrives.
    fn next_wakeup(&self, node_index: usize) -> Option<u64> {
        let node = &self.nodes[node_index];
        let wake_time = node.machine.as_ref()?.wake_at()?;
        let wake_time = ((wake_time.0.saturating_sub(node.offset)) * MILLION).div_ceil(node.rate);
        let inbox = if node.inbox.is_empty() { u64::MAX } else { node.paused_until };
        Some(wake_time.max(node.paused_until).min(inbox).max(self.now))
    }

    pub(crate) fn advance(&mut self, millis: u64) {
        let end = self.now + millis;
        loop {
            let node =
                (0..self.nodes.len()).filter_map(|node_index| Some((self.next_wakeup(node_index)?, node_index))).min();
            let flight = self.in_flight.first_key_value().map(|(key, _)| key.0);
            match (node, flight) {
                (Some((time, node_index)), flight) if time <= end && flight.is_none_or(|flight| time <= flight) => {
                    self.now = time;
                    self.wake(node_index);
                }
                (_, Some(time)) if time <= end => {
                    self.now = time.max(self.now);
                    if let Some((_, flight)) = self.in_flight.pop_first() {
                        self.deliver(flight);
                    }
                }
                _ => break,
            }
        }
        self.now = end;
    }

    /// Wakes a node for a timer or after a pause. Queued messages are delivered before or after the tick, at random.
    fn wake(&mut self, node_index: usize) {
        let clock_first = self.rng.chance(500);
        if clock_first {
            self.step(node_index, Input::Tick);
        }
        for flight in std::mem::take(&mut self.nodes[node_index].inbox) {
            self.deliver(flight);
        }
        self.step(node_index, Input::Tick);
    }

    fn deliver(&mut self, flight: InFlightMessage) {
        let node_index = flight.to;
        let node = &mut self.nodes[node_index];
        if node.machine.is_none() {
            return;
        }
        if node.paused_until > self.now {
            node.inbox.push(flight);
            return;
        }
        let InFlightMessage { message, ping_sent_at, .. } = flight;
        self.trace(format_args!("{} -> {}: {message}", message.from.node, id(node_index)));
        self.counts.messages += 1;
        if let Body::Ack(_) = message.body {
            let round_trip = Duration::from_millis(self.now - ping_sent_at);
            self.step_with_ping_time(node_index, Input::RoundTrip(message.from.node, round_trip), ping_sent_at);
        }
        self.step_with_ping_time(node_index, Input::Received(message), ping_sent_at);
    }

    fn step(&mut self, node_index: usize, input: Input) {
        let now = self.now;
        self.step_with_ping_time(node_index, input, now);
    }

    fn step_with_ping_time(&mut self, node_index: usize, input: Input, ping_sent_at: u64) {
        let local = self.local_time(node_index);
        let is_paused = self.nodes[node_index].paused_until > self.now;
        let Some(machine) = self.nodes[node_index].machine.as_mut().filter(|_| !is_paused) else { return };
        let effects = machine.step(local, input);
        for effect in effects {
            match effect {
                Effect::Send(to, message) => {
                    let ping_sent_at = if matches!(message.body, Body::Ack(_)) { ping_sent_at } else { self.now };
                    self.send(node_index, &to, message, ping_sent_at);
                }
                Effect::Changed(incarnation, state) => self.on_state_changed(node_index, incarnation, state),
                Effect::Paused(_) => self.counts.pauses += 1,
                Effect::Terminated => {
                    self.trace(format_args!("TERMINATE {}", id(node_index)));
                    self.check_leave_was_recorded(node_index, local);
                    self.nodes[node_index].machine = None;
                }
                // Rejections only affect messages to or from earlier incarnations, because there is no other cluster.
                Effect::Rejected(..) | Effect::RejectedBy(..) => {}
            }
        }
        self.check_claims(node_index);
    }

    fn send(&mut self, from: usize, to: &Address, message: Message, ping_sent_at: u64) {
        if let Body::Ping(heartbeat) | Body::Ack(heartbeat) = &message.body {
            assert!(heartbeat.gossip.len() <= MAX_UPDATES, "{} updates in a message", heartbeat.gossip.len());
        }
        let Some(to) = (0..self.nodes.len()).find(|node_index| address(*node_index) == *to) else {
            panic!("no node at {to}")
        };
        if self.cuts.contains(&(from, to)) || self.rng.chance(self.faults.loss) {
            return;
        }
        if self.faults.refuses_connections && self.nodes[to].machine.is_none() {
            self.step(from, Input::ConnectionRefused(id(to)));
            return;
        }
        let copies = 1 + usize::from(self.rng.chance(self.faults.duplicates));
        for _ in 0..copies {
            let max_millis = if self.rng.chance(self.faults.delays) { 3000 } else { 20 };
            let arrival = self.now + 1 + self.rng.below(max_millis) as u64;
            self.sequence += 1;
            self.in_flight
                .insert((arrival, self.sequence), InFlightMessage { to, message: message.clone(), ping_sent_at });
        }
    }
}

fn id(node_index: usize) -> NodeId {
    NodeId(node_index as u16 + 1)
}

fn address(node_index: usize) -> Address {
    Address(format!("n{}", node_index + 1))
}

fn is_down_or_left(state: State) -> bool {
    matches!(state, State::Down | State::Left)
}

fn is_suspect_or_down(state: State) -> bool {
    matches!(state, State::Suspect | State::Down)
}
