//! The simulator's event loop, which runs the nodes, the network and fault injection.
//!
//! Invariant: events are processed in time order, and events at the same time in the order in which they were
//! scheduled. All choices come from one random generator, so a seed determines the whole run.

use crate::clock::LocalClock;
use crate::network::{Network, random_duration_between};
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
pub struct SimulationStats {
    /// The number of delivered messages.
    pub delivered: u64,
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

impl std::ops::AddAssign for SimulationStats {
    fn add_assign(&mut self, other: SimulationStats) {
        self.delivered += other.delivered;
        self.lost += other.lost;
        self.crashes += other.crashes;
        self.pauses += other.pauses;
        self.cuts += other.cuts;
        self.failed_syncs += other.failed_syncs;
    }
}

/// A simulated cluster of processes, with their network, disks and clocks.
pub struct Simulation<P: Process> {
    now: SimTime,
    rng: Rng,
    faults: Faults,
    network: Network,
    nodes: Vec<Node<P>>,
    queue: BinaryHeap<ScheduledEvent<P>>,
    scheduled_count: u64,
    next_observation: VecDeque<Observation<P::Report>>,
    stats: SimulationStats,
    trace: Trace,
    /// The hash of the trace, if it is hashed.
    trace_hash: DefaultHasher,
}

struct Node<P: Process> {
    settings: P::Settings,
    disk: Disk,
    /// The number of the node's current or most recent incarnation.
    incarnation: u32,
    running: Option<RunningProcess<P>>,
    paused_until: SimTime,
}

struct RunningProcess<P> {
    process: P,
    clock: LocalClock,
    /// The time of the next scheduled alarm.
    alarm: Option<SimTime>,
}

struct ScheduledEvent<P: Process> {
    time: SimTime,
    sequence_number: u64,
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
        incarnation: u32,
        number: u64,
        last_write: u64,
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

impl<P: Process> Simulation<P> {
    /// Creates a simulation with one running node for each element of `settings`.
    pub fn new(seed: u64, faults: Faults, settings: Vec<P::Settings>, trace: Trace) -> Simulation<P> {
        let node = |settings| Node {
            settings,
            disk: Disk::default(),
            incarnation: 0,
            running: None,
            paused_until: SimTime::default(),
        };
        let mut simulation = Simulation {
            now: SimTime::default(),
            rng: Rng::new(seed),
            faults,
            network: Network::new(faults.network),
            nodes: settings.into_iter().map(node).collect(),
            queue: BinaryHeap::new(),
            scheduled_count: 0,
            next_observation: VecDeque::new(),
            stats: SimulationStats::default(),
            trace,
            trace_hash: DefaultHasher::new(),
        };
        simulation.node_ids().for_each(|node| simulation.start(node));
        [Fault::Crash, Fault::Pause, Fault::Cut].into_iter().for_each(|fault| simulation.schedule_fault(fault));
        simulation
    }

    /// Returns the simulation time.
    pub fn now(&self) -> SimTime {
        self.now
    }

    /// Returns the statistics so far.
    pub fn stats(&self) -> SimulationStats {
        self.stats
    }

    /// Returns the hash of the trace so far, in [`Trace::Hashed`] mode. Runs with different events have different
    /// hashes.
    pub fn fingerprint(&self) -> Option<u64> {
        (self.trace == Trace::Hashed).then(|| self.trace_hash.finish())
    }

