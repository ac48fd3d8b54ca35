//! Delivers events in virtual time, and injects the faults.
//!
//! Invariant: a run depends only on its seed. Faults end when the last transaction has.

use super::client::Client;
use super::group::{Group, Vote};
use super::history::{History, Invariant};
use super::{GROUPS, Mutation};
use atoll_model::{CommitId, CommitTime, NodeId, ParticipantId, VoteStatus};
use atoll_protocol::Time;
use atoll_protocol::parallel::{Tally, Verdict};
use atoll_protocol::snapshot::{Effect, Input, Options, SnapshotCoordinator};
use atoll_sim::{Rng, Run, Trace};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

const CLIENTS: u16 = 4;
const TRANSACTIONS: usize = 40;
/// A correct run needs a small fraction of this.
const MAX_EVENTS: u64 = 100_000;

pub fn participant(group: usize) -> ParticipantId {
    ParticipantId(group as u32)
}

#[derive(Clone, Copy, Debug)]
pub enum Asker {
    Client,
    Leader(usize),
}

/// A timer or a message. Each `usize` is the number of a group.
#[derive(Debug)]
pub enum Event {
    Begin(NodeId),
    Step(CommitId),
    Tick(usize),
    Vote(usize, Rc<Vote>),
    Inquire(Asker, CommitId, usize),
    Status(Asker, CommitId, usize, VoteStatus),
    Verdict(usize, CommitId, Verdict),
    Release(usize, CommitId),
    List { group: usize, peer: usize, id: CommitId },
    Settle { group: usize, peer: usize, id: CommitId },
}

/// What clients and groups share.
pub struct Context {
    pub rng: Rng,
    pub history: History,
    /// The commits that the external database has applied.
    pub external: BTreeSet<usize>,
    /// The stored decisions of two-phase commits.
    pub decisions: BTreeMap<CommitId, Verdict>,
    windows: SnapshotCoordinator,
    /// The response of `windows` that each transaction has yet to act on.
    pub window_effects: BTreeMap<u64, Effect>,
    mutation: Option<Mutation>,
    /// The probability of each fault, in thousandths.
    fault_rate: usize,
    now: u64,
    last_timestamp: u64,
    events: BTreeMap<(u64, u64), Event>,
}

impl Context {
    pub fn has(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    pub fn is_fault_due(&mut self) -> bool {
        self.rng.chance(self.fault_rate)
    }

    pub fn timestamp(&mut self) -> CommitTime {
        self.last_timestamp += 1;
        CommitTime::at(self.last_timestamp)
    }

    fn schedule(&mut self, event: Event) {
        let pause_rate = if matches!(event, Event::Vote(..) | Event::Verdict(..)) { 250 } else { 30 };
        let max_delay = if self.rng.chance(pause_rate) { 200 } else { 10 };
        self.events.insert((self.now + self.rng.between(1, max_delay), self.rng.bits()), event);
    }

    pub fn send(&mut self, message: Event) {
        if !self.is_fault_due() {
            self.schedule(message);
        }
    }

    pub fn inquire(&mut self, asker: Asker, id: CommitId, tally: &Tally) {
        tally.missing().iter().for_each(|group| self.send(Event::Inquire(asker, id, group.0 as usize)));
    }

    pub fn step_windows(&mut self, input: Input) {
        for effect in self.windows.step(Time(0), input) {
            let txn = match &effect {
                Effect::Admit(transaction) => transaction.sequence,
                Effect::Open { reader, .. } | Effect::Use(reader) | Effect::Fail(reader, _) => reader.0,
            };
            self.window_effects.insert(txn, effect);
        }
    }
}

pub struct World {
    cx: Context,
    groups: [Group; GROUPS],
    clients: BTreeMap<CommitId, Client>,
    /// The kind of transaction that is most frequent in this run.
    usual_kind: usize,
}

impl World {
    pub fn run(Run { seed, trace }: Run, mutation: Option<Mutation>) -> History {
        let mut world = World::new(seed, mutation);
        while let Some(((now, _), event)) = world.cx.events.pop_first() {
            world.cx.now = now;
            world.cx.history.instant += 1;
            if trace == Trace::Printed {
                println!("{}: {event:?}", world.cx.history.instant);
            }
            world.handle(event);
            let has_ended = world.clients.is_empty() && world.cx.history.records.len() == TRANSACTIONS;
            if has_ended {
                world.cx.fault_rate = 0;
            }
            if (has_ended && world.groups.iter().all(Group::is_idle)) || world.cx.history.instant == MAX_EVENTS {
                break;
            }
        }
        let World { cx: Context { mut history, .. }, mut groups, clients, .. } = world;
        history.require(Invariant::NothingRemains, clients.is_empty(), clients.keys());
        let rows = history.check();
        groups.iter_mut().for_each(|group| group.check(rows, &mut history));
        history
    }

