//! The memtables and SSTables that make up a site's tree in a snapshot, and iterators over all of their entries.
//!
//! The LSM engine's own iterator hides tombstones and old versions, so its caller can neither count them nor seek past
//! them. The engine shows its SSTables and its active memtable, but not the sealed memtables. The committer therefore
//! remembers each memtable from the time when it was active.
//!
//! Invariant: a complete version has every commit to its tree so far. The committer is the only writer, and refreshes
//! the versions of the trees that it has written before it publishes a snapshot. Test: `scans_match_each_snapshot`.

use super::keys::{KeyBounds, Prefix, common_prefix, is_above, is_below};
use super::space::Space;
use fjall::util::prefix_to_range;
use fjall::{AbstractTree as _, AnyTree, Slice};
use lsm_tree::{InternalValue, Memtable, MemtableId, SeqNo, Table};
use parking_lot::RwLock;
use std::collections::{HashMap, VecDeque};
use std::iter;
use std::ops::Bound;
use std::sync::Arc;

/// The number of entries that an ascending scan first copies from a memtable, and the most that it copies at a time.
const FIRST_BATCH: usize = 8;
const MAX_BATCH: usize = 128;

/// The number of prefixes for which a version remembers the runs that lack them.
const MAX_PREFIXES: usize = 16_384;

/// Values and tombstones in key order, with all of their versions.
pub(super) type RawEntries = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>> + Send>;

/// A sorted part of a tree.
#[derive(Clone)]
pub(super) enum Source {
    Memtable(Arc<Memtable>),
    /// SSTables with disjoint keys, in ascending order.
    Run(Arc<[Table]>),
}

impl Source {
    /// Iterates over the entries in a range.
    pub(super) fn read(&self, keys: &KeyBounds, reverse: bool) -> RawEntries {
        match self {
            Source::Memtable(memtable) => Box::new(MemtableReader::new(memtable.clone(), keys, reverse)),
            Source::Run(tables) => read_run(tables.clone(), keys.clone(), reverse),
        }
    }

    /// Omits the SSTables in which all sequence numbers are below `seqno`.
    pub(super) fn since(&self, seqno: SeqNo) -> Source {
        match self {
            Source::Memtable(_) => self.clone(),
            Source::Run(tables) => {
                Source::Run(tables.iter().filter(|table| table.get_highest_seqno() >= seqno).cloned().collect())
            }
        }
    }
}

/// The engine gets only the bound at which the scan starts, because it searches for each bound in each block.
fn read_run(tables: Arc<[Table]>, (lower, upper): KeyBounds, reverse: bool) -> RawEntries {
    let first = tables.partition_point(|table| is_below(table.metadata.key_range.max(), &lower));
    let end = tables.partition_point(|table| !is_above(table.metadata.key_range.min(), &upper));
    if reverse {
        let entries = (first..end).rev().flat_map(move |at| tables[at].range((Bound::Unbounded, upper.clone())).rev());
        Box::new(entries.take_while(move |next| !next.as_ref().is_ok_and(|next| is_below(&next.key.user_key, &lower))))
    } else {
        let entries = (first..end).flat_map(move |at| tables[at].range((lower.clone(), Bound::Unbounded)));
        Box::new(entries.take_while(move |next| !next.as_ref().is_ok_and(|next| is_above(&next.key.user_key, &upper))))
    }
}

/// A key and a sequence number. A memtable has the versions of a key in descending order of that number.
type Position = (Slice, SeqNo);

/// Copies entries in batches, because a memtable's iterator borrows it.
struct MemtableReader {
    memtable: Arc<Memtable>,
    lower: Bound<Position>,
    upper: Bound<Position>,
    reverse: bool,
    batch: VecDeque<InternalValue>,
    /// The size of the next batch, or 0 at the end.
    batch_size: usize,
}

impl MemtableReader {
    fn new(memtable: Arc<Memtable>, (lower, upper): &KeyBounds, reverse: bool) -> MemtableReader {
        let lower_seqno = if matches!(lower, Bound::Included(_)) { SeqNo::MAX } else { 0 };
        let upper_seqno = if matches!(upper, Bound::Included(_)) { 0 } else { SeqNo::MAX };
        MemtableReader {
            memtable,
            lower: lower.clone().map(|key| (key, lower_seqno)),
            upper: upper.clone().map(|key| (key, upper_seqno)),
            reverse,
            batch: VecDeque::new(),
            // Each step backward is a new search anyway.
            batch_size: if reverse { 1 } else { FIRST_BATCH },
        }
    }

    fn read_batch(&mut self) {
        // The engine does not export the type of its keys, and makes no entry with an empty key.
        let to_key = |(key, seqno): &Position| {
            let mut internal = InternalValue::new_tombstone([0_u8], *seqno).key;
            internal.user_key = key.clone();
            internal
        };
        let reverse = self.reverse;
        let mut range = self.memtable.items.range((self.lower.as_ref().map(to_key), self.upper.as_ref().map(to_key)));
        let entries = iter::from_fn(|| if reverse { range.next_back() } else { range.next() });
        self.batch.reserve(self.batch_size);
        for entry in entries.take(self.batch_size) {
            self.batch.push_back(InternalValue { key: entry.key().clone(), value: entry.value().clone() });
        }
        let Some(last) = self.batch.get(self.batch_size - 1) else {
            self.batch_size = 0;
            return;
        };
        let after_last = Bound::Excluded((last.key.user_key.clone(), last.key.seqno));
        if reverse {
            self.upper = after_last;
        } else {
            self.lower = after_last;
            self.batch_size = (2 * self.batch_size).min(MAX_BATCH);
        }
    }
}

