//! The implicit locks of one owner in one lock space: a buffer in memory, and the [runs](super::run) to which earlier
//! buffers were [spilled](super::spilling). A key can be in several of these layers.
//!
//! Invariant: a lookup under the mutexes of the lock table reads no file. It lists the runs that it needs in
//! [`RunReads`], and is repeated once they have been read. Test: `concurrent_large_transactions_exclude_each_other`.

use super::LockMode;
use super::grants::Grants;
use super::ids::Holder;
use super::merge::Merge;
use super::run::Run;
use super::savepoints::{Level, LockLog};
use crate::kv::keys::MAX_KEY;
use crate::kv::sorted::{NewEntry, SortedMap};
use fjall::Slice;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;

/// A range that a prepared transaction of release 0.5 or earlier has locked instead of its keys.
#[derive(Clone)]
pub(crate) struct LockedRange {
    pub(crate) mode: LockMode,
    pub(crate) first: Slice,
    pub(crate) last: Slice,
}

impl LockedRange {
    fn contains(&self, key: &[u8]) -> bool {
        &self.first[..] <= key && key <= &self.last[..]
    }
}

/// Returns true if a set can store a key. Any other key is locked explicitly.
pub(super) fn fits_in_set(key: &[u8]) -> bool {
    (1..=MAX_KEY).contains(&key.len())
}

/// The payload of each key is its encoded [`Grants`].
#[derive(Default)]
pub(super) struct Layers {
    pub(super) buffer: SortedMap,
    /// The previous buffer, until it has been written.
    pub(super) frozen: Option<Arc<SortedMap>>,
    /// The runs from the oldest to the newest, each with the number of merges that its keys have passed.
    pub(super) runs: Vec<(Arc<Run>, u32)>,
    pub(super) ranges: Vec<LockedRange>,
    /// An upper bound on the modes. A request that is compatible with it needs no lookup.
    strongest: Option<LockMode>,
    lowest_level: Option<Level>,
}

impl Layers {
    fn maps(&self) -> impl Iterator<Item = &SortedMap> {
        std::iter::once(&self.buffer).chain(self.frozen.as_deref())
    }

    fn raise_bounds(&mut self, mode: LockMode, level: Level, log: &mut LockLog) {
        self.strongest = self.strongest.max(Some(mode));
        self.lowest_level = Some(self.lowest_level.map_or(level, |lowest| lowest.min(level)));
        log.record_implicit(level);
    }
}

/// The results of looking up one key in runs, and the runs that are still to be read.
#[derive(Default)]
pub(super) struct RunReads {
    done: Vec<(Arc<Run>, Option<Slice>)>,
    pending: Vec<Arc<Run>>,
}

impl RunReads {
    pub(super) fn is_complete(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn complete(&mut self, key: &[u8]) -> io::Result<()> {
        for run in self.pending.drain(..) {
            let payload = run.spill().get(key)?;
            self.done.push((run, payload));
        }
        Ok(())
    }
}

pub(super) struct LockSet {
    pub(super) owner: Holder,
    pub(super) space: u64,
    /// The owner's log.
    pub(super) held: Arc<Mutex<LockLog>>,
    pub(super) layers: Mutex<Layers>,
}

impl LockSet {
    /// Adds locks on ascending keys, at `level` or else at the current one. Returns the growth of the buffer in bytes.
    ///
    /// This does not search the runs, so an owner never reads its own files to lock an uncontended key.
    pub(super) fn add(&self, keys: &[&[u8]], mode: LockMode, level: Option<Level>) -> usize {
        let mut layers = self.layers.lock();
        let mut log = self.held.lock();
        let level = level.unwrap_or(log.level);
        layers.raise_bounds(mode, level, &mut log);
        let buffer = &mut layers.buffer;
        let bytes_before = buffer.bytes();
        let payload = Grants::single(mode, level).encode();
        let add_key = |buffer: &mut SortedMap, key: &[u8]| {
            if !buffer.contains(key) {
                return buffer.set(key, Some(&payload[..]));
            }
            let mut grants = Grants::decode(buffer.get(key).flatten().unwrap_or_default(), &log.undone);
            grants.add(mode, level);
            buffer.set(key, Some(&grants.encode()[..]));
        };
        if let [key] = keys {
            add_key(buffer, key);
        } else {
            let entries: Vec<NewEntry<'_>> = keys.iter().map(|key| (*key, &payload[..])).collect();
            let mut rest = entries.as_slice();
            while let Some(&(key, _)) = rest.split_off_first() {
                add_key(buffer, key);
                let count = buffer.fill_page(rest, &SortedMap::default());
                rest = &rest[count..];
            }
        }
        buffer.bytes().saturating_sub(bytes_before)
    }

