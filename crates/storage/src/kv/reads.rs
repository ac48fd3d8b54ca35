//! Serializability by backward validation (optimistic concurrency control; Özsu & Valduriez, section 5.3.3; Härder
//! 1984).
//!
//! A serializable transaction T reads one snapshot, taken at timestamp s, and records the keys and ranges that it
//! reads. When T commits with writes, the committer (a single thread that orders all commits) examines every commit C
//! with s < ts(C), regardless of C's isolation level. If C wrote something that T read, T fails with 40001. Otherwise T
//! gets the next timestamp.
//!
//! **Claim**: the committed serializable transactions are equivalent to their serial execution in timestamp order, with
//! read-only transactions placed at their snapshot.
//!
//! **Proof**: let T commit at t. T read from snapshot s, which is the state after all commits ≤ s. No commit in (s, t)
//! wrote any key or range that T read, so the same reads return the same results in the state after all commits < t.
//! Ranges also cover absent keys, so this includes phantoms. T therefore has the same effect as if it ran alone at t. A
//! read-only transaction reads exactly the state after all commits ≤ s, so it can be placed directly after s and needs
//! no validation. Fekete's read-only anomaly cannot occur, because every writer is already serialized at its own
//! timestamp. By induction over t, the history is serial. ∎
//!
//! A **prepared** transaction T is validated when it is prepared, and commits later at a time t that its coordinator
//! chooses. The claim still holds, because no commit in (s, t) wrote anything that T read. Validation ensures this up
//! to the prepare. After that, any such commit fails with 40001, regardless of its isolation level. The commit of
//! another prepared transaction P cannot be rejected, but it cannot conflict with T either: if P wrote something that T
//! read, whichever of the two was prepared later would have failed. T's read set is part of its durable record, so this
//! also holds after a crash. A [protected](super::Txn::protect_commit) commit at a lower isolation level is exempt. As
//! in PostgreSQL, it has no place in the serial order. A [staged](super::Txn::stage) transaction counts as prepared.
//! In a cluster, all transactions at lower levels are exempt.
//!
//! If T [reads at a time](super::Txn::read_at), it first checks the published commits in the undo log. The committer
//! then examines only the later ones.
//!
//! The read set may be coarser than the actual reads, because a memory limit replaces many keys and ranges of one
//! index of a fragment with their bounds. The keys of a large commit are replaced likewise. This can only cause
//! additional aborts. When the bounded [`History`] evicts old commits, transactions that would need them are aborted.
//!
//! Tests: `serializable_histories_are_serial`, `prevents_write_skew_between_prepared_transactions`.

use super::keys::{common_prefix, is_above, is_below};
use super::sorted::INDEX_PREFIX_LEN;
use super::space::Space;
use super::writes::WriteSet;
use atoll_model::{Error, ErrorKind, Result, invariant, probes};
use fjall::Slice;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::ops::Bound;

/// The number of keys that a transaction may record for one site before some are replaced with their bounds.
/// `MAX_RANGES` is the same limit for ranges.
const MAX_KEYS: usize = 100_000;
const MAX_RANGES: usize = 1_000;

/// The maximum number of keys in the commit history.
const MAX_HISTORY: usize = 1_000_000;

/// A range of keys.
pub(crate) type Range = (Bound<Slice>, Bound<Slice>);

#[derive(Clone, Default)]
struct SpaceReads {
    whole_site: bool,
    keys: HashSet<Slice>,
    ranges: Vec<Range>,
}

/// The read set of a serializable transaction.
#[derive(Clone, Default)]
pub(crate) struct ReadSet {
    spaces: HashMap<u32, SpaceReads>,
}

impl ReadSet {
    pub(crate) fn record_key(&mut self, space: &Space, key: &[u8]) {
        let reads = self.spaces.entry(space.index).or_default();
        if reads.whole_site || reads.keys.contains(key) {
            return;
        }
        reads.keys.insert(Slice::new(key));
        reads.enforce_limits();
    }

    pub(crate) fn record_range(&mut self, space: &Space, range: Range) {
        let reads = self.spaces.entry(space.index).or_default();
        if !reads.whole_site && !reads.ranges.contains(&range) {
            reads.ranges.push(range);
            reads.enforce_limits();
        }
    }

    /// Returns the keys and ranges that were read, by site.
    pub(crate) fn sites(
        &self,
    ) -> impl Iterator<Item = (u32, impl Iterator<Item = &Slice>, impl Iterator<Item = &Range>)> {
        static EVERYTHING: Range = (Bound::Unbounded, Bound::Unbounded);
        self.spaces.iter().map(|(space, reads)| {
            (*space, reads.keys.iter(), reads.ranges.iter().chain(reads.whole_site.then_some(&EVERYTHING)))
        })
    }

