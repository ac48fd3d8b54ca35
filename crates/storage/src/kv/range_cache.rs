//! Caches the latest entries of the key ranges that short scans have read. Even if its blocks are in memory, a scan of
//! the LSM tree must search each of its levels, and pass some old versions and tombstones.
//!
//! Invariants:
//! - A cached range has all entries within its bounds in all published snapshots from `valid_from` on. The committer
//!   updates it before it publishes a change to such a key, and an older snapshot adds no range.
//!   Test: `cached_ranges_match_each_snapshot`.
//! - The ranges of a space do not overlap, so one search finds the range of a key.
//!   Test: `cached_ranges_match_each_snapshot`.
//! - The ranges stay within the capacity. Test: `full_cache_stays_bounded_and_admits_new_ranges`.

use super::keys::{FragmentRanges, successor};
use super::stamped::finalize_key;
use super::value::{prefetch_value, stamped};
use super::writes::WriteSet;
use fjall::Slice;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const SHARDS: usize = 64;
/// The number of leading bytes that choose a key's shard. In the row layer, they identify a fragment and an index.
const SHARD_KEY_BYTES: usize = 6;
/// The largest capacity, which limits the time that it takes to clear the cache.
const MAX_CAPACITY: u64 = 64 << 20;
/// The size up to which scans fill a range. Commits may double it.
const RANGE_BYTES: usize = 8 << 10;
/// The size of the longest scan that is cached.
const MAX_SCAN_BYTES: usize = 128 << 10;
/// A scan that skips its entries may take this part of the cache. The pages of an OFFSET pass the same ones each time.
const SKIP_SHARE: usize = 16;
/// The approximate size of a range without its bounds and entries.
const RANGE_OVERHEAD: usize = 160;
/// The approximate size of an entry without its key and value.
const ENTRY_OVERHEAD: usize = 80;
/// A full cache is emptied when it has refused one scan for this many bytes of its capacity. Frequent ranges then
/// return first, and scans without locality rarely pay for an insertion.
const BYTES_PER_REFUSAL: usize = 128;
/// The number of values that a scan loads into the processor's caches together.
const PREFETCH_ENTRIES: usize = 8;

/// Returns the range cache's share of a store's `cache_bytes`.
pub(super) fn capacity(cache_bytes: u64) -> u64 {
    (cache_bytes / 8).min(MAX_CAPACITY)
}

/// A key and its stored value.
pub(super) type Entry = (Slice, Slice);

fn entry_bytes((key, value): &Entry) -> usize {
    ENTRY_OVERHEAD + key.len() + value.len()
}

/// Returns the positions of the ascending entries that have these keys.
fn positions(entries: &[Entry], keys: &Range<Slice>) -> Range<usize> {
    let start = count_below(entries, &keys.start);
    start..start + count_below(&entries[start..], &keys.end)
}

fn count_below(entries: &[Entry], bound: &[u8]) -> usize {
    entries.partition_point(|(key, _)| key[..] < *bound)
}

/// Returns true if all keys from `start` to just before `end` belong to one shard.
pub(super) fn is_in_one_shard(start: &[u8], end: &[u8]) -> bool {
    let Some(prefix) = start.first_chunk::<SHARD_KEY_BYTES>() else { return false };
    let mut next = *prefix;
    next[SHARD_KEY_BYTES - 1] = next[SHARD_KEY_BYTES - 1].saturating_add(1);
    end.starts_with(prefix) || end == next.as_slice()
}

pub(super) struct RangeCache {
    shards: Vec<RwLock<Shard>>,
    /// The shards share the capacity, because one index may need most of it.
    capacity: usize,
    bytes: AtomicUsize,
    refusals: AtomicUsize,
}

/// Ranges by their start.
type Ranges = BTreeMap<Slice, CachedRange>;

#[derive(Default)]
struct Shard {
    spaces: BTreeMap<u32, Ranges>,
    /// The timestamp of the last change to any key that belongs to the shard.
    changed_at: u64,
}

struct CachedRange {
    /// The first key after the range.
    end: Slice,
    /// In ascending order. A change copies them if a scan is reading them.
    entries: Arc<Vec<Entry>>,
    valid_from: u64,
    bytes: usize,
}

/// Returns the last range that starts at or before a key.
fn last_up_to<'r>(ranges: &'r mut Ranges, key: &[u8]) -> Option<(&'r Slice, &'r mut CachedRange)> {
    ranges.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
}

