//! Reads the previous values of many keys. A large commit often writes adjacent keys, which a scan reads much faster
//! than lookups do. A small one has its values cached, so that the committer need not wait for the disk.

use crate::kv::cursor;
use crate::kv::snapshots::Published;
use crate::kv::space::Space;
use atoll_model::probes;
use fjall::Slice;
use std::ops::Bound;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// The number of keys whose previous values are first sought with one scan.
const SCAN_KEYS: usize = 128;
/// That scan may pass this many entries, and further ones for each key that it reaches.
const FREE_SCAN_ENTRIES: usize = 16;
const SCAN_ENTRIES_PER_KEY: usize = 4;

/// The size of the values at which a scan ends.
const MAX_SCAN_BYTES: usize = 4 << 20;

/// A lookup that takes this long has probably read the disk.
const SLOW_LOOKUP: Duration = Duration::from_micros(40);
/// The number of keys that are preloaded at first, and after each slow lookup.
const FIRST_PRELOADED_KEYS: usize = 4;
const NEXT_PRELOADED_KEYS: usize = 64;

/// The most threads that preload keys together, and the fewest keys for each.
const MAX_PRELOADING_THREADS: usize = 16;
const MIN_KEYS_PER_THREAD: usize = 16;

fn is_slow(look_up: impl FnOnce()) -> bool {
    let started_at = Instant::now();
    look_up();
    started_at.elapsed() >= SLOW_LOOKUP
}

/// Brings the values of keys into the caches, by calling `look_up`. While they seem to be there already, it tries only
/// a few.
pub(crate) fn preload<K>(keys: &[K], mut look_up: impl FnMut(&K)) {
    let mut end = FIRST_PRELOADED_KEYS;
    for (position, key) in keys.iter().enumerate() {
        if position >= end && !position.is_multiple_of(NEXT_PRELOADED_KEYS) {
            continue;
        }
        if is_slow(|| look_up(key)) {
            end = position + NEXT_PRELOADED_KEYS;
        }
    }
}

/// Like [`preload`], but waits for several reads of the disk at a time. Does nothing for a few keys.
pub(crate) fn preload_in_parallel<K: Sync>(keys: &[K], look_up: impl Fn(&K) + Sync) {
    if keys.len() < 2 * MIN_KEYS_PER_THREAD {
        return;
    }
    let mut samples = keys.iter().step_by(keys.len().div_ceil(FIRST_PRELOADED_KEYS));
    if !samples.any(|key| is_slow(|| look_up(key))) {
        return;
    }
    thread::scope(|scope| {
        for part in keys.chunks(keys.len().div_ceil(MAX_PRELOADING_THREADS).max(MIN_KEYS_PER_THREAD)) {
            // If a thread cannot be started, the committer reads its keys.
            let _ = thread::Builder::new().name("atoll-preload".into()).spawn_scoped(scope, || preload(part, &look_up));
        }
    });
}

/// Returns the number of keys that [`scan_previous`] needs for a scan.
pub(crate) fn scan_keys() -> usize {
    probes::threshold("undo: keys that one scan reads", 2, SCAN_KEYS)
}

/// Returns the stored values of the first of some ascending keys, as far as a short scan gets. The others need lookups.
pub(super) fn scan_previous(space: &Arc<Space>, snapshot: &Arc<Published>, keys: &[&[u8]]) -> Vec<Option<Slice>> {
    let mut values = Vec::new();
    if keys.len() < scan_keys() {
        return values;
    }
    let range = (Bound::Included(Slice::new(keys[0])), Bound::Included(Slice::new(keys[keys.len() - 1])));
    let mut entries = cursor::open(space, snapshot, range, false);
    let mut budget = FREE_SCAN_ENTRIES;
    let mut bytes = 0;
    while budget > 0 && bytes < MAX_SCAN_BYTES {
        budget -= 1;
        let Some(entry) = entries.next() else {
            values.resize(keys.len(), None);
            break;
        };
        // A lookup meets the error again, if it concerns one of the keys.
        let Ok((found, value)) = entry else { break };
        bytes += value.len();
        while let Some(key) = keys.get(values.len()).filter(|key| ***key <= found[..]) {
            budget += SCAN_ENTRIES_PER_KEY;
            values.push((**key == found[..]).then(|| value.clone()));
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{HashMap, HashSet};

    fn preloaded(is_cold: impl Fn(usize) -> bool) -> Vec<usize> {
        let mut read = Vec::with_capacity(10_000);
        preload(&Vec::from_iter(0..10_000), |key| {
            read.push(*key);
            if is_cold(*key) {
                thread::sleep(SLOW_LOOKUP);
            }
        });
        read
    }

    #[test]
    fn preloading_skips_keys_only_while_lookups_are_quick() {
        let read = preloaded(|key| (6400..6500).contains(&key));
        assert!((0..FIRST_PRELOADED_KEYS).chain(6400..6500).all(|key| read.contains(&key)));
        assert!(read.len() < 5000, "{}", read.len());
    }

    #[test]
    fn many_slow_lookups_are_spread_over_threads() {
        let readers = |count: usize| {
            let readers = parking_lot::Mutex::new(HashMap::new());
            preload_in_parallel(&Vec::from_iter(0..count), |key| {
                readers.lock().insert(*key, thread::current().id());
                thread::sleep(SLOW_LOOKUP);
            });
            let readers = readers.into_inner();
            (readers.len(), readers.into_values().collect::<HashSet<_>>().len())
        };
        assert_eq!(readers(10), (0, 0));
        assert_eq!(readers(64), (64, 4));
        assert_eq!(readers(1600), (1600, MAX_PRELOADING_THREADS));
    }
}
