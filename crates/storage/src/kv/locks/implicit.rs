//! Grants and finds the locks that are in [sets](super::set), and makes them explicit for their waiters.
//!
//! Invariants:
//! * A waiter's blockers are all in its queue. A request copies the conflicting implicit locks there before it waits,
//!   and a key with waiters gets no new implicit lock. Test: `waits_for_spilled_locks_are_queued_and_detect_deadlocks`.
//! * An owner with an explicit lock on a key also has all its implicit locks on that key in the queue, each at its own
//!   level. Test: `spilled_locks_match_the_model`.

use super::grants::Grants;
use super::ids::LockKey;
use super::queue::Queue;
use super::run::Run;
use super::set::{ImplicitLocks, LockSet, RunReads, SetDecision, fits_in_set};
use super::{LockMode, LockOwner, LockTable, LockWait, Shard};
use atoll_model::{Result, costly_invariant, probes};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl LockTable {
    pub(super) fn remove_sets(&self, matches: impl Fn(&LockSet) -> bool) {
        let removed = self.implicit.write().remove(matches);
        // Other requests need not wait while the memory is freed.
        drop(removed);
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
}

/// Copies the encoded grants of a set to the key's queue, on behalf of the set's owner.
fn make_explicit(set: &LockSet, encoded: &[u8], key: &LockKey, queue: &mut Queue) {
    // A concurrent rollback either undoes a grant first, or finds its entry in the log.
    let mut log = set.held.lock();
    for (mode, level) in Grants::decode(encoded, &log.undone).iter() {
        let previous = queue.mode(set.owner);
        if previous < Some(mode) {
            probes::rare("locks: an implicit lock becomes explicit");
            queue.hold(set.owner, mode);
            log.record_at(key, previous, level);
        }
    }
}

impl LockOwner {
    /// Returns this owner's set in a lock space, which it creates if necessary.
    pub(super) fn open_set(&self, space: u64) -> Arc<LockSet> {
        let existing = self.table.implicit.read().sets(space).iter().find(|set| set.owner == self.holder).cloned();
        existing.unwrap_or_else(|| self.open_set_in(&mut self.table.implicit.write(), space))
    }

    fn open_set_in(&self, implicit: &mut ImplicitLocks, space: u64) -> Arc<LockSet> {
        if let Some(set) = implicit.sets(space).iter().find(|set| set.owner == self.holder) {
            return set.clone();
        }
        self.has_sets.store(true, Ordering::Relaxed);
        let set = Arc::new(LockSet { owner: self.holder, space, held: self.held.clone(), layers: Mutex::default() });
        implicit.insert(set.clone());
        set
    }

    /// Returns this owner's sets, ordered by lock space.
    pub(super) fn own_sets(&self) -> Vec<Arc<LockSet>> {
        if !self.has_sets.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut sets: Vec<Arc<LockSet>> =
            self.table.implicit.read().all_sets().filter(|set| set.owner == self.holder).cloned().collect();
        sets.sort_unstable_by_key(|set| set.space);
        sets
    }

    /// Compares a request with the sets of its lock space. Must be called with `implicit` held.
    pub(super) fn request_in_sets(
        &self,
        sets: &[Arc<LockSet>],
        shard: &mut Shard,
        key: &LockKey,
        mode: LockMode,
        wait: LockWait,
        reads: &mut RunReads,
    ) -> SetDecision {
        let queue = shard.get(key);
        let held = queue.and_then(|queue| queue.mode(self.holder));
        if held >= Some(mode) {
            return SetDecision::Granted;
        }
        let mut needed: Vec<(&LockSet, Vec<u8>)> = Vec::new();
        for set in sets.iter().filter(|set| set.owner != self.holder) {
            let encoded = set.find(&key.key, Some(mode), reads);
            if set.strongest_of(&encoded).is_some_and(|other| mode.conflicts(other)) {
                needed.push((&**set, encoded));
            }
        }
        if !reads.is_complete() {
            return SetDecision::NeedsReads;
        }
        let is_blocked = !needed.is_empty();
        if let Some(own) = sets.iter().find(|set| set.owner == self.holder) {
            let is_free = |queue: &Queue| queue.waiters.is_empty() && queue.can_grant(self.holder, mode, false);
            if !is_blocked && held.is_none() && queue.is_none_or(is_free) && fits_in_set(&key.key) {
                self.buffered.fetch_add(own.add(&[&key.key[..]], mode, None), Ordering::Relaxed);
                return SetDecision::Granted;
            }
            let encoded = own.find(&key.key, None, reads);
            if !reads.is_complete() {
                return SetDecision::NeedsReads;
            }
            if own.strongest_of(&encoded) >= Some(mode) {
                return SetDecision::Granted;
            }
            needed.push((&**own, encoded));
        }
        // A scan that skips locked rows must not make them all explicit.
        let queue_blocks = |queue: &Queue| !queue.can_grant(self.holder, mode, true);
        if wait == LockWait::Never && (is_blocked || queue.is_some_and(queue_blocks)) {
            return SetDecision::WouldBlock;
        }
        for (set, encoded) in needed {
            make_explicit(set, &encoded, key, shard.entry(key.clone()).or_default());
        }
        SetDecision::UseQueue
    }

    /// Acquires exclusive locks on many keys, which must be sorted and distinct. Returns `Ok(false)` if another
    /// transaction holds one and `wait` is `Never`.
    ///
    /// # Errors
    /// As [`LockOwner::lock`].
    pub(crate) async fn lock_run(&self, space: u64, keys: &[&[u8]], wait: LockWait) -> Result<bool> {
        costly_invariant!(keys.is_sorted_by(|a, b| a < b), "the keys of a run are sorted and distinct");
        if self.needs_spill() {
            Box::pin(self.start_spill()).await?;
        }
        for key in self.lock_free_keys(space, keys)? {
            if !self.lock(space, key, LockMode::Exclusive, wait).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds those of the sorted `keys` to this owner's set that no queue and no other set has. Returns the others.
    fn lock_free_keys<'a>(&self, space: u64, keys: &[&'a [u8]]) -> Result<BTreeSet<&'a [u8]>> {
        let mut contended: BTreeSet<&'a [u8]> = keys.iter().copied().filter(|key| !fits_in_set(key)).collect();
        let mut searched: Vec<Arc<Run>> = Vec::new();
        loop {
            let mut implicit = self.table.implicit.write();
            self.check_can_lock()?;
            let mut unread: Vec<Arc<Run>> = Vec::new();
            for set in implicit.sets(space).iter().filter(|set| set.owner != self.holder) {
                unread.extend(set.find_all(keys, &mut contended));
            }
            unread.retain(|run| !searched.iter().any(|other| Arc::ptr_eq(run, other)));
            if unread.is_empty() {
                contended.extend(self.table.keys_with_explicit_locks(space, keys));
                let free: Vec<&[u8]> = keys.iter().copied().filter(|key| !contended.contains(*key)).collect();
                if !free.is_empty() {
                    let bytes = self.open_set_in(&mut implicit, space).add(&free, LockMode::Exclusive, None);
                    self.buffered.fetch_add(bytes, Ordering::Relaxed);
                }
                return Ok(contended);
            }
            drop(implicit);
            for run in unread {
                for key in keys.iter().copied().filter(|key| run.overlaps(key, key)) {
                    if run.spill().get(key).map_err(|error| self.table.limits.read_error(&error))?.is_some() {
                        contended.insert(key);
                    }
                }
                searched.push(run);
            }
        }
    }
}
