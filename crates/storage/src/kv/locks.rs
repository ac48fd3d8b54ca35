//! Row locks: in memory, sharded by key, owned by a transaction to its end.
//!
//! Invariants:
//! * Waiters are served first come first served; an upgrade (shared to exclusive) goes first, since it blocks those behind it anyway.
//! * Every wait is registered in `waits` before its deadlock check, and checks run one at a time under that mutex. So of the
//!   waits that close a cycle the last one to register sees all others, and it is the one that fails with 40P01 (the rule of
//!   PostgreSQL: whoever detects, dies). Edges are derived from the live queues, never stored, and so cannot be stale: a waiter
//!   waits for the conflicting holders and the conflicting waiters ahead of it (Özsu & Valduriez, section 5.2.3).
//! * Lock order inside: `waits` or `implicit`, then one shard; never two shards at once, never `waits` with `implicit`.
//!
//! Loads lock very many keys, so they lock them as *runs*: sorted keys in one place rather than an entry per key (the idea of
//! implicit locks, as InnoDB has them for inserted rows). Whoever wants a key of another's run makes the run's lock on that one key
//! explicit, in the name of the run's owner, and then waits as usual. `implicit` is held shared from looking into the runs to having
//! entered the queue, and exclusively while a run is entered, whose keys are compared with all queues meanwhile; so of two owners one
//! always sees the other. Where even runs take too much memory, they give way to [`ranges`].
//!
//! When an epoch begins ([`LockTable::admit`]), transactions of older ones can never commit. Their locks are taken from them at once, those who
//! wait for these get them, and they get no others. What an epoch's transactions have *prepared* keeps its locks.

mod queue;
mod ranges;

pub(crate) use ranges::LockedRange;

use super::sorted::SortedMap;
use atoll_model::{Error, ErrorKind, Result};
use fjall::Slice;
use parking_lot::{Mutex, RwLock};
use queue::{Queue, Waiter};
use ranges::{ENDS, Ranges};
use std::collections::hash_map::{Entry, HashMap, RandomState};
use std::collections::{BTreeSet, HashSet};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

const SHARDS: usize = 64;

/// Bytes that a held lock takes, for the limit on a transaction's memory.
const LOCK_BYTES: usize = 160;

/// Strength of a lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LockMode {
    /// Any number of transactions may hold it.
    Shared,
    /// One transaction alone holds it.
    Exclusive,
}

impl LockMode {
    fn conflicts(self, other: LockMode) -> bool {
        self == LockMode::Exclusive || other == LockMode::Exclusive
    }
}

/// What to do when another transaction is in the way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockWait {
    /// Wait so long; zero: for ever.
    Timeout(Duration),
    /// Do not wait: the lock is not taken.
    Never,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct LockKey {
    space: u64,
    key: Slice,
}

/// The epoch of what is done in no coordinator's name, which is never over: the process's own.
const OWN: u64 = 0;

/// Whether another epoch has taken the place of one.
pub(crate) fn is_over(epoch: u64, newest: u64) -> bool {
    epoch != OWN && epoch < newest
}

/// A transaction among the holders of locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Holder {
    id: u64,
    epoch: u64,
}

/// Keys that an owner holds exclusively without an entry for each.
struct Run {
    owner: Holder,
    held: Arc<Mutex<Vec<LockKey>>>,
    keys: SortedMap,
}

impl Run {
    fn contains(&self, key: &[u8]) -> bool {
        // Most runs lie elsewhere.
        self.keys.first_key().is_some_and(|first| first <= key)
            && self.keys.last_key().is_some_and(|last| key <= last)
            && self.keys.contains(key)
    }
}

/// The locks that have no entry.
#[derive(Default)]
struct Implicit {
    /// By numbering.
    runs: HashMap<u64, Vec<Run>>,
    ranges: Ranges,
}

impl Implicit {
    fn run_with(&self, space: u64, key: &[u8]) -> Option<&Run> {
        self.runs.get(&space)?.iter().find(|run| run.contains(key))
    }

    fn release(&mut self, whose: impl Fn(Holder) -> bool) {
        self.runs.values_mut().for_each(|runs| runs.retain(|run| !whose(run.owner)));
        self.runs.retain(|_, runs| !runs.is_empty());
        self.ranges.release(whose);
    }
}

/// What came of asking for a lock.
enum Asked<'a> {
    Granted,
    /// Another holds it, and waiting was not wanted.
    Refused,
    Queued(oneshot::Receiver<()>, WaitGuard<'a>),
    /// It lies in a range of this owner.
    Covered(Holder),
}

