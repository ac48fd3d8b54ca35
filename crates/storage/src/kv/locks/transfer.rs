//! Lists an owner's locks for a prepare record or an export, and restores them from there. Neither needs memory in
//! proportion to their number.

use super::ids::LockKey;
use super::set::{LockedRange, fits_in_set};
use super::{LockMode, LockOwner};
use fjall::Slice;
use std::io;
use std::sync::atomic::Ordering;

/// A lock, which starts with its lock space.
pub(crate) enum HeldLock {
    Explicit(u64, Slice, LockMode),
    Implicit(u64, Slice, LockMode),
    Range(u64, LockedRange),
}

impl LockOwner {
    /// Returns the locks that are held now. A key can occur twice.
    pub(crate) fn held_locks(&self) -> impl Iterator<Item = io::Result<HeldLock>> + Send + use<> {
        // Copy the list first. The lock order is a shard before `held`.
        let entries = self.held.lock().entries.clone();
        let mut in_memory = Vec::new();
        for key in entries.into_iter().filter(|entry| entry.previous.is_none()).map(|entry| entry.key) {
            let mode = self.table.shard(&key).lock().get(&key).and_then(|queue| queue.mode(self.holder));
            in_memory.extend(mode.map(|mode| HeldLock::Explicit(key.space, key.key, mode)));
        }
        let mut snapshots = Vec::new();
        for set in self.own_sets() {
            let ranges = set.layers.lock().ranges.clone();
            in_memory.extend(ranges.into_iter().map(|range| HeldLock::Range(set.space, range)));
            snapshots.push((set.space, set.snapshot()));
        }
        let implicit = snapshots.into_iter().flat_map(|(space, locks)| {
            locks.filter_map(move |lock| match lock {
                Ok((key, grants)) => grants.strongest().map(|mode| Ok(HeldLock::Implicit(space, key, mode))),
                Err(error) => Some(Err(error)),
            })
        });
        in_memory.into_iter().map(Ok).chain(implicit)
    }

    /// Grants a lock without checking for conflicts. The caller must ensure that there are none. A rollback to a
    /// savepoint does not release the lock. This can write files.
    pub(crate) fn restore(&self, space: u64, key: &[u8], mode: LockMode) {
        let uses_set = self.is_large.load(Ordering::Relaxed) && fits_in_set(key);
        let set = uses_set.then(|| self.open_set(space));
        let key = LockKey::new(space, key);
        let implicit = self.table.implicit.read();
        let mut shard = self.table.shard(&key).lock();
        match set.filter(|_| !shard.contains_key(&key)) {
            Some(set) => {
                self.buffered.fetch_add(set.add(&[&key.key[..]], mode, Some(0)), Ordering::Relaxed);
            }
            None => {
                shard.entry(key.clone()).or_default().hold(self.holder, mode);
                let mut log = self.held.lock();
                log.record_at(&key, None, 0);
                self.check_size(&log);
            }
        }
        drop(shard);
        drop(implicit);
        self.spill_restored_locks();
    }

    /// Like [`LockOwner::restore`], for one end of a [range](LockedRange).
    pub(crate) fn restore_range(&self, space: u64, end: &[u8], mode: LockMode) {
        self.open_set(space).extend_range(end, mode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::locks::{LockTable, LockWait};

    #[tokio::test]
    async fn restored_range_blocks_its_keys_and_is_listed_again() -> Result<(), Box<dyn std::error::Error>> {
        let table = LockTable::for_tests();
        let prepared = table.owner(0);
        prepared.restore_range(1, b"m", LockMode::Shared);
        prepared.restore_range(1, b"d", LockMode::Shared);
        let other = table.owner(0);
        for (key, is_free) in [(b"c", true), (b"d", false), (b"k", false), (b"m", false), (b"n", true)] {
            assert_eq!(other.lock_run(1, &[key], LockWait::Never).await?, is_free);
        }
        assert!(other.lock(1, b"k", LockMode::Shared, LockWait::Never).await?);
        let locks = prepared.held_locks().collect::<io::Result<Vec<_>>>()?;
        assert!(matches!(&locks[..], [HeldLock::Range(1, range)] if range.first[0] == b'd' && range.last[0] == b'm'));
        drop(prepared);
        assert!(other.lock(1, b"k", LockMode::Exclusive, LockWait::Never).await?);
        Ok(())
    }
}
