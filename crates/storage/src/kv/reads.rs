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
//! The read set may be coarser than the actual reads, because a memory limit replaces many ranges with the whole site.
//! This can only cause additional aborts. When the bounded [`History`] evicts old commits, transactions that would need
//! them are aborted.
//!
//! Tests: `serializable_histories_are_serial`, `prevents_write_skew_between_prepared_transactions`.

use super::site_writes::SiteWriteSet;
use super::space::Space;
use super::writes::WriteSet;
use atoll_model::{Error, ErrorKind, Result, invariant, probes};
use fjall::Slice;
use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Bound;

/// The number of keys that a transaction may record for one site before it is treated as having read the whole site.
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

    /// Returns true if `writes` changes anything in this read set.
    pub(crate) fn conflicts_with(&self, writes: &WriteSet) -> bool {
        writes.parts().iter().any(|part| {
            // A load that has spilled counts as a write of the whole site.
            self.spaces.contains_key(&part.space.index)
                && (part.bulk_load.file_bytes() > 0
                    || part.buffered_keys().any(|key| self.has_read(part.space.index, key)))
        })
    }
}

impl SpaceReads {
    fn enforce_limits(&mut self) {
        let max_keys = probes::threshold("store: keys in a read set", 256, MAX_KEYS);
        if self.keys.len() > max_keys || self.ranges.len() > MAX_RANGES {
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

/// The keys written by recent commits. Owned by the committer and maintained only while a serializable transaction is
/// open.
#[derive(Default)]
pub(crate) struct History {
    commits: VecDeque<(u64, Vec<(u32, Slice)>)>,
    keys: usize,
    /// Commits up to this timestamp have been evicted.
    floor: u64,
}

impl History {
    pub(crate) fn record(&mut self, timestamp: u64, writes: &WriteSet) {
        if writes.is_empty() {
            return;
        }
        if writes.spilled() > 0 {
            return self.clear(timestamp);
        }
        let keys = |part: &'_ SiteWriteSet| {
            part.buffered_keys().map(|key| (part.space.index, Slice::new(key))).collect::<Vec<_>>()
        };
        let keys: Vec<(u32, Slice)> = writes.parts().iter().flat_map(keys).collect();
        let previous = self.commits.back().map_or(self.floor, |(previous, _)| *previous);
        invariant!(previous < timestamp, "the history is in commit order, but {timestamp} follows {previous}");
        self.keys += keys.len();
        self.commits.push_back((timestamp, keys));
        while self.keys > probes::threshold("store: keys in the commit history", 256, MAX_HISTORY) {
            let Some((timestamp, keys)) = self.commits.pop_front() else { break };
            self.keys -= keys.len();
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
                .any(|(_, keys)| keys.iter().any(|(space, key)| reads.has_read(*space, key)));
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
