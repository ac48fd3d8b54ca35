//! Patches: the rows of a block's key span that have changed since its segment was built.
//!
//! A patch for snapshot P becomes one for snapshot S by reading from S the keys that were written after the earlier of
//! the two. All other keys have the same row in both.
//!
//! Invariant: a cached patch contains no uncommitted row, no row from the undo log and no default of an added column.

use super::segment::TrackedSegment;
use crate::columns::{ColumnScan, Segment};
use crate::kv::{Slice, View};
use crate::rows::large::SplitRow;
use crate::rows::{BatchBuilder, TableCodec};
use arrow_array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow_schema::SchemaRef;
use atoll_model::{ColumnId, Error, Result, SqlType, probes};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of keys to look up, and the size of a patch in bytes, above which the block's rows are scanned instead.
const MAX_LOOKUPS: usize = 4096;
const MAX_BYTES: usize = 16 << 20;

/// The current state of a changed key.
#[derive(Clone)]
struct Change {
    key: Slice,
    /// The key's position in the segment, or else the position before which it belongs.
    position: Result<u32, u32>,
    /// The stored row, or `None` if there is none.
    row: Option<Slice>,
}

impl Change {
    /// Estimates the memory of the change, including its decoded columns.
    fn bytes(&self) -> usize {
        size_of::<(Change, Comparison)>() + self.key.len() + 2 * self.row.as_ref().map_or(0, |row| row.len())
    }
}

/// What scans have found out about the cells of a change. Each column has the bit of its ID.
#[derive(Clone, Copy, Default)]
struct Comparison {
    /// The columns that have been compared with the segment.
    known: u64,
    different: u64,
}

impl Comparison {
    /// An inserted or deleted row matters even to a scan without columns.
    const WHOLE_ROW: Comparison = Comparison { known: u64::MAX, different: u64::MAX };

    fn affects(self, columns: u64) -> bool {
        self.different & columns != 0 || self.different == u64::MAX
    }
}

/// The part of a patch that one scan must apply.
#[derive(Default)]
pub(super) struct Edits {
    /// The positions of the segment's outdated rows, in order.
    pub(super) deleted: Vec<u32>,
    /// Indexes into [`Patch::rows`], each with the position in the segment before which the row belongs.
    pub(super) inserted: Vec<(usize, u32)>,
}

/// The differences between a block and a view.
#[derive(Default)]
pub(super) struct Patch {
    /// The timestamp of the view's snapshot.
    as_of: u64,
    /// The changes in key order.
    changes: Vec<Change>,
    /// One for each change.
    comparisons: Mutex<Vec<Comparison>>,
    bytes: usize,
    /// The number of changes that have a row.
    row_count: usize,
    /// The slots in which a row has a reference to a large value.
    large_slots: BTreeSet<u16>,
    /// The columns that have been decoded.
    columns: Mutex<Vec<(ColumnId, SqlType, ArrayRef)>>,
}

impl Patch {
    /// Returns the patch with the rows that `view` shows for the sorted `keys`, or `None` if it would be too large.
    fn updated(&self, segment: &TrackedSegment, view: &View, keys: Vec<Slice>) -> Result<Option<Arc<Patch>>> {
        if keys.len() > probes::threshold("segments: keys of a patch", 2, MAX_LOOKUPS) {
            return Ok(None);
        }
        let changes = Vec::with_capacity(self.changes.len() + keys.len());
        let mut patch = Patch { as_of: view.timestamp(), changes, ..Patch::default() };
        let mut old = self.changes.iter().zip(self.comparisons.lock().clone()).peekable();
        for key in keys {
            while let Some((change, comparison)) = old.next_if(|(change, _)| change.key < key) {
                patch.push(change.clone(), comparison);
            }
            let position = match old.next_if(|(change, _)| change.key == key) {
                Some((change, _)) => change.position,
                None => segment.file.search(&key)?,
            };
            // Copy the row, which would otherwise keep a block of the LSM tree in memory.
            let row = view.get(&key)?.map(|value| Slice::new(value.payload()));
            let is_update = position.is_ok() && row.is_some();
            let comparison = if is_update { Comparison::default() } else { Comparison::WHOLE_ROW };
            patch.push(Change { key, position, row }, comparison);
            if patch.bytes > MAX_BYTES {
                return Ok(None);
            }
        }
        old.for_each(|(change, comparison)| patch.push(change.clone(), comparison));
        Ok((patch.bytes <= MAX_BYTES).then(|| Arc::new(patch)))
    }

    fn push(&mut self, change: Change, comparison: Comparison) {
        self.row_count += usize::from(change.row.is_some());
        self.bytes += change.bytes();
        // A malformed row fails when it is decoded.
        if let Some(Ok(Some(row))) = change.row.as_deref().map(SplitRow::of) {
            self.large_slots.extend(row.references().map(|reference| reference.slot));
        }
        self.changes.push(change);
        self.comparisons.get_mut().push(comparison);
    }

    /// Returns false if the scan needs a large value, which a patch does not hold.
    pub(super) fn covers(&self, scan: &ColumnScan) -> bool {
        self.large_slots.is_empty() || !scan.column_ids().any(|id| self.large_slots.contains(&id.0))
    }