impl Iterator for MemtableReader {
    type Item = lsm_tree::Result<InternalValue>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.batch.is_empty() && self.batch_size > 0 {
            self.read_batch();
        }
        self.batch.pop_front().map(Ok)
    }
}

/// The IDs of a tree's active memtable and of its set of SSTables. One of them changes whenever its sources do.
type VersionId = (MemtableId, u64);

fn current_id(tree: &AnyTree) -> VersionId {
    (tree.active_memtable().id(), tree.current_version().id())
}

struct TreeVersion {
    id: VersionId,
    sources: Vec<Source>,
    /// False if a memtable is missing, because it was sealed before the committer saw it.
    is_complete: bool,
    /// For each prefix that has been scanned, a bit for each of the first 64 sources that is a run without such keys.
    lacking: RwLock<HashMap<Prefix, u64>>,
}

impl TreeVersion {
    fn observe(tree: &AnyTree, previous: Option<&TreeVersion>) -> TreeVersion {
        let (active, tables, sealed_count) = loop {
            let active = tree.active_memtable();
            let tables = tree.current_version();
            let sealed_count = tree.sealed_memtable_count();
            // The engine may have sealed or flushed a memtable between these calls.
            if (active.id(), tables.id()) == current_id(tree) {
                break (active, tables, sealed_count);
            }
        };
        let id = (active.id(), tables.id());
        // Memtables are numbered consecutively, and flushed in that order.
        let sealed_ids = active.id().saturating_sub(sealed_count as u64)..active.id();
        let is_sealed =
            |source: &&Source| matches!(source, Source::Memtable(memtable) if sealed_ids.contains(&memtable.id()));
        let known = previous.map(|previous| previous.sources.as_slice()).unwrap_or_default();
        let mut sources: Vec<Source> = known.iter().filter(is_sealed).cloned().collect();
        let is_complete = sources.len() == sealed_count;
        sources.push(Source::Memtable(active));
        for run in tables.iter_levels().flat_map(|level| level.iter()) {
            sources.push(Source::Run(run.iter().cloned().collect()));
        }
        TreeVersion { id, sources, is_complete, lacking: RwLock::default() }
    }

    /// Returns the bits of the runs that have no key with a prefix. The key range of an SSTable does not show that: one
    /// that a load or an index build has written spans all other indexes of the table's fragments.
    fn runs_without(&self, prefix: Prefix) -> u64 {
        {
            let lacking = self.lacking.read();
            if let Some(runs) = lacking.get(&prefix) {
                return *runs;
            }
            if lacking.len() >= MAX_PREFIXES {
                return 0;
            }
        }
        let keys = prefix_to_range(&prefix);
        let mut runs = 0;
        for (position, source) in self.sources.iter().enumerate().take(64) {
            // A run with an unreadable block stays, so that the scan reports the error if it needs that block.
            if matches!(source, Source::Run(_)) && source.read(&keys, false).next().is_none() {
                runs |= 1 << position;
            }
        }
        self.lacking.write().insert(prefix, runs);
        runs
    }
}

/// The version of each site's tree, by the index of its space. Clones share their memory.
#[derive(Clone, Default)]
pub(crate) struct TreeVersions(Arc<Vec<Option<Arc<TreeVersion>>>>);

impl TreeVersions {
    fn of(&self, space: &Space) -> Option<&TreeVersion> {
        self.0.get(space.index as usize)?.as_deref()
    }

    /// Returns the sources of a space, or `None` if they are not all known.
    pub(super) fn sources(&self, space: &Space) -> Option<&[Source]> {
        self.of(space).filter(|version| version.is_complete).map(|version| version.sources.as_slice())
    }

    /// Returns those of the [sources](TreeVersions::sources) that may have keys in a range.
    pub(super) fn sources_of(&self, space: &Space, keys: &KeyBounds) -> impl Iterator<Item = &Source> + use<'_> {
        let sources = self.sources(space).unwrap_or_default();
        // The active memtable and one run leave nothing to choose.
        let version = self.of(space).filter(|_| sources.len() > 2);
        let omitted = version.and_then(|version| Some(version.runs_without(common_prefix(keys)?))).unwrap_or(0);
        let is_kept = move |position: usize| position >= 64 || (omitted >> position) & 1 == 0;
        sources.iter().enumerate().filter(move |(position, _)| is_kept(*position)).map(|(_, source)| source)
    }

    /// Returns false if the engine has changed the sources of a space since the last refresh.
    pub(super) fn is_current(&self, space: &Space) -> bool {
        self.of(space).is_some_and(|version| version.id == current_id(&space.keyspace.tree))
    }

    /// Updates the version of a space. Nothing may write to the tree meanwhile.
    pub(super) fn refresh(&mut self, space: &Space) {
        if self.is_current(space) {
            return;
        }
        let version = TreeVersion::observe(&space.keyspace.tree, self.of(space));
        let index = space.index as usize;
        let all = Arc::make_mut(&mut self.0);
        if all.len() <= index {
            all.resize(index + 1, None);
        }
        all[index] = Some(Arc::new(version));
    }
}
