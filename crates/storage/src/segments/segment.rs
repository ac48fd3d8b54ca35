//! A segment file together with the key range that it copies and the log of that range.
//!
//! Invariant: the file is deleted when the range is no longer tracked and the last scan has released it.

use crate::columns::Segment;
use crate::kv::{KeySpan, SegmentOptions, Slice, TrackedRange};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A segment is rebuilt when one in this many rows has changed.
const REBUILD_DIVISOR: usize = 20;

/// A segment is dropped when one in this many rows has changed.
const DROP_DIVISOR: usize = 8;

/// The number of rows that can be copied to a segment in the time of one point read.
const POINT_READ_COST: usize = 4;

/// The description of a segment that is saved with its tracked range.
#[derive(Serialize, Deserialize)]
pub(super) struct Descriptor {
    pub(super) fragment: u32,
    pub(super) lower: Vec<u8>,
    pub(super) upper: Vec<u8>,
    /// The timestamp of the snapshot that the file copies.
    pub(super) built_at: u64,
    pub(super) checksum: u64,
    /// True if the segment is merged with a neighbor when that is built.
    pub(super) is_small: bool,
}

/// A segment whose changes are tracked. It has at least one row.
pub(super) struct TrackedSegment {
    pub(super) file: Segment,
    pub(super) range: Arc<TrackedRange>,
    pub(super) descriptor: Descriptor,
    /// The keys that divide the range among the blocks. There is one more than there are blocks.
    boundaries: Vec<Slice>,
    /// The number of rows that have been read for patches.
    patch_reads: AtomicUsize,
}

impl TrackedSegment {
    pub(super) fn new(file: Segment, range: Arc<TrackedRange>, descriptor: Descriptor) -> Arc<TrackedSegment> {
        let mut boundaries = vec![Slice::new(&descriptor.lower)];
        boundaries.extend((1..file.blocks()).map(|block| Slice::new(file.first_key(block))));
        boundaries.push(Slice::new(&descriptor.upper));
        Arc::new(TrackedSegment { file, range, descriptor, boundaries, patch_reads: AtomicUsize::new(0) })
    }

    pub(super) fn lower(&self) -> &Slice {
        &self.boundaries[0]
    }

    pub(super) fn upper(&self) -> &Slice {
        &self.boundaries[self.boundaries.len() - 1]
    }

    pub(super) fn block_span(&self, block: usize) -> KeySpan {
        KeySpan::new(&self.boundaries[block], &self.boundaries[block + 1])
    }

    /// Returns the blocks that are entirely within `span`.
    pub(super) fn blocks_within(&self, span: &KeySpan) -> std::ops::Range<usize> {
        let first = self.boundaries.partition_point(|key| *key < span.lower);
        first..self.boundaries.partition_point(|key| *key <= span.upper).saturating_sub(1)
    }

    /// Returns the number of changed keys above which the segment is dropped.
    pub(super) fn max_changes(&self, options: &SegmentOptions) -> usize {
        (self.file.rows() as usize / DROP_DIVISOR).max(8 * options.min_rows)
    }

    pub(super) fn count_patch_reads(&self, rows: usize) {
        self.patch_reads.fetch_add(rows, Ordering::Relaxed);
    }

    /// Returns true if rebuilding is cheaper than further patching. Patches that keep being evicted count too.
    pub(super) fn is_stale(&self, options: &SegmentOptions) -> bool {
        let rows = (self.file.rows() as usize).max(REBUILD_DIVISOR * options.min_rows);
        self.range.changed_keys() * REBUILD_DIVISOR >= rows
            || self.patch_reads.load(Ordering::Relaxed) * POINT_READ_COST >= rows
    }
}

impl Drop for TrackedSegment {
    fn drop(&mut self) {
        if !self.range.is_open() {
            // A file that remains is removed when the store is next opened.
            let _ = std::fs::remove_file(self.file.path());
        }
    }
}
