//! A random transaction and its coordinator, which runs one step at a time.
//!
//! A coordinator can crash at any step, unless it uses the external database. `protocol/tests/exploration.rs` covers
//! the recovery of two-phase commits.

use super::group::{Group, Vote};
use super::history::{Read, Record, Version};
use super::world::{Asker, Context, Event, participant};
use super::{CHILD, GROUPS, KEYS, Mutation, PARENT, RIVALS, UNIQUE_LOCK};
use Progress::{Done, Failed, Waiting};
use Step::*;
use atoll_model::{ClusterId, CommitId, CommitTime, ParticipantId};
use atoll_protocol::parallel::{Tally, Verdict};
use atoll_protocol::snapshot::{Effect, Input, ReaderId};
use atoll_protocol::{Incarnation, TransactionId};
use atoll_sim::Rng;
use std::collections::BTreeSet;
use std::rc::Rc;

/// All groups are one participant in a window.
const EMBEDDED: ParticipantId = ParticipantId(0);
const EXTERNAL: ParticipantId = ParticipantId(1);

#[derive(Clone, Copy, PartialEq)]
enum Step {
    Snapshot,
    PastSnapshot,
    Get(usize),
    GetFromFollower(usize),
    /// Fails unless the row exists, or unless it does not.
    Require(usize, bool),
    Lock(usize),
    Update(usize),
    Insert(usize),
    Delete(usize),
    /// Takes an early floor. The later steps read only locked rows.
    TakeFloor,
    RequestVotes,
    AwaitVotes,
    Decide,
    EnterWindow,
    AwaitWindow,
    CommitExternally,
    BeginExternalRead,
    ReadExternally,
    EndExternalRead,
}

enum Progress {
    Done,
    Waiting,
    Failed,
}

pub struct Client {
    id: CommitId,
    txn: usize,
    steps: Vec<Step>,
    position: usize,
    participants: BTreeSet<usize>,
    locks: Vec<usize>,
    /// The timestamp at the start, or else at the end of the votes. Only mutations use it.
    early_timestamp: CommitTime,
    early_floor: Option<CommitTime>,
    pub tally: Tally,
}

const SERIALIZABLE: usize = 0;
const TWO_PHASE_COMMIT: [Step; 6] = [RequestVotes, AwaitVotes, EnterWindow, AwaitWindow, Decide, CommitExternally];

fn random_steps(kind: usize, rng: &mut Rng) -> Vec<Step> {
    let [a, b, c] = [(); 3].map(|()| rng.below(KEYS));
    let own = RIVALS[a % 2];
    let rival = RIVALS[1 - a % 2];
    let writes = match (kind, rng.below(4)) {
        // The first commits far above its proposals, and the second can then overwrite what it has read.
        (SERIALIZABLE, 0) => return [[Snapshot, Get(0), Update(c)].as_slice(), &TWO_PHASE_COMMIT].concat(),
        (SERIALIZABLE, 1) => vec![Snapshot, Update(0)],
        (SERIALIZABLE, _) => vec![Snapshot, Get(a), Get(b), Update(c)],
        (1, 0 | 1) => vec![Snapshot, Get(a), Update(b), Update(c)],
        (1, 2) => vec![Get(a), Update(b), Update(c)],
        (1, _) => vec![Get(a), TakeFloor, Update(b), Update(c)],
        (2, 0) => vec![Insert(PARENT)],
        (2, 1) => vec![Delete(CHILD)],
        (2, 2) if a % 2 == 0 => vec![TakeFloor, Lock(PARENT), Require(PARENT, true), Insert(CHILD)],
        (2, 2) => vec![Lock(PARENT), Require(PARENT, true), Insert(CHILD)],
        (2, _) => vec![Delete(PARENT), Require(CHILD, false)],
        (3, 0 | 1) => vec![Delete(own)],
        (3, _) => vec![Lock(UNIQUE_LOCK), Require(rival, false), Insert(own)],
        (4, 0) => return vec![PastSnapshot, GetFromFollower(a), Get(b)],
        (4, 1) => return vec![Snapshot, GetFromFollower(a), GetFromFollower(b)],
        (4, _) => return vec![Snapshot, Get(a), Get(b), Get(c)],
        (_, 0 | 1) => return vec![BeginExternalRead, AwaitWindow, Snapshot, ReadExternally, EndExternalRead, Get(a)],
        _ => return [[Update(a), Update(b)].as_slice(), &TWO_PHASE_COMMIT].concat(),
    };
    [writes, vec![RequestVotes, AwaitVotes, Decide]].concat()
}