    fn new(seed: u64, mutation: Option<Mutation>) -> World {
        let mut rng = Rng::new(seed);
        let fault_rate = [0, 10, 30, 80][rng.below(4)];
        let usual_kind = rng.below(Client::KINDS);
        let mut cx = Context {
            rng,
            history: History::default(),
            external: BTreeSet::new(),
            decisions: BTreeMap::new(),
            windows: SnapshotCoordinator::new(Options::default(), []),
            window_effects: BTreeMap::new(),
            mutation,
            fault_rate,
            now: 0,
            last_timestamp: 0,
            events: BTreeMap::new(),
        };
        (0..CLIENTS).for_each(|node| cx.schedule(Event::Begin(NodeId(node))));
        (0..GROUPS).for_each(|group| cx.schedule(Event::Tick(group)));
        World { cx, groups: std::array::from_fn(Group::new), clients: BTreeMap::new(), usual_kind }
    }

    fn handle(&mut self, event: Event) {
        let World { cx, groups, clients, usual_kind } = self;
        match event {
            Event::Begin(_) if cx.history.records.len() == TRANSACTIONS => {}
            Event::Begin(node) => {
                let id = CommitId { coordinator: (node, 1), sequence: cx.history.records.len() as u64 };
                let kind = if cx.rng.chance(600) { *usual_kind } else { cx.rng.below(Client::KINDS) };
                clients.insert(id, Client::begin(id, kind, cx));
                cx.schedule(Event::Step(id));
            }
            Event::Step(id) => {
                if clients.get_mut(&id).is_some_and(|client| client.step(groups, cx)) {
                    cx.schedule(Event::Step(id));
                } else {
                    clients.remove(&id);
                    (0..GROUPS).for_each(|group| cx.schedule(Event::Release(group, id)));
                    cx.schedule(Event::Begin(id.coordinator.0));
                }
            }
            Event::Tick(group) => {
                groups[group].tick(cx);
                cx.schedule(Event::Tick(group));
            }
            Event::Vote(group, vote) => groups[group].vote(vote, cx),
            Event::Inquire(asker, id, group) => cx.send(Event::Status(asker, id, group, groups[group].inquire(id))),
            Event::Status(Asker::Client, id, group, status) => {
                if let Some(client) = clients.get_mut(&id) {
                    client.tally.record(participant(group), status);
                }
            }
            Event::Status(Asker::Leader(group), id, peer, status) => groups[group].record_status(id, peer, status, cx),
            Event::Verdict(group, id, verdict) => groups[group].resolve(id, verdict, cx),
            Event::Release(group, id) => groups[group].release(id),
            Event::List { peer, id, .. } if groups[peer].is_unresolved(id, cx) => {}
            Event::List { group, peer, id } => cx.send(Event::Settle { group, peer, id }),
            Event::Settle { group, peer, id } => groups[group].leader.outcomes.settle(Time(0), id, participant(peer)),
        }
    }
}
