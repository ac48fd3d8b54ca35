//! Caches the latest entries of short ranges whose keys share a prefix, such as those of one value in an index. Opening
//! a scan of the LSM tree costs over 20,000 instructions even if its blocks are in memory. Empty ranges are cached too.
//!
//! Invariants:
//! - A cached range has all entries with its prefix in all published snapshots from `valid_from` on. The committer
//!   removes it before it publishes a change to such a key, and an older snapshot cannot put it back.
//!   Test: `cached_ranges_match_each_snapshot`.
//! - The ranges of a shard do not overlap, so one search finds the range of a key.
//!   Test: `cached_ranges_match_each_snapshot`.
//! - The ranges stay within the capacity. Test: `full_cache_stays_bounded_and_admits_new_ranges`.

use super::bulk;
use super::stamped::finalize_key;
use super::store::Shared;
use super::writes::WriteSet;
use fjall::Slice;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const SHARDS: usize = 64;
/// The number of leading bytes that choose a key's shard. In the row layer, they identify a fragment and an index.
const SHARD_KEY_BYTES: usize = 6;
/// The largest capacity, which limits the time that it takes to clear the cache.
const MAX_CAPACITY: u64 = 16 << 20;
const MAX_RANGE_BYTES: usize = 8192;
/// The approximate size of a range without its prefix and entries.
const RANGE_OVERHEAD: usize = 160;
/// The approximate size of an entry without its key and value.
const ENTRY_OVERHEAD: usize = 64;
/// A full cache is emptied when it has refused one range for this many bytes of its capacity. Frequent ranges then
/// return first, and scans without locality rarely pay for an insertion.
const BYTES_PER_REFUSAL: usize = 64;

/// Returns the range cache's share of a store's `cache_bytes`.
pub(super) fn capacity(cache_bytes: u64) -> u64 {
    (cache_bytes / 16).min(MAX_CAPACITY)
}

/// A key and its stored value.
pub(super) type Entry = (Slice, Slice);

pub(super) struct RangeCache {
    shards: Vec<Mutex<Shard>>,
    /// The shards share the capacity, because one index may need most of it.
    capacity: usize,
    bytes: AtomicUsize,
    refusals: AtomicUsize,
}

#[derive(Default)]
struct Shard {
    /// The ranges by their prefix. Those of different spaces replace each other.
    ranges: BTreeMap<Box<[u8]>, CachedRange>,
    /// The timestamp of the last change to any key that belongs to the shard.
    changed_at: u64,
}

struct CachedRange {
    space: u32,
    /// In ascending order.
    entries: Arc<[Entry]>,
    valid_from: u64,
    bytes: usize,
}

impl Shard {
    /// Removes the range that contains a key, and returns its size.
    fn remove_containing(&mut self, key: &[u8]) -> usize {
        let previous = self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        let length = previous.filter(|(prefix, _)| key.starts_with(prefix)).map(|(prefix, _)| prefix.len());
        length.and_then(|length| self.ranges.remove(&key[..length])).map_or(0, |range| range.bytes)
    }

    /// Removes the ranges that overlap that of a prefix, and returns their size.
    fn remove_overlapping(&mut self, prefix: &[u8]) -> usize {
        let mut bytes = self.remove_containing(prefix);
        loop {
            let next = self.ranges.range::<[u8], _>((Bound::Excluded(prefix), Bound::Unbounded)).next();
            let Some(longer) = next.map(|(own, _)| own).filter(|own| own.starts_with(prefix)).cloned() else {
                return bytes;
            };
            bytes += self.ranges.remove(&longer).map_or(0, |range| range.bytes);
        }
    }
}

impl RangeCache {
    pub(super) fn new(capacity: u64) -> Self {
        RangeCache {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            capacity: capacity as usize,
            bytes: AtomicUsize::new(0),
            refusals: AtomicUsize::new(0),
        }
    }

    /// Returns the shard of a key or a prefix. A short key is in no cached range, and a short prefix is not cached.
    fn shard(&self, space: u32, key: &[u8]) -> Option<&Mutex<Shard>> {
        let hash = xxh3_64_with_seed(key.get(..SHARD_KEY_BYTES)?, u64::from(space));
        Some(&self.shards[hash as usize % SHARDS])
    }