impl Client {
    /// Serializable writers, other writers, the foreign key, the unique column, readers and the external database.
    pub const KINDS: usize = 6;

    pub fn begin(id: CommitId, kind: usize, cx: &mut Context) -> Client {
        let txn = cx.history.records.len();
        let steps = random_steps(kind, &mut cx.rng);
        cx.history.records.push(Record {
            began: cx.history.instant,
            is_serializable: kind == SERIALIZABLE,
            is_historical: steps.contains(&PastSnapshot),
            writes_externally: steps.contains(&CommitExternally),
            ..Record::default()
        });
        let participants = BTreeSet::new();
        let early_timestamp = cx.timestamp();
        let tally = Tally::new([]);
        Client { id, txn, steps, position: 0, participants, locks: vec![], early_timestamp, early_floor: None, tally }
    }

    /// Returns false once the transaction has ended, or its coordinator has crashed.
    pub fn step(&mut self, groups: &mut [Group; GROUPS], cx: &mut Context) -> bool {
        if cx.is_fault_due() && cx.rng.chance(300) && !self.steps.contains(&AwaitWindow) {
            return false;
        }
        match self.run(self.steps[self.position], groups, cx) {
            Done => self.position += 1,
            Waiting => {}
            Failed => return false,
        }
        self.position < self.steps.len()
    }

    fn run(&mut self, step: Step, groups: &mut [Group; GROUPS], cx: &mut Context) -> Progress {
        let CommitId { coordinator: (node, number), sequence } = self.id;
        let name = TransactionId { cluster: ClusterId(1), coordinator: Incarnation { node, number }, sequence };
        match step {
            Snapshot | PastSnapshot => {
                let now = cx.timestamp();
                let at = if step == Snapshot { now } else { CommitTime::at(cx.rng.between(0, now.micros)) };
                let record = &mut cx.history.records[self.txn];
                (record.snapshot, record.snapshot_taken) = (Some(at), cx.history.instant);
            }
            Get(key) | GetFromFollower(key) | Require(key, _) => {
                return self.read(step, key, &mut groups[key % GROUPS], cx);
            }
            Lock(key) | Update(key) | Insert(key) | Delete(key) => {
                return self.write(step, key, &mut groups[key % GROUPS], cx);
            }
            TakeFloor => {
                cx.history.records[self.txn].commit_began = cx.history.instant;
                self.early_floor = Some(cx.timestamp());
            }
            RequestVotes => self.request_votes(cx),
            AwaitVotes => return self.await_votes(cx),
            Decide => self.decide(cx),
            EnterWindow => cx.step_windows(Input::Enter(name, vec![EMBEDDED, EXTERNAL])),
            AwaitWindow => return cx.window_effects.remove(&sequence).map_or(Waiting, |_| Done),
            CommitExternally => {
                cx.external.insert(self.txn);
                cx.step_windows(Input::Applied(name, EMBEDDED));
                cx.step_windows(Input::Applied(name, EXTERNAL));
            }
            BeginExternalRead => cx.step_windows(Input::Read(ReaderId(sequence), vec![EMBEDDED, EXTERNAL])),
            ReadExternally => cx.history.records[self.txn].external_read = Some(cx.external.clone()),
            EndExternalRead => {
                cx.step_windows(Input::Opened(ReaderId(sequence)));
                if !matches!(cx.window_effects.get(&sequence), Some(Effect::Use(_))) {
                    // The next attempt starts after the first step.
                    self.position = 0;
                }
            }
        }
        Done
    }

    /// Makes a key's group a participant. Returns false if the branch there was lost with its leader.
    fn join(&mut self, key: usize, group: &mut Group) -> bool {
        if self.participants.insert(key % GROUPS) {
            group.leader.branches.insert(self.id);
        }
        group.leader.branches.contains(&self.id)
    }

