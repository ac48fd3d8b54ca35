//! In-memory row locks, sharded by key and held until the transaction ends or rolls back to an earlier savepoint.
//!
//! Invariants:
//! * Conflicting waiters are served in FIFO order. An upgrade goes first and waits only for holders, because the other
//!   waiters may be waiting for its owner. Tests: `request_passes_only_compatible_waiters`,
//!   `upgrade_does_not_wait_for_another_upgrade`.
//! * Every wait is registered in `waits` before its deadlock check, and that mutex serializes the checks. The last wait
//!   to join a cycle therefore sees all others and fails with 40P01. As in PostgreSQL, the transaction that detects the
//!   deadlock is the victim. Test: `detects_deadlock_immediately`.
//! * Wait-for edges are derived from the live queues and never stored, so they cannot be stale. A waiter waits for the
//!   conflicting holders and for the conflicting waiters ahead of it (Özsu & Valduriez, section 5.2.3).
//!   Tests: `two_upgrades_are_a_deadlock`, `lock_waits_time_out_or_are_cancelled`.
//! * The lock order is `waits` or `implicit`, then one shard. Two shards are never held together, nor are `waits` and
//!   `implicit`. Test: `epochs_change_under_load`.
//!
//! Bulk loads lock their many keys as *runs*, which are sorted key lists without a per-key entry, like InnoDB's
//! implicit locks on inserted rows. A transaction that needs a key in another's run first makes that lock explicit on
//! behalf of the run's owner, and then waits as usual.
//!
//! The `implicit` read-write lock guards the runs. A lock request holds it shared from checking the runs until joining
//! the key's queue. A new run holds it exclusively while its keys are compared with all queues. Of two conflicting
//! owners, one therefore always sees the other. If even runs use too much memory, locks are escalated to [`ranges`].
//!
//! A new epoch begins when the cluster's coordinator changes ([`LockTable::admit`]). Transactions of older epochs can
//! then no longer commit. Their locks are immediately passed to the waiters, and they cannot acquire new ones.
//! *Prepared* transactions keep their locks.

mod ids;
mod mode;
mod queue;
mod ranges;
mod rollback;
mod savepoints;

pub use mode::LockMode;
pub(crate) use ranges::LockedRange;

use super::hashing::PrehashedMap;
use super::sorted::SortedMap;
use atoll_model::{Error, ErrorKind, Result, costly_invariant, invariant, probes};
use fjall::Slice;
use ids::{Holder, LockKey};
use parking_lot::{Mutex, RwLock};
use queue::{Queue, Waiter};
use ranges::{OWNER_SPACE, Ranges};
use savepoints::{LockLog, LogEntry, decode_level};
use std::collections::hash_map::{Entry, HashMap};
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

const SHARDS: usize = 64;

/// The memory cost of a held lock in bytes, counted toward a transaction's memory limit.
const LOCK_BYTES: usize = 160;

/// The number of released locks from which the shards free their unused capacity.
const MANY_LOCKS: usize = 4096;

/// The behavior when another transaction holds a conflicting lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockWait {
    /// Wait at most this long. Zero means indefinitely.
    Timeout(Duration),
    /// Return immediately without acquiring the lock.
    Never,
}

/// The epoch of local transactions that run under no coordinator. It never expires.
const LOCAL_EPOCH: u64 = 0;

/// Returns true if `epoch` has been superseded by `newest`.
pub(crate) fn is_superseded(epoch: u64, newest: u64) -> bool {
    epoch != LOCAL_EPOCH && epoch < newest
}

/// Keys that one owner holds exclusively, without per-key entries.
struct Run {
    owner: Holder,
    held: Arc<Mutex<LockLog>>,
    keys: SortedMap,
}

impl Run {
    fn contains(&self, key: &[u8]) -> bool {
        // Check the bounds first, because most runs do not cover the key.
        self.keys.first_key().is_some_and(|first| first <= key)
            && self.keys.last_key().is_some_and(|last| key <= last)
            && self.keys.contains(key)
    }
}

/// The locks that have no per-key entry.
#[derive(Default)]
struct ImplicitLocks {
    /// The runs in each lock space.
    runs: HashMap<u64, Vec<Run>>,
    ranges: Ranges,
}

