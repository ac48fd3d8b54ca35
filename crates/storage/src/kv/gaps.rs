//! Remembers the *gaps* of a space: key ranges in which scans have found many deleted keys and no live one. Later scans
//! seek past them, so a queue is read as quickly before its tombstones are compacted as afterward.
//!
//! A scan knows only that a range is empty in its own snapshot, and later commits may have written to it. The committer
//! cuts each key that it writes out of the gaps. A new gap therefore serves later snapshots only if nothing was written
//! in the meantime, or once a second scan has found it still empty.
//!
//! Gaps are kept in memory, so a restarted node or a new leader must find them again. They do not skip a transaction's
//! own deletes. A scan at a time that is no longer recent still passes all undo records of its range.
//!
//! Invariants:
//! - A gap has no key in the snapshot `empty_at`, and no commit after `unwritten_since` has put a key into it.
//!   Test: `gaps_are_empty_in_the_snapshots_that_use_them`.
//! - The gaps do not overlap, and stay within [`MAX_BYTES`]. Test: `full_set_keeps_the_costliest_gaps`.

use super::keys::successor;
use fjall::Slice;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};

/// The memory limit for the gaps of one space.
const MAX_BYTES: usize = 1 << 20;
/// The approximate size of a gap without its bounds.
const GAP_OVERHEAD: usize = 128;

#[derive(Clone)]
struct Gap {
    keys: Range<Slice>,
    empty_at: u64,
    unwritten_since: u64,
    /// An estimate of the entries that a scan would pass without the gap.
    cost: u64,
}

impl Gap {
    /// Returns true if the gap is also empty in all later snapshots.
    fn is_lasting(&self) -> bool {
        self.unwritten_since <= self.empty_at
    }

    fn is_empty_at(&self, snapshot: u64) -> bool {
        snapshot == self.empty_at || (self.is_lasting() && snapshot > self.empty_at)
    }

    /// Returns true if each of these snapshots, and each later one, can use either both gaps or neither.
    fn can_join(&self, other: &Gap, snapshots: &[u64]) -> bool {
        let is_indifferent = |snapshot: &u64| self.is_empty_at(*snapshot) == other.is_empty_at(*snapshot);
        self.is_lasting() && other.is_lasting() && snapshots.iter().all(is_indifferent)
    }

    fn part(&self, start: &Slice, end: &Slice) -> Gap {
        Gap { keys: start.clone()..end.clone(), ..*self }
    }

    fn bytes(&self) -> usize {
        GAP_OVERHEAD + self.keys.start.len() + self.keys.end.len()
    }
}

/// The gaps of one space.
#[derive(Default)]
pub(crate) struct Gaps(RwLock<GapSet>);

impl Gaps {
    /// If `key` is in a gap that is empty in a snapshot, returns the bound at which the gaps end in the direction of
    /// a scan: the first key above them, or their own first key.
    pub(super) fn skip(&self, key: &[u8], reverse: bool, snapshot: u64) -> Option<Slice> {
        let set = self.0.read();
        let is_usable = |gap: &&Gap| gap.is_empty_at(snapshot);
        let mut gap = set.containing(key).filter(is_usable)?;
        loop {
            let neighbor = if reverse { set.ending_at(&gap.keys.start) } else { set.by_start.get(&gap.keys.end) };
            match neighbor.filter(is_usable) {
                Some(neighbor) => gap = neighbor,
                None if reverse => return Some(gap.keys.start.clone()),
                None => return Some(gap.keys.end.clone()),
            }
        }
    }

