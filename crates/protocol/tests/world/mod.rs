//! A small deterministic simulation of coordinating nodes and participants. The network delays, reorders, drops and
//! duplicates messages, and any component may crash. Invariants are checked at every step.
//!
//! Each step delivers one message, advances the time or injects one fault. All choices come from one random generator,
//! so a seed determines the whole run.

mod checks;
mod node;
mod site;

use atoll_model::{ParticipantId, Result};
use atoll_protocol::commit::{self, BranchAccess, Committed, DecisionStorage, Participant};
use atoll_protocol::snapshot::ReaderId;
use atoll_protocol::{Decision, Incarnation, Time, TransactionId, recovery};
use atoll_sim::Rng;
use node::{Event, Node, Output, ReadState, RequestContext};
use site::{EngineBehavior, Reply, Request, Site};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The faults to inject.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    /// Probability that a message is dropped, in thousandths. `duplicates` is the same for duplication.
    pub(crate) loss: usize,
    pub(crate) duplicates: usize,
    /// Probability that a participant rejects a request, in thousandths.
    pub(crate) rejections: usize,
    /// Probability of a crash at each step, in thousandths.
    pub(crate) crashes: usize,
    /// A single crash at the given step, of the given participant or else of the coordinating node.
    pub(crate) crash_at: Option<(usize, Option<usize>)>,
    /// Adds a second coordinating node. With `permanent_crash`, it never restarts after a crash.
    pub(crate) two_nodes: bool,
    /// Lets timeouts expire while responses are still in flight.
    pub(crate) early_timeouts: bool,
    pub(crate) permanent_crash: bool,
}

const STEPS: usize = 250;
const TRANSACTIONS: usize = 8;
/// Maximum number of fault-free steps until all work must be finished.
const MAX_HEALING_STEPS: usize = 20_000;

const PREPARING_PARTICIPANTS: [ParticipantId; 2] = [ParticipantId(2), ParticipantId(3)];
/// The participant that cannot prepare and has a ledger (a table of commit decisions).
const LEDGER: ParticipantId = ParticipantId(4);

#[derive(Debug)]
struct Message {
    requester: Incarnation,
    context: RequestContext,
    payload: Payload,
}

#[derive(Clone, Debug)]
enum Payload {
    Request(ParticipantId, Request),
    Response(ParticipantId, Reply),
    /// Notifies the requester that there will be no response.
    Lost(ParticipantId),
}

/// The actual writers and outcome of a transaction. No simulated component can see this record.
#[derive(Debug)]
struct TxnRecord {
    writers: BTreeSet<ParticipantId>,
    response: Option<Result<Committed>>,
}

/// The state of the simulation.
pub(crate) struct CommitSimulation {
    rng: Rng,
    faults: Faults,
    now: Time,
    network: Vec<Message>,
    nodes: Vec<Option<Node>>,
    incarnations: Vec<u32>,
    sites: BTreeMap<ParticipantId, Site>,
    txn_records: BTreeMap<TransactionId, TxnRecord>,
    readers: u64,
    healed: bool,
    pub(crate) counts: Counts,
    /// True to print every event.
    traced: bool,
}

/// Statistics of a run, used to check that it had enough activity.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) committed: usize,
    pub(crate) aborted: usize,
    pub(crate) unknown: usize,
    pub(crate) reads: usize,
    pub(crate) crashes: usize,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.committed += other.committed;
        self.aborted += other.aborted;
        self.unknown += other.unknown;
        self.reads += other.reads;
        self.crashes += other.crashes;
    }
}

impl CommitSimulation {
    /// Injects faults, then heals the system and checks that all work completes.
    pub(crate) fn run(&mut self) {
        for step in 0..STEPS {
            self.inject_faults(step);
            self.check();
        }
        self.heal();
    }

    pub(crate) fn new(seed: u64, faults: Faults, traced: bool) -> CommitSimulation {
        let nodes = if faults.two_nodes { 2 } else { 1 };
        let homes = (0..nodes).map(home);
        let mut simulation = CommitSimulation {
            rng: Rng::new(seed),
            faults,
            now: Time(0),
            network: vec![],
            nodes: (0..nodes).map(|_| None).collect(),
            incarnations: vec![0; nodes],
            sites: homes.chain(PREPARING_PARTICIPANTS).chain([LEDGER]).map(|p| (p, Site::new(p))).collect(),
            txn_records: BTreeMap::new(),
            readers: 0,
            healed: false,
            counts: Counts::default(),
            traced,
        };
        simulation.trace(format_args!("{faults:?}"));
        (0..nodes).for_each(|node| simulation.start(node));
        simulation
    }