    /// Returns the entries with a prefix in the published snapshot with this timestamp, if they are cached.
    pub(super) fn get(&self, space: u32, prefix: &[u8], snapshot: u64) -> Option<Arc<[Entry]>> {
        let shard = self.shard(space, prefix)?.lock();
        let range = shard.ranges.get(prefix)?;
        (range.valid_from <= snapshot && range.space == space).then(|| range.entries.clone())
    }

    /// Takes space for a range, or counts a refusal and returns false. The caller must not have locked a shard.
    fn reserve(&self, bytes: usize) -> bool {
        let add = |used: usize| (used + bytes <= self.capacity).then_some(used + bytes);
        if self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok() {
            return true;
        }
        let refusals = self.refusals.fetch_add(1, Ordering::Relaxed) + 1;
        if refusals.is_multiple_of(self.capacity / BYTES_PER_REFUSAL) {
            self.clear(0);
        }
        false
    }

    fn release(&self, bytes: usize) {
        if bytes > 0 {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Removes all ranges, because any key may have changed at `timestamp`.
    pub(super) fn clear(&self, timestamp: u64) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            shard.changed_at = shard.changed_at.max(timestamp);
            let ranges = std::mem::take(&mut shard.ranges);
            drop(shard);
            self.release(ranges.values().map(|range| range.bytes).sum());
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) as u64
    }
}

/// The entries with a prefix that a scan has read so far from a published snapshot.
pub(super) struct Recording {
    cache: Arc<RangeCache>,
    space: u32,
    prefix: Box<[u8]>,
    snapshot: u64,
    entries: Vec<Entry>,
    bytes: usize,
}

impl Recording {
    pub(super) fn new(cache: Arc<RangeCache>, space: u32, prefix: &[u8], snapshot: u64) -> Self {
        let bytes = RANGE_OVERHEAD + prefix.len();
        Recording { cache, space, prefix: prefix.into(), snapshot, entries: Vec::new(), bytes }
    }

    /// Adds the next entry. Returns false if the range is too large for the cache.
    pub(super) fn push(&mut self, entry: &Entry) -> bool {
        self.bytes += ENTRY_OVERHEAD + entry.0.len() + entry.1.len();
        self.entries.push(entry.clone());
        self.bytes <= MAX_RANGE_BYTES
    }

    /// Offers the range to the cache. The scan must have reached its end without an error.
    pub(super) fn finish(self, is_reversed: bool) {
        let Recording { cache, space, prefix, snapshot, mut entries, bytes } = self;
        let Some(shard) = cache.shard(space, &prefix) else { return };
        if bytes > MAX_RANGE_BYTES || !cache.reserve(bytes) {
            return;
        }
        if is_reversed {
            entries.reverse();
        }
        let mut shard = shard.lock();
        if snapshot < shard.changed_at {
            cache.release(bytes);
            return;
        }
        cache.release(shard.remove_overlapping(&prefix));
        // The entries are copied, because they would keep their whole blocks in memory.
        let entries = entries.iter().map(|(key, value)| (Slice::new(key), Slice::new(value))).collect();
        let valid_from = shard.changed_at;
        shard.ranges.insert(prefix, CachedRange { space, entries, valid_from, bytes });
    }
}