    fn read(&mut self, step: Step, key: usize, group: &mut Group, cx: &mut Context) -> Progress {
        let Record { snapshot: at, is_serializable, .. } = cx.history.records[self.txn];
        if is_serializable && !self.join(key, group) {
            return Failed;
        }
        let version = match (step, at) {
            (GetFromFollower(_), Some(at)) => group.read_follower(key, at, cx),
            _ => group.read(key, at, cx),
        };
        let Some(version) = version else { return Waiting };
        let instant = cx.history.instant;
        cx.history.records[self.txn].reads.push(Read { key, at, version, instant });
        if step == Require(key, !version.exists) { Failed } else { Done }
    }

    fn write(&mut self, step: Step, key: usize, group: &mut Group, cx: &mut Context) -> Progress {
        if !self.join(key, group) {
            return Failed;
        }
        if !group.leader.try_lock(key, self.id) {
            // A timeout ends deadlocks.
            return if cx.rng.chance(100) { Failed } else { Waiting };
        }
        self.locks.push(key);
        let record = &mut cx.history.records[self.txn];
        let latest = group.store().rows[key];
        if record.snapshot.is_some_and(|at| group.store().read(key, at) != latest) {
            return Failed;
        }
        if step != Lock(key) {
            let exists = step == Insert(key) || (step == Update(key) && latest.exists);
            record.writes.insert(key, Version { writer: Some(self.txn), exists });
        }
        Done
    }

    fn request_votes(&mut self, cx: &mut Context) {
        if self.early_floor.is_none() {
            cx.history.records[self.txn].commit_began = cx.history.instant;
        }
        let is_sole = self.participants.len() == 1 && !cx.history.records[self.txn].writes_externally;
        let floor = if cx.has(Mutation::FloorBeforeReads) {
            self.early_timestamp
        } else if cx.has(Mutation::NoFloor) || (is_sole && cx.rng.chance(500)) {
            CommitTime::default()
        } else {
            self.early_floor.unwrap_or_else(|| cx.timestamp())
        };
        self.tally = Tally::new(self.participants.iter().copied().map(participant));
        for &group in &self.participants {
            let record = &cx.history.records[self.txn];
            let is_here = |key: &usize| key % GROUPS == group;
            let keys_read: Vec<usize> = record.reads.iter().map(|read| read.key).filter(is_here).collect();
            let vote = Vote {
                id: self.id,
                floor,
                peers: self.participants.iter().copied().filter(|peer| *peer != group).collect(),
                is_parallel: !record.writes_externally,
                locks: self.locks.iter().copied().filter(is_here).collect(),
                writes: record
                    .writes
                    .iter()
                    .map(|(key, version)| (*key, *version))
                    .filter(|(key, _)| is_here(key))
                    .collect(),
                reads: record.snapshot.filter(|_| record.is_serializable).map(|at| (at, keys_read)),
            };
            cx.send(Event::Vote(group, Rc::new(vote)));
        }
    }

    fn await_votes(&mut self, cx: &mut Context) -> Progress {
        match self.tally.verdict() {
            Some(Verdict::Commit(_)) => {
                self.early_timestamp = cx.timestamp();
                Done
            }
            Some(Verdict::Abort) => {
                self.decide(cx);
                Failed
            }
            None => {
                if cx.rng.chance(50) {
                    cx.inquire(Asker::Client, self.id, &self.tally);
                }
                Waiting
            }
        }
    }

    /// Responds to the client, and sends the verdict.
    fn decide(&self, cx: &mut Context) {
        let mut verdict = self.tally.verdict().expect("the votes have arrived");
        if cx.history.records[self.txn].writes_externally {
            if let Verdict::Commit(at) = &mut verdict {
                *at = if cx.has(Mutation::TimestampBeforeWindow) { self.early_timestamp } else { cx.timestamp() };
            }
            cx.decisions.insert(self.id, verdict);
        }
        cx.history.decide(self.txn, verdict);
        cx.history.records[self.txn].acknowledged = Some(cx.history.instant);
        self.participants.iter().for_each(|group| cx.send(Event::Verdict(*group, self.id, verdict)));
    }
}
