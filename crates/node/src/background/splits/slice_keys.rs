//! Sorts the keys of a source fragment by the sites of their targets, so that each [slice](crate::background::slices)
//! writes to one place. Hash targets interleave. A slice of consecutive rows would give each of them too few to ingest.
//!
//! The keys are read without locks. The copy of a row finds its target again under the row's lock.

use crate::background::slices::{SliceSize, min_slice_rows};
use crate::rows::Key;
use atoll_model::memory::Reservation;
use atoll_model::{Table, Value, probes};
use std::collections::BTreeMap;

/// The memory for the keys of all slices that are read together.
const MAX_KEY_BYTES: usize = 64 << 20;

/// The size of the rows at which a chunk ends.
const MAX_CHUNK_BYTES: usize = 8 << 20;

/// The greatest factor by which the largest slice may exceed one for whose rows the sorter still waits.
const MAX_IMBALANCE: usize = 4;

/// The rows of one slice.
#[derive(Default)]
pub(super) struct SliceKeys {
    /// Ascending keys, each with the size of its row.
    keys: Vec<(Key, usize)>,
    size: SliceSize,
    key_bytes: usize,
    memory: Reservation,
}

impl SliceKeys {
    pub(super) fn row_count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the keys of the chunk that starts at position `start`, and the size of its rows.
    pub(super) fn chunk(&self, start: usize, max_rows: usize) -> (Vec<Key>, usize) {
        let mut keys = vec![];
        let mut bytes = 0;
        for (key, row_bytes) in self.keys[start..].iter().take(max_rows) {
            keys.push(key.clone());
            bytes += *row_bytes;
            if bytes >= MAX_CHUNK_BYTES {
                break;
            }
        }
        (keys, bytes)
    }
}

/// Collects the keys of one slice for each list of target sites.
pub(super) struct KeySorter {
    /// For each target fragment, the position of the first one that has the same sites.
    slice_of_target: Vec<usize>,
    slices: BTreeMap<usize, SliceKeys>,
    max_key_bytes: usize,
}

impl KeySorter {
    pub(super) fn new(root: &Table) -> KeySorter {
        let mut first_with_sites = BTreeMap::new();
        let mut slice_of_target = vec![];
        for (position, target) in root.target_fragments().iter().enumerate() {
            slice_of_target.push(*first_with_sites.entry(&target.replicas).or_insert(position));
        }
        let max_key_bytes = probes::threshold("slices: bytes of sorted keys", 1 << 10, MAX_KEY_BYTES);
        let max_key_bytes = max_key_bytes.min(Reservation::default().available() / 8);
        KeySorter { slice_of_target, slices: BTreeMap::new(), max_key_bytes }
    }

    /// Adds a row. One without a `target` may join any slice.
    pub(super) fn add(&mut self, key: Key, row_bytes: usize, target: Option<usize>) {
        let position = target.and_then(|target| self.slice_of_target.get(target).copied());
        let slice = self.slices.entry(position.unwrap_or_default()).or_default();
        slice.size.rows += 1;
        slice.size.bytes += row_bytes;
        slice.key_bytes += size_of::<(Key, usize)>() + key.iter().map(Value::size).sum::<usize>();
        slice.memory.resize(slice.key_bytes);
        slice.keys.push((key, row_bytes));
    }

    /// Returns true if a slice has reached `limit`, or the keys have used up their memory. Sites can get unequal
    /// shares, so the largest slice may exceed the limit on rows until the others are large enough to be ingested.
    pub(super) fn is_full(&self, limit: SliceSize) -> bool {
        let sizes = || self.slices.values().map(|slice| slice.size);
        let most_rows = sizes().map(|size| size.rows).max().unwrap_or(0);
        let needs_rows = |size: SliceSize| size.rows < min_slice_rows() && size.rows * MAX_IMBALANCE >= most_rows;
        (most_rows >= limit.rows && !sizes().any(needs_rows))
            || sizes().any(|size| size.bytes >= limit.bytes)
            || self.slices.values().map(|slice| slice.key_bytes).sum::<usize>() >= self.max_key_bytes
    }

    /// Returns the slices. None of them is empty.
    pub(super) fn into_slices(self) -> impl Iterator<Item = SliceKeys> {
        self.slices.into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds rows until the sorter is full, and returns the rows of its slices. Targets 0 and 3 have the same sites.
    fn slice_rows(target_of: impl Fn(usize) -> usize) -> Vec<usize> {
        let mut sorter =
            KeySorter { slice_of_target: vec![0, 1, 2, 0], slices: BTreeMap::new(), max_key_bytes: MAX_KEY_BYTES };
        let limit = SliceSize { rows: min_slice_rows(), bytes: usize::MAX };
        let mut row = 0;
        while !sorter.is_full(limit) {
            sorter.add(vec![], 1, Some(target_of(row)));
            row += 1;
        }
        sorter.into_slices().map(|slice| slice.row_count()).collect()
    }

    #[test]
    fn uneven_targets_all_get_enough_rows_to_ingest() {
        let rows = min_slice_rows();
        assert_eq!(slice_rows(|row| row % 4), [2 * rows - 1, rows, rows]);
    }

    #[test]
    fn sorter_does_not_wait_for_a_range_that_has_ended() {
        let rows = min_slice_rows();
        assert_eq!(slice_rows(|row| usize::from(row >= 100)), [100, rows]);
        assert_eq!(slice_rows(|row| usize::from(row >= rows / 2)), [rows / 2, 2 * rows + 1]);
    }
}