impl ImplicitLocks {
    fn run_with(&self, space: u64, key: &[u8]) -> Option<&Run> {
        self.runs.get(&space)?.iter().find(|run| run.contains(key))
    }

    fn release(&mut self, matches_owner: impl Fn(Holder) -> bool) {
        self.runs.values_mut().for_each(|runs| runs.retain(|run| !matches_owner(run.owner)));
        self.runs.retain(|_, runs| !runs.is_empty());
        self.ranges.release(matches_owner);
    }
}

/// The result of a lock request.
enum LockRequestResult<'a> {
    Granted,
    /// Another transaction holds the lock, and the caller does not want to wait.
    WouldBlock,
    Queued(oneshot::Receiver<()>, WaitGuard<'a>),
    /// The key is within a locked range of this owner.
    Covered(Holder),
}

/// The row locks of one store.
pub(crate) struct LockTable {
    implicit: RwLock<ImplicitLocks>,
    shards: Vec<Mutex<PrehashedMap<LockKey, Queue>>>,
    waits: Mutex<HashMap<u64, Vec<LockKey>>>,
    /// Generates owner IDs and wait tickets.
    counter: AtomicU64,
    /// The current epoch. Owners of older epochs cannot acquire locks. Changed only while `implicit` is held
    /// exclusively.
    epoch: AtomicU64,
}

impl LockTable {
    /// Creates an empty lock table for `epoch`.
    pub(crate) fn new(epoch: u64) -> Arc<Self> {
        Arc::new(LockTable {
            implicit: RwLock::default(),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            waits: Mutex::new(HashMap::new()),
            counter: AtomicU64::new(1),
            epoch: AtomicU64::new(epoch),
        })
    }

    /// Creates a lock owner in `epoch`.
    pub(crate) fn owner(self: &Arc<Self>, epoch: u64) -> LockOwner {
        LockOwner {
            table: self.clone(),
            holder: Holder { id: self.counter.fetch_add(1, Ordering::Relaxed), epoch },
            held: Arc::default(),
            run_bytes: AtomicUsize::new(0),
            request_counts: Mutex::default(),
            escalated: AtomicBool::new(false),
            sealed: AtomicBool::new(false),
            protected: AtomicBool::new(false),
        }
    }

    /// Returns the current epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Begins a new epoch. Owners of older epochs lose their locks unless their IDs are in `prepared`.
    pub(crate) fn admit(&self, epoch: u64, prepared: &HashSet<u64>) {
        let mut implicit = self.implicit.write();
        let previous = self.epoch.swap(epoch, Ordering::Relaxed);
        invariant!(previous <= epoch, "epochs never decrease, but {epoch} follows {previous}");
        let is_fenced = |owner: Holder| is_superseded(owner.epoch, epoch) && !prepared.contains(&owner.id);
        implicit.release(is_fenced);
        for shard in &self.shards {
            shard.lock().retain(|_, queue| {
                // Dropping a waiter's sender wakes it with an error.
                queue.waiters.retain(|waiter| !is_fenced(waiter.owner));
                queue.release(is_fenced);
                queue.grant();
                !queue.is_idle()
            });
        }
    }

    fn shard(&self, key: &LockKey) -> &Mutex<PrehashedMap<LockKey, Queue>> {
        &self.shards[key.shard(SHARDS)]
    }

    /// Frees the capacity that many released locks leave behind. Each new run searches all of it, and blocks other
    /// requests meanwhile.
    fn shrink_after(&self, released: usize) {
        if released < MANY_LOCKS {
            return;
        }
        for shard in &self.shards {
            let mut shard = shard.lock();
            let capacity = 2 * shard.len();
            shard.shrink_to(capacity);
        }
    }

    /// Creates an explicit entry for one key of a run, so that other transactions can queue on it.
    fn make_explicit(&self, run: &Run, key: &LockKey) {
        let mut shard = self.shard(key).lock();
        let queue = shard.entry(key.clone()).or_default();
        if queue.mode(run.owner).is_none() {
            probes::rare("locks: a key of another transaction's run is requested");
            queue.hold(run.owner, LockMode::Exclusive);
            run.held.lock().record_at(key.clone(), decode_level(run.keys.get(&key.key).flatten()));
        }
    }

