//! The part of a large transaction that commits as SSTables, and the progress of its *build*. The transaction plans
//! it, the committer [starts](super::builds) it, threads [write](super::ingest) its files, and the commit
//! [installs](super::bulk) them.

use super::keys::FragmentRanges;
use super::site_writes::SiteWriteSet;
use super::sorted::SortedMap;
use super::space::Space;
use super::tables::Tables;
use atoll_model::Error;
use atoll_scheduler::Priority;
use fjall::SeqNo;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// The ratio of the sizes of two maps from which searching the larger is faster than reading both.
const SEARCH_RATIO: usize = 16;

/// The most keys of a commit that are looked up in the layers of another. Those lookups may read files.
const MAX_SEARCHED_KEYS: usize = 256;

/// The result of a build.
pub(crate) struct Built {
    /// The files of each part.
    pub(super) tables: Vec<Tables>,
    /// The lowest sequence number of their entries.
    pub(super) seqno: SeqNo,
    /// The size of the undo records, which are already in their tree.
    pub(super) undo_bytes: u64,
}

/// The reason why a build has no result.
pub(crate) enum BuildFailure {
    Abandoned,
    /// A previous value is unreadable, or has no room in the undo log. A crash during the commit could not be undone.
    /// All changes are in maps, so the journal can take them.
    Unrecordable,
    Failed(Error),
}

/// The writes of one transaction that bypass the journal.
pub(crate) struct Ingestion {
    /// A map that goes through the journal is empty here.
    pub(super) parts: Vec<SiteWriteSet>,
    pub(super) priority: Priority,
    /// The disk space that its files must leave free.
    pub(super) min_free_bytes: u64,
    /// The timestamp that its values store in place of the commit's. It is set when the build starts.
    pub(super) stamp: OnceLock<u64>,
    pub(super) outcome: OnceLock<Result<Built, BuildFailure>>,
    is_abandoned: AtomicBool,
    is_overwritten: AtomicBool,
}

impl Ingestion {
    pub(super) fn is_started(&self) -> bool {
        self.stamp.get().is_some()
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_started() && self.outcome.get().is_none()
    }

    /// Stops the build, because it will not commit.
    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }

    /// Returns the stamp and the files, once the build has succeeded.
    pub(super) fn built(&self) -> Option<(u64, &Built)> {
        Some((*self.stamp.get()?, self.outcome.get()?.as_ref().ok()?))
    }

    /// Returns the parts with their files, once the build has succeeded.
    pub(super) fn built_parts(&self) -> impl Iterator<Item = (&SiteWriteSet, &Tables)> {
        self.parts.iter().zip(self.built().into_iter().flat_map(|(_, built)| &built.tables))
    }

    pub(super) fn error(&self) -> Option<Error> {
        match self.outcome.get()? {
            Err(BuildFailure::Failed(error)) => Some(error.clone()),
            _ => None,
        }
    }

    pub(super) fn part(&self, space: &Space) -> Option<&SiteWriteSet> {
        self.parts.iter().find(|part| part.space.index == space.index)
    }

    /// Returns true if it may replace or delete committed values.
    pub(super) fn has_changes(&self) -> bool {
        self.parts.iter().any(SiteWriteSet::has_changes)
    }

    /// Returns true if some of its changes cannot go through the journal instead.
    pub(super) fn has_layered_changes(&self) -> bool {
        self.parts.iter().any(|part| part.layers.contents().has_changes)
    }

    /// Returns the fragments to which its files may belong.
    pub(super) fn fragments(&self) -> FragmentRanges {
        let mut fragments = FragmentRanges::default();
        for (part, tables) in self.built_parts() {
            tables.key_ranges().for_each(|(first, last)| fragments.add(part.space.index, first, last));
        }
        fragments
    }

    /// Returns the approximate size of its entries.
    pub(super) fn bytes(&self) -> u64 {
        let bytes = |part: &SiteWriteSet| (part.map.bytes() + part.layers.buffered()) as u64 + part.layers.file_bytes();
        self.parts.iter().map(bytes).sum()
    }

    /// Records the writes of a commit that overtakes this one. The files may not replace them, because their sequence
    /// number is no newer. Only writers without locks can cause that.
    pub(super) fn record_commit(&self, written: &[SiteWriteSet]) {
        if share_key(&self.parts, written) {
            self.is_overwritten.store(true, Ordering::Relaxed);
        }
    }

    /// Returns true if it is unusable, and the changes in its maps must go through the journal after all.
    pub(super) fn needs_journal(&self) -> bool {
        self.is_overwritten.load(Ordering::Relaxed)
            || matches!(self.outcome.get(), Some(Err(BuildFailure::Unrecordable)))
    }
}

/// A transaction's reference to its ingestion. Dropping it stops the build, and deletes files that are not installed.
pub(crate) struct IngestionHandle(Arc<Ingestion>);

impl IngestionHandle {
    pub(super) fn new(parts: Vec<SiteWriteSet>, priority: Priority, min_free_bytes: u64) -> IngestionHandle {
        let (stamp, outcome, is_abandoned, is_overwritten) = Default::default();
        IngestionHandle(Arc::new(Ingestion {
            parts,
            priority,
            min_free_bytes,
            stamp,
            outcome,
            is_abandoned,
            is_overwritten,
        }))
    }

    pub(super) fn get(&self) -> &Arc<Ingestion> {
        &self.0
    }
}

impl Drop for IngestionHandle {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

/// Returns true if the maps of two transactions have a key in common, or a small map and the other's changes do.
pub(super) fn share_key(a: &[SiteWriteSet], b: &[SiteWriteSet]) -> bool {
    let overlap = |a: &SiteWriteSet, b: &SiteWriteSet| {
        intersect(&a.map, &b.map) || is_in_layers(&a.map, b) || is_in_layers(&b.map, a)
    };
    a.iter().any(|a| b.iter().any(|b| a.space.index == b.space.index && overlap(a, b)))
}

fn is_in_layers(map: &SortedMap, part: &SiteWriteSet) -> bool {
    // A build that cannot read a spill fails anyway.
    let is_written = |key: &[u8]| part.layers.get(key).is_ok_and(|write| write.is_some());
    map.len() <= MAX_SEARCHED_KEYS && part.layers.contents().has_changes && map.iter().any(|(key, _)| is_written(key))
}

fn intersect(a: &SortedMap, b: &SortedMap) -> bool {
    let (small, large) = if a.len() < b.len() { (a, b) } else { (b, a) };
    if small.len() * SEARCH_RATIO < large.len() {
        return small.iter().any(|(key, _)| large.contains(key));
    }
    let mut others = large.iter().map(|(key, _)| key).peekable();
    small.iter().any(|(key, _)| {
        while others.next_if(|other| *other < key).is_some() {}
        others.peek() == Some(&key)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_intersect_exactly_if_they_share_a_key() {
        let map = |keys: &mut dyn Iterator<Item = u32>| {
            let mut map = SortedMap::default();
            keys.for_each(|key| map.set(&key.to_be_bytes(), None));
            map
        };
        let even = map(&mut (0..1000).step_by(2));
        for odd_keys in [0, 3, 900] {
            for (last, expected) in [(0, true), (998, true), (999, false)] {
                let other = map(&mut (1..).step_by(2).take(odd_keys).chain([last]));
                assert_eq!([intersect(&even, &other), intersect(&other, &even)], [expected; 2], "{odd_keys}, {last}");
            }
        }
    }
}
