//! Approximate fragment sizes, for the optimizer.
//!
//! Invariants:
//! - The counts track commits exactly while the process runs. A crash loses only the changes since the counts were last
//!   saved. They are saved about once a second, together with the store's clock.
//!   Test: `reopening_keeps_data_clock_and_sizes`.
//! - `last_commit` is the timestamp of the last commit that wrote to the fragment, and starts at the time that the
//!   store was opened. It therefore grows with every such commit and never repeats. Checked in `apply`.
//! - `last_commit` is set *before* the commit is published. If a reader takes a snapshot and then finds `last_commit`
//!   no greater than the snapshot's timestamp, the snapshot shows the fragment exactly as that commit left it.
//!   Checked in `commit::round`.

use atoll_model::{MAX_INLINE_BYTES, invariant};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;

/// A change in a fragment's size.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Delta {
    pub(crate) rows: i64,
    pub(crate) bytes: i64,
}

/// Size changes by (space index, fragment).
pub(crate) type Deltas = HashMap<(u32, u32), Delta>;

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

/// The large values that were deleted from a space since its last [cleanup](super::cleanup).
#[derive(Clone, Copy, Default)]
pub(super) struct Garbage {
    pub(super) bytes: u64,
    /// The timestamp from which snapshots have none of them.
    pub(super) deleted_at: u64,
}

/// The sizes of all fragments of a store.
#[derive(Default)]
pub(crate) struct Sizes {
    by_fragment: RwLock<HashMap<(u32, u32), (FragmentSize, bool)>>,
    garbage: Mutex<HashMap<u32, Garbage>>,
}

impl Sizes {
    pub(crate) fn get(&self, space: u32, fragment: u32) -> FragmentSize {
        self.by_fragment.read().get(&(space, fragment)).map(|(size, _)| *size).unwrap_or_default()
    }

    /// Restores a saved size when the store is opened.
    pub(crate) fn load(&self, space: u32, fragment: u32, size: FragmentSize) {
        self.by_fragment.write().insert((space, fragment), (size, false));
    }

    pub(crate) fn apply(&self, deltas: &Deltas, timestamp: u64) {
        if deltas.is_empty() {
            return;
        }
        let mut map = self.by_fragment.write();
        for (key, delta) in deltas {
            let (size, dirty) = map.entry(*key).or_default();
            size.rows = size.rows.saturating_add_signed(delta.rows);
            size.bytes = size.bytes.saturating_add_signed(delta.bytes);
            invariant!(size.last_commit < timestamp, "the version of a fragment increases with each commit");
            size.last_commit = timestamp;
            *dirty = true;
            // The tombstones of small rows soon cause compactions themselves.
            if delta.bytes < delta.rows.min(-1).saturating_mul(MAX_INLINE_BYTES as i64) {
                self.add_garbage(key.0, delta.bytes.unsigned_abs(), timestamp);
            }
        }
    }

    /// Subtracts large values that were purged up to `timestamp`.
    pub(super) fn reduce(&self, space: u32, fragment: u32, bytes: u64, timestamp: u64) {
        if let Some((size, dirty)) = self.by_fragment.write().get_mut(&(space, fragment)) {
            size.bytes = size.bytes.saturating_sub(bytes);
            *dirty = true;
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

    pub(super) fn clear_garbage(&self, space: u32) {
        self.garbage.lock().remove(&space);
    }

    /// Resets a fragment's size to zero after a purge.
    pub(crate) fn reset(&self, space: u32, fragment: u32, timestamp: u64) {
        self.by_fragment
            .write()
            .insert((space, fragment), (FragmentSize { last_commit: timestamp, ..FragmentSize::default() }, true));
    }

    /// Returns the sizes that have changed since the last call and need to be saved.
    pub(crate) fn take_dirty(&self) -> Vec<((u32, u32), FragmentSize)> {
        let mut map = self.by_fragment.write();
        map.iter_mut()
            .filter(|(_, (_, dirty))| *dirty)
            .map(|(key, (size, dirty))| {
                *dirty = false;
                (*key, *size)
            })
            .collect()
    }
}