    fn trace(&self, payload: std::fmt::Arguments<'_>) {
        if self.traced {
            println!("{} {payload}", self.now);
        }
    }

    // Fault injection.

    fn inject_faults(&mut self, step: usize) {
        if let Some((crash_step, victim)) = self.faults.crash_at
            && crash_step == step
        {
            match victim {
                None => self.crash_node(0),
                Some(nth) => self.crash_site(nth),
            }
        }
        if self.rng.chance(self.faults.crashes) {
            self.crash_random_component();
        }
        match self.rng.below(100) {
            0..8 => self.begin_transaction(),
            8..12 => self.begin_read(),
            12..18 => self.restart_random_site(),
            18 => self.report_dead_node(),
            19..25 => self.advance_time(),
            _ if self.network.is_empty() => self.advance_time(),
            _ => self.deliver(),
        }
    }

    fn crash_random_component(&mut self) {
        if self.rng.chance(400) {
            let node = self.rng.below(self.nodes.len());
            self.crash_node(node);
        } else {
            let nth = self.rng.below(self.sites.len());
            self.crash_site(nth);
        }
    }

    fn crash_node(&mut self, node: usize) {
        let Some(dead) = self.nodes[node].take() else { return };
        self.counts.crashes += 1;
        self.trace(format_args!("CRASH node {node}"));
        // Each write in flight to the node's own disk may or may not have completed.
        let (local_writes, rest): (Vec<Message>, Vec<Message>) = std::mem::take(&mut self.network)
            .into_iter()
            .partition(|m| matches!(m.payload, Payload::Request(to, _) if to == dead.home) && m.requester == dead.me);
        self.network = rest;
        for message in local_writes {
            if let Payload::Request(to, request) = message.payload
                && self.rng.chance(500)
                && let Some(site) = self.sites.get_mut(&to)
            {
                site.handle(&request, EngineBehavior::Normal);
            }
        }
        if let Some(site) = self.sites.get_mut(&dead.home) {
            site.crash();
        }
        // The other sites eventually detect that the node's connections are closed.
        let mut hangups = vec![];
        for site in self.sites.values() {
            let orphans = site.active.iter().filter(|(_, (owner, _))| *owner == dead.me);
            hangups.extend(orphans.map(|(id, _)| (site.id, Request::Disconnect(*id))));
        }
        for (to, request) in hangups {
            let payload = Payload::Request(to, request);
            self.network.push(Message { requester: dead.me, context: RequestContext::NoResponse, payload });
        }
    }

    fn crash_site(&mut self, nth: usize) {
        let Some(p) = self.sites.keys().nth(nth).copied() else { return };
        if let Some(node) = (0..self.nodes.len()).find(|node| home(*node) == p) {
            return self.crash_node(node);
        }
        self.counts.crashes += 1;
        self.trace(format_args!("CRASH site {p}"));
        if let Some(site) = self.sites.get_mut(&p) {
            site.crash();
        }
    }

    fn restart_random_site(&mut self) {
        let down: Vec<ParticipantId> = self.sites.values().filter(|site| !site.up).map(|site| site.id).collect();
        if !down.is_empty() {
            let p = down[self.rng.below(down.len())];
            self.restart(p);
        }
    }

    fn restart(&mut self, p: ParticipantId) {
        let node = (0..self.nodes.len()).find(|node| home(*node) == p);
        if node == Some(1) && self.faults.permanent_crash {
            return;
        }
        if let Some(site) = self.sites.get_mut(&p) {
            site.up = true;
        }
        self.trace(format_args!("RESTART {p}"));
        node.into_iter().for_each(|node| self.start(node));
    }

    fn start(&mut self, node_index: usize) {
        self.incarnations[node_index] += 1;
        let me = node::incarnation(node_index, self.incarnations[node_index]);
        let log =
            self.sites[&home(node_index)].decisions().filter(|decision| decision.ledger.is_none()).cloned().collect();
        let sites: Vec<ParticipantId> = self.sites.keys().copied().collect();
        let (node, out) = Node::start(self.now, me, home(node_index), &sites, log);
        self.nodes[node_index] = Some(node);
        self.send(me, out);
    }