    /// Returns true if `start` transitively waits for itself. Must be called with `waits` held.
    fn closes_cycle(&self, waits: &HashMap<u64, Vec<LockKey>>, start: u64) -> bool {
        let mut seen = HashSet::new();
        let mut todo = vec![start];
        let mut blockers = Vec::new();
        while let Some(owner) = todo.pop() {
            for key in waits.get(&owner).into_iter().flatten() {
                blockers.clear();
                // A second request for the same key can have other blockers too.
                let leads_elsewhere =
                    |id: u64| id == start || waits.get(&id).is_some_and(|keys| keys != std::slice::from_ref(key));
                if let Some(queue) = self.shard(key).lock().get(key) {
                    queue.blockers_to_follow(owner, leads_elsewhere, &mut blockers);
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

    /// Returns those of the sorted `keys` that have an explicit entry. Must be called with `implicit` held exclusively,
    /// so that no entry is added concurrently.
    fn keys_with_explicit_locks<'a>(&self, space: u64, keys: &[&'a [u8]]) -> BTreeSet<&'a [u8]> {
        let entries: usize = self.shards.iter().map(|shard| shard.lock().len()).sum();
        if entries > keys.len() {
            let has_entry = |key: &&[u8]| {
                let key = LockKey::new(space, key);
                self.shard(&key).lock().contains_key(&key)
            };
            return keys.iter().copied().filter(has_entry).collect();
        }
        let mut explicit_keys = BTreeSet::new();
        for shard in &self.shards {
            for entry in shard.lock().keys().filter(|entry| entry.space == space) {
                explicit_keys.extend(keys.binary_search(&entry.key.as_ref()).ok().map(|position| keys[position]));
            }
        }
        explicit_keys
    }

    /// Returns the number of currently locked keys.
    pub(crate) fn len(&self) -> usize {
        let in_runs: usize = self.implicit.read().runs.values().flatten().map(|run| run.keys.len()).sum();
        in_runs + self.shards.iter().map(|s| s.lock().len()).sum::<usize>()
    }
}

/// The owner of a transaction's locks. Dropping it releases them.
pub(crate) struct LockOwner {
    table: Arc<LockTable>,
    holder: Holder,
    held: Arc<Mutex<LockLog>>,
    /// The memory used by its runs, in bytes.
    run_bytes: AtomicUsize,
    /// True if further locks are recorded as ranges.
    escalated: AtomicBool,
    /// The number of locks requested in each lock space since escalation.
    request_counts: Mutex<HashMap<u64, usize>>,
    /// True if no more locks may be acquired, because the lock set is written to a prepare record.
    sealed: AtomicBool,
    /// See [`Txn::protect_commit`](super::Txn::protect_commit).
    protected: AtomicBool,
}

impl LockOwner {
    /// Returns the transaction's ID, which is unique within the process.
    pub(crate) fn id(&self) -> u64 {
        self.holder.id
    }

    /// Returns the transaction's epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.holder.epoch
    }

    /// Returns the IDs of the owners that this one is waiting for.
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

    /// Acquires a lock. Returns `Ok(false)` if another transaction holds it and `wait` is `Never`.
    ///
    /// # Errors
    /// `LockTimeout` or `Deadlock`, after which earlier locks are still held. `CoordinatorChanged`, after which they
    /// are not. `SerializationFailure` once sealed.
    pub(crate) async fn lock(&self, space: u64, key: &[u8], mode: LockMode, wait: LockWait) -> Result<bool> {
        if self.uses_range(space, 1) && self.lock_in_range(space, key, mode)? {
            return Ok(true);
        }
        loop {
            let owner_wait = match self.request_lock(space, key, mode, wait)? {
                LockRequestResult::Granted => return Ok(true),
                LockRequestResult::WouldBlock => return Ok(false),
                LockRequestResult::Queued(granted, guard) => {
                    return self.wait(granted, guard, wait).await.map(|()| true);
                }
                LockRequestResult::Covered(_) if wait == LockWait::Never => return Ok(false),
                LockRequestResult::Covered(owner) => {
                    self.request_lock(OWNER_SPACE, &owner.id.to_be_bytes(), LockMode::Shared, wait)?
                }
            };
            if let LockRequestResult::Queued(granted, guard) = owner_wait {
                self.wait(granted, guard, wait).await?;
            }
        }
    }