/// The locks of one store.
pub(crate) struct LockTable {
    implicit: RwLock<Implicit>,
    shards: Vec<Mutex<HashMap<LockKey, Queue>>>,
    hasher: RandomState,
    waits: Mutex<HashMap<u64, Vec<LockKey>>>,
    /// Numbers owners and waits.
    counter: AtomicU64,
    /// Owners of older epochs get no locks. Changes while `implicit` is held exclusively.
    epoch: AtomicU64,
}

impl LockTable {
    /// A table without locks, in this epoch.
    pub(crate) fn new(epoch: u64) -> Arc<Self> {
        Arc::new(LockTable {
            implicit: RwLock::default(),
            shards: (0..SHARDS).map(|_| Mutex::new(HashMap::new())).collect(),
            hasher: RandomState::new(),
            waits: Mutex::new(HashMap::new()),
            counter: AtomicU64::new(1),
            epoch: AtomicU64::new(epoch),
        })
    }

    /// A new owner, of this epoch.
    pub(crate) fn owner(self: &Arc<Self>, epoch: u64) -> LockOwner {
        LockOwner {
            table: self.clone(),
            holder: Holder { id: self.counter.fetch_add(1, Ordering::Relaxed), epoch },
            held: Arc::default(),
            run_bytes: AtomicUsize::new(0),
            asked: Mutex::default(),
            escalated: AtomicBool::new(false),
            sealed: AtomicBool::new(false),
        }
    }

    /// The epoch that is in force.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Begins an epoch: all owners of older ones lose their locks, except those of the numbers in `prepared`.
    pub(crate) fn admit(&self, epoch: u64, prepared: &HashSet<u64>) {
        let mut implicit = self.implicit.write();
        self.epoch.store(epoch, Ordering::Relaxed);
        let over = |owner: Holder| is_over(owner.epoch, epoch) && !prepared.contains(&owner.id);
        implicit.release(over);
        for shard in &self.shards {
            shard.lock().retain(|_, queue| {
                // Whoever waited learns it from the loss of its sender.
                queue.waiters.retain(|waiter| !over(waiter.owner));
                queue.release(over);
                queue.grant();
                !queue.is_idle()
            });
        }
    }

    fn shard(&self, key: &LockKey) -> &Mutex<HashMap<LockKey, Queue>> {
        &self.shards[self.hasher.hash_one(key) as usize % SHARDS]
    }

    /// Gives a run's owner an entry for one of its keys, in which others can queue.
    fn make_explicit(&self, run: &Run, key: &LockKey) {
        let mut shard = self.shard(key).lock();
        let queue = shard.entry(key.clone()).or_default();
        if queue.mode(run.owner).is_none() {
            queue.hold(run.owner, LockMode::Exclusive);
            run.held.lock().push(key.clone());
        }
    }

    /// Whether `start` waits for itself through others. Called with `waits` held.
    fn closes_cycle(&self, waits: &HashMap<u64, Vec<LockKey>>, start: u64) -> bool {
        let mut seen = HashSet::new();
        let mut todo = vec![start];
        let mut blockers = Vec::new();
        while let Some(owner) = todo.pop() {
            for key in waits.get(&owner).into_iter().flatten() {
                blockers.clear();
                if let Some(queue) = self.shard(key).lock().get(key) {
                    queue.blockers(owner, &mut blockers);
                }
                for blocker in &blockers {
                    if *blocker == start {
                        return true;
                    }
                    if seen.insert(*blocker) {
                        todo.push(*blocker);
                    }
                }
            }
        }
        false
    }

    /// Those of the ascending `keys` that have an entry. Called with `implicit` held exclusively, so that none gets one meanwhile.
    fn explicit<'a>(&self, space: u64, keys: &[&'a [u8]]) -> BTreeSet<&'a [u8]> {
        let entries: usize = self.shards.iter().map(|shard| shard.lock().len()).sum();
        if entries > keys.len() {
            let has_entry = |key: &&[u8]| {
                let key = LockKey { space, key: Slice::new(key) };
                self.shard(&key).lock().contains_key(&key)
            };
            return keys.iter().copied().filter(has_entry).collect();
        }
        let mut found = BTreeSet::new();
        for shard in &self.shards {
            for entry in shard.lock().keys().filter(|entry| entry.space == space) {
                found.extend(keys.binary_search(&entry.key.as_ref()).ok().map(|at| keys[at]));
            }
        }
        found
    }

    /// Number of keys that are locked now.
    pub(crate) fn len(&self) -> usize {
        let in_runs: usize = self.implicit.read().runs.values().flatten().map(|run| run.keys.len()).sum();
        in_runs + self.shards.iter().map(|s| s.lock().len()).sum::<usize>()
    }
}