/// Some consecutive entries of a cached range.
#[derive(Default)]
pub(super) struct CachedEntries {
    entries: Option<Arc<Vec<Entry>>>,
    positions: Range<usize>,
}

impl CachedEntries {
    #[inline]
    pub(super) fn next_entry(&mut self, reverse: bool) -> Option<Entry> {
        let entries = self.entries.as_ref()?;
        let Range { start, end } = self.positions;
        // A clone changes a reference count atomically, so it would wait for main memory one value at a time.
        if start < end && (end - start).is_multiple_of(PREFETCH_ENTRIES) {
            let first = if reverse { end - PREFETCH_ENTRIES } else { start };
            entries.iter().skip(first).take(PREFETCH_ENTRIES).for_each(|(_, value)| prefetch_value(value));
        }
        let position = if reverse { self.positions.next_back() } else { self.positions.next() };
        entries.get(position?).cloned()
    }

    /// Discards up to `count` next entries, and returns their number.
    pub(super) fn skip(&mut self, count: usize, reverse: bool) -> usize {
        let count = count.min(self.positions.len());
        if reverse {
            self.positions.end -= count;
        } else {
            self.positions.start += count;
        }
        count
    }

    /// Discards the entries whose keys precede `key`.
    pub(super) fn skip_below(&mut self, key: &[u8]) {
        let remaining = self.entries.as_ref().and_then(|entries| entries.get(self.positions.clone()));
        self.positions.start += remaining.map_or(0, |entries| count_below(entries, key));
    }
}

impl RangeCache {
    pub(super) fn new(capacity: u64) -> Self {
        RangeCache {
            shards: (0..SHARDS).map(|_| RwLock::default()).collect(),
            capacity: capacity as usize,
            bytes: AtomicUsize::new(0),
            refusals: AtomicUsize::new(0),
        }
    }

    /// Returns the shard of a key. A short key is in no cached range.
    fn shard(&self, space: u32, key: &[u8]) -> Option<&RwLock<Shard>> {
        let hash = xxh3_64_with_seed(key.get(..SHARD_KEY_BYTES)?, u64::from(space));
        Some(&self.shards[hash as usize % SHARDS])
    }

    /// Splits a cached part off the start of `keys`, or off their end, and returns its entries in the published
    /// snapshot with this timestamp.
    pub(super) fn read(
        &self,
        space: u32,
        keys: &mut Range<Slice>,
        reverse: bool,
        snapshot: u64,
    ) -> Option<CachedEntries> {
        let shard = self.shard(space, &keys.start)?.read();
        let last_start = if reverse { Bound::Excluded(&keys.end[..]) } else { Bound::Included(&keys.start[..]) };
        let (start, range) = shard.spaces.get(&space)?.range::<[u8], _>((Bound::Unbounded, last_start)).next_back()?;
        let has_next_key = if reverse { keys.end <= range.end } else { keys.start < range.end };
        if !has_next_key || snapshot < range.valid_from {
            return None;
        }
        let is_whole = keys.start <= *start && range.end <= keys.end;
        let positions = if is_whole { 0..range.entries.len() } else { positions(&range.entries, keys) };
        let found = CachedEntries { positions, entries: Some(range.entries.clone()) };
        if reverse {
            keys.end = start.clone();
        } else {
            keys.start = range.end.clone();
        }
        Some(found)
    }

    /// Returns true if there is room for another range, or else counts a refusal.
    fn admit_scan(&self) -> bool {
        if self.bytes.load(Ordering::Relaxed) + 2 * RANGE_BYTES <= self.capacity {
            return true;
        }
        let refusals = self.refusals.fetch_add(1, Ordering::Relaxed) + 1;
        if refusals.is_multiple_of(self.capacity / BYTES_PER_REFUSAL) {
            self.clear(0);
        }
        false
    }

    fn reserve(&self, bytes: usize) -> bool {
        let add = |used: usize| (used + bytes <= self.capacity).then_some(used + bytes);
        self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
    }

    fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Caches the parts of `keys` that no range covers. `entries` are all that the snapshot has there, in order.
    fn fill_gaps(&self, space: u32, mut keys: Range<Slice>, entries: &[Entry], snapshot: u64) {
        let Some(mut shard) = self.shard(space, &keys.start).map(RwLock::write) else { return };
        let valid_from = shard.changed_at;
        if snapshot < valid_from {
            return;
        }
        let ranges = shard.spaces.entry(space).or_default();
        while keys.start < keys.end {
            if let Some((_, range)) = last_up_to(ranges, &keys.start).filter(|(_, range)| keys.start < range.end) {
                keys.start = range.end.clone();
                continue;
            }
            let next = ranges.range::<Slice, _>(keys.clone()).next();
            let gap = keys.start.clone()..next.map_or(&keys.end, |(start, _)| start).clone();
            let Some(end) = self.add(ranges, &gap, &entries[positions(entries, &gap)], valid_from) else { return };
            keys.start = end;
        }
    }

    /// Caches the start of a gap. Returns the end of that part, or `None` if the cache is full.
    fn add(&self, ranges: &mut Ranges, gap: &Range<Slice>, entries: &[Entry], valid_from: u64) -> Option<Slice> {
        let mut count = 0;
        let mut bytes = 0;
        while count < entries.len() && bytes < RANGE_BYTES {
            bytes += entry_bytes(&entries[count]);
            count += 1;
        }
        // Keys and values are copied, because they would keep their whole blocks in memory.
        let end = Slice::new(entries.get(count).map_or(&gap.end, |(key, _)| key));
        let copies = entries[..count].iter().map(|(key, value)| (Slice::new(key), Slice::new(value)));
        bytes += end.len();
        match last_up_to(ranges, &gap.start) {
            // The readers of a queue would otherwise leave a growing chain of empty ranges.
            Some((_, previous)) if previous.end == gap.start && previous.bytes + bytes <= RANGE_BYTES => {
                if !self.reserve(bytes) {
                    return None;
                }
                self.release(gap.start.len());
                Arc::make_mut(&mut previous.entries).extend(copies);
                previous.bytes = previous.bytes + bytes - gap.start.len();
                (previous.end, previous.valid_from) = (end.clone(), valid_from);
            }
            _ => {
                bytes += RANGE_OVERHEAD + gap.start.len();
                if !self.reserve(bytes) {
                    return None;
                }
                let range = CachedRange { end: end.clone(), entries: Arc::new(copies.collect()), valid_from, bytes };
                ranges.insert(Slice::new(&gap.start), range);
            }
        }
        Some(end)
    }

    /// Applies a write to the range that contains its key. Removes the range if the write does not fit.
    fn update(&self, ranges: &mut Ranges, key: &[u8], payload: Option<&[u8]>, timestamp: u64) {
        let Some((start, range)) = last_up_to(ranges, key).filter(|(_, range)| *key < range.end[..]) else { return };
        let entry = payload.map(|payload| (Slice::new(key), stamped(timestamp, payload, &mut Vec::new())));
        let position = count_below(&range.entries, key);
        let removed = range.entries.get(position).filter(|(own, _)| own[..] == *key).map_or(0, entry_bytes);
        let added = entry.as_ref().map_or(0, entry_bytes);
        let bytes = range.bytes + added - removed;
        if bytes > 2 * RANGE_BYTES || !self.reserve(added.saturating_sub(removed)) {
            self.release(range.bytes);
            let start = start.clone();
            ranges.remove(&start);
            return;
        }
        self.release(removed.saturating_sub(added));
        (range.bytes, range.valid_from) = (bytes, timestamp);
        let entries = Arc::make_mut(&mut range.entries);
        entries.splice(position..position + usize::from(removed > 0), entry);
        entries.shrink_to(2 * entries.len());
    }

    /// Removes all ranges, because any key may have changed at `timestamp`.
    pub(super) fn clear(&self, timestamp: u64) {
        for shard in &self.shards {
            let mut shard = shard.write();
            shard.changed_at = shard.changed_at.max(timestamp);
            let spaces = std::mem::take(&mut shard.spaces);
            drop(shard);
            self.release(spaces.values().flat_map(BTreeMap::values).map(|range| range.bytes).sum());
        }
    }

    /// Like [`RangeCache::clear`], for the ranges of some fragments.
    pub(super) fn invalidate(&self, fragments: &FragmentRanges, timestamp: u64) {
        for shard in &self.shards {
            let mut shard = shard.write();
            shard.changed_at = shard.changed_at.max(timestamp);
            for (space, ranges) in &mut shard.spaces {
                ranges.retain(|start, range| {
                    let is_stale = fragments.contains(*space, start);
                    if is_stale {
                        self.release(range.bytes);
                    }
                    !is_stale
                });
            }
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) as u64
    }

