//! Approximate fragment sizes, for the optimizer.
//!
//! Invariants:
//! - The counts track commits exactly while the process runs. A commit saves them in its own batch if they would
//!   otherwise be far from the saved ones, so a crash loses few changes. One commit in each second saves all of them.
//!   Tests: `reopening_keeps_data_clock_and_sizes`, `only_a_large_drift_is_saved_at_once`.
//! - `last_commit` is the timestamp of the last commit that wrote to the fragment, and starts at the time that the
//!   store was opened. It therefore grows with every such commit and never repeats. Checked in `apply`. Backups
//!   rely on it, so a write of a row advances it even without a size change.
//!   Tests: `any_write_of_a_row_is_a_new_version`, `large_commit_is_a_new_version_of_its_fragments`.
//! - `last_commit` is set *before* the commit is published. If a reader takes a snapshot and then finds `last_commit`
//!   no greater than the snapshot's timestamp, the snapshot shows the fragment exactly as that commit left it.
//!   Checked in `commit::round`.

use atoll_model::{MAX_INLINE_BYTES, invariant};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, HashMap};

/// A count is far from the saved one if they differ by more than this fraction of the smaller (1/8), and by more than
/// a minimum.
const DRIFT_DIVISOR: u64 = 8;
const MIN_DRIFT_ROWS: u64 = 64;
const MIN_DRIFT_BYTES: u64 = 1 << 20;

/// A change in a fragment's size.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Delta {
    pub(crate) rows: i64,
    pub(crate) bytes: i64,
}

/// Size changes by (space index, fragment).
pub(crate) type Deltas = BTreeMap<(u32, u32), Delta>;

/// The approximate size of a replica.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct FragmentSize {
    /// The number of rows.
    pub rows: u64,
    /// The size of the rows in bytes.
    pub bytes: u64,
    /// The timestamp of the last commit that wrote to the fragment. Read it *after* taking a snapshot.
    pub last_commit: u64,
}

impl FragmentSize {
    fn changed_by(self, delta: Delta) -> FragmentSize {
        FragmentSize {
            rows: self.rows.saturating_add_signed(delta.rows),
            bytes: self.bytes.saturating_add_signed(delta.bytes),
            ..self
        }
    }

    fn differs_from(self, other: FragmentSize) -> bool {
        self.rows != other.rows || self.bytes != other.bytes
    }

    fn is_far_from(self, other: FragmentSize) -> bool {
        let is_far = |a: u64, b: u64, min: u64| a.abs_diff(b) > min.max(a.min(b) / DRIFT_DIVISOR);
        is_far(self.rows, other.rows, MIN_DRIFT_ROWS) || is_far(self.bytes, other.bytes, MIN_DRIFT_BYTES)
    }
}

#[derive(Default)]
struct Entry {
    size: FragmentSize,
    /// The counts in the store's metadata.
    saved: FragmentSize,
}

/// The large values that were deleted from a space, and that no [cleanup](super::cleanup) has freed.
#[derive(Clone, Copy, Default)]
pub(super) struct Garbage {
    pub(super) bytes: u64,
    /// The timestamp from which snapshots have none of them.
    pub(super) deleted_at: u64,
}

/// The sizes of all fragments of a store.
#[derive(Default)]
pub(crate) struct Sizes {
    by_fragment: RwLock<BTreeMap<(u32, u32), Entry>>,
    garbage: Mutex<HashMap<u32, Garbage>>,
}

impl Sizes {
    pub(crate) fn get(&self, space: u32, fragment: u32) -> FragmentSize {
        self.by_fragment.read().get(&(space, fragment)).map(|entry| entry.size).unwrap_or_default()
    }

    /// Restores a saved size when the store is opened.
    pub(crate) fn load(&self, space: u32, fragment: u32, size: FragmentSize) {
        self.by_fragment.write().insert((space, fragment), Entry { size, saved: size });
    }