/// A transaction as the owner of locks. Dropping it gives them back.
pub(crate) struct LockOwner {
    table: Arc<LockTable>,
    holder: Holder,
    held: Arc<Mutex<Vec<LockKey>>>,
    /// What its runs take.
    run_bytes: AtomicUsize,
    /// Further locks are kept as ranges.
    escalated: AtomicBool,
    /// By numbering, how many locks it has asked for since then.
    asked: Mutex<HashMap<u64, usize>>,
    /// It gets no more locks: those that it has are on record.
    sealed: AtomicBool,
}

impl LockOwner {
    /// The transaction's number, unique in the process.
    pub(crate) fn id(&self) -> u64 {
        self.holder.id
    }

    /// The epoch that it belongs to.
    pub(crate) fn epoch(&self) -> u64 {
        self.holder.epoch
    }

    /// The owners for whom it waits now.
    pub(crate) fn blockers(&self) -> Vec<u64> {
        let keys = self.table.waits.lock().get(&self.holder.id).cloned().unwrap_or_default();
        let mut blockers = Vec::new();
        for key in keys {
            if let Some(queue) = self.table.shard(&key).lock().get(&key) {
                queue.blockers(self.holder.id, &mut blockers);
            }
        }
        blockers
    }

    /// Takes a lock. `Ok(false)`: it is held by another, and waiting was not wanted.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`: the locks held before stay. `CoordinatorChanged`: they do not. `NoActiveTransaction` once sealed.
    pub(crate) async fn lock(&self, space: u64, key: &[u8], mode: LockMode, wait: LockWait) -> Result<bool> {
        if self.uses_range(space, 1) && self.lock_in_range(space, key, mode)? {
            return Ok(true);
        }
        loop {
            let end = match self.ask(space, key, mode, wait)? {
                Asked::Granted => return Ok(true),
                Asked::Refused => return Ok(false),
                Asked::Queued(granted, guard) => return self.wait(granted, guard, wait).await.map(|()| true),
                Asked::Covered(_) if wait == LockWait::Never => return Ok(false),
                Asked::Covered(owner) => self.ask(ENDS, &owner.id.to_be_bytes(), LockMode::Shared, wait)?,
            };
            if let Asked::Queued(granted, guard) = end {
                self.wait(granted, guard, wait).await?;
            }
        }
    }

    /// Whether so many more locks of a numbering are kept as a range. A few rows of another table are not worth keeping others from all between them.
    fn uses_range(&self, space: u64, keys: usize) -> bool {
        const FEW: usize = 1000;
        self.escalated.load(Ordering::Relaxed)
            && *self.asked.lock().entry(space).and_modify(|asked| *asked += keys).or_insert(keys) > FEW
    }

    /// Takes a lock by extending a range, if nobody else has to do with the key.
    fn lock_in_range(&self, space: u64, key: &[u8], mode: LockMode) -> Result<bool> {
        let mut implicit = self.table.implicit.write();
        self.check()?;
        let entry = LockKey { space, key: Slice::new(key) };
        let mut others = implicit.runs.get(&space).into_iter().flatten().filter(|run| run.owner != self.holder);
        let is_free = !others.any(|run| run.contains(key))
            && implicit.ranges.obstacle(self.holder, space, key, mode).is_none()
            && !self.table.shard(&entry).lock().contains_key(&entry);
        if is_free {
            implicit.ranges.extend(self.holder, space, key, mode);
        }
        Ok(is_free)
    }