    /// Applies the journaled writes of a commit to the range cache. Call it before the commit is published.
    pub(super) fn apply(&self, writes: &WriteSet, timestamp: u64) {
        for part in writes.parts() {
            // A shard without ranges gets none before the commit is published, so its further keys need no lock.
            let mut uncached_prefix = None;
            for (key, payload) in part.journaled().iter() {
                let key = finalize_key(key, timestamp);
                let prefix = key.first_chunk::<SHARD_KEY_BYTES>().copied();
                if prefix != uncached_prefix
                    && let Some(shard) = self.shard(part.space.index, &key)
                {
                    let mut shard = shard.write();
                    shard.changed_at = shard.changed_at.max(timestamp);
                    match shard.spaces.get_mut(&part.space.index) {
                        Some(ranges) => self.update(ranges, &key, payload, timestamp),
                        None => uncached_prefix = prefix,
                    }
                }
            }
        }
    }
}

/// The entries that a scan has read so far from a published snapshot.
pub(super) struct Recording {
    cache: Arc<RangeCache>,
    space: u32,
    keys: Range<Slice>,
    snapshot: u64,
    entries: Vec<Entry>,
    bytes: usize,
    max_bytes: usize,
}

impl Recording {
    /// Starts to record a scan of keys that [are in one shard](is_in_one_shard), if the cache may accept it.
    pub(super) fn start(cache: &Arc<RangeCache>, space: u32, keys: Range<Slice>, snapshot: u64) -> Option<Box<Self>> {
        if snapshot < cache.shard(space, &keys.start)?.read().changed_at {
            return None;
        }
        let new = || {
            Box::new(Recording {
                cache: cache.clone(),
                space,
                keys,
                snapshot,
                entries: Vec::new(),
                bytes: 0,
                max_bytes: MAX_SCAN_BYTES,
            })
        };
        cache.admit_scan().then(new)
    }

    /// Raises the limit of the scan's size, because it skips entries.
    pub(super) fn allow_skips(&mut self) {
        self.max_bytes = MAX_SCAN_BYTES.max(self.cache.capacity / SKIP_SHARE);
    }

    /// Adds the next entry. Returns false if the scan is too large for the cache.
    pub(super) fn push(&mut self, entry: &Entry) -> bool {
        let bytes = entry_bytes(entry);
        self.bytes += bytes;
        self.entries.push(entry.clone());
        bytes <= RANGE_BYTES / 2 && self.bytes <= self.max_bytes
    }