    /// Records that a published snapshot has none of `keys`, and that a scan passed `cost` entries to find that out.
    /// `in_use` has the timestamps of the snapshots that may still be read.
    pub(super) fn record(&self, keys: &Range<Slice>, snapshot: u64, cost: u64, in_use: &[u64]) {
        // The originals would keep their whole blocks in memory.
        let keys = Slice::new(&keys.start)..Slice::new(&keys.end);
        let mut set = self.0.write();
        let known = set.cut(&keys);
        let cost = cost.saturating_add(known.iter().map(|gap| gap.cost).max().unwrap_or(0));
        let found = Gap { keys, empty_at: snapshot, unwritten_since: set.written_at, cost };
        let mut from = found.keys.start.clone();
        for gap in known {
            set.append(found.part(&from, &gap.keys.start), in_use);
            from = gap.keys.end.clone();
            let empty_at = if gap.is_lasting() { gap.empty_at } else { gap.empty_at.max(snapshot) };
            set.append(Gap { empty_at, cost, ..gap }, in_use);
        }
        set.append(found.part(&from, &found.keys.end), in_use);
        if let Some(next) = set.remove(&found.keys.end) {
            set.append(next, in_use);
        }
        set.shrink();
    }

    /// Removes from the gaps the keys that a commit puts, and the ranges that it loads, each given by its first and last
    /// key. Call it before the commit is published.
    pub(super) fn fill<'a>(
        &self,
        keys: impl Iterator<Item = impl AsRef<[u8]>>,
        loads: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        timestamp: u64,
    ) {
        let mut set = self.0.write();
        set.written_at = set.written_at.max(timestamp);
        if set.by_start.is_empty() {
            return;
        }
        for (first, last) in loads {
            set.cut(&(Slice::new(first)..successor(last)));
        }
        for key in keys {
            let key = key.as_ref();
            if set.containing(key).is_some() {
                set.cut(&(Slice::new(key)..successor(key)));
                set.shrink();
            }
        }
        set.shrink();
    }
}

#[derive(Default)]
struct GapSet {
    by_start: BTreeMap<Slice, Gap>,
    bytes: usize,
    /// The timestamp of the last commit to the space.
    written_at: u64,
}

impl GapSet {
    fn last_up_to(&self, start: Bound<&[u8]>) -> Option<&Gap> {
        self.by_start.range::<[u8], _>((Bound::Unbounded, start)).next_back().map(|(_, gap)| gap)
    }

    fn containing(&self, key: &[u8]) -> Option<&Gap> {
        self.last_up_to(Bound::Included(key)).filter(|gap| *key < gap.keys.end[..])
    }

    fn ending_at(&self, end: &[u8]) -> Option<&Gap> {
        self.last_up_to(Bound::Excluded(end)).filter(|gap| gap.keys.end[..] == *end)
    }

    fn insert(&mut self, gap: Gap) {
        if gap.keys.start < gap.keys.end {
            self.bytes += gap.bytes();
            self.by_start.insert(gap.keys.start.clone(), gap);
        }
    }

    fn remove(&mut self, start: &[u8]) -> Option<Gap> {
        let gap = self.by_start.remove(start)?;
        self.bytes -= gap.bytes();
        Some(gap)
    }

    /// Inserts a gap, and joins it to the one below. A joined gap serves only the snapshots that can use both parts.
    fn append(&mut self, mut gap: Gap, in_use: &[u64]) {
        if gap.keys.start >= gap.keys.end {
            return;
        }
        if let Some(below) = self.ending_at(&gap.keys.start).filter(|below| below.can_join(&gap, in_use)).cloned() {
            self.remove(&below.keys.start);
            gap = Gap {
                keys: below.keys.start..gap.keys.end,
                empty_at: below.empty_at.max(gap.empty_at),
                unwritten_since: below.unwritten_since.max(gap.unwritten_since),
                cost: below.cost.max(gap.cost),
            };
        }
        self.insert(gap);
    }

    /// Removes the parts of gaps that lie within `keys`, and returns them in ascending order.
    fn cut(&mut self, keys: &Range<Slice>) -> Vec<Gap> {
        let mut removed = Vec::new();
        let overlaps = |gap: &&Gap| keys.start < gap.keys.end;
        while let Some(gap) = self.last_up_to(Bound::Excluded(&keys.end[..])).filter(overlaps).cloned() {
            self.remove(&gap.keys.start);
            self.insert(gap.part(&gap.keys.start, &keys.start));
            self.insert(gap.part(&keys.end, &gap.keys.end));
            removed.push(gap.part(Ord::max(&gap.keys.start, &keys.start), Ord::min(&gap.keys.end, &keys.end)));
        }
        removed.reverse();
        removed
    }