    /// Applies the changes of a round's commits, each with its timestamp.
    pub(crate) fn apply<'a>(&self, commits: impl Iterator<Item = (u64, &'a Deltas)>) {
        let mut map = self.by_fragment.write();
        let changes = commits.flat_map(|(timestamp, deltas)| deltas.iter().map(move |change| (timestamp, change)));
        for (timestamp, (key, delta)) in changes {
            let size = &mut map.entry(*key).or_default().size;
            *size = size.changed_by(*delta);
            invariant!(size.last_commit < timestamp, "the version of a fragment increases with each commit");
            size.last_commit = timestamp;
            // The tombstones of small rows soon cause compactions themselves.
            if delta.bytes < delta.rows.min(-1).saturating_mul(MAX_INLINE_BYTES as i64) {
                self.add_garbage(key.0, delta.bytes.unsigned_abs(), timestamp);
            }
        }
    }

    /// Advances the version of a fragment whose size has not changed. Call it after [`Sizes::apply`] for the round.
    pub(super) fn advance_version(&self, (space, fragment): (u32, u32), timestamp: u64) {
        let mut map = self.by_fragment.write();
        let size = &mut map.entry((space, fragment)).or_default().size;
        size.last_commit = size.last_commit.max(timestamp);
    }

    /// Subtracts large values that were purged up to `timestamp`.
    pub(super) fn reduce(&self, space: u32, fragment: u32, bytes: u64, timestamp: u64) {
        if let Some(Entry { size, .. }) = self.by_fragment.write().get_mut(&(space, fragment)) {
            size.bytes = size.bytes.saturating_sub(bytes);
        }
        self.add_garbage(space, bytes, timestamp);
    }

    fn add_garbage(&self, space: u32, bytes: u64, timestamp: u64) {
        let mut all = self.garbage.lock();
        let garbage = all.entry(space).or_default();
        garbage.bytes = garbage.bytes.saturating_add(bytes);
        garbage.deleted_at = garbage.deleted_at.max(timestamp);
    }

    pub(super) fn garbage(&self, space: u32) -> Garbage {
        self.garbage.lock().get(&space).copied().unwrap_or_default()
    }

    pub(super) fn subtract_garbage(&self, space: u32, bytes: u64) {
        if let Some(garbage) = self.garbage.lock().get_mut(&space) {
            garbage.bytes = garbage.bytes.saturating_sub(bytes);
        }
    }

    /// Returns the size of the rows in all fragments of a space.
    pub(super) fn row_bytes(&self, space: u32) -> u64 {
        let map = self.by_fragment.read();
        map.range((space, 0)..=(space, u32::MAX)).map(|(_, entry)| entry.size.bytes).sum()
    }

    /// Resets a fragment's size to zero after a purge.
    pub(crate) fn reset(&self, space: u32, fragment: u32, timestamp: u64) {
        let size = FragmentSize { last_commit: timestamp, ..FragmentSize::default() };
        self.by_fragment.write().entry((space, fragment)).or_default().size = size;
    }

    /// Returns the sizes that a batch must save, as they will be after its own changes, `incoming`. These are the sizes
    /// that it takes far from the saved ones, or with `takes_all` all that differ. Each fragment occurs once.
    pub(crate) fn take_unsaved(&self, incoming: &Deltas, takes_all: bool) -> Vec<((u32, u32), FragmentSize)> {
        let mut map = self.by_fragment.write();
        let mut taken = Vec::new();
        let mut take_if_due = |key: (u32, u32), entry: &mut Entry, delta: Delta| {
            let size = entry.size.changed_by(delta);
            if size.is_far_from(entry.saved) || (takes_all && size.differs_from(entry.saved)) {
                entry.saved = size;
                taken.push((key, size));
            }
        };
        for (key, delta) in incoming {
            take_if_due(*key, map.entry(*key).or_default(), *delta);
        }
        if takes_all {
            for (key, entry) in map.iter_mut().filter(|(key, _)| !incoming.contains_key(*key)) {
                take_if_due(*key, entry, Delta::default());
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn any_write_of_a_row_is_a_new_version() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        let version = || store.contents_version(&store.view(space.clone()), 7);
        let mut versions = Vec::new();
        for (fragment, index) in [(7, 0), (7, 0), (7, 1), (8, 0)] {
            let txn = store.begin(TxnOptions::default());
            txn.put(&space, &[0, 0, 0, fragment, 0, index, 1], b"row")?;
            txn.commit().await?;
            versions.push(version().ok_or("a new view should have a version")?);
        }
        assert_ne!(versions[0], versions[1]);
        assert_eq!(versions[2..], [versions[1]; 2], "an index and another fragment do not count");
        store.purge_fragment(&space, 7, 0).await?;
        assert_ne!(version(), Some(versions[1]));
        Ok(())
    }

    #[tokio::test]
    async fn large_commit_is_a_new_version_of_its_fragments() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let options = StoreOptions { bulk_keys: 10, disk_reserve: 0, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options)?;
        store.allow_ingested_changes();
        let space = store.space("main")?;
        let versions = || [1, 2, 3, 4].map(|fragment| store.fragment_version(&space, fragment));
        for is_load in [true, false] {
            let txn = store.begin(TxnOptions::default());
            txn.put(&space, &[0, 0, 0, 1], b"precedes the rows")?;
            for (fragment, index) in [(1, 0), (2, 1), (3, 0)] {
                for row in 0..30 {
                    let key = [0, 0, 0, fragment, 0, index, row];
                    if is_load {
                        txn.put_new(&space, &key, b"loaded")?;
                    } else {
                        txn.put(&space, &key, b"changed")?;
                    }
                }
            }
            assert!(txn.needs_build());
            txn.build().await?;
            let before = versions();
            let committed_at = txn.commit().await?;
            assert_eq!(versions(), [committed_at, before[1], committed_at, before[3]], "load: {is_load}");
        }
        Ok(())
    }

    #[test]
    fn only_a_large_drift_is_saved_at_once() {
        let sizes = Sizes::default();
        let mut timestamp = 0_u64;
        // Returns the fragments that the commit saves, each with its rows.
        let mut commit = |fragment: u32, rows: i64, bytes: i64, takes_all: bool| {
            let deltas = Deltas::from([((0, fragment), Delta { rows, bytes })]);
            let taken = sizes.take_unsaved(&deltas, takes_all);
            timestamp += 1;
            sizes.apply(std::iter::once((timestamp, &deltas)));
            let mut saved: Vec<(u32, u64)> = taken.into_iter().map(|((_, own), size)| (own, size.rows)).collect();
            saved.sort_unstable();
            saved
        };
        assert!(commit(1, 60, 0, false).is_empty());
        assert_eq!(commit(1, 7940, 0, false), [(1, 8000)]);
        assert!(commit(1, 1000, 0, false).is_empty());
        assert_eq!(commit(1, 1, 0, false), [(1, 9001)]);
        assert_eq!(commit(1, -9000, 0, false), [(1, 1)]);
        assert_eq!(commit(2, 1, 10 << 20, false), [(2, 1)]);
        assert!(commit(2, 1, 0, false).is_empty());
        assert_eq!(commit(1, 2, 0, true), [(1, 3), (2, 2)]);
        assert!(commit(1, 0, 0, true).is_empty());
    }
}