    /// Offers the entries to the cache. Unless the scan `has_ended`, they cover only the keys up to the last one.
    pub(super) fn finish(self, is_reversed: bool, has_ended: bool) {
        let Recording { cache, space, mut keys, snapshot, mut entries, .. } = self;
        match entries.last() {
            _ if has_ended => {}
            None => return,
            Some((last, _)) if is_reversed => keys.start = last.clone(),
            Some((last, _)) => keys.end = successor(last),
        }
        if is_reversed {
            entries.reverse();
        }
        cache.fill_gaps(space, keys, &entries, snapshot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions, View, stamped_key};
    use atoll_model::Result;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    /// The first byte of each key's payload.
    type Model = BTreeMap<Vec<u8>, u8>;

    fn random_key(random: &mut SmallRng) -> [u8; 8] {
        [0, 0, 0, 1, 0, random.random_range(0..2), random.random_range(0..2), random.random_range(0..12)]
    }

    /// Scans nested prefixes and overlapping ranges in both directions, skips the start of some, and abandons some.
    fn check(view: &View, model: &Model, random: &mut SmallRng) -> Result<()> {
        for _ in 0..8 {
            let key = random_key(random);
            let length = random.random_range(5..=8_usize);
            let prefix = &key[..length];
            let reverse = random.random_bool(0.5);
            let mut expected: Vec<(Vec<u8>, u8)> = model.clone().into_iter().collect();
            let mut scan = if random.random_bool(0.3) {
                expected.retain(|(key, _)| key.starts_with(prefix));
                view.scan_prefix(prefix, reverse)
            } else {
                let end = random_key(random);
                expected.retain(|(key, _)| prefix <= key.as_slice() && key.as_slice() < end.as_slice());
                view.scan_cached(Bound::Included(prefix), Bound::Excluded(end.as_slice()), reverse)
            };
            if reverse {
                expected.reverse();
            }
            let offset = random.random_range(0..3_usize) * random.random_range(0..6_usize);
            assert_eq!(scan.skip_entries(offset)?, expected.drain(..offset.min(expected.len())).len());
            let limit = if random.random_bool(0.5) { random.random_range(0..4) } else { usize::MAX };
            expected.truncate(limit);
            let mut actual = Vec::new();
            for entry in scan.take(limit) {
                let (key, value) = entry?;
                actual.push((key.to_vec(), value.payload()[0]));
            }
            assert_eq!(actual, expected, "{prefix:?}");
        }
        check_skips(view, model, random)
    }

    /// Skips ahead between the steps of a scan, within its cached entries and beyond them.
    fn check_skips(view: &View, model: &Model, random: &mut SmallRng) -> Result<()> {
        let prefix = [0_u8, 0, 0, 1, 0, 0];
        let mut scan = view.scan_prefix(&prefix, false);
        let mut expected: Vec<Vec<u8>> = model.keys().filter(|key| key.starts_with(&prefix)).cloned().collect();
        for _ in 0..4 {
            let target = random_key(random);
            if scan.skip_cached(&target) {
                expected.retain(|key| key.as_slice() >= target.as_slice());
            }
            let actual = scan.next().transpose()?.map(|(key, _)| key.to_vec());
            assert_eq!(actual, (!expected.is_empty()).then(|| expected.remove(0)), "{target:?}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn cached_ranges_match_each_snapshot() -> Result<()> {
        let dir = tempfile::tempdir().expect("should create a directory");
        let options = StoreOptions { disk_reserve: 0, bulk_keys: 10, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options)?;
        let space = store.space("s")?;
        let other = store.space("other")?;
        let mut random = SmallRng::seed_from_u64(1);
        let mut model = Model::new();
        let mut views = Vec::new();
        for round in 0..200_u8 {
            let txn = store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() });
            let key = random_key(&mut random);
            let is_stamped = round % 10 == 5;
            if round % 70 == 9 {
                for number in 0..20_u8 {
                    let key = [key.as_slice(), &[round, number]].concat();
                    txn.put_new(&space, &key, &[round])?;
                    model.insert(key, round);
                }
            } else if is_stamped {
                txn.put(&space, &stamped_key(key, &[]), &[round])?;
            } else if random.random_bool(0.7) {
                txn.put(&space, &key, &vec![round; random.random_range(1..4500)])?;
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
            if round % 8 == 0 {
                store.shared.snapshots.range_cache.clear(0);
            }
            views.push((store.view(space.clone()), model.clone()));
            // Older snapshots read both before and after the latest one has filled the cache.
            let recent = &views[views.len().saturating_sub(3)..];
            for (view, expected) in recent.iter().chain(recent) {
                check(view, expected, &mut random)?;
            }
            check(&store.view(other.clone()), &Model::new(), &mut random)?;
        }
        let cache = &store.shared.snapshots.range_cache;
        let absent = [0_u8, 0, 0, 1, 0, 0, 9];
        cache.clear(0);
        assert_eq!(store.view(space.clone()).scan_prefix(&absent, false).count(), 0);
        let txn = store.begin(TxnOptions::default());
        txn.put(&space, &absent, &[1])?;
        txn.commit().await?;
        let mut keys = Slice::new(&absent)..Slice::new(&[0, 0, 0, 1, 0, 0, 10]);
        let cached = cache.read(space.index, &mut keys, false, store.timestamp());
        assert!(cached.and_then(|mut entries| entries.next_entry(false)).is_some());
        cache.clear(0);
        assert_eq!(cache.bytes(), 0);
        Ok(())
    }

    #[test]
    fn full_cache_stays_bounded_and_admits_new_ranges() {
        const CAPACITY: u64 = 32 << 10;
        let cache = Arc::new(RangeCache::new(CAPACITY));
        let keys = |number: u64| Slice::new(&(2 * number).to_be_bytes())..Slice::new(&(2 * number + 1).to_be_bytes());
        let scan = |number: u64| {
            if let Some(recording) = Recording::start(&cache, 0, keys(number), 1) {
                recording.finish(false, true);
            }
        };
        let is_cached = |number: u64| cache.read(0, &mut keys(number), false, 1).is_some();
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