    fn has_read(&self, space: u32, key: &[u8]) -> bool {
        self.spaces.get(&space).is_some_and(|reads| {
            reads.whole_site || reads.keys.contains(key) || reads.ranges.iter().any(|range| contains(range, key))
        })
    }

    fn has_read_within(&self, space: u32, spans: &WrittenSpans) -> bool {
        self.spaces.get(&space).filter(|_| !spans.0.is_empty()).is_some_and(|reads| {
            reads.whole_site
                || reads.keys.iter().any(|key| spans.contains(key))
                || reads.ranges.iter().any(|range| spans.overlaps(range))
        })
    }

    /// Returns true if `writes` may change anything in this read set.
    pub(crate) fn conflicts_with(&self, writes: &WriteSet) -> bool {
        writes.parts().iter().any(|part| {
            self.spaces.contains_key(&part.space.index)
                && (self.has_read_within(part.space.index, &WrittenSpans::new(part.spilled_bounds()))
                    || part.buffered_keys().any(|key| self.has_read(part.space.index, key)))
        })
    }
}

/// Returns the leading bytes of a key, which identify a fragment and an index.
fn index_prefix(key: &[u8]) -> &[u8] {
    key.get(..INDEX_PREFIX_LEN).unwrap_or(key)
}

/// Returns the first and last key of each index of a fragment.
fn bounds_by_index<'a>(keys: impl Iterator<Item = &'a [u8]>) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let mut bounds: BTreeMap<&'a [u8], (&'a [u8], &'a [u8])> = BTreeMap::new();
    for key in keys {
        let (first, last) = bounds.entry(index_prefix(key)).or_insert((key, key));
        *first = key.min(*first);
        *last = key.max(*last);
    }
    bounds.into_values()
}

/// The inclusive bounds of written keys, which ascend and do not overlap.
struct WrittenSpans(Vec<(Slice, Slice)>);

impl WrittenSpans {
    fn new<'a>(bounds: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> WrittenSpans {
        let mut bounds = Vec::from_iter(bounds);
        bounds.sort_unstable();
        bounds.dedup_by(|next, previous| {
            let overlaps = next.0 <= previous.1;
            if overlaps {
                previous.1 = previous.1.max(next.1);
            }
            overlaps
        });
        WrittenSpans(bounds.into_iter().map(|(first, last)| (Slice::new(first), Slice::new(last))).collect())
    }

    fn contains(&self, key: &[u8]) -> bool {
        let next = self.0.partition_point(|(_, last)| &last[..] < key);
        self.0.get(next).is_some_and(|(first, _)| &first[..] <= key)
    }

    fn overlaps(&self, (lower, upper): &Range) -> bool {
        let next = self.0.partition_point(|(_, last)| is_below(last, lower));
        self.0.get(next).is_some_and(|(first, _)| !is_above(first, upper))
    }
}

/// The keys and ranges that were read in one index of a fragment.
#[derive(Default)]
struct IndexReads {
    keys: Vec<Slice>,
    ranges: Vec<Range>,
}

impl IndexReads {
    /// Returns a range that covers all of them. Their own bounds must be finite.
    fn bounds(&self) -> Range {
        let lowers = self.ranges.iter().filter_map(|(lower, _)| match lower {
            Bound::Included(key) | Bound::Excluded(key) => Some(key),
            Bound::Unbounded => None,
        });
        let uppers = self.ranges.iter().filter_map(|(_, upper)| match upper {
            Bound::Included(key) => Some((key, true)),
            Bound::Excluded(key) => Some((key, false)),
            Bound::Unbounded => None,
        });
        let upper = match uppers.chain(self.keys.iter().map(|key| (key, true))).max() {
            Some((key, true)) => Bound::Included(key.clone()),
            Some((key, false)) => Bound::Excluded(key.clone()),
            None => Bound::Unbounded,
        };
        (lowers.chain(&self.keys).min().cloned().map_or(Bound::Unbounded, Bound::Included), upper)
    }
}

impl SpaceReads {
    fn enforce_limits(&mut self) {
        let max_keys = probes::threshold("store: keys in a read set", 256, MAX_KEYS);
        if self.keys.len() > max_keys || self.ranges.len() > MAX_RANGES {
            self.coarsen(max_keys / 2, MAX_RANGES / 2);
        }
    }

