//! Finds the key ranges of a tree that are dense in tombstones, and decides which compactions they are worth.
//!
//! A range is a file of the last level, with the gap before it and everything above them. The metadata of the upper
//! files cannot locate their tombstones, because one such file may span all tables. They are therefore read once.
//!
//! The LSM engine cannot be told which files to compact. It always takes the cheapest slice of a level, so a range is
//! reached only after all cheaper slices. Their cost counts too.
//!
//! Invariant: a slice is taken only on the way to tombstones that free about 1/[`MAX_AMPLIFICATION`] of that cost.
//! Tests: `dense_range_sinks_without_its_neighbors`, `range_behind_costly_slices_is_left`.

use super::keys::{KeyBounds, is_above, is_below};
use super::levels::{LAST_LEVEL, SLICE_BYTES};
use atoll_scheduler::{BulkThread, Priority};
use fjall::{AbstractTree as _, Keyspace};
use lsm_tree::Table;
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicBool, Ordering};

/// The most entries that a dense range has for each tombstone. With the values that they delete, that is a quarter.
const ENTRIES_PER_TOMBSTONE: u64 = 8;

/// The most entries that are read for each new tombstone.
const READS_PER_TOMBSTONE: u64 = 64;

/// The most bytes that are rewritten for each one that is freed, both before the slices and in them.
const MAX_AMPLIFICATION: u64 = 32;

/// The most bytes above the last level that are merged and split. A larger rest has to sink first, whatever its keys.
pub(super) const MAX_UPPER_BYTES: u64 = SLICE_BYTES / 2;

/// How often those merges and splits write them, roughly.
const UPPER_REWRITES: u64 = 4;

/// The most bytes of the next level that the engine takes into a slice.
const MAX_SPAN_BYTES: u64 = 50 * (64 << 20);

/// Returns true if a compaction would drop about a quarter of `entries`, which include the tombstones.
pub(super) fn is_dense(tombstones: u64, entries: u64) -> bool {
    tombstones > 0 && tombstones >= entries / ENTRIES_PER_TOMBSTONE
}

/// Returns true if this many new tombstones are worth a [search](DenseRanges::find).
pub(super) fn is_worth_searching(keyspace: &Keyspace, tombstones: u64) -> bool {
    let [upper @ .., _] = files_by_level(keyspace);
    let entries = total_entries(upper.iter().flatten().filter(|file| file.tombstone_count() > 0));
    tombstones >= entries / READS_PER_TOMBSTONE
}

/// The ranges of a tree that a compaction would shrink by about a quarter or more.
pub(super) struct DenseRanges {
    keys: Vec<KeyBounds>,
    /// The number of their tombstones when they were found.
    pub(super) tombstones: u64,
    bytes_per_tombstone: u64,
}

impl DenseRanges {
    /// Reads the upper files that have tombstones. It skips the remaining ones once `is_stopped` is set.
    pub(super) fn find(keyspace: &Keyspace, is_stopped: &AtomicBool) -> fjall::Result<DenseRanges> {
        let [upper @ .., last] = files_by_level(keyspace);
        let counts = count_tombstones(upper.iter().flatten(), &last, is_stopped)?;
        let upper_entry_bytes = total_bytes(upper.iter().flatten()) / total_entries(upper.iter().flatten()).max(1);
        let mut keys = Vec::new();
        let mut tombstones = 0_u64;
        let mut bytes = 0_u64;
        for (index, count) in counts.into_iter().enumerate() {
            let entries = total_entries(last.get(index));
            if !is_dense(count, entries + count) {
                continue;
            }
            keys.push(bounds_of_range(&last, index));
            tombstones += count;
            // The values that the last level cannot have must be above it.
            let deleted = count.min(entries);
            bytes += deleted * total_bytes(last.get(index)) / entries.max(1);
            bytes += (count - deleted) * upper_entry_bytes;
        }
        Ok(DenseRanges { keys, tombstones, bytes_per_tombstone: bytes.div_ceil(tombstones.max(1)) })
    }

    /// Estimates the bytes that this many of the ranges' tombstones free.
    pub(super) fn freed_by(&self, tombstones: u64) -> u64 {
        tombstones.min(self.tombstones) * self.bytes_per_tombstone
    }

    /// Returns true if this many of the tombstones pay for the work that precedes the slices.
    pub(super) fn is_worth_sinking(&self, keyspace: &Keyspace, tombstones: u64) -> bool {
        let [upper @ .., last] = files_by_level(keyspace);
        let upper_bytes = total_bytes(upper.iter().flatten());
        let cost = if upper_bytes <= MAX_UPPER_BYTES {
            UPPER_REWRITES * upper_bytes
        } else {
            upper_bytes + total_bytes(&last)
        };
        self.pays_for(tombstones, cost)
    }

