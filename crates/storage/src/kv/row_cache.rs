//! Caches the latest values of keys that were read. A lookup in an SSTable costs about 10,000 instructions even if its
//! blocks are in memory. Absent keys are not cached.
//!
//! Invariants:
//! - An entry has its key's value in all published snapshots from `valid_from` on. The committer replaces it before it
//!   publishes a change, and an older snapshot cannot restore it. Test: `each_snapshot_reads_its_own_version`.
//! - The entries stay within the capacity. Test: `full_cache_stays_bounded_and_admits_new_keys`.

use super::hashing::{PrehashedMap, hash_key, shard_of};
use super::keys::FragmentRanges;
use super::value::{prefetch_value, stamped};
use super::writes::WriteSet;
use atoll_model::Result;
use fjall::Slice;
use parking_lot::Mutex;
use std::sync::Arc;

const SHARDS: usize = 64;
const MAX_ENTRY_BYTES: usize = 4096;
/// The approximate size of an entry without its key and value, including unused slots.
const ENTRY_OVERHEAD: usize = 160;
/// A full shard is emptied when it has refused this many values for each of its entries. Frequent keys then return
/// first, and reads without locality rarely pay for an insertion.
const REFUSALS_PER_ENTRY: usize = 8;

/// The number of large commits that a shard remembers until its next read. After more, it is emptied.
const MAX_STALE_COMMITS: usize = 8;

/// The number of keys that [`RowCache::prefetch`] loads together. With more, they often share a shard.
pub(crate) const PREFETCH_KEYS: usize = 8;

/// Returns the row cache's share of a store's `cache_bytes`.
pub(super) fn capacity(cache_bytes: u64) -> u64 {
    cache_bytes / 4
}

pub(super) struct RowCache {
    shards: Vec<Mutex<Shard>>,
    shard_bytes: usize,
}

#[derive(Default)]
struct Shard {
    /// The entries by the hash of their space and key.
    entries: PrehashedMap<u64, Entry>,
    /// The timestamp of the last change to any key that belongs to the shard.
    changed_at: u64,
    bytes: usize,
    refusals: usize,
    /// True if no entry may be used. The next read frees them, so that the committer need not.
    is_stale: bool,
    /// The same for the entries of some fragments.
    stale_fragments: Vec<Arc<FragmentRanges>>,
}

struct Entry {
    space: u32,
    key: Slice,
    value: Slice,
    valid_from: u64,
}

fn entry_bytes(key: &[u8], value: &[u8]) -> usize {
    ENTRY_OVERHEAD + key.len() + value.len()
}

impl Shard {
    fn release(&mut self, removed: Option<Entry>) {
        self.bytes -= removed.map_or(0, |entry| entry_bytes(&entry.key, &entry.value));
    }

    fn clear(&mut self) {
        *self = Shard { changed_at: self.changed_at, ..Shard::default() };
    }

    fn get(&mut self, hash: u64) -> Option<&Entry> {
        if self.is_stale {
            self.clear();
        } else if !self.stale_fragments.is_empty() {
            self.remove_stale_fragments();
        }
        self.entries.get(&hash)
    }

    #[cold]
    fn remove_stale_fragments(&mut self) {
        let stale = std::mem::take(&mut self.stale_fragments);
        self.entries.retain(|_, entry| !stale.iter().any(|fragments| fragments.contains(entry.space, &entry.key)));
        self.bytes = self.entries.values().map(|entry| entry_bytes(&entry.key, &entry.value)).sum();
    }
}

impl RowCache {
    pub(super) fn new(capacity: u64) -> Self {
        RowCache { shards: (0..SHARDS).map(|_| Mutex::default()).collect(), shard_bytes: capacity as usize / SHARDS }
    }

    fn locate(&self, space: u32, key: &[u8]) -> (u64, &Mutex<Shard>) {
        let hash = hash_key(u64::from(space), key);
        (hash, &self.shards[shard_of(hash, SHARDS)])
    }

    /// Returns the value of a key in the published snapshot with this timestamp. `read` must read that snapshot.
    pub(super) fn get_or_read(
        &self,
        space: u32,
        key: &[u8],
        snapshot: u64,
        read: impl FnOnce() -> Result<Option<Slice>>,
    ) -> Result<Option<Slice>> {
        let (hash, shard) = self.locate(space, key);
        let is_hit = |entry: &&Entry| entry.valid_from <= snapshot && entry.space == space && entry.key[..] == *key;
        let cached = shard.lock().get(hash).filter(is_hit).map(|entry| entry.value.clone());
        if cached.is_some() {
            return Ok(cached);
        }
        let Some(value) = read()? else { return Ok(None) };
        let bytes = entry_bytes(key, &value);
        let mut shard = shard.lock();
        if bytes > MAX_ENTRY_BYTES || snapshot < shard.changed_at {
            return Ok(Some(value));
        }
        if shard.bytes + bytes <= self.shard_bytes {
            // The value is copied, because it would keep its whole block in memory.
            let entry = Entry { space, key: Slice::new(key), value: Slice::new(&value), valid_from: shard.changed_at };
            let replaced = shard.entries.insert(hash, entry);
            shard.bytes += bytes;
            shard.release(replaced);
        } else if shard.refusals < REFUSALS_PER_ENTRY * shard.entries.len() {
            shard.refusals += 1;
        } else {
            shard.clear();
        }
        Ok(Some(value))
    }