    fn ask(&self, space: u64, key: &[u8], mode: LockMode, wait: LockWait) -> Result<Asked<'_>> {
        let key = LockKey { space, key: Slice::new(key) };
        let implicit = self.table.implicit.read();
        self.check()?;
        if let Some(run) = implicit.run_with(space, &key.key) {
            if run.owner == self.holder {
                return Ok(Asked::Granted);
            }
            self.table.make_explicit(run, &key);
        }
        let mut shard = self.table.shard(&key).lock();
        let entry = shard.entry(key.clone());
        let held = if let Entry::Occupied(queue) = &entry { queue.get().mode(self.holder) } else { None };
        if held.is_some_and(|m| m >= mode) {
            return Ok(Asked::Granted);
        }
        if let Some(owner) = implicit.ranges.obstacle(self.holder, space, &key.key, mode) {
            return Ok(Asked::Covered(owner));
        }
        let queue = entry.or_default();
        if queue.compatible(self.holder, mode) && (held.is_some() || queue.waiters.is_empty()) {
            queue.hold(self.holder, mode);
            if held.is_none() {
                self.held.lock().push(key);
            }
            return Ok(Asked::Granted);
        }
        if wait == LockWait::Never {
            return Ok(Asked::Refused);
        }
        let (sender, receiver) = oneshot::channel();
        let ticket = self.table.counter.fetch_add(1, Ordering::Relaxed);
        let waiter = Waiter { ticket, owner: self.holder, mode, granted: sender };
        if held.is_some() {
            queue.waiters.push_front(waiter);
        } else {
            queue.waiters.push_back(waiter);
            // Listed before it is granted, so that an abandoned wait is cleaned up with the rest.
            self.held.lock().push(key.clone());
        }
        Ok(Asked::Queued(receiver, WaitGuard { owner: self, key, ticket, done: false }))
    }

    async fn wait(&self, granted: oneshot::Receiver<()>, mut guard: WaitGuard<'_>, wait: LockWait) -> Result<()> {
        {
            let mut waits = self.table.waits.lock();
            waits.entry(self.holder.id).or_default().push(guard.key.clone());
            if self.table.closes_cycle(&waits, self.holder.id) {
                drop(waits);
                return Err(Error::new(ErrorKind::Deadlock, "deadlock detected")
                    .detail("This transaction and others wait for each other's row locks.")
                    .hint("Run the transaction again."));
            }
        }
        let outcome = match wait {
            LockWait::Timeout(limit) if !limit.is_zero() => {
                matches!(tokio::time::timeout(limit, granted).await, Ok(Ok(())))
            }
            _ => granted.await.is_ok(),
        };
        if outcome {
            guard.done = true;
            return Ok(());
        }
        self.check()?;
        Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout")
            .hint("Another transaction holds a lock on the row. lock_timeout sets how long to wait."))
    }

    /// Takes exclusive locks on many keys, given in ascending order without repetition.
    ///
    /// # Errors
    /// As [`LockOwner::lock`]; `Ok(false)`: one is held by another, and waiting was not wanted.
    pub(crate) async fn lock_run(&self, space: u64, keys: &[&[u8]], wait: LockWait) -> Result<bool> {
        let contended = {
            let Implicit { runs, ranges } = &mut *self.table.implicit.write();
            self.check()?;
            let of_space = runs.entry(space).or_default();
            let mut contended = self.table.explicit(space, keys);
            for run in of_space.iter().filter(|run| run.owner != self.holder) {
                contended.extend(keys.iter().copied().filter(|key| run.contains(key)));
            }
            let is_covered = |key: &&[u8]| ranges.obstacle(self.holder, space, key, LockMode::Exclusive).is_some();
            contended.extend(keys.iter().copied().filter(is_covered));
            let mut free = keys.iter().filter(|key| contended.is_empty() || !contended.contains(*key));
            if self.uses_range(space, keys.len()) {
                for key in [free.next(), free.next_back()].into_iter().flatten() {
                    ranges.extend(self.holder, space, key, LockMode::Exclusive);
                }
            } else if contended.len() < keys.len() {
                let at = of_space.iter().position(|run| run.owner == self.holder).unwrap_or(of_space.len());
                if at == of_space.len() {
                    of_space.push(Run { owner: self.holder, held: self.held.clone(), keys: SortedMap::default() });
                }
                let run = &mut of_space[at].keys;
                let before = run.bytes();
                free.for_each(|key| run.set(key, None));
                self.run_bytes.fetch_add(run.bytes().saturating_sub(before), Ordering::Relaxed);
            }
            contended
        };
        for key in contended {
            if !self.lock(space, key, LockMode::Exclusive, wait).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Keeps further locks as ranges, which take no more memory.
    pub(crate) fn escalate(&self) {
        if !self.escalated.load(Ordering::Relaxed) {
            self.restore(ENDS, &self.holder.id.to_be_bytes(), LockMode::Exclusive);
            self.escalated.store(true, Ordering::Relaxed);
        }
    }

    /// Gives every lock back and wakes those who waited.
    pub(crate) fn release_all(&self) {
        let escalated = self.escalated.swap(false, Ordering::Relaxed);
        if self.run_bytes.swap(0, Ordering::Relaxed) > 0 || escalated {
            self.table.implicit.write().release(|owner| owner == self.holder);
        }
        let held = std::mem::take(&mut *self.held.lock());
        for key in held {
            let mut shard = self.table.shard(&key).lock();
            let Some(queue) = shard.get_mut(&key) else { continue };
            queue.release(|owner| owner == self.holder);
            queue.grant();
            if queue.is_idle() {
                shard.remove(&key);
            }
        }
    }

    /// Whether it may have more locks.
    fn check(&self) -> Result<()> {
        if self.sealed.load(Ordering::Relaxed) {
            return Err(finished());
        }
        let newest = self.table.epoch();
        if is_over(self.holder.epoch, newest) { Err(coordinator_changed(self.holder.epoch, newest)) } else { Ok(()) }
    }

    /// Lets it have no more locks.
    pub(crate) fn seal(&self) {
        self.sealed.store(true, Ordering::Relaxed);
    }

    /// Whether it has never had a lock since it last gave all back.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// The keys that it has locked one by one: numbering, key, mode.
    pub(crate) fn single(&self) -> impl Iterator<Item = (u64, Slice, LockMode)> {
        // Who holds a shard may ask for the list, so not the other way round.
        let keys = self.held.lock().clone();
        keys.into_iter().filter(|key| key.space != ENDS).filter_map(|key| {
            let mode = self.table.shard(&key).lock().get(&key)?.mode(self.holder)?;
            Some((key.space, key.key, mode))
        })
    }

    /// The keys that it has locked in runs, by numbering.
    pub(crate) fn runs(&self) -> Vec<(u64, SortedMap)> {
        let implicit = self.table.implicit.read();
        let all = implicit.runs.iter().flat_map(|(space, runs)| runs.iter().map(|run| (*space, run)));
        all.filter(|(_, run)| run.owner == self.holder).map(|(space, run)| (space, run.keys.clone())).collect()
    }

    /// The ranges in which it has locked keys.
    pub(crate) fn ranges(&self) -> Vec<LockedRange> {
        self.table.implicit.read().ranges.of(self.holder)
    }

    /// As [`LockOwner::restore`], of one end of a range.
    pub(crate) fn restore_range(&self, space: u64, end: &[u8], mode: LockMode) {
        self.escalate();
        self.table.implicit.write().ranges.extend(self.holder, space, end, mode);
    }

    /// Gives it a lock that nobody has one against.
    pub(crate) fn restore(&self, space: u64, key: &[u8], mode: LockMode) {
        let key = LockKey { space, key: Slice::new(key) };
        self.table.shard(&key).lock().entry(key.clone()).or_default().hold(self.holder, mode);
        self.held.lock().push(key);
    }

    /// As [`LockOwner::restore`], of a run of keys.
    pub(crate) fn restore_run(&self, space: u64, keys: SortedMap) {
        self.run_bytes.fetch_add(keys.bytes(), Ordering::Relaxed);
        let run = Run { owner: self.holder, held: self.held.clone(), keys };
        self.table.implicit.write().runs.entry(space).or_default().push(run);
    }

    /// Bytes of memory that its locks take.
    pub(crate) fn bytes(&self) -> usize {
        self.held.lock().len() * LOCK_BYTES + self.run_bytes.load(Ordering::Relaxed)
    }
}

impl Drop for LockOwner {
    fn drop(&mut self) {
        self.release_all();
    }
}

/// The error of whoever asks in the name of an epoch that is over.
pub(crate) fn coordinator_changed(asked: u64, newest: u64) -> Error {
    Error::new(
        ErrorKind::CoordinatorChanged,
        format!("epoch {asked} is over: in epoch {newest} another node coordinates the transactions"),
    )
    .hint("Connect again, and run the transaction again.")
}

/// The error of a call to a transaction that has ended.
pub(crate) fn finished() -> Error {
    Error::new(ErrorKind::NoActiveTransaction, "the transaction has ended")
}

/// Ends a wait, whichever way: granted, timed out, deadlock, or the waiting task was cancelled.
struct WaitGuard<'a> {
    owner: &'a LockOwner,
    key: LockKey,
    ticket: u64,
    done: bool,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let table = &self.owner.table;
        let mut waits = table.waits.lock();
        if let Some(keys) = waits.get_mut(&self.owner.holder.id) {
            if let Some(at) = keys.iter().position(|k| *k == self.key) {
                keys.swap_remove(at);
            }
            if keys.is_empty() {
                waits.remove(&self.owner.holder.id);
            }
        }
        drop(waits);
        if self.done {
            return;
        }
        let mut shard = table.shard(&self.key).lock();
        if let Some(queue) = shard.get_mut(&self.key) {
            queue.waiters.retain(|w| w.ticket != self.ticket);
            // Those behind it may fit now.
            queue.grant();
            if queue.is_idle() {
                shard.remove(&self.key);
            }
        }
    }
}