    /// Counts `keys` more locks in `space` and returns true if they should be recorded as a range. Even after
    /// escalation, a lock space uses a range only above a threshold: locking a few rows of another table does not
    /// justify blocking all keys between them.
    fn uses_range(&self, space: u64, keys: usize) -> bool {
        const RANGE_THRESHOLD: usize = 1000;
        self.escalated.load(Ordering::Relaxed)
            && *self.request_counts.lock().entry(space).and_modify(|requested| *requested += keys).or_insert(keys)
                > RANGE_THRESHOLD
    }

    /// Acquires a lock by extending a range, provided that no other transaction holds or awaits the key.
    fn lock_in_range(&self, space: u64, key: &[u8], mode: LockMode) -> Result<bool> {
        let mut implicit = self.table.implicit.write();
        self.check_can_lock()?;
        let entry = LockKey::new(space, key);
        let mut others = implicit.runs.get(&space).into_iter().flatten().filter(|run| run.owner != self.holder);
        let is_free = !others.any(|run| run.contains(key))
            && implicit.ranges.conflicting_owner(self.holder, space, key, mode).is_none()
            && !self.table.shard(&entry).lock().contains_key(&entry);
        if is_free {
            implicit.ranges.extend(self.holder, space, key, mode);
        }
        Ok(is_free)
    }