    /// Loads the entries of the first [`PREFETCH_KEYS`] keys into the processor's caches.
    ///
    /// A lookup waits for main memory three times, and its lock keeps the processor from starting the next one
    /// meanwhile. Here all locks come first, so the waits of all keys overlap.
    pub(super) fn prefetch<'k>(&self, space: u32, mut keys: impl Iterator<Item = &'k [u8]>) {
        let locked: [_; PREFETCH_KEYS] = std::array::from_fn(|_| {
            let (hash, shard) = self.locate(space, keys.next()?);
            Some((hash, shard.try_lock()?))
        });
        let entries = locked.each_ref().map(|own| own.as_ref().and_then(|(hash, shard)| shard.entries.get(hash)));
        entries.into_iter().flatten().for_each(|entry| prefetch_value(&entry.value));
    }

    /// Invalidates the entries of some fragments, because any of their keys may have changed at `timestamp`.
    pub(super) fn invalidate(&self, fragments: &Arc<FragmentRanges>, timestamp: u64) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            shard.changed_at = shard.changed_at.max(timestamp);
            if shard.stale_fragments.len() < MAX_STALE_COMMITS {
                shard.stale_fragments.push(fragments.clone());
            } else {
                shard.is_stale = true;
            }
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.lock().bytes as u64).sum()
    }

    /// Applies the journaled writes of a commit to the keys in the row cache. Call it before the commit is published.
    pub(super) fn apply(&self, writes: &WriteSet, timestamp: u64) {
        let mut scratch = Vec::new();
        for part in writes.parts() {
            for (key, payload) in part.journaled().iter() {
                let (hash, shard) = self.locate(part.space.index, key);
                let mut shard = shard.lock();
                shard.changed_at = shard.changed_at.max(timestamp);
                let Some(old) = shard.entries.remove(&hash) else { continue };
                shard.bytes -= entry_bytes(&old.key, &old.value);
                if let Some(payload) = payload.filter(|_| old.space == part.space.index && old.key[..] == *key) {
                    let value = stamped(timestamp, payload, &mut scratch);
                    let bytes = entry_bytes(key, &value);
                    if bytes <= MAX_ENTRY_BYTES && shard.bytes + bytes <= self.shard_bytes {
                        shard.bytes += bytes;
                        shard.entries.insert(hash, Entry { value, valid_from: timestamp, ..old });
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn each_snapshot_reads_its_own_version() -> Result<()> {
        let dir = tempfile::tempdir().expect("should create a directory");
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("s")?;
        let other = store.space("other")?;
        let mut views = vec![(store.view(space.clone()), None)];
        for version in [Some(1_u8), Some(2), None, Some(3)] {
            let txn = store.begin(TxnOptions::default());
            match version {
                Some(byte) => txn.put(&space, b"key", &[byte])?,
                None => txn.delete(&space, b"key")?,
            }
            txn.commit().await?;
            views.push((store.view(space.clone()), version));
            // Older snapshots read both before and after the latest one has filled the cache.
            for (view, expected) in views.iter().chain(&views) {
                assert_eq!(view.get(b"key")?.map(|value| value.payload()[0]), *expected);
            }
            assert_eq!(store.shared.snapshots.row_cache.bytes() > 0, version.is_some());
            assert!(store.view(other.clone()).get(b"key")?.is_none());
        }
        Ok(())
    }

    #[tokio::test]
    async fn large_commit_invalidates_only_its_fragments() -> Result<()> {
        let dir = tempfile::tempdir().expect("should create a directory");
        let options = StoreOptions { disk_reserve: 0, bulk_keys: 10, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options)?;
        store.allow_ingested_changes();
        let space = store.space("s")?;
        let key = |fragment: u8, row: u8| [0, 0, 0, fragment, 0, 0, row];
        for (fragments, payload) in [(1..=3, b"old"), (2..=2, b"new")] {
            let txn = store.begin(TxnOptions::default());
            for fragment in fragments {
                (0..20).try_for_each(|row| txn.put(&space, &key(fragment, row), payload))?;
            }
            assert!(txn.needs_build());
            txn.commit().await?;
            for fragment in 1..=3 {
                let cache = &store.shared.snapshots.row_cache;
                let cached = cache.get_or_read(space.index, &key(fragment, 0), store.timestamp(), || Ok(None))?;
                assert_eq!(cached.is_some(), payload == b"new" && fragment != 2, "{fragment}");
                let view = store.view(space.clone());
                let scanned = view.scan_prefix(&key(fragment, 0), false).next().transpose()?.map(|(_, value)| value);
                for value in [view.get(&key(fragment, 0))?, scanned] {
                    let expected = if fragment == 2 { payload } else { b"old" };
                    assert_eq!(value.expect("the row exists").payload(), expected);
                }
            }
        }
        Ok(())
    }

    #[test]
    fn full_cache_stays_bounded_and_admits_new_keys() -> Result<()> {
        const CAPACITY: u64 = 64 << 10;
        let cache = RowCache::new(CAPACITY);
        let read = |key: u32| cache.get_or_read(0, &key.to_be_bytes(), 1, || Ok(Some(Slice::new(b"value"))));
        let cached = |key: u32| cache.get_or_read(0, &key.to_be_bytes(), 1, || Ok(None));
        for key in (0..2000).chain([9999; 100]) {
            assert!(read(key)?.is_some() && cache.bytes() <= CAPACITY);
        }
        assert!(cached(9999)?.is_some());
        cache.invalidate(&Arc::new(FragmentRanges::of_key(0, &9999_u32.to_be_bytes())), 2);
        assert!(cached(9999)?.is_none());
        assert!(read(9999)?.is_some() && cached(9999)?.is_none());
        Ok(())
    }
}
