//! A replica group: its log, its members' stores, and what its leader keeps in memory.
//!
//! Invariant: the leader's member has applied all replicated entries, and a new leader starts from those alone.

use super::history::{History, Invariant, Version};
use super::world::{Asker, Context, Event, participant};
use super::{GROUPS, KEYS, Mutation};
use atoll_model::{CommitId, CommitOutcome, CommitTime, VoteStatus};
use atoll_protocol::Time;
use atoll_protocol::parallel::{GroupClock, OUTCOME_RETENTION, Outcomes, Tally, Ticket, Verdict, VoteGate};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A transaction's request to commit its part in one group.
#[derive(Debug)]
pub struct Vote {
    pub id: CommitId,
    pub floor: CommitTime,
    pub peers: Vec<usize>,
    pub is_parallel: bool,
    pub locks: Vec<usize>,
    pub writes: BTreeMap<usize, Version>,
    /// The snapshot and the read set of a serializable transaction.
    pub reads: Option<(CommitTime, Vec<usize>)>,
}

impl Vote {
    fn txn(&self) -> usize {
        self.id.sequence as usize
    }

    fn has_read_write_of(&self, other: &Vote) -> bool {
        self.reads.iter().flat_map(|(_, keys)| keys).any(|key| other.writes.contains_key(key))
    }
}

#[derive(Clone)]
enum Entry {
    Prepare(Rc<Vote>, CommitTime),
    Outcome(Rc<Vote>, Verdict),
    /// All commits up to this timestamp precede the entry.
    Closed(CommitTime),
}

#[derive(Clone, Default)]
pub struct Store {
    applied: usize,
    pub rows: [Version; KEYS],
    undo: Vec<(CommitTime, usize, Version)>,
    /// The commits that were applied ahead of the log.
    ahead: BTreeSet<CommitId>,
    closed: CommitTime,
}

impl Store {
    fn write(&mut self, vote: &Vote, at: CommitTime) {
        for (&key, &version) in &vote.writes {
            self.undo.push((at, key, std::mem::replace(&mut self.rows[key], version)));
        }
    }

    fn catch_up(&mut self, log: &[Entry], cx: &Context) {
        for entry in &log[self.applied..] {
            if let Entry::Closed(at) = entry {
                self.closed = self.closed.max(*at);
            } else if let Entry::Outcome(vote, Verdict::Commit(at)) = entry
                && (!self.ahead.remove(&vote.id) || cx.has(Mutation::OutcomeIsAppliedTwice))
            {
                self.write(vote, *at);
            }
        }
        self.applied = log.len();
    }

    pub fn read(&self, key: usize, at: CommitTime) -> Version {
        self.undo.iter().find(|record| record.1 == key && record.0 > at).map_or(self.rows[key], |record| record.2)
    }
}

struct Pending {
    vote: Rc<Vote>,
    ticket: Ticket,
    /// Exists once the prepare is replicated.
    recovery: Option<Tally>,
}

#[derive(Default)]
pub struct Leader {
    member: usize,
    clock: GroupClock<Rc<Vote>>,
    first_timestamp: Option<CommitTime>,
    gate: VoteGate,
    pub outcomes: Outcomes,
    /// The transactions that have begun here and not yet voted.
    pub branches: BTreeSet<CommitId>,
    locks: BTreeMap<usize, CommitId>,
    pending: BTreeMap<CommitId, Pending>,
}

impl Leader {
    pub fn try_lock(&mut self, key: usize, id: CommitId) -> bool {
        *self.locks.entry(key).or_insert(id) == id
    }

    fn finish(&mut self, vote: &Vote, verdict: Verdict, cx: &mut Context) {
        cx.history.decide(vote.txn(), verdict);
        if let Some(pending) = self.pending.remove(&vote.id) {
            self.clock.remove(pending.ticket);
        }
        self.locks.retain(|_, holder| *holder != vote.id);
        if let Verdict::Commit(at) = verdict
            && !cx.has(Mutation::OutcomeIsNotKept)
        {
            let peers = vote.peers.iter().copied().map(participant).collect();
            self.outcomes.insert(Time(0), CommitOutcome { id: vote.id, at, peers, is_parallel: vote.is_parallel });
        }
    }
}