    /// Drops the cheaper half of the gaps while they need too much memory.
    fn shrink(&mut self) {
        while self.bytes > MAX_BYTES {
            let mut costs: Vec<u64> = self.by_start.values().map(|gap| gap.cost).collect();
            costs.sort_unstable();
            let median = costs[costs.len() / 2];
            self.by_start.retain(|_, gap| gap.cost > median);
            self.bytes = self.by_start.values().map(Gap::bytes).sum();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use std::collections::BTreeSet;
    use std::iter;

    /// Interleaves commits with scans of old and new snapshots. A commit is published only after some further scans.
    #[test]
    fn gaps_are_empty_in_the_snapshots_that_use_them() {
        const KEYS: u8 = 24;
        let mut later_uses = 0;
        for seed in 0..50 {
            let mut random = SmallRng::seed_from_u64(seed);
            let gaps = Gaps::default();
            let mut snapshots = vec![BTreeSet::<u8>::new()];
            for timestamp in 1..60_u64 {
                let mut live = snapshots[snapshots.len() - 1].clone();
                live.retain(|_| random.random_bool(0.6));
                let first = random.random_range(0..KEYS);
                let last = first + random.random_range(0..3);
                live.extend([first, last]);
                if random.random_bool(0.8) {
                    gaps.fill([[first], [last]].into_iter(), iter::empty(), timestamp);
                } else {
                    gaps.fill(iter::empty::<[u8; 1]>(), iter::once((&[first][..], &[last][..])), timestamp);
                }
                for _ in 0..3 {
                    let snapshot = timestamp - 1 - random.random_range(0..timestamp.min(4));
                    let start = random.random_range(0..KEYS);
                    let end = snapshots[snapshot as usize].range(start..).next().copied().unwrap_or(KEYS);
                    let in_use: Vec<u64> = (0..timestamp).filter(|_| random.random_bool(0.1)).collect();
                    if start < end {
                        gaps.record(&(Slice::new(&[start])..Slice::new(&[end])), snapshot, 1, &in_use);
                    }
                }
                snapshots.push(live);
                for (snapshot, live) in snapshots.iter().enumerate().rev().take(8) {
                    for key in 0..KEYS {
                        let Some(end) = gaps.skip(&[key], false, snapshot as u64) else { continue };
                        let start = gaps.skip(&[key], true, snapshot as u64).expect("the key is in a gap");
                        let hidden = live.iter().find(|key| start[..] <= [**key][..] && [**key][..] < end[..]);
                        assert_eq!(hidden, None, "seed {seed}, snapshot {snapshot}");
                        later_uses += usize::from(snapshot as u64 == timestamp);
                    }
                }
            }
        }
        assert!(later_uses > 1000, "{later_uses}");
    }

    #[test]
    fn full_set_keeps_the_costliest_gaps() {
        let gaps = Gaps::default();
        let key = |number: u32| Slice::new(&number.to_be_bytes());
        gaps.record(&(key(0)..key(1)), 0, 1_000_000, &[]);
        for number in 1..20_000 {
            gaps.record(&(key(2 * number)..key(2 * number + 1)), 0, 40, &[]);
            assert!(gaps.0.read().bytes <= MAX_BYTES);
        }
        assert_eq!(gaps.skip(&key(0), false, 0), Some(key(1)));

        gaps.record(&(key(0)..key(100_000)), 0, 1, &[]);
        assert_eq!(gaps.0.read().by_start.len(), 1);
        gaps.fill((0..100_000).map(key), iter::empty(), 1);
        assert!(gaps.0.read().bytes <= MAX_BYTES);
    }
}