    fn advance_time(&mut self) {
        let wake_time = self.nodes.iter().flatten().filter_map(Node::wake_at).min();
        self.now = match wake_time {
            Some(wake_time) if (self.faults.early_timeouts || self.network.is_empty()) && self.rng.chance(500) => {
                wake_time.max(self.now)
            }
            _ => self.now + Duration::from_millis(self.rng.below(200) as u64),
        };
        self.tick();
    }

    fn tick(&mut self) {
        for node_index in 0..self.nodes.len() {
            if let Some(node) = &mut self.nodes[node_index] {
                let me = node.me;
                let out = node.tick(self.now);
                self.send(me, out);
            }
        }
    }

    // Network.

    fn send(&mut self, from: Incarnation, out: Vec<Output>) {
        for output in out {
            match output {
                Output::Send(to, request, context) => {
                    self.network.push(Message { requester: from, context, payload: Payload::Request(to, request) });
                }
                Output::Responded(id, response) => self.check_response(id, response),
                Output::Read(reader, reading) => self.check_read(reader, &reading),
                Output::Failed(reader, error) => self.trace(format_args!("READ {} fails: {error}", reader.0)),
            }
        }
    }

    fn deliver(&mut self) {
        let message_index = self.rng.below(self.network.len());
        let message = self.network.swap_remove(message_index);
        // Requests to a node's own disk are never lost, and a closed connection is always detected eventually.
        let is_local =
            (0..self.nodes.len()).any(|n| message.involves(home(n)) && message.requester == self.incarnation_of(n));
        let is_reliable =
            is_local || matches!(message.payload, Payload::Request(_, Request::Disconnect(_)) | Payload::Lost(_));
        if !is_reliable && !self.healed && self.rng.chance(self.faults.loss) {
            self.trace(format_args!("LOSE {}", message.payload));
            return self.drop_message(message);
        }
        match &message.payload {
            Payload::Request(to, request) => {
                if !is_reliable
                    && !self.healed
                    && request.may_be_duplicated()
                    && self.rng.chance(self.faults.duplicates)
                {
                    self.network.push(Message { payload: message.payload.clone(), ..message });
                }
                self.deliver_request(*to, request.clone(), message);
            }
            Payload::Response(from, reply) => self.deliver_response(&message, *from, Some(reply.clone())),
            Payload::Lost(from) => self.deliver_response(&message, *from, None),
        }
    }

    fn incarnation_of(&self, node: usize) -> Incarnation {
        node::incarnation(node, self.incarnations[node])
    }

    /// Drops a message. The requester detects half of the losses.
    fn drop_message(&mut self, message: Message) {
        let (Payload::Request(p, _) | Payload::Response(p, _) | Payload::Lost(p)) = message.payload;
        if self.healed || self.rng.chance(500) {
            self.network.push(Message { payload: Payload::Lost(p), ..message });
        }
    }

    fn deliver_request(&mut self, to: ParticipantId, request: Request, message: Message) {
        let behavior = match self.rng.chance(self.faults.rejections) && !self.healed {
            true if self.rng.chance(500) => EngineBehavior::Rejecting,
            true => EngineBehavior::Reconnected,
            false => EngineBehavior::Normal,
        };
        let Some(site) = self.sites.get_mut(&to).filter(|site| site.up) else { return self.drop_message(message) };
        let is_log = matches!(request, Request::Record { .. });
        // A log write may end with an unknown outcome, whether or not it took effect.
        if is_log && behavior == EngineBehavior::Reconnected {
            let done = self.rng.chance(500);
            if done {
                site.handle(&request, EngineBehavior::Normal);
            }
            self.trace(format_args!("{to}: {request} -> lost, {}", if done { "done" } else { "not done" }));
            self.network.push(Message { payload: Payload::Lost(to), ..message });
            return;
        }
        let reply = site.handle(&request, behavior);
        self.trace(format_args!("{to}: {request} (by {}) -> {reply}", message.requester));
        if !matches!(reply, Reply::Nothing) {
            self.network.push(Message { payload: Payload::Response(to, reply), ..message });
        }
    }