    /// Returns the number of tombstones in the upper files that overlap the ranges.
    pub(super) fn remaining_tombstones(&self, keyspace: &Keyspace) -> u64 {
        let [upper @ .., _] = files_by_level(keyspace);
        upper.iter().flatten().map(|file| self.tombstones_of(file)).sum()
    }

    /// Returns true if some number of the engine's next slices into the last level pay for themselves together.
    pub(super) fn is_worth_slicing(&self, keyspace: &Keyspace) -> bool {
        let [.., pieces, last] = files_by_level(keyspace);
        let largest_bytes = last.iter().map(|file| file.metadata.file_size).fold(1, u64::max);
        let max_files = MAX_SPAN_BYTES / largest_bytes;
        let mut slices: Vec<(&Table, Range<usize>)> = pieces
            .iter()
            .filter_map(|piece| Some((piece, span_of(piece, &last)?)))
            .filter(|(_, span)| span.len() as u64 <= max_files)
            .collect();
        slices.sort_by_cached_key(|(piece, span)| piece.metadata.file_size + total_bytes(&last[span.clone()]));

        // One slice takes all pieces within its span, so each file counts once.
        let mut uncounted_bytes: Vec<u64> = last.iter().map(|file| file.metadata.file_size).collect();
        let mut cost = 0;
        let mut tombstones = 0;
        for (piece, span) in slices {
            cost += uncounted_bytes[span].iter_mut().map(std::mem::take).sum::<u64>();
            tombstones += self.tombstones_of(piece);
            if self.pays_for(tombstones, cost) {
                return true;
            }
        }
        false
    }

    fn pays_for(&self, tombstones: u64, cost: u64) -> bool {
        let bytes = self.freed_by(tombstones);
        bytes > 0 && bytes >= cost / MAX_AMPLIFICATION
    }

    /// Returns the number of a file's tombstones, or 0 if it is outside the ranges.
    fn tombstones_of(&self, file: &Table) -> u64 {
        let own = &file.metadata.key_range;
        let overlaps =
            self.keys.iter().any(|(lower, upper)| !is_below(own.max(), lower) && !is_above(own.min(), upper));
        if overlaps { file.tombstone_count() } else { 0 }
    }
}

/// Returns the files of each level. Those of the last one ascend.
pub(super) fn files_by_level(keyspace: &Keyspace) -> [Vec<Table>; LAST_LEVEL + 1] {
    let version = keyspace.tree.current_version();
    std::array::from_fn(|index| {
        let runs = version.level(index).into_iter().flat_map(|level| level.iter());
        runs.flat_map(|run| run.iter()).cloned().collect()
    })
}

fn total_bytes<'a>(files: impl IntoIterator<Item = &'a Table>) -> u64 {
    files.into_iter().map(|file| file.metadata.file_size).sum()
}

fn total_entries<'a>(files: impl IntoIterator<Item = &'a Table>) -> u64 {
    files.into_iter().map(|file| file.metadata.item_count).sum()
}

/// Counts the tombstones of `upper` in each range. An empty last level has one range.
fn count_tombstones<'a>(
    upper: impl Iterator<Item = &'a Table>,
    last: &[Table],
    is_stopped: &AtomicBool,
) -> fjall::Result<Vec<u64>> {
    let bounded = &last[..last.len().saturating_sub(1)];
    let mut counts = vec![0; bounded.len() + 1];
    let mut bulk = BulkThread::enter();
    let priority = Priority::low();
    for file in upper.filter(|file| file.tombstone_count() > 0 && !is_stopped.load(Ordering::Relaxed)) {
        for entry in file.scan()? {
            let entry = entry?;
            if entry.is_tombstone() {
                let key = &entry.key.user_key;
                counts[bounded.partition_point(|below| below.metadata.key_range.max() < key)] += 1;
            }
            bulk.step(&priority);
        }
    }
    Ok(counts)
}

/// Returns the keys of a range. The outermost ranges are unbounded.
fn bounds_of_range(last: &[Table], index: usize) -> KeyBounds {
    let end_of = |index: usize| last[index].metadata.key_range.max().clone();
    let lower = if index > 0 { Bound::Excluded(end_of(index - 1)) } else { Bound::Unbounded };
    let upper = if index + 1 < last.len() { Bound::Included(end_of(index)) } else { Bound::Unbounded };
    (lower, upper)
}

/// Returns the files of the last level that a slice with `piece` rewrites, or `None` if it reaches beyond the level.
fn span_of(piece: &Table, last: &[Table]) -> Option<Range<usize>> {
    let keys = &piece.metadata.key_range;
    if !last.iter().any(|file| file.metadata.key_range.overlaps_with_key_range(keys)) {
        return Some(0..0);
    }
    // The engine needs files that enclose the piece, so an end in a gap adds the file beyond the gap.
    let first = last.iter().rposition(|file| file.metadata.key_range.min() <= keys.min())?;
    let more = last[first..].iter().position(|file| file.metadata.key_range.max() >= keys.max())?;
    Some(first..first + more + 1)
}