    /// Extends the range of a mode to a key.
    pub(super) fn extend_range(&self, key: &[u8], mode: LockMode) {
        let mut layers = self.layers.lock();
        layers.raise_bounds(mode, 0, &mut self.held.lock());
        match layers.ranges.iter_mut().find(|range| range.mode == mode) {
            Some(range) if key < &range.first[..] => range.first = Slice::new(key),
            Some(range) if key > &range.last[..] => range.last = Slice::new(key),
            Some(_) => {}
            None => layers.ranges.push(LockedRange { mode, first: Slice::new(key), last: Slice::new(key) }),
        }
    }

    /// Returns the encoded grants of a key, including undone ones. They are incomplete unless `reads` is complete. With
    /// a `request`, the result may be empty if none of them conflicts with it.
    pub(super) fn find(&self, key: &[u8], request: Option<LockMode>, reads: &mut RunReads) -> Vec<u8> {
        let mut encoded = Vec::new();
        let layers = self.layers.lock();
        if request.is_some_and(|mode| layers.strongest.is_none_or(|strongest| !mode.conflicts(strongest))) {
            return encoded;
        }
        for map in layers.maps().filter(|map| map.contains(key)) {
            encoded.extend_from_slice(map.get(key).flatten().unwrap_or_default());
        }
        for range in layers.ranges.iter().filter(|range| range.contains(key)) {
            encoded.extend_from_slice(&Grants::single(range.mode, 0).encode());
        }
        for (run, _) in layers.runs.iter().filter(|(run, _)| run.overlaps(key, key)) {
            match reads.done.iter().find(|(other, _)| Arc::ptr_eq(other, run)) {
                Some((_, Some(payload))) => encoded.extend_from_slice(payload),
                Some((_, None)) => {}
                None => reads.pending.push(run.clone()),
            }
        }
        encoded
    }

    /// Returns the strongest mode of the encoded grants that are not undone.
    pub(super) fn strongest_of(&self, encoded: &[u8]) -> Option<LockMode> {
        if encoded.is_empty() {
            return None;
        }
        Grants::decode(encoded, &self.held.lock().undone).strongest()
    }

    /// Adds those of the ascending `keys` to `found` that the layers in memory have, even if they are undone. Returns
    /// the runs that may have others.
    pub(super) fn find_all<'a>(&self, keys: &[&'a [u8]], found: &mut impl Extend<&'a [u8]>) -> Vec<Arc<Run>> {
        let (Some(&first), Some(&last)) = (keys.first(), keys.last()) else { return Vec::new() };
        let layers = self.layers.lock();
        for map in layers.maps().filter(|map| map.first_key_from(first).is_some_and(|next| next <= last)) {
            found.extend(keys.iter().copied().filter(|key| map.contains(key)));
        }
        for range in &layers.ranges {
            found.extend(keys.iter().copied().filter(|key| range.contains(key)));
        }
        layers.runs.iter().filter(|(run, _)| run.overlaps(first, last)).map(|(run, _)| run.clone()).collect()
    }

    /// Returns all locks except the ranges. Later changes are not reflected.
    pub(super) fn snapshot(&self) -> Merge {
        let layers = self.layers.lock();
        let maps = std::iter::once(Arc::new(layers.buffer.clone())).chain(layers.frozen.clone()).collect();
        let runs = layers.runs.iter().map(|(run, _)| run.clone()).collect();
        Merge::new(maps, runs, self.held.lock().undone.clone())
    }

    /// Returns a lower bound on the levels.
    pub(super) fn lowest_level(&self) -> Level {
        self.layers.lock().lowest_level.unwrap_or(Level::MAX)
    }

    /// Returns the number of keys in all layers.
    pub(super) fn key_count(&self) -> usize {
        let layers = self.layers.lock();
        layers.maps().map(SortedMap::len).chain(layers.runs.iter().map(|(run, _)| run.spill().entry_count())).sum()
    }
}

/// The sets of all owners, by lock space.
#[derive(Default)]
pub(super) struct ImplicitLocks(HashMap<u64, Vec<Arc<LockSet>>>);

impl ImplicitLocks {
    #[inline]
    pub(super) fn sets(&self, space: u64) -> &[Arc<LockSet>] {
        self.0.get(&space).map_or(&[], Vec::as_slice)
    }

    pub(super) fn all_sets(&self) -> impl Iterator<Item = &Arc<LockSet>> {
        self.0.values().flatten()
    }

    pub(super) fn insert(&mut self, set: Arc<LockSet>) {
        self.0.entry(set.space).or_default().push(set);
    }

    /// Removes sets, and returns them.
    pub(super) fn remove(&mut self, matches: impl Fn(&LockSet) -> bool) -> Vec<Arc<LockSet>> {
        let mut removed = Vec::new();
        self.0.retain(|_, sets| {
            removed.extend(sets.extract_if(.., |set| matches(set)));
            !sets.is_empty()
        });
        removed
    }
}

/// What the sets decide about a request.
pub(super) enum SetDecision {
    Granted,
    WouldBlock,
    /// The request must be repeated after reading runs.
    NeedsReads,
    /// The key's queue has all locks that matter to the request.
    UseQueue,
}