    /// Delivers a response to the incarnation that sent the request, if it is still running.
    fn deliver_response(&mut self, message: &Message, p: ParticipantId, reply: Option<Reply>) {
        let Some(event) = event(message.context, p, reply) else { return };
        let now = self.now;
        if let Some(node) = self.nodes.iter_mut().flatten().find(|node| node.me == message.requester) {
            let me = node.me;
            let out = node.handle_event(now, event);
            self.send(me, out);
        }
    }

    // Clients.

    fn begin_transaction(&mut self) {
        if self.txn_records.len() >= TRANSACTIONS {
            return;
        }
        let node_index = self.rng.below(self.nodes.len());
        let Some(node) = &mut self.nodes[node_index] else { return };
        let me = node.me;
        let id = node.next_transaction();
        let mut participants = vec![];
        for site in self.sites.values_mut().filter(|site| site.up) {
            let may_crash_permanently = site.id == home(1) && self.faults.permanent_crash;
            if may_crash_permanently || self.rng.chance(350) {
                continue;
            }
            let access = match self.rng.below(8) {
                0 => BranchAccess::Read,
                1 => BranchAccess::ValidatedRead,
                _ => BranchAccess::Wrote,
            };
            site.active.insert(id, (me, access == BranchAccess::Wrote));
            participants.push(participant_for(site.id, home(node_index), access));
        }
        self.commit(node_index, id, &participants);
    }

    fn commit(&mut self, node_index: usize, id: TransactionId, participants: &[Participant]) {
        let writers: BTreeSet<_> =
            participants.iter().filter(|p| p.access == BranchAccess::Wrote).map(|p| p.id).collect();
        self.trace(format_args!("BEGIN {id} writes at {writers:?}"));
        let Some(node) = &mut self.nodes[node_index] else { return };
        self.txn_records.insert(id, TxnRecord { writers, response: None });
        let me = node.me;
        let out = node.commit(self.now, id, participants);
        self.send(me, out);
    }

    fn begin_read(&mut self) {
        // Read consistency is not guaranteed for the commits of other coordinators.
        if self.faults.two_nodes {
            return;
        }
        let sites: BTreeSet<_> = self.sites.keys().copied().collect();
        let sites: BTreeSet<_> = sites.into_iter().filter(|_| self.rng.chance(600)).collect();
        if !sites.is_empty() {
            self.start_read(sites);
        }
    }

    fn start_read(&mut self, sites: BTreeSet<ParticipantId>) {
        let acknowledged = |record: &TxnRecord| matches!(record.response, Some(Ok(_)));
        let acknowledged_ids =
            self.txn_records.iter().filter(|(_, record)| acknowledged(record)).map(|(id, _)| *id).collect();
        self.readers += 1;
        let reader = ReaderId(self.readers);
        self.trace(format_args!("READ {} at {sites:?}", reader.0));
        let Some(node) = &mut self.nodes[0] else { return };
        let me = node.me;
        let out =
            node.read(self.now, reader, ReadState { sites, acknowledged: acknowledged_ids, ..ReadState::default() });
        self.send(me, out);
    }

    // Healing.

    fn heal(&mut self) {
        self.healed = true;
        self.trace(format_args!("HEAL"));
        let down: Vec<ParticipantId> = self.sites.values().filter(|site| !site.up).map(|site| site.id).collect();
        down.into_iter().for_each(|p| self.restart(p));
        self.report_dead_node();
        self.run_until_quiescent();

        // Check that new transactions and reads succeed.
        let live_sites: Vec<ParticipantId> = self.sites.values().filter(|site| site.up).map(|site| site.id).collect();
        let Some(node) = &mut self.nodes[0] else { panic!("node 0 is down") };
        let me = node.me;
        let id = node.next_transaction();
        live_sites.iter().for_each(|p| {
            self.sites.get_mut(p).map(|site| site.active.insert(id, (me, true)));
        });
        let participants: Vec<Participant> =
            live_sites.iter().map(|p| participant_for(*p, home(0), BranchAccess::Wrote)).collect();
        self.commit(0, id, &participants);
        self.run_until_quiescent();
        let response = &self.txn_records[&id].response;
        assert!(matches!(response, Some(Ok(committed)) if committed.pending.is_empty()), "{id} ends with {response:?}");
        if !self.faults.two_nodes {
            let before = self.counts.reads;
            self.start_read(live_sites.into_iter().collect());
            self.run_until_quiescent();
            assert_eq!(self.counts.reads, before + 1, "the last read did not succeed");
        }
    }

