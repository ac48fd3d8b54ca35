//! Recently read values by key. A hit replaces the searches in the memtable and in each level of the LSM tree.
//!
//! Commits do not remove entries. Instead, keys are hashed into stripes, each with the timestamp of its last write.
//!
//! Invariant: the committer records a write before it publishes it. If a key's stripe is no newer than either of two
//! published snapshots, they therefore have the same value for that key.

use super::writes::WriteSet;
use fjall::Slice;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const STRIPES: usize = 1 << 16;
/// For a larger value, the search is a small part of the cost of reading it.
const MAX_VALUE_BYTES: usize = 2048;
/// The memory for an entry, apart from its key and its value.
const ENTRY_OVERHEAD: u64 = 128;

pub(super) struct ValueCache {
    /// The entries by the hash of their space and key.
    entries: Cache<u64, Entry, EntrySize>,
    last_writes: Box<[AtomicU64]>,
    /// The timestamp of the last bulk load, which counts as a write to all stripes.
    last_load: AtomicU64,
}

#[derive(Clone)]
struct Entry {
    space: u32,
    key: Slice,
    value: Slice,
    /// The timestamp of the snapshot that the value was read from.
    snapshot: u64,
}

#[derive(Clone)]
struct EntrySize;

impl Weighter<u64, Entry> for EntrySize {
    fn weight(&self, _: &u64, entry: &Entry) -> u64 {
        ENTRY_OVERHEAD + (entry.key.len() + entry.value.len()) as u64
    }
}

impl ValueCache {
    pub(super) fn new(bytes: u64) -> Self {
        ValueCache {
            entries: Cache::with_weighter((bytes / (2 * ENTRY_OVERHEAD)) as usize, bytes, EntrySize),
            last_writes: (0..STRIPES).map(|_| AtomicU64::new(0)).collect(),
            last_load: AtomicU64::new(0),
        }
    }

    /// Returns the value of a key in the snapshot with this timestamp. `read` reads it from that snapshot.
    pub(super) fn get_or_read(
        &self,
        space: u32,
        key: &[u8],
        snapshot: u64,
        read: impl FnOnce() -> fjall::Result<Option<Slice>>,
    ) -> fjall::Result<Option<Slice>> {
        let hash = hash(space, key);
        // The stripe is read after the entry, so that it covers the entry's snapshot even if that is the newer one.
        let entry = self.entries.get(&hash).filter(|entry| entry.space == space && *entry.key == *key);
        let last_write = self.stripe(hash).load(Ordering::Acquire).max(self.last_load.load(Ordering::Acquire));
        if last_write > snapshot {
            return read();
        }
        if let Some(entry) = entry.filter(|entry| last_write <= entry.snapshot) {
            return Ok(Some(entry.value));
        }
        let value = read()?;
        if let Some(value) = value.as_ref().filter(|value| value.len() <= MAX_VALUE_BYTES) {
            // The value is copied, because it would otherwise keep its whole block in memory.
            self.entries.insert(hash, Entry { space, key: Slice::new(key), value: Slice::new(value), snapshot });
        }
        Ok(value)
    }

    /// Records the writes of a commit. Commits must be recorded in timestamp order.
    pub(super) fn record(&self, timestamp: u64, writes: &WriteSet) {
        if writes.has_bulk_load() {
            return self.last_load.store(timestamp, Ordering::Release);
        }
        for part in writes.parts() {
            for (key, _) in part.map.iter() {
                let key = super::stamped::finalize_key(key, timestamp);
                self.stripe(hash(part.space.index, &key)).store(timestamp, Ordering::Release);
            }
        }
    }

    fn stripe(&self, hash: u64) -> &AtomicU64 {
        &self.last_writes[hash as usize % STRIPES]
    }
}

fn hash(space: u32, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, space.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[test]
    fn an_unchanged_key_is_read_once_for_each_space() {
        let cache = ValueCache::new(1 << 20);
        let get = |space, snapshot, stored: &str| cache.get_or_read(space, b"k", snapshot, || Ok(Some(stored.into())));
        assert_eq!(get(1, 5, "first").expect("read"), Some("first".into()));
        assert_eq!(get(1, 9, "second").expect("read"), Some("first".into()));
        assert_eq!(get(2, 9, "third").expect("read"), Some("third".into()));
    }

    #[tokio::test]
    async fn each_snapshot_keeps_its_own_version() -> atoll_model::Result<()> {
        let directory = tempfile::tempdir().expect("directory");
        let store = Store::open(directory.path(), StoreOptions::default())?;
        let (space, mut readers) = (store.space("a")?, Vec::new());
        for value in [None, Some(&b"one"[..]), Some(b"two"), None, Some(b"three")] {
            let writer = store.begin(TxnOptions::default());
            value.map_or_else(|| writer.delete(&space, b"k"), |value| writer.put(&space, b"k", value))?;
            writer.commit().await?;
            readers.push((store.begin(TxnOptions::default()), value));
            for (reader, expected) in readers.iter().chain(readers.iter().rev()) {
                assert_eq!(reader.get(&space, b"k")?.as_ref().map(|stored| stored.payload()), *expected);
            }
        }
        Ok(())
    }
}
