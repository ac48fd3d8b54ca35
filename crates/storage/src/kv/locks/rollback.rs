//! Rolls an owner's locks back to a savepoint, with the help of its [log](super::savepoints).

use std::sync::atomic::Ordering;

use atoll_model::costly_invariant;

use super::LockOwner;
use super::savepoints::{LogEntry, decode_level};

impl LockOwner {
    /// Creates a savepoint. Returns the previous one if nothing has been requested since.
    pub(crate) fn savepoint(&self) -> u32 {
        let mut log = self.held.lock();
        let length = log.entries.len();
        if log.savepoints.last() != Some(&length) || log.run_level == log.level() {
            log.savepoints.push(length);
        }
        log.level() - 1
    }

    /// Undoes the locks and upgrades since `savepoint`, which remains valid, and wakes their waiters.
    pub(crate) fn rollback_to(&self, savepoint: u32) {
        costly_invariant!(!self.sealed.load(Ordering::Relaxed), "a prepared transaction keeps all of its locks");
        // Shrink the runs first. Until then, other transactions can add the keys of a run to the log.
        let has_newer_runs = self.held.lock().run_level > savepoint;
        if has_newer_runs {
            self.shrink_runs(savepoint);
        }
        let mut log = self.held.lock();
        let Some(start) = log.savepoints.get(savepoint as usize).copied() else { return };
        log.savepoints.truncate(savepoint as usize + 1);
        log.run_level = log.run_level.min(savepoint);
        let undone: Vec<LogEntry> = log.entries.extract_if(start.., |entry| entry.level > savepoint).collect();
        log.has_undone |= has_newer_runs || !undone.is_empty();
        // The lock order is a shard before `held`.
        drop(log);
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

    /// Removes the keys that were added to this owner's runs after `savepoint`.
    fn shrink_runs(&self, savepoint: u32) {
        let mut implicit = self.table.implicit.write();
        let mut bytes = 0;
        for runs in implicit.runs.values_mut() {
            for run in runs.iter_mut().filter(|run| run.owner == self.holder) {
                let keys = std::mem::take(&mut run.keys);
                for (key, payload) in keys.iter().filter(|(_, payload)| decode_level(*payload) <= savepoint) {
                    run.keys.set(key, payload);
                }
                bytes += run.keys.bytes();
            }
            runs.retain(|run| !run.keys.is_empty());
        }
        implicit.runs.retain(|_, runs| !runs.is_empty());
        self.run_bytes.store(bytes, Ordering::Relaxed);
    }
}