    /// Replaces the reads of the indexes that have the most with their bounds, until the given numbers remain.
    #[cold]
    fn coarsen(&mut self, max_keys: usize, max_ranges: usize) {
        let mut keys = self.keys.len();
        let mut ranges = self.ranges.len();
        let mut by_index: BTreeMap<Slice, IndexReads> = BTreeMap::new();
        for key in self.keys.drain() {
            by_index.entry(Slice::new(index_prefix(&key))).or_default().keys.push(key);
        }
        for range in std::mem::take(&mut self.ranges) {
            match common_prefix(&range) {
                Some(prefix) => by_index.entry(Slice::new(&prefix)).or_default().ranges.push(range),
                None => self.ranges.push(range),
            }
        }
        let mut indexes = Vec::from_iter(by_index.into_values());
        indexes.sort_by_key(|index| Reverse(index.keys.len() * max_ranges + index.ranges.len() * max_keys));
        for index in indexes {
            if keys > max_keys && !index.keys.is_empty() || ranges > max_ranges && index.ranges.len() > 1 {
                keys -= index.keys.len();
                ranges = ranges + 1 - index.ranges.len();
                self.ranges.push(index.bounds());
            } else {
                self.keys.extend(index.keys);
                self.ranges.extend(index.ranges);
            }
        }
        if ranges > max_ranges {
            *self = SpaceReads { whole_site: true, ..SpaceReads::default() };
        }
    }
}

pub(super) fn contains((lower, upper): &Range, key: &[u8]) -> bool {
    (match lower {
        Bound::Included(l) => key >= l.as_ref(),
        Bound::Excluded(l) => key > l.as_ref(),
        Bound::Unbounded => true,
    }) && (match upper {
        Bound::Included(u) => key <= u.as_ref(),
        Bound::Excluded(u) => key < u.as_ref(),
        Bound::Unbounded => true,
    })
}

/// What one commit has written, by site.
#[derive(Default)]
struct WrittenKeys {
    keys: Vec<(u32, Slice)>,
    spans: Vec<(u32, WrittenSpans)>,
}

impl WrittenKeys {
    /// Keeps only the bounds of the keys of a site that has more than `max_keys`.
    fn new(writes: &WriteSet, max_keys: usize) -> WrittenKeys {
        let mut written = WrittenKeys::default();
        for part in writes.parts() {
            let site = part.space.index;
            let spans = if part.buffered_keys().nth(max_keys).is_some() {
                WrittenSpans::new(part.spilled_bounds().chain(bounds_by_index(part.buffered_keys())))
            } else {
                written.keys.extend(part.buffered_keys().map(|key| (site, Slice::new(key))));
                WrittenSpans::new(part.spilled_bounds())
            };
            if !spans.0.is_empty() {
                written.spans.push((site, spans));
            }
        }
        written
    }

    fn key_count(&self) -> usize {
        self.keys.len() + self.spans.iter().map(|(_, spans)| 2 * spans.0.len()).sum::<usize>()
    }

    fn conflicts_with(&self, reads: &ReadSet) -> bool {
        self.keys.iter().any(|(site, key)| reads.has_read(*site, key))
            || self.spans.iter().any(|(site, spans)| reads.has_read_within(*site, spans))
    }
}

/// The keys written by recent commits. Owned by the committer and maintained only while a serializable transaction is
/// open.
#[derive(Default)]
pub(crate) struct History {
    commits: VecDeque<(u64, WrittenKeys)>,
    keys: usize,
    /// Commits up to this timestamp have been evicted.
    floor: u64,
}

impl History {
    pub(crate) fn record(&mut self, timestamp: u64, writes: &WriteSet) {
        if writes.is_empty() {
            return;
        }
        let max_keys = probes::threshold("store: keys in the commit history", 256, MAX_HISTORY);
        let written = WrittenKeys::new(writes, max_keys / 4);
        let previous = self.commits.back().map_or(self.floor, |(previous, _)| *previous);
        invariant!(previous < timestamp, "the history is in commit order, but {timestamp} follows {previous}");
        self.keys += written.key_count();
        self.commits.push_back((timestamp, written));
        while self.keys > max_keys {
            let Some((timestamp, written)) = self.commits.pop_front() else { break };
            self.keys -= written.key_count();
            self.floor = timestamp;
        }
    }

    /// Discards the history up to `timestamp`. Transactions with an older snapshot then fail validation.
    pub(crate) fn clear(&mut self, timestamp: u64) {
        self.commits.clear();
        self.keys = 0;
        self.floor = timestamp;
    }

    /// Validates a transaction that read at `snapshot` against all later commits.
    ///
    /// # Errors
    /// `SerializationFailure`.
    pub(crate) fn validate(&self, snapshot: u64, reads: &ReadSet) -> Result<()> {
        let conflict = snapshot < self.floor
            || self
                .commits
                .iter()
                .rev()
                .take_while(|(timestamp, _)| *timestamp > snapshot)
                .any(|(_, written)| written.conflicts_with(reads));
        if conflict { Err(serialization_failure()) } else { Ok(()) }
    }
}

/// Builds the error for a transaction that cannot be serialized.
pub(crate) fn serialization_failure() -> Error {
    Error::new(
        ErrorKind::SerializationFailure,
        "could not serialize access due to read/write dependencies among transactions",
    )
    .hint("The transaction might succeed if retried.")
}
