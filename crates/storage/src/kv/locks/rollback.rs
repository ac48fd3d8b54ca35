//! Rolls an owner's locks back to a savepoint, with the help of its [log](super::savepoints).

use std::sync::atomic::Ordering;

use atoll_model::costly_invariant;

use super::LockOwner;
use super::savepoints::LogEntry;

impl LockOwner {
    /// Creates a savepoint. Returns the previous one if nothing has been requested since.
    pub(crate) fn savepoint(&self) -> u32 {
        self.held.lock().savepoint()
    }

    /// Frees the savepoints after `savepoint`. Their locks stay.
    pub(crate) fn release_after(&self, savepoint: u32) {
        self.held.lock().release_after(savepoint);
    }

    /// Undoes the locks and upgrades since `savepoint`, which remains valid, and wakes their waiters.
    pub(crate) fn rollback_to(&self, savepoint: u32) {
        costly_invariant!(!self.sealed.load(Ordering::Relaxed), "a prepared transaction keeps all of its locks");
        let first_undone = self.held.lock().implicit_locks_since(savepoint);
        if let Some(level) = first_undone {
            // The other sets lose their undone locks when their runs are merged.
            self.table.remove_sets(|set| set.owner == self.holder && set.lowest_level() >= level);
            self.measure_sets();
        }
        // The lock order is a shard before `held`.
        let undone = self.held.lock().rollback_to(savepoint);
        let released = undone.len();
        for LogEntry { key, previous, .. } in undone.into_iter().rev() {
            let mut shard = self.table.shard(&key).lock();
            let Some(queue) = shard.get_mut(&key) else { continue };
            // A cancelled request may still be queued. Without its log entry, a later grant would never be released.
            queue.waiters.retain(|waiter| waiter.owner != self.holder);
            match previous {
                Some(mode) => queue.downgrade(self.holder, mode),
                None => queue.release(|owner| owner == self.holder),
            }
            queue.grant();
            if queue.is_idle() {
                shard.remove(&key);
            }
        }
        self.table.shrink_after(released);
    }
}