    /// Returns the IDs of all nodes.
    pub fn node_ids(&self) -> impl Iterator<Item = NodeId> + use<P> {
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
    pub fn send_command(&mut self, node: NodeId, command: P::Command) {
        let incarnation = self.nodes[usize::from(node.0)].incarnation;
        self.schedule(Duration::ZERO, EventKind::Event(node, incarnation, Event::Command(command)));
    }

    /// Returns the next observation that the test has not consumed yet.
    pub fn next_observation(&mut self) -> Option<Observation<P::Report>> {
        self.next_observation.pop_front()
    }

    /// Processes the next event and returns true if it is due by `until`. Otherwise advances the time to `until` and
    /// returns false.
    pub fn step(&mut self, until: SimTime) -> bool {
        if self.queue.peek().is_none_or(|next| next.time > until) {
            self.now = self.now.max(until);
            return false;
        }
        let Some(next) = self.queue.pop() else { return false };
        self.now = self.now.max(next.time);
        match next.kind {
            EventKind::Message { from, to, message } => self.deliver_message(from, to, message),
            EventKind::Event(node, incarnation, event) => self.deliver_event(node, incarnation, event),
            EventKind::Sync { node, incarnation, number, last_write } => {
                self.complete_sync(node, incarnation, number, last_write)
            }
            EventKind::Start(node, incarnation) => {
                if self.nodes[usize::from(node.0)].incarnation == incarnation {
                    self.start(node);
                }
            }
            EventKind::RestoreLinks(links) => {
                links.into_iter().for_each(|(from, to)| self.network.restore_link(from, to, self.now))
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
        self.node_ids().for_each(|node| self.start(node));
    }

    /// Simulates a power failure of the node.
    pub fn crash(&mut self, node: NodeId) {
        let index = usize::from(node.0);
        if self.nodes[index].running.take().is_none() {
            return;
        }
        self.nodes[index].paused_until = self.now;
        self.nodes[index].disk.crash(&mut self.rng);
        self.stats.crashes += 1;
        self.write_trace(format_args!("{node} crashes"));
        self.next_observation.push_back(Observation::Crashed(node));
    }

    /// Starts the node if it is down.
    pub fn start(&mut self, node: NodeId) {
        let index = usize::from(node.0);
        if self.nodes[index].running.is_some() {
            return;
        }
        let clock = LocalClock::start(self.now, self.faults.max_drift_ppm, &mut self.rng);
        let seed = self.rng.bits();
        let Node { settings, disk, incarnation, running, .. } = &mut self.nodes[index];
        *incarnation += 1;
        let incarnation = Incarnation { node, number: *incarnation };
        let now = clock.read(self.now);
        let (process, effects) = P::start(Boot { now, incarnation, settings, disk, seed });
        *running = Some(RunningProcess { process, clock, alarm: None });
        self.write_trace(format_args!("{node} starts as {incarnation}"));
        self.next_observation.push_back(Observation::Started(node));
        self.execute_effects(node, effects);
    }

    fn schedule(&mut self, delay: Duration, kind: EventKind<P>) {
        self.scheduled_count += 1;
        self.queue.push(ScheduledEvent { time: self.now + delay, sequence_number: self.scheduled_count, kind });
    }

    fn write_trace(&mut self, entry: fmt::Arguments<'_>) {
        match self.trace {
            Trace::Off => {}
            Trace::Printed => println!("{} {entry}", self.now),
            Trace::Hashed => {
                self.trace_hash.write_u64(self.now.0);
                // Writing to a hasher cannot fail.
                let _ = fmt::write(&mut HashWriter(&mut self.trace_hash), entry);
            }
        }
    }

    // Processes.

    /// Delivers a message to a node.
    fn deliver_message(&mut self, from: Incarnation, to: NodeId, message: P::Message) {
        let node = &self.nodes[usize::from(to.0)];
        if node.running.is_none() {
            return self.refuse_message(from, to, message);
        }
        if self.now < node.paused_until {
            let remaining_pause = node.paused_until - self.now;
            return self.schedule(remaining_pause, EventKind::Message { from, to, message });
        }
        if self.network.is_cut(from.node, to) {
            self.stats.lost += 1;
            return;
        }
        self.stats.delivered += 1;
        self.dispatch(to, Event::Message(from.node, message));
    }

    /// Drops a message to a stopped node. In half of the cases, the sending incarnation receives [`Event::Refused`].
    fn refuse_message(&mut self, from: Incarnation, to: NodeId, message: P::Message) {
        self.stats.lost += 1;
        if self.rng.chance(500)
            && let Some(delay) = self.network.delays(to, from.node, &mut self.rng).first()
        {
            self.schedule(*delay, EventKind::Event(from.node, from.number, Event::Refused(to, message)));
        }
    }

    /// Delivers an event to an incarnation of a node, if it is still running.
    fn deliver_event(&mut self, id: NodeId, incarnation: u32, event: EventOf<P>) {
        let node = &mut self.nodes[usize::from(id.0)];
        let Some(running) = node.running.as_mut().filter(|_| node.incarnation == incarnation) else { return };
        if self.now < node.paused_until {
            let remaining_pause = node.paused_until - self.now;
            return self.schedule(remaining_pause, EventKind::Event(id, incarnation, event));
        }
        if matches!(event, Event::Alarm) {
            // Ignore this event if an alarm for a later time has been scheduled since. If this event cleared
            // `running.alarm`, that later alarm would be scheduled a second time.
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
                    let incarnation = node.incarnation;
                    let last_write = node.disk.last_write();
                    let delay = random_duration_between(
                        self.faults.min_sync_duration,
                        self.faults.max_sync_duration,
                        &mut self.rng,
                    );
                    self.schedule(delay, EventKind::Sync { node: id, incarnation, number, last_write });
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
            self.stats.lost += 1;
            self.write_trace(format_args!("{from} -> {to} lost: {message}"));
        }
        let from = Incarnation { node: from, number: self.nodes[usize::from(from.0)].incarnation };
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
        let alarm_time = running.clock.sim_time_of(due).max(self.now);
        if running.alarm.is_none_or(|alarm| alarm_time < alarm) {
            running.alarm = Some(alarm_time);
            let incarnation = node.incarnation;
            self.schedule(alarm_time - self.now, EventKind::Event(id, incarnation, Event::Alarm));
        }
    }

    /// Completes a sync. The disk keeps working while the process is paused.
    fn complete_sync(&mut self, id: NodeId, incarnation: u32, number: u64, last_write: u64) {
        let failed = self.rng.chance(self.faults.sync_failures);
        let node = &mut self.nodes[usize::from(id.0)];
        // A crash cancels the sync.
        if node.incarnation != incarnation || node.running.is_none() {
            return;
        }
        let event = if failed {
            self.stats.failed_syncs += 1;
            node.disk.fail_sync(last_write);
            Event::SyncFailed(number)
        } else {
            node.disk.complete_sync(last_write);
            Event::Synced(number)
        };
        self.deliver_event(id, incarnation, event);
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
            let interval = schedule.next_interval(&mut self.rng);
            self.schedule(interval, EventKind::Fault(fault));
        }
    }

    fn inject_fault(&mut self, fault: Fault) {
        let node = self.random_node();
        match fault {
            Fault::Crash => {
                if let Some(schedule) = self.faults.crashes {
                    let node = self.choose_crash_victim().unwrap_or(node);
                    let duration = schedule.random_duration(&mut self.rng);
                    if self.is_up(node) {
                        self.crash(node);
                        self.schedule(duration, EventKind::Start(node, self.nodes[usize::from(node.0)].incarnation));
                    }
                }
            }
            Fault::Pause => {
                if let Some(schedule) = self.faults.pauses {
                    let duration = schedule.random_duration(&mut self.rng);
                    if self.is_up(node) {
                        self.write_trace(format_args!("{node} pauses for {duration:?}"));
                        self.stats.pauses += 1;
                        let paused = &mut self.nodes[usize::from(node.0)].paused_until;
                        *paused = (*paused).max(self.now + duration);
                    }
                }
            }
            Fault::Cut => {
                if let Some(schedule) = self.faults.cuts {
                    let duration = schedule.random_duration(&mut self.rng);
                    let links = self.random_links(node);
                    if !links.is_empty() {
                        self.write_trace(format_args!("cut for {duration:?}: {links:?}"));
                        self.stats.cuts += 1;
                        let until = self.now + duration;
                        links.iter().for_each(|(from, to)| self.network.cut(*from, *to, until));
                        self.schedule(duration, EventKind::RestoreLinks(links));
                    }
                }
            }
        }
        self.schedule_fault(fault);
    }

    /// In half of the cases, chooses a node with unsynced writes as the crash victim.
    fn choose_crash_victim(&mut self) -> Option<NodeId> {
        let unsynced = |node: &NodeId| self.nodes[usize::from(node.0)].disk.has_unsynced();
        let nodes: Vec<NodeId> = self.node_ids().filter(unsynced).collect();
        self.rng.pick(&nodes).copied().filter(|_| self.rng.chance(500))
    }

    fn random_node(&mut self) -> NodeId {
        let node = self.rng.below(self.nodes.len());
        // A simulation has fewer nodes than there are node IDs.
        NodeId(u16::try_from(node).unwrap_or(u16::MAX))
    }

    /// Chooses the links to cut: all links of a node, its incoming ones, its outgoing ones, or a single one. The list
    /// is empty in a single-node cluster.
    fn random_links(&mut self, node: NodeId) -> Vec<(NodeId, NodeId)> {
        let others: Vec<NodeId> = self.node_ids().filter(|other| *other != node).collect();
        let incoming = others.iter().map(|other| (*other, node));
        let outgoing = others.iter().map(|other| (node, *other));
        match self.rng.below(4) {
            0 => incoming.chain(outgoing).collect(),
            1 => incoming.collect(),
            2 => outgoing.collect(),
            _ => self.rng.pick(&others).map(|other| (node, *other)).into_iter().collect(),
        }
    }
}

/// An adapter that feeds formatted text into a hasher.
struct HashWriter<'a>(&'a mut DefaultHasher);

impl fmt::Write for HashWriter<'_> {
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
impl<P: Process> Ord for ScheduledEvent<P> {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.time, other.sequence_number).cmp(&(self.time, self.sequence_number))
    }
}

impl<P: Process> PartialOrd for ScheduledEvent<P> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<P: Process> PartialEq for ScheduledEvent<P> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<P: Process> Eq for ScheduledEvent<P> {}