    /// Returns the changes that a scan can observe. Most updates change few columns, and the segment still has the
    /// current values of the others.
    pub(super) fn edits(&self, file: &Segment, block: usize, scan: &ColumnScan) -> Result<Edits> {
        let columns = scan.column_ids().try_fold(0, |bits, id| Some(bits | 1_u64.checked_shl(id.0.into())?));
        let Some(columns) = columns.filter(|_| !self.changes.is_empty()) else { return Ok(self.edits_where(|_| true)) };
        let mut comparisons = self.comparisons.lock();
        let mut cells = file.block(block);
        let mut is_affected = false;
        for (change, comparison) in self.changes.iter().zip(comparisons.iter_mut()) {
            while comparison.known & columns != columns
                && !comparison.affects(columns)
                && let (Ok(position), Some(row)) = (change.position, &change.row)
            {
                let id = (columns & !comparison.known).trailing_zeros() as u16;
                comparison.different |= u64::from(cells.differs(position, ColumnId(id), row)?) << id;
                comparison.known |= 1 << id;
            }
            is_affected |= comparison.affects(columns);
        }
        Ok(if is_affected { self.edits_where(|index| comparisons[index].affects(columns)) } else { Edits::default() })
    }

    fn edits_where(&self, applies: impl Fn(usize) -> bool) -> Edits {
        let mut edits = Edits::default();
        let mut row = 0;
        for (index, change) in self.changes.iter().enumerate() {
            if applies(index) {
                let (Ok(position) | Err(position)) = change.position;
                edits.deleted.extend(change.position.ok());
                edits.inserted.extend(change.row.is_some().then_some((row, position)));
            }
            row += usize::from(change.row.is_some());
        }
        edits
    }

    /// Returns the rows of the patch with the input columns of a scan, which `schema` describes.
    pub(super) fn rows(&self, codec: &TableCodec, scan: &ColumnScan, schema: &SchemaRef) -> Result<RecordBatch> {
        let columns = scan.input_columns().iter().map(|position| self.column(codec, *position));
        let options = RecordBatchOptions::new().with_row_count(Some(self.row_count));
        RecordBatch::try_new_with_options(schema.clone(), columns.collect::<Result<_>>()?, &options)
            .map_err(|error| Error::internal(error.to_string()))
    }

    fn column(&self, codec: &TableCodec, position: usize) -> Result<ArrayRef> {
        let decode = || -> Result<ArrayRef> {
            let mut builder = BatchBuilder::new(codec, &[position], self.row_count)?;
            self.changes
                .iter()
                .filter_map(|change| change.row.as_ref())
                .try_for_each(|row| builder.push_inline(row))?;
            Ok(builder.finish()?.column(0).clone())
        };
        let column = &codec.table().columns[position];
        // After a rolled-back `ADD COLUMN`, the same ID can have another default.
        if !column.missing.is_null() {
            return decode();
        }
        let mut columns = self.columns.lock();
        if let Some((.., array)) = columns.iter().find(|(id, ty, _)| *id == column.id && *ty == column.ty) {
            return Ok(array.clone());
        }
        let array = decode()?;
        columns.retain(|(id, ..)| *id != column.id);
        columns.push((column.id, column.ty.clone(), array.clone()));
        Ok(array)
    }
}

/// The latest patch of each block, by the ID of the segment and the number of the block.
pub(super) struct PatchCache {
    patches: moka::sync::Cache<(u64, usize), Arc<Patch>>,
    empty: Arc<Patch>,
}

impl PatchCache {
    pub(super) fn new(capacity: u64) -> PatchCache {
        let patches = moka::sync::Cache::builder()
            .max_capacity(capacity)
            .weigher(|_, patch: &Arc<Patch>| u32::try_from(patch.bytes).unwrap_or(u32::MAX))
            .eviction_policy(moka::policy::EvictionPolicy::lru())
            .build();
        PatchCache { patches, empty: Arc::default() }
    }

    /// Returns the patch of a block for a view, or `None` if the block's span must be read from rows.
    pub(super) fn get(&self, segment: &TrackedSegment, block: usize, view: &View) -> Result<Option<Arc<Patch>>> {
        let span = segment.block_span(block);
        let snapshot = view.timestamp();
        let cache_key = (segment.range.id, block);
        if view.complete_through() < segment.descriptor.built_at {
            return Ok(None);
        }
        let Some(mut private_keys) = view.own_keys(&span, MAX_LOOKUPS) else { return Ok(None) };
        if view.complete_through() < snapshot {
            let Some(undone) = segment.range.written_after(&span, view.complete_through(), snapshot) else {
                return Ok(None);
            };
            private_keys.extend(undone);
            private_keys.sort();
            private_keys.dedup();
        }
        let mut patch = self.patches.get(&cache_key).unwrap_or_else(|| self.empty.clone());
        let Some(keys) = segment.range.written_after(&span, patch.as_of.min(snapshot), snapshot) else {
            return Ok(None);
        };
        if !keys.is_empty() {
            segment.count_patch_reads(keys.len());
            let Some(updated) = patch.updated(segment, &view.committed(), keys)? else { return Ok(None) };
            if snapshot > patch.as_of {
                self.patches.insert(cache_key, updated.clone());
            }
            patch = updated;
        }
        if private_keys.is_empty() { Ok(Some(patch)) } else { patch.updated(segment, view, private_keys) }
    }

    /// Evicts the patches of a segment.
    pub(super) fn evict(&self, segment: &TrackedSegment) {
        (0..segment.file.blocks()).for_each(|block| self.patches.invalidate(&(segment.range.id, block)));
    }
}
