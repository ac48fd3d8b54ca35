//! The simulator's event loop, which runs the nodes, the network and fault injection.
//!
//! Invariant: events are processed in time order, and events at the same time in the order in which they were
//! scheduled. All choices come from one random generator, so a seed determines the whole run.

use crate::clock::LocalClock;
use crate::network::{Network, between};
use crate::process::{Boot, Effect, EffectOf, Event, EventOf, Process};
use crate::{Disk, Faults, Rng, SimTime, Trace};
use atoll_model::NodeId;
use atoll_protocol::Incarnation;
use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};
use std::fmt;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

/// An event that is reported to the test.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Observation<R> {
    /// A process emitted a report.
    Report(NodeId, R),
    /// A node crashed and lost its in-memory state.
    Crashed(NodeId),
    /// A node started.
    Started(NodeId),
}

/// Statistics of a run, used to check that it had enough activity.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// The number of delivered messages.
    pub arrived: u64,
    /// The number of lost messages.
    pub lost: u64,
    /// The number of crashes.
    pub crashes: u64,
    /// The number of process pauses.
    pub pauses: u64,
    /// The number of partitions, each of one or more links.
    pub cuts: u64,
    /// The number of failed syncs.
    pub failed_syncs: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.arrived += other.arrived;
        self.lost += other.lost;
        self.crashes += other.crashes;
        self.pauses += other.pauses;
        self.cuts += other.cuts;
        self.failed_syncs += other.failed_syncs;
    }
}

/// A simulated cluster of processes, with their network, disks and clocks.
pub struct World<P: Process> {
    now: SimTime,
    rng: Rng,
    faults: Faults,
    network: Network,
    nodes: Vec<Node<P>>,
    queue: BinaryHeap<Scheduled<P>>,
    scheduled: u64,
    next_observation: VecDeque<Observation<P::Report>>,
    counts: Counts,
    trace: Trace,
    /// The hash of the trace, if it is hashed.
    trace_hash: DefaultHasher,
}

struct Node<P: Process> {
    settings: P::Settings,
    disk: Disk,
    /// The number of the node's current or most recent incarnation.
    run: u32,
    running: Option<Running<P>>,
    paused_until: SimTime,
}

struct Running<P> {
    process: P,
    clock: LocalClock,
    /// The time of the next scheduled alarm.
    alarm: Option<SimTime>,
}

struct Scheduled<P: Process> {
    at: SimTime,
    number: u64,
    kind: EventKind<P>,
}

enum EventKind<P: Process> {
    /// A message, delivered to whichever incarnation of the node is running.
    Message {
        from: Incarnation,
        to: NodeId,
        message: P::Message,
    },
    /// An event for one specific incarnation of a node.
    Event(NodeId, u32, EventOf<P>),
    /// The completion of a sync.
    Sync {
        node: NodeId,
        run: u32,
        number: u64,
        through: u64,
    },
    /// A restart after the crash of this incarnation. Ignored if the node has restarted in the meantime.
    Start(NodeId, u32),
    RestoreLinks(Vec<(NodeId, NodeId)>),
    Fault(Fault),
}

#[derive(Clone, Copy)]
enum Fault {
    Crash,
    Pause,
    Cut,
}

impl<P: Process> World<P> {
    /// Creates a simulation with one running node for each element of `settings`.
    pub fn new(seed: u64, faults: Faults, settings: Vec<P::Settings>, trace: Trace) -> World<P> {
        let node = |settings| Node {
            settings,
            disk: Disk::default(),
            run: 0,
            running: None,
            paused_until: SimTime::default(),
        };
        let mut world = World {
            now: SimTime::default(),
            rng: Rng::new(seed),
            faults,
            network: Network::new(faults.network),
            nodes: settings.into_iter().map(node).collect(),
            queue: BinaryHeap::new(),
            scheduled: 0,
            next_observation: VecDeque::new(),
            counts: Counts::default(),
            trace,
            trace_hash: DefaultHasher::new(),
        };
        world.ids().for_each(|node| world.start(node));
        [Fault::Crash, Fault::Pause, Fault::Cut].into_iter().for_each(|fault| world.schedule_fault(fault));
        world
    }

    /// Returns the simulation time.
    pub fn now(&self) -> SimTime {
        self.now
    }

    /// Returns the statistics so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Returns the hash of the trace so far, in [`Trace::Hashed`] mode. Runs with different events have different
    /// hashes.
    pub fn fingerprint(&self) -> Option<u64> {
        (self.trace == Trace::Hashed).then(|| self.trace_hash.finish())
    }