#[derive(Default)]
pub struct Group {
    number: usize,
    /// The replicated entries.
    log: Vec<Entry>,
    /// The entries that a change of leader can lose.
    queue: Vec<Entry>,
    /// The prepares in `log` that have no outcome there.
    unresolved: BTreeMap<CommitId, (Rc<Vote>, CommitTime)>,
    stores: [Store; 2],
    flushed: [Store; 2],
    pub leader: Leader,
}

impl Group {
    pub fn new(number: usize) -> Group {
        Group { number, ..Group::default() }
    }

    pub fn store(&self) -> &Store {
        &self.stores[self.leader.member]
    }

    /// Reads at the leader. Returns `None` if the reader must wait.
    pub fn read(&mut self, key: usize, at: Option<CommitTime>, cx: &Context) -> Option<Version> {
        let clock = &mut self.leader.clock;
        let writes_key = |vote: &Rc<Vote>| vote.writes.contains_key(&key);
        let must_wait = if let Some(at) = at {
            if !cx.has(Mutation::ReadLeavesClock) {
                clock.raise(at);
            }
            clock.pending_at(at).any(writes_key) && !cx.has(Mutation::SnapshotReadDoesNotWait)
        } else {
            clock.prepared_through(clock.last_ticket()).any(writes_key) && !cx.has(Mutation::LatestReadDoesNotWait)
        };
        (!must_wait).then(|| self.store().read(key, at.unwrap_or(CommitTime::MAX)))
    }

    /// Reads at the follower, or else asks the leader to close the timestamp.
    pub fn read_follower(&mut self, key: usize, at: CommitTime, cx: &Context) -> Option<Version> {
        let follower = &self.stores[1 - self.leader.member];
        if at <= follower.closed || cx.has(Mutation::FollowerIgnoresClosedTimestamp) {
            return Some(follower.read(key, at));
        }
        self.leader.clock.raise(at);
        if self.leader.clock.pending_at(at).next().is_none() {
            self.queue.push(Entry::Closed(at));
        }
        None
    }

    pub fn vote(&mut self, vote: Rc<Vote>, cx: &mut Context) {
        let id = vote.id;
        let has_branch = self.leader.branches.remove(&id)
            || (cx.has(Mutation::VoteAtLaterLeader) && vote.locks.iter().all(|key| self.leader.try_lock(*key, id)));
        if !(has_branch && self.is_valid(&vote) && (self.leader.gate.enter(id) || cx.has(Mutation::LateVoteIsAccepted)))
        {
            self.leader.finish(&vote, Verdict::Abort, cx);
            cx.send(Event::Status(Asker::Client, id, self.number, VoteStatus::Aborted));
            return;
        }
        let is_prepare = !vote.peers.is_empty() || !vote.is_parallel;
        let takes_floor = !is_prepare && vote.floor == CommitTime::default() && !cx.has(Mutation::NoFloor);
        let mut floor = if takes_floor { cx.timestamp() } else { vote.floor };
        if vote.floor != CommitTime::default() && !cx.has(Mutation::VoteAtLaterLeader) {
            floor = floor.max(*self.leader.first_timestamp.get_or_insert_with(|| cx.timestamp()));
        }
        let (ticket, proposal) = self.leader.clock.propose(floor, vote.clone(), is_prepare);
        cx.history.records[vote.txn()].proposed[self.number] = cx.history.instant;
        self.leader.pending.insert(id, Pending { vote: vote.clone(), ticket, recovery: None });
        self.queue.push(if is_prepare {
            Entry::Prepare(vote, proposal)
        } else {
            Entry::Outcome(vote, Verdict::Commit(proposal))
        });
    }