    /// Notifies the surviving node that the other one is dead, once its log can no longer grow.
    fn report_dead_node(&mut self) {
        if !self.faults.permanent_crash || self.nodes.get(1).is_none_or(Option::is_some) {
            return;
        }
        let log: Vec<Decision> = self.sites[&home(1)].decisions().cloned().collect();
        let dead = self.incarnation_of(1);
        let died = recovery::Input::Died { node: dead.node, through: dead.number, log };
        for input in [recovery::Input::Remove(home(1)), died] {
            if let Some(node) = &mut self.nodes[0] {
                let me = node.me;
                let out = node.handle_event(self.now, Event::Recovery(input));
                self.send(me, out);
            }
        }
    }

    fn run_until_quiescent(&mut self) {
        for _ in 0..MAX_HEALING_STEPS {
            if !self.network.is_empty() {
                self.deliver();
            } else if self.is_quiescent() {
                return self.check_final_state();
            } else {
                let wake_time = self.nodes.iter().flatten().filter_map(Node::wake_at).min();
                self.now = wake_time.map_or(self.now, |wake_time| wake_time.max(self.now));
                self.tick();
            }
            self.check();
        }
        let unresolved: Vec<_> = self.sites.values().map(|site| (site.id, &site.prepared, &site.records)).collect();
        panic!("not quiescent after {MAX_HEALING_STEPS} steps: {unresolved:?} {:?}", self.nodes);
    }
}

impl std::fmt::Display for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Payload::Request(to, request) => write!(f, "{to}: {request}"),
            Payload::Response(from, reply) => write!(f, "{from}: -> {reply}"),
            Payload::Lost(from) => write!(f, "{from}: -> lost"),
        }
    }
}

impl Message {
    fn involves(&self, p: ParticipantId) -> bool {
        let (Payload::Request(q, _) | Payload::Response(q, _) | Payload::Lost(q)) = &self.payload;
        *q == p
    }
}

/// Returns the embedded participant of a node.
fn home(node: usize) -> ParticipantId {
    ParticipantId(if node == 0 { 0 } else { 1 })
}

fn participant_for(p: ParticipantId, home: ParticipantId, access: BranchAccess) -> Participant {
    let decision_storage = if p == home {
        DecisionStorage::Log
    } else if p == LEDGER {
        DecisionStorage::Ledger
    } else {
        DecisionStorage::Unsupported
    };
    Participant { id: p, access, can_prepare: p != LEDGER, decision_storage }
}

/// Converts a response, or the loss of one, to an event for the requester.
fn event(context: RequestContext, p: ParticipantId, reply: Option<Reply>) -> Option<Event> {
    use commit::Input;
    Some(match (context, reply) {
        (RequestContext::NoResponse, _) | (_, Some(Reply::Nothing)) => return None,
        (RequestContext::Commit(id) | RequestContext::Log(id), Some(Reply::Outcome(input))) => Event::Commit(id, input),
        (RequestContext::Commit(id), None) => Event::Commit(id, Input::Lost(p)),
        (RequestContext::Log(id), Some(Reply::Recorded(decision))) => {
            Event::Commit(id, Input::LogQueried(decision.is_some()))
        }
        (RequestContext::Log(id), None) => Event::Commit(id, Input::LogLost),
        (RequestContext::List(round), Some(Reply::Listed { in_doubt, recorded })) => {
            let active = BTreeSet::new();
            Event::Recovery(recovery::Input::Listed { participant: p, round, in_doubt, recorded, active })
        }
        (RequestContext::List(round), None) => Event::Recovery(recovery::Input::ListFailed { participant: p, round }),
        (RequestContext::Branch(gid), Some(Reply::Recorded(decision))) => {
            Event::Recovery(recovery::Input::LedgerResult { gid, decision })
        }
        (RequestContext::Branch(gid), Some(Reply::Outcome(_))) => Event::Recovery(recovery::Input::Finished(gid)),
        (RequestContext::Branch(gid), None) => Event::Recovery(recovery::Input::Failed(gid)),
        (RequestContext::Snapshot(reader, attempt), Some(Reply::Snapshot(visible))) => {
            Event::SnapshotTaken(reader, attempt, p, Some(visible))
        }
        (RequestContext::Snapshot(reader, attempt), None) => Event::SnapshotTaken(reader, attempt, p, None),
        (context, Some(reply)) => panic!("{p} responded to {context:?} with {reply:?}"),
    })
}