    /// Returns the IDs of all nodes.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> + use<P> {
        (0..).map(NodeId).take(self.nodes.len())
    }

    /// Returns true if the node is running.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.nodes[usize::from(node.0)].running.is_some()
    }

    /// Returns the simulation's random generator, for use by the test.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// Sends a command to a node at the current time. The command is dropped if the node is down.
    pub fn command(&mut self, node: NodeId, command: P::Command) {
        let run = self.nodes[usize::from(node.0)].run;
        self.schedule(Duration::ZERO, EventKind::Event(node, run, Event::Command(command)));
    }

    /// Returns the next observation that the test has not consumed yet.
    pub fn next_observation(&mut self) -> Option<Observation<P::Report>> {
        self.next_observation.pop_front()
    }

    /// Processes the next event and returns true if it is due by `until`. Otherwise advances the time to `until` and
    /// returns false.
    pub fn step(&mut self, until: SimTime) -> bool {
        if self.queue.peek().is_none_or(|next| next.at > until) {
            self.now = self.now.max(until);
            return false;
        }
        let Some(next) = self.queue.pop() else { return false };
        self.now = self.now.max(next.at);
        match next.kind {
            EventKind::Message { from, to, message } => self.deliver_message(from, to, message),
            EventKind::Event(node, run, event) => self.event(node, run, event),
            EventKind::Sync { node, run, number, through } => self.complete_sync(node, run, number, through),
            EventKind::Start(node, run) => {
                if self.nodes[usize::from(node.0)].run == run {
                    self.start(node);
                }
            }
            EventKind::RestoreLinks(links) => {
                links.into_iter().for_each(|(from, to)| self.network.mend(from, to, self.now))
            }
            EventKind::Fault(fault) => self.inject_fault(fault),
        }
        true
    }

    /// Stops injecting faults, restores all links and starts all stopped nodes. Current pauses run to their end.
    pub fn heal(&mut self) {
        self.write_trace(format_args!("fault injection stopped"));
        self.faults = self.faults.healed();
        self.network.heal();
        self.ids().for_each(|node| self.start(node));
    }

    /// Simulates a power failure of the node.
    pub fn crash(&mut self, node: NodeId) {
        let at = usize::from(node.0);
        if self.nodes[at].running.take().is_none() {
            return;
        }
        self.nodes[at].paused_until = self.now;
        self.nodes[at].disk.crash(&mut self.rng);
        self.counts.crashes += 1;
        self.write_trace(format_args!("{node} crashes"));
        self.next_observation.push_back(Observation::Crashed(node));
    }

    /// Starts the node if it is down.
    pub fn start(&mut self, node: NodeId) {
        let at = usize::from(node.0);
        if self.nodes[at].running.is_some() {
            return;
        }
        let clock = LocalClock::start(self.now, self.faults.drift, &mut self.rng);
        let seed = self.rng.bits();
        let Node { settings, disk, run, running, .. } = &mut self.nodes[at];
        *run += 1;
        let run = Incarnation { node, run: *run };
        let now = clock.read(self.now);
        let (process, effects) = P::start(Boot { now, run, settings, disk, seed });
        *running = Some(Running { process, clock, alarm: None });
        self.write_trace(format_args!("{node} starts as {run}"));
        self.next_observation.push_back(Observation::Started(node));
        self.execute_effects(node, effects);
    }

    fn schedule(&mut self, after: Duration, kind: EventKind<P>) {
        self.scheduled += 1;
        self.queue.push(Scheduled { at: self.now + after, number: self.scheduled, kind });
    }

    fn write_trace(&mut self, what: fmt::Arguments<'_>) {
        match self.trace {
            Trace::Off => {}
            Trace::Printed => println!("{} {what}", self.now),
            Trace::Hashed => {
                self.trace_hash.write_u64(self.now.0);
                // Writing to a hasher cannot fail.
                let _ = fmt::write(&mut Hashed(&mut self.trace_hash), what);
            }
        }
    }

    // Processes.

    /// Delivers a message to a node.
    fn deliver_message(&mut self, from: Incarnation, to: NodeId, message: P::Message) {
        let node = &self.nodes[usize::from(to.0)];
        if node.running.is_none() {
            return self.refuse(from, to, message);
        }
        if self.now < node.paused_until {
            let rest = node.paused_until - self.now;
            return self.schedule(rest, EventKind::Message { from, to, message });
        }
        if self.network.is_cut(from.node, to) {
            self.counts.lost += 1;
            return;
        }
        self.counts.arrived += 1;
        self.dispatch(to, Event::Message(from.node, message));
    }

    /// Drops a message to a stopped node. In half of the cases, the sending incarnation receives [`Event::Refused`].
    fn refuse(&mut self, from: Incarnation, to: NodeId, message: P::Message) {
        self.counts.lost += 1;
        if self.rng.chance(500)
            && let Some(delay) = self.network.delays(to, from.node, &mut self.rng).first()
        {
            self.schedule(*delay, EventKind::Event(from.node, from.run, Event::Refused(to, message)));
        }
    }

    /// Delivers an event to an incarnation of a node, if it is still running.
    fn event(&mut self, id: NodeId, run: u32, event: EventOf<P>) {
        let node = &mut self.nodes[usize::from(id.0)];
        let Some(running) = node.running.as_mut().filter(|_| node.run == run) else { return };
        if self.now < node.paused_until {
            let rest = node.paused_until - self.now;
            return self.schedule(rest, EventKind::Event(id, run, event));
        }
        if matches!(event, Event::Alarm) {
            // Ignore this event if a later alarm has been scheduled since. Clearing that alarm here would schedule it
            // twice.
            if running.alarm.is_some_and(|alarm| alarm > self.now) {
                return;
            }
            running.alarm = None;
            let now = running.clock.read(self.now);
            if running.process.wake_at().is_none_or(|due| due > now) {
                return self.set_alarm(id);
            }
        }
        self.dispatch(id, event);
    }

    /// Passes an event to the node's process and executes the resulting effects.
    fn dispatch(&mut self, id: NodeId, event: EventOf<P>) {
        self.write_trace(format_args!("{id} <- {}", TracedEvent(&event)));
        let Some(running) = &mut self.nodes[usize::from(id.0)].running else { return };
        let effects = running.process.step(running.clock.read(self.now), event);
        self.execute_effects(id, effects);
    }

    fn execute_effects(&mut self, id: NodeId, effects: Vec<EffectOf<P>>) {
        for effect in effects {
            match effect {
                Effect::Send(to, message) => self.send(id, to, message),
                Effect::Write(name, bytes) => self.nodes[usize::from(id.0)].disk.write(name, bytes),
                Effect::Sync(number) => {
                    let node = &self.nodes[usize::from(id.0)];
                    let (run, through) = (node.run, node.disk.last_write());
                    let after = between(self.faults.sync_fastest, self.faults.sync_slowest, &mut self.rng);
                    self.schedule(after, EventKind::Sync { node: id, run, number, through });
                }
                Effect::Report(report) => {
                    self.write_trace(format_args!("{id}: {report}"));
                    self.next_observation.push_back(Observation::Report(id, report));
                }
            }
        }
        self.set_alarm(id);
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: P::Message) {
        let delays = self.network.delays(from, to, &mut self.rng);
        if delays.is_empty() {
            self.counts.lost += 1;
            self.write_trace(format_args!("{from} -> {to} lost: {message}"));
        }
        let from = Incarnation { node: from, run: self.nodes[usize::from(from.0)].run };
        for delay in delays {
            self.schedule(delay, EventKind::Message { from, to, message: message.clone() });
        }
    }

    /// Schedules the process's next alarm. An alarm that is already scheduled earlier is retained, and reschedules
    /// itself when it fires.
    fn set_alarm(&mut self, id: NodeId) {
        let node = &mut self.nodes[usize::from(id.0)];
        let Some(running) = &mut node.running else { return };
        let Some(due) = running.process.wake_at() else { return };
        let at = running.clock.sim_time_of(due).max(self.now);
        if running.alarm.is_none_or(|alarm| at < alarm) {
            running.alarm = Some(at);
            let run = node.run;
            self.schedule(at - self.now, EventKind::Event(id, run, Event::Alarm));
        }
    }

    /// Completes a sync. The disk keeps working while the process is paused.
    fn complete_sync(&mut self, id: NodeId, run: u32, number: u64, through: u64) {
        let failed = self.rng.chance(self.faults.sync_failures);
        let node = &mut self.nodes[usize::from(id.0)];
        // A crash cancels the sync.
        if node.run != run || node.running.is_none() {
            return;
        }
        let event = if failed {
            self.counts.failed_syncs += 1;
            node.disk.sync_failed(through);
            Event::SyncFailed(number)
        } else {
            node.disk.synced(through);
            Event::Synced(number)
        };
        self.event(id, run, event);
    }

    // Fault injection.

    /// Schedules the next fault of the given kind.
    fn schedule_fault(&mut self, fault: Fault) {
        let schedule = match fault {
            Fault::Crash => self.faults.crashes,
            Fault::Pause => self.faults.pauses,
            Fault::Cut => self.faults.cuts,
        };
        if let Some(schedule) = schedule {
            let pause = schedule.next_interval(&mut self.rng);
            self.schedule(pause, EventKind::Fault(fault));
        }
    }

    fn inject_fault(&mut self, fault: Fault) {
        let node = self.any_node();
        match fault {
            Fault::Crash => {
                if let Some(schedule) = self.faults.crashes {
                    let node = self.victim().unwrap_or(node);
                    let length = schedule.length(&mut self.rng);
                    if self.is_up(node) {
                        self.crash(node);
                        self.schedule(length, EventKind::Start(node, self.nodes[usize::from(node.0)].run));
                    }
                }
            }
            Fault::Pause => {
                if let Some(schedule) = self.faults.pauses {
                    let length = schedule.length(&mut self.rng);
                    if self.is_up(node) {
                        self.write_trace(format_args!("{node} pauses for {length:?}"));
                        self.counts.pauses += 1;
                        let paused = &mut self.nodes[usize::from(node.0)].paused_until;
                        *paused = (*paused).max(self.now + length);
                    }
                }
            }
            Fault::Cut => {
                if let Some(schedule) = self.faults.cuts {
                    let length = schedule.length(&mut self.rng);
                    let links = self.any_links(node);
                    if !links.is_empty() {
                        self.write_trace(format_args!("cut for {length:?}: {links:?}"));
                        self.counts.cuts += 1;
                        let until = self.now + length;
                        links.iter().for_each(|(from, to)| self.network.cut(*from, *to, until));
                        self.schedule(length, EventKind::RestoreLinks(links));
                    }
                }
            }
        }
        self.schedule_fault(fault);
    }

    /// In half of the cases, chooses a node with unsynced writes as the crash victim.
    fn victim(&mut self) -> Option<NodeId> {
        let unsynced = |node: &NodeId| self.nodes[usize::from(node.0)].disk.has_unsynced();
        let nodes: Vec<NodeId> = self.ids().filter(unsynced).collect();
        self.rng.pick(&nodes).copied().filter(|_| self.rng.chance(500))
    }

    fn any_node(&mut self) -> NodeId {
        let node = self.rng.below(self.nodes.len());
        // A simulation has fewer nodes than there are node IDs.
        NodeId(u16::try_from(node).unwrap_or(u16::MAX))
    }

    /// Chooses the links to cut: all links of a node, its incoming ones, its outgoing ones, or a single one. The list
    /// is empty in a single-node cluster.
    fn any_links(&mut self, node: NodeId) -> Vec<(NodeId, NodeId)> {
        let others: Vec<NodeId> = self.ids().filter(|other| *other != node).collect();
        let (to, from) = (others.iter().map(|other| (*other, node)), others.iter().map(|other| (node, *other)));
        match self.rng.below(4) {
            0 => to.chain(from).collect(),
            1 => to.collect(),
            2 => from.collect(),
            _ => self.rng.pick(&others).map(|other| (node, *other)).into_iter().collect(),
        }
    }
}

/// An adapter that feeds formatted text into a hasher.
struct Hashed<'a>(&'a mut DefaultHasher);

impl fmt::Write for Hashed<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}

/// Formats an event for the trace.
struct TracedEvent<'a, M, C>(&'a Event<M, C>);

impl<M: fmt::Display, C: fmt::Display> fmt::Display for TracedEvent<'_, M, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Event::Message(from, message) => write!(f, "{from}: {message}"),
            Event::Refused(to, message) => write!(f, "{to} is down, not delivered: {message}"),
            Event::Command(command) => write!(f, "{command}"),
            Event::Synced(number) => write!(f, "sync {number} completed"),
            Event::SyncFailed(number) => write!(f, "sync {number} failed"),
            Event::Alarm => write!(f, "alarm"),
        }
    }
}

// The order is reversed so that the max-heap returns the earliest event first, with ties broken by scheduling order.
impl<P: Process> Ord for Scheduled<P> {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

impl<P: Process> PartialOrd for Scheduled<P> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<P: Process> PartialEq for Scheduled<P> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<P: Process> Eq for Scheduled<P> {}