    fn is_valid(&self, vote: &Vote) -> bool {
        let Some((snapshot, keys)) = &vote.reads else { return true };
        let conflicts = |other: &Pending| vote.has_read_write_of(&other.vote) || other.vote.has_read_write_of(vote);
        keys.iter().all(|key| self.store().read(*key, *snapshot) == self.store().rows[*key])
            && !self.leader.pending.values().any(conflicts)
    }

    /// Replicates the first entries of the queue, and responds to their votes.
    fn replicate(&mut self, count: usize, cx: &mut Context) {
        for entry in self.queue.drain(..count).collect::<Vec<_>>() {
            self.log.push(entry.clone());
            let (id, status) = match entry {
                Entry::Prepare(vote, proposal) => {
                    self.start_recovery(&vote, proposal);
                    self.unresolved.insert(vote.id, (vote.clone(), proposal));
                    (vote.id, VoteStatus::Prepared(proposal))
                }
                Entry::Outcome(vote, verdict) => {
                    let (None, Verdict::Commit(at)) = (self.unresolved.remove(&vote.id), verdict) else { continue };
                    self.leader.finish(&vote, verdict, cx);
                    (vote.id, VoteStatus::Committed(at))
                }
                Entry::Closed(_) => continue,
            };
            self.leader.gate.leave(id);
            cx.send(Event::Status(Asker::Client, id, self.number, status));
        }
        self.stores[self.leader.member].catch_up(&self.log, cx);
    }

    fn start_recovery(&mut self, vote: &Vote, proposal: CommitTime) {
        let mut tally = Tally::new(vote.peers.iter().copied().chain([self.number]).map(participant));
        tally.record(participant(self.number), VoteStatus::Prepared(proposal));
        self.leader.pending.get_mut(&vote.id).expect("a prepare is pending").recovery = Some(tally);
    }

    pub fn inquire(&mut self, id: CommitId) -> VoteStatus {
        if !self.leader.gate.close(id) {
            return VoteStatus::Pending;
        }
        let prepare = self.unresolved.get(&id).filter(|_| self.leader.pending.contains_key(&id));
        let without_outcome = prepare.map_or(VoteStatus::Aborted, |(_, proposal)| VoteStatus::Prepared(*proposal));
        self.leader.outcomes.get(id).map_or(without_outcome, VoteStatus::Committed)
    }

    pub fn record_status(&mut self, id: CommitId, peer: usize, status: VoteStatus, cx: &mut Context) {
        let Some(Pending { recovery: Some(tally), .. }) = self.leader.pending.get_mut(&id) else { return };
        tally.record(participant(peer), status);
        if let Some(verdict) = tally.verdict() {
            self.resolve(id, verdict, cx);
        }
    }

    /// Applies the verdict of a replicated prepare, ahead of the log.
    pub fn resolve(&mut self, id: CommitId, verdict: Verdict, cx: &mut Context) {
        let Some(Pending { vote, recovery: Some(_), .. }) = self.leader.pending.get(&id) else { return };
        let vote = vote.clone();
        let store = &mut self.stores[self.leader.member];
        if let Verdict::Commit(at) = verdict {
            if !cx.has(Mutation::CommitLeavesClock) {
                self.leader.clock.raise(at);
            }
            if store.ahead.insert(id) {
                store.write(&vote, at);
            }
        }
        self.leader.finish(&vote, verdict, cx);
        self.queue.push(Entry::Outcome(vote, verdict));
    }

    /// Returns true if this group may still inquire about a commit.
    pub fn is_unresolved(&self, id: CommitId, cx: &Context) -> bool {
        if cx.has(Mutation::UnloggedOutcomeSettles) {
            self.leader.pending.contains_key(&id)
        } else {
            self.unresolved.contains_key(&id)
        }
    }

    /// Notes that a client has left a transaction. The group may still have its prepare.
    pub fn release(&mut self, id: CommitId) {
        self.leader.outcomes.release(id);
        if self.leader.branches.remove(&id) {
            self.leader.locks.retain(|_, holder| *holder != id);
        }
    }

