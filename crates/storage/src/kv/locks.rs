//! Row locks, sharded by key and held until the transaction ends or rolls back to an earlier savepoint.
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
//! * The lock order is `waits` or `implicit`, then one shard, the layers of one set, and an owner's log. Two shards are
//!   never held together, nor are `waits` and `implicit`. Test: `epochs_change_under_load`.
//!
//! An *explicit* lock is an entry in the queue of its key. A transaction that locks many keys puts them into a sorted
//! [`set`] for each lock space instead, which spills to disk. Such a lock is *implicit*, like InnoDB's locks on inserted
//! rows. A transaction that must wait for one first makes it explicit on behalf of its owner ([`implicit`]).
//!
//! A request for one key holds `implicit` shared, and the key's shard, from searching the sets until it is granted or
//! queued. A request for many keys holds `implicit` exclusively. Of two conflicting owners, one therefore always sees
//! the other.
//!
//! A new epoch begins when the cluster's coordinator changes ([`LockTable::admit`]). Transactions of older epochs can
//! then no longer commit. Their locks are immediately passed to the waiters, and they cannot acquire new ones.
//! *Prepared* transactions keep their locks.

mod grants;
mod ids;
mod implicit;
mod limits;
mod merge;
mod mode;
mod queue;
mod rollback;
mod run;
mod savepoints;
mod set;
mod spilling;
mod transfer;

pub(crate) use limits::LockLimits;
pub use mode::LockMode;
pub(crate) use transfer::HeldLock;

use super::hashing::PrehashedMap;
use atoll_model::{Error, ErrorKind, Result, invariant, probes};
use ids::{Holder, LockKey};
use limits::{LOCK_BYTES, Spiller};
use parking_lot::{Mutex, RwLock};
use queue::{Queue, Waiter};
use savepoints::{LockLog, LogEntry};
use set::{ImplicitLocks, RunReads, SetDecision};
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::oneshot;

const SHARDS: usize = 64;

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

type Shard = PrehashedMap<LockKey, Queue>;

/// The result of a lock request.
enum LockRequestResult<'a> {
    Granted,
    /// Another transaction holds the lock, and the caller does not want to wait.
    WouldBlock,
    Queued(oneshot::Receiver<()>, WaitGuard<'a>),
}

/// The row locks of one store.
pub(crate) struct LockTable {
    implicit: RwLock<ImplicitLocks>,
    shards: Vec<Mutex<Shard>>,
    waits: Mutex<HashMap<u64, Vec<LockKey>>>,
    /// Generates owner IDs and wait tickets.
    counter: AtomicU64,
    /// The current epoch. Owners of older epochs cannot acquire locks. Changed only while `implicit` is held
    /// exclusively.
    epoch: AtomicU64,
    limits: Arc<LockLimits>,
}

impl LockTable {
    /// Creates an empty lock table for `epoch`.
    pub(crate) fn new(epoch: u64, limits: LockLimits) -> Arc<Self> {
        Arc::new(LockTable {
            implicit: RwLock::default(),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            waits: Mutex::new(HashMap::new()),
            counter: AtomicU64::new(1),
            epoch: AtomicU64::new(epoch),
            limits: Arc::new(limits),
        })
    }

    #[cfg(test)]
    pub(crate) fn for_tests() -> Arc<Self> {
        LockTable::new(LOCAL_EPOCH, LockLimits::new(std::env::temp_dir(), &super::StoreOptions::default()))
    }