impl Shared {
    /// Removes the ranges that a commit changes from the range cache. Call it before the commit is published.
    pub(super) fn invalidate_cached_ranges(&self, writes: &WriteSet, timestamp: u64) {
        let cache = &self.snapshots.range_cache;
        if bulk::is_large(self, writes) {
            cache.clear(timestamp);
            return;
        }
        for part in writes.parts() {
            for (key, _) in part.map.iter() {
                let key = finalize_key(key, timestamp);
                let Some(shard) = cache.shard(part.space.index, &key) else { continue };
                let mut shard = shard.lock();
                shard.changed_at = shard.changed_at.max(timestamp);
                cache.release(shard.remove_containing(&key));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions, View, stamped_key};
    use atoll_model::Result;
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    /// The one byte of each key's payload.
    type Model = BTreeMap<Vec<u8>, u8>;

    fn random_key(random: &mut SmallRng) -> [u8; 8] {
        [0, 0, 0, 1, 0, random.random_range(0..2), random.random_range(0..2), random.random_range(0..3)]
    }

    /// Scans nested prefixes in both directions, and abandons some scans.
    fn check(view: &View, model: &Model, random: &mut SmallRng) -> Result<()> {
        for _ in 0..8 {
            let (key, length) = (random_key(random), random.random_range(5..=8_usize));
            let (prefix, reverse) = (&key[..length], random.random_bool(0.5));
            let mut expected: Vec<(Vec<u8>, u8)> = model.clone().into_iter().collect();
            expected.retain(|(key, _)| key.starts_with(prefix));
            if reverse {
                expected.reverse();
            }
            let limit = if random.random_bool(0.2) { 1 } else { usize::MAX };
            expected.truncate(limit);
            let mut actual = Vec::new();
            for entry in view.scan_prefix(prefix, reverse).take(limit) {
                let (key, value) = entry?;
                actual.push((key.to_vec(), value.payload()[0]));
            }
            assert_eq!(actual, expected, "{prefix:?}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn cached_ranges_match_each_snapshot() -> Result<()> {
        let dir = tempfile::tempdir().expect("should create a directory");
        let options = StoreOptions { disk_reserve: 0, bulk_keys: 10, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options)?;
        let (space, other) = (store.space("s")?, store.space("other")?);
        let (mut random, mut model, mut views) = (SmallRng::seed_from_u64(1), Model::new(), Vec::new());
        for round in 0..200_u8 {
            let txn = store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() });
            let (key, is_stamped) = (random_key(&mut random), round % 10 == 5);
            if round % 70 == 9 {
                for number in 0..20_u8 {
                    let key = [key.as_slice(), &[round, number]].concat();
                    txn.put_new(&space, &key, &[round])?;
                    model.insert(key, round);
                }
            } else if is_stamped {
                txn.put(&space, &stamped_key(key, &[]), &[round])?;
            } else if random.random_bool(0.7) {
                txn.put(&space, &key, &[round])?;
                model.insert(key.to_vec(), round);
            } else {
                txn.delete(&space, &key)?;
                model.remove(key.as_slice());
            }
            check(&txn.view(&space), &model, &mut random)?;
            let timestamp = txn.commit().await?;
            if is_stamped {
                model.insert([key, timestamp.to_be_bytes()].concat(), round);
            }
            views.push((store.view(space.clone()), model.clone()));
            // Older snapshots read both before and after the latest one has filled the cache.
            let recent = &views[views.len().saturating_sub(3)..];
            for (view, expected) in recent.iter().chain(recent) {
                check(view, expected, &mut random)?;
            }
            check(&store.view(other.clone()), &Model::new(), &mut random)?;
        }
        let (cache, absent) = (&store.shared.snapshots.range_cache, [0_u8, 0, 0, 1, 0, 0, 9]);
        assert_eq!(store.view(space.clone()).scan_prefix(&absent, false).count(), 0);
        assert!(cache.get(space.index, &absent, store.timestamp()).is_some());
        cache.clear(0);
        assert_eq!(cache.bytes(), 0);
        Ok(())
    }

    #[test]
    fn full_cache_stays_bounded_and_admits_new_ranges() {
        const CAPACITY: u64 = 16 << 10;
        let cache = Arc::new(RangeCache::new(CAPACITY));
        let scan = |number: u64| Recording::new(cache.clone(), 0, &number.to_be_bytes(), 1).finish(false);
        let is_cached = |number: u64| cache.get(0, &number.to_be_bytes(), 1).is_some();
        for number in (0..200).chain([9999; 300]) {
            scan(number);
            assert!(cache.bytes() <= CAPACITY);
        }
        assert!(is_cached(9999));
        cache.clear(2);
        scan(9999);
        assert!(!is_cached(9999) && cache.bytes() == 0);
    }
}