    /// Does some of the background work.
    pub fn tick(&mut self, cx: &mut Context) {
        if cx.is_fault_due() {
            self.change_leader(cx);
        }
        if cx.rng.chance(700) {
            self.replicate(self.queue.len(), cx);
        }
        let member = cx.rng.below(self.stores.len());
        self.stores[member].catch_up(&self.log, cx);
        if cx.rng.chance(200) {
            self.flushed[member] = self.stores[member].clone();
        }
        if cx.rng.chance(200) && !cx.has(Mutation::NoRecovery) {
            self.recover(cx);
        }
        let peer = cx.rng.below(GROUPS);
        let unsettled = self.leader.outcomes.unsettled().filter(|outcome| outcome.peers.contains(&participant(peer)));
        unsettled.for_each(|outcome| cx.send(Event::List { group: self.number, peer, id: outcome.id }));
    }

    fn recover(&self, cx: &mut Context) {
        for (&id, Pending { vote, recovery, .. }) in &self.leader.pending {
            if vote.is_parallel {
                recovery.iter().for_each(|tally| cx.inquire(Asker::Leader(self.number), id, tally));
            } else if let Some(decision) = cx.decisions.get(&id).copied() {
                cx.send(Event::Verdict(self.number, id, decision));
            }
        }
    }

    fn change_leader(&mut self, cx: &mut Context) {
        let survivors = cx.rng.below(self.queue.len() + 1);
        self.replicate(survivors, cx);
        self.queue.clear();
        let [crashed, member] = [(); 2].map(|()| cx.rng.below(self.stores.len()));
        self.stores[crashed] = self.flushed[crashed].clone();
        self.stores[member].catch_up(&self.log, cx);
        self.leader = Leader { member, ..Leader::default() };
        for entry in &self.log {
            if let Entry::Outcome(vote, verdict) = entry {
                self.leader.finish(vote, *verdict, cx);
            }
        }
        for (id, (vote, proposal)) in self.unresolved.clone() {
            let ticket = self.leader.clock.inherit(proposal, vote.clone());
            self.leader.locks.extend(vote.locks.iter().map(|key| (*key, id)));
            self.leader.pending.insert(id, Pending { vote: vote.clone(), ticket, recovery: None });
            self.start_recovery(&vote, proposal);
        }
    }

    pub fn is_idle(&self) -> bool {
        let Leader { branches, locks, pending, outcomes, .. } = &self.leader;
        let has_applied_all = self.queue.is_empty() && self.stores.iter().all(|store| store.applied == self.log.len());
        has_applied_all
            && branches.is_empty()
            && locks.is_empty()
            && pending.is_empty()
            && outcomes.unsettled().next().is_none()
    }

    /// Checks the state at the end of a run.
    pub fn check(&mut self, rows: [Version; KEYS], history: &mut History) {
        self.leader.outcomes.expire(Time(0) + OUTCOME_RETENTION);
        let has_markers = self.stores.iter().any(|store| !store.ahead.is_empty());
        let is_empty = self.is_idle() && self.leader.outcomes.is_empty() && self.unresolved.is_empty() && !has_markers;
        history.require(Invariant::NothingRemains, is_empty, self.number);
        for (key, row) in rows.into_iter().enumerate().filter(|(key, _)| key % GROUPS == self.number) {
            let writes =
                history.commits().into_iter().filter(|(_, txn)| history.records[*txn].writes.contains_key(&key));
            let applied = self.store().undo.iter().filter(|record| record.1 == key).map(|record| record.0);
            let has_all_commits = writes.map(|(at, _)| at).eq(applied);
            history.require(Invariant::OneOutcome, has_all_commits && self.store().rows[key] == row, (key, row));
        }
        self.stores.iter_mut().for_each(|store| store.undo.sort_unstable());
        let [first, second] = &self.stores;
        history.require(
            Invariant::IdenticalMembers,
            first.rows == second.rows && first.undo == second.undo,
            self.number,
        );
    }
}