    /// Creates a lock owner in `epoch`.
    pub(crate) fn owner(self: &Arc<Self>, epoch: u64) -> LockOwner {
        LockOwner {
            table: self.clone(),
            holder: Holder { id: self.counter.fetch_add(1, Ordering::Relaxed), epoch },
            held: Arc::default(),
            is_large: AtomicBool::new(false),
            has_sets: AtomicBool::new(false),
            buffered: AtomicUsize::new(0),
            indexed: AtomicUsize::new(0),
            spiller: OnceLock::new(),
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
        implicit.remove(|set| is_fenced(set.owner));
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

    fn shard(&self, key: &LockKey) -> &Mutex<Shard> {
        &self.shards[key.shard(SHARDS)]
    }

    /// Frees the capacity that many released locks leave behind. A request for many keys searches all of it, and
    /// blocks other requests meanwhile.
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

    /// Returns the number of currently locked keys. It is too high if sets have a key twice, or have undone locks.
    pub(crate) fn len(&self) -> usize {
        let in_sets: usize = self.implicit.read().all_sets().map(|set| set.key_count()).sum();
        in_sets + self.shards.iter().map(|s| s.lock().len()).sum::<usize>()
    }
}

/// The owner of a transaction's locks. Dropping it releases them.
pub(crate) struct LockOwner {
    table: Arc<LockTable>,
    holder: Holder,
    held: Arc<Mutex<LockLog>>,
    /// True if it has so many explicit locks that it uses a set in each lock space.
    is_large: AtomicBool,
    has_sets: AtomicBool,
    /// The memory of the buffers of its sets, in bytes.
    buffered: AtomicUsize,
    /// The other memory of its sets when they were last measured, in bytes.
    indexed: AtomicUsize,
    spiller: OnceLock<Box<Spiller>>,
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
    /// are not. `SerializationFailure` once sealed. `DiskFull` or `Io` if locks cannot spill.
    pub(crate) async fn lock(&self, space: u64, key: &[u8], mode: LockMode, wait: LockWait) -> Result<bool> {
        if self.needs_spill() {
            Box::pin(self.start_spill()).await?;
        }
        if self.is_large.load(Ordering::Relaxed) {
            self.open_set(space);
        }
        match self.request_lock(space, key, mode, wait)? {
            LockRequestResult::Granted => Ok(true),
            LockRequestResult::WouldBlock => Ok(false),
            LockRequestResult::Queued(granted, guard) => self.wait(granted, guard, wait).await.map(|()| true),
        }
    }

    fn request_lock(&self, space: u64, key: &[u8], mode: LockMode, wait: LockWait) -> Result<LockRequestResult<'_>> {
        atoll_scheduler::step();
        let key = LockKey::new(space, key);
        let mut reads = RunReads::default();
        loop {
            let implicit = self.table.implicit.read();
            self.check_can_lock()?;
            let mut shard = self.table.shard(&key).lock();
            let decision = match implicit.sets(space) {
                [] => SetDecision::UseQueue,
                sets => self.request_in_sets(sets, &mut shard, &key, mode, wait, &mut reads),
            };
            match decision {
                SetDecision::UseQueue => return Ok(self.request_in_queue(&mut shard, key, mode, wait)),
                SetDecision::Granted => return Ok(LockRequestResult::Granted),
                SetDecision::WouldBlock => return Ok(LockRequestResult::WouldBlock),
                SetDecision::NeedsReads => probes::rare("locks: a request reads a run"),
            }
            drop(shard);
            drop(implicit);
            reads.complete(&key.key).map_err(|error| self.table.limits.read_error(&error))?;
        }
    }

    #[inline]
    fn request_in_queue(
        &self,
        shard: &mut Shard,
        key: LockKey,
        mode: LockMode,
        wait: LockWait,
    ) -> LockRequestResult<'_> {
        let queue = shard.entry(key.clone()).or_default();
        let held = queue.mode(self.holder);
        if held >= Some(mode) {
            return LockRequestResult::Granted;
        }
        let is_upgrade = held.is_some();
        if queue.can_grant(self.holder, mode, is_upgrade) {
            queue.acquire(self.holder, mode);
            let mut log = self.held.lock();
            log.record(&key, held);
            self.check_size(&log);
            return LockRequestResult::Granted;
        }
        if wait == LockWait::Never {
            return LockRequestResult::WouldBlock;
        }
        let (sender, receiver) = oneshot::channel();
        let ticket = self.table.counter.fetch_add(1, Ordering::Relaxed);
        queue.enqueue(Waiter { ticket, owner: self.holder, mode, is_upgrade, granted: sender });
        // Record the request before it is granted, so that an abandoned wait is cleaned up with the other locks.
        self.held.lock().record(&key, held);
        LockRequestResult::Queued(receiver, WaitGuard { owner: self, key, ticket, done: false })
    }

    /// Makes further locks implicit if there are many explicit ones.
    fn check_size(&self, log: &LockLog) {
        if log.entries.len() >= self.table.limits.explicit_locks {
            self.is_large.store(true, Ordering::Relaxed);
        }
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

    /// Releases all locks and wakes their waiters. The time does not depend on the number of implicit locks.
    pub(crate) fn release_all(&self) {
        self.is_large.store(false, Ordering::Relaxed);
        if self.has_sets.load(Ordering::Relaxed) {
            self.has_sets.store(false, Ordering::Relaxed);
            self.table.remove_sets(|set| set.owner == self.holder);
            self.measure_sets();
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
        self.held.lock().is_empty()
    }

    /// Returns the memory used by this owner's locks, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let in_sets = self.buffered.load(Ordering::Relaxed) + self.indexed.load(Ordering::Relaxed);
        self.held.lock().entries.len() * LOCK_BYTES + in_sets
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
        let table = LockTable::for_tests();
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
            let table = LockTable::for_tests();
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