    fn request_lock(&self, space: u64, key: &[u8], mode: LockMode, wait: LockWait) -> Result<LockRequestResult<'_>> {
        let key = LockKey::new(space, key);
        let implicit = self.table.implicit.read();
        self.check_can_lock()?;
        if let Some(run) = implicit.run_with(space, &key.key) {
            if run.owner == self.holder {
                return Ok(LockRequestResult::Granted);
            }
            self.table.make_explicit(run, &key);
        }
        let mut shard = self.table.shard(&key).lock();
        let entry = shard.entry(key.clone());
        let held = if let Entry::Occupied(queue) = &entry { queue.get().mode(self.holder) } else { None };
        if held.is_some_and(|m| m >= mode) {
            return Ok(LockRequestResult::Granted);
        }
        if let Some(owner) = implicit.ranges.conflicting_owner(self.holder, space, &key.key, mode) {
            return Ok(LockRequestResult::Covered(owner));
        }
        let queue = entry.or_default();
        let is_upgrade = held.is_some();
        if queue.can_grant(self.holder, mode, is_upgrade) {
            queue.acquire(self.holder, mode);
            self.held.lock().record(&key, held);
            return Ok(LockRequestResult::Granted);
        }
        if wait == LockWait::Never {
            return Ok(LockRequestResult::WouldBlock);
        }
        let (sender, receiver) = oneshot::channel();
        let ticket = self.table.counter.fetch_add(1, Ordering::Relaxed);
        queue.enqueue(Waiter { ticket, owner: self.holder, mode, is_upgrade, granted: sender });
        // Record the request before it is granted, so that an abandoned wait is cleaned up with the other locks.
        self.held.lock().record(&key, held);
        Ok(LockRequestResult::Queued(receiver, WaitGuard { owner: self, key, ticket, done: false }))
    }

    async fn wait(&self, granted: oneshot::Receiver<()>, mut guard: WaitGuard<'_>, wait: LockWait) -> Result<()> {
        {
            let mut waits = self.table.waits.lock();
            waits.entry(self.holder.id).or_default().push(guard.key.clone());
            if self.table.closes_cycle(&waits, self.holder.id) {
                drop(waits);
                probes::rare("locks: a store detects a deadlock");
                return Err(Error::new(ErrorKind::Deadlock, "deadlock detected")
                    .detail("This transaction and others are waiting for each other's row locks.")
                    .hint("Retry the transaction."));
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
        self.check_can_lock()?;
        Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout")
            .hint("Another transaction holds a lock on the row. lock_timeout sets how long to wait."))
    }

    /// Acquires exclusive locks on many keys, which must be sorted and distinct. Returns `Ok(false)` if another
    /// transaction holds one and `wait` is `Never`.
    ///
    /// # Errors
    /// As [`LockOwner::lock`].
    pub(crate) async fn lock_run(&self, space: u64, keys: &[&[u8]], wait: LockWait) -> Result<bool> {
        costly_invariant!(keys.is_sorted_by(|a, b| a < b), "the keys of a run are sorted and distinct");
        let contended = {
            let ImplicitLocks { runs, ranges } = &mut *self.table.implicit.write();
            self.check_can_lock()?;
            let space_runs = runs.entry(space).or_default();
            let mut contended = self.table.keys_with_explicit_locks(space, keys);
            for run in space_runs.iter().filter(|run| run.owner != self.holder) {
                contended.extend(keys.iter().copied().filter(|key| run.contains(key)));
            }
            let is_covered =
                |key: &&[u8]| ranges.conflicting_owner(self.holder, space, key, LockMode::Exclusive).is_some();
            contended.extend(keys.iter().copied().filter(is_covered));
            let mut free = keys.iter().filter(|key| contended.is_empty() || !contended.contains(*key));
            if self.uses_range(space, keys.len()) {
                for key in [free.next(), free.next_back()].into_iter().flatten() {
                    ranges.extend(self.holder, space, key, LockMode::Exclusive);
                }
            } else if contended.len() < keys.len() {
                let position = space_runs.iter().position(|run| run.owner == self.holder).unwrap_or(space_runs.len());
                if position == space_runs.len() {
                    space_runs.push(Run { owner: self.holder, held: self.held.clone(), keys: SortedMap::default() });
                }
                let run = &mut space_runs[position].keys;
                let before = run.bytes();
                self.held.lock().extend_run(run, free.copied());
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

    /// Records further locks as ranges, which use no additional memory.
    pub(crate) fn escalate(&self) {
        if !self.escalated.load(Ordering::Relaxed) {
            self.restore(OWNER_SPACE, &self.holder.id.to_be_bytes(), LockMode::Exclusive);
            self.escalated.store(true, Ordering::Relaxed);
        }
    }

    /// Releases all locks and wakes their waiters.
    pub(crate) fn release_all(&self) {
        let escalated = self.escalated.swap(false, Ordering::Relaxed);
        if self.run_bytes.swap(0, Ordering::Relaxed) > 0 || escalated {
            self.table.implicit.write().release(|owner| owner == self.holder);
        }
        let held = std::mem::take(&mut *self.held.lock());
        let released = held.entries.len();
        for LogEntry { key, .. } in held.entries {
            let mut shard = self.table.shard(&key).lock();
            let Some(queue) = shard.get_mut(&key) else { continue };
            // Another task may still be waiting. Without its log entry, a later grant would never be released.
            queue.waiters.retain(|waiter| waiter.owner != self.holder);
            queue.release(|owner| owner == self.holder);
            queue.grant();
            if queue.is_idle() {
                shard.remove(&key);
            }
        }
        self.table.shrink_after(released);
    }

    /// Checks that this owner may acquire more locks.
    fn check_can_lock(&self) -> Result<()> {
        if self.sealed.load(Ordering::Relaxed) {
            return Err(Error::transaction_ended());
        }
        let newest = self.table.epoch();
        if is_superseded(self.holder.epoch, newest) {
            probes::rare("locks: a transaction of an old epoch requests a lock");
            Err(coordinator_changed(self.holder.epoch, newest))
        } else {
            Ok(())
        }
    }

    /// Prevents this owner from acquiring more locks.
    pub(crate) fn seal(&self) {
        self.sealed.store(true, Ordering::Relaxed);
    }

    /// Marks the transaction's commit as decided elsewhere.
    pub(crate) fn protect(&self) {
        self.protected.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.protected.load(Ordering::Relaxed)
    }

    /// Returns true if no lock has been requested since [`LockOwner::release_all`]. Locks that a rollback to a
    /// savepoint has released still count, because a coordinator that has seen them expects a prepare record.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes() == 0 && !self.held.lock().has_undone
    }

    /// Returns the individually locked keys as (lock space, key, mode).
    pub(crate) fn explicit_locks(&self) -> impl Iterator<Item = (u64, Slice, LockMode)> {
        // Copy the list first. The lock order is a shard before `held`.
        let entries = self.held.lock().entries.clone();
        let keys = entries.into_iter().filter(|entry| entry.previous.is_none()).map(|entry| entry.key);
        keys.filter(|key| key.space != OWNER_SPACE).filter_map(|key| {
            let mode = self.table.shard(&key).lock().get(&key)?.mode(self.holder)?;
            Some((key.space, key.key, mode))
        })
    }

    /// Returns the keys locked in runs, by lock space.
    pub(crate) fn runs(&self) -> Vec<(u64, SortedMap)> {
        let implicit = self.table.implicit.read();
        let all = implicit.runs.iter().flat_map(|(space, runs)| runs.iter().map(|run| (*space, run)));
        all.filter(|(_, run)| run.owner == self.holder).map(|(space, run)| (space, run.keys.clone())).collect()
    }

    /// Returns the escalated lock ranges.
    pub(crate) fn ranges(&self) -> Vec<LockedRange> {
        self.table.implicit.read().ranges.owned_by(self.holder)
    }

    /// Like [`LockOwner::restore`], for one end of a range.
    pub(crate) fn restore_range(&self, space: u64, end: &[u8], mode: LockMode) {
        self.escalate();
        self.table.implicit.write().ranges.extend(self.holder, space, end, mode);
    }

    /// Grants a lock without checking for conflicts. The caller must ensure that there are none. A rollback to a
    /// savepoint does not release the lock.
    pub(crate) fn restore(&self, space: u64, key: &[u8], mode: LockMode) {
        let key = LockKey::new(space, key);
        self.table.shard(&key).lock().entry(key.clone()).or_default().hold(self.holder, mode);
        self.held.lock().record_at(key, 0);
    }

    /// Like [`LockOwner::restore`], for a run of keys.
    pub(crate) fn restore_run(&self, space: u64, keys: SortedMap) {
        self.run_bytes.fetch_add(keys.bytes(), Ordering::Relaxed);
        let run = Run { owner: self.holder, held: self.held.clone(), keys };
        self.table.implicit.write().runs.entry(space).or_default().push(run);
    }

    /// Returns the memory used by this owner's locks, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.held.lock().entries.len() * LOCK_BYTES + self.run_bytes.load(Ordering::Relaxed)
    }
}

impl Drop for LockOwner {
    fn drop(&mut self) {
        self.release_all();
    }
}

/// Builds the error for a request from a superseded epoch.
pub(crate) fn coordinator_changed(requested: u64, newest: u64) -> Error {
    Error::new(
        ErrorKind::CoordinatorChanged,
        format!("epoch {requested} has ended: another node coordinates transactions in epoch {newest}"),
    )
    .hint("Reconnect and retry the transaction.")
}

/// Cleans up a wait on any outcome: grant, timeout, deadlock or cancellation of the waiting task.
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
            if let Some(position) = keys.iter().position(|k| *k == self.key) {
                keys.swap_remove(position);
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
            // The waiters behind this one may now be grantable.
            queue.grant();
            if queue.is_idle() {
                shard.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shrinks_after_a_large_transaction() {
        let table = LockTable::new(LOCAL_EPOCH);
        let small = table.owner(LOCAL_EPOCH);
        small.restore(2, b"row", LockMode::Exclusive);
        let large = table.owner(LOCAL_EPOCH);
        (0..MANY_LOCKS).for_each(|key| large.restore(1, &key.to_be_bytes(), LockMode::Exclusive));
        large.release_all();
        let capacity: usize = table.shards.iter().map(|shard| shard.lock().capacity()).sum();
        assert_eq!(table.len(), 1);
        assert!(capacity < SHARDS, "{capacity}");
    }

    #[test]
    fn search_follows_a_waiter_with_a_second_request_for_the_same_key() {
        let closes_cycle = |waiters: &[u64]| {
            let table = LockTable::new(LOCAL_EPOCH);
            let key = LockKey::new(1, b"row");
            let holder = |id: u64| Holder { id, epoch: LOCAL_EPOCH };
            let mode = LockMode::NoKeyExclusive;
            let mut queue = Queue::default();
            queue.hold(holder(1), mode);
            let mut waits: HashMap<u64, Vec<LockKey>> = HashMap::new();
            for (id, ticket) in waiters.iter().copied().zip(1..) {
                let granted = oneshot::channel().0;
                queue.enqueue(Waiter { ticket, owner: holder(id), mode, is_upgrade: false, granted });
                waits.entry(id).or_default().push(key.clone());
            }
            table.shard(&key).lock().insert(key, queue);
            table.closes_cycle(&waits, 3)
        };
        assert!(!closes_cycle(&[2, 3]));
        assert!(closes_cycle(&[2, 3, 2]));
    }
}
