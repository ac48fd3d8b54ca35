//! The writes of a large transaction that have left its map, as *layers* that are merged on read. They are first in
//! memory, and then [spill](spiller) to disk.
//!
//! A full map is sealed as a layer. The new keys of a load bypass the map, and go to layers that are still open.
//!
//! The *level* of a write is the number of savepoints before it, including released ones. A layer keeps a key's newest
//! write of each level. A rollback drops the layers above a level, and hides the higher levels of the others, so it
//! reads no file.
//!
//! Invariants:
//! - Of a key's writes, a later one is in a later layer, and no rollback undoes only the earlier one.
//!   Test: `spilled_changes_match_the_model`.
//! - An open layer has only new keys, and only the current level.
//!   Test: `appended_keys_support_reads_deletes_savepoints_and_commit`.
//! - The spills precede the layers in memory. Checked in `measure`.

mod layer;
mod merge;
mod spiller;
mod versions;

pub(crate) use layer::Contents;
pub(crate) use merge::{Merge, Write};
pub(crate) use spiller::{SpillOptions, Spiller};

use super::sorted::{NewEntry, SortedMap};
use super::spill::Spill;
use atoll_model::invariant;
use fjall::Slice;
use layer::{Data, Layer};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;
use std::{io, iter};
use versions::Version;

/// A read sorts an unsorted layer, and the next write starts a new one. After this many such reads, all entries are
/// kept in order, which bounds the number of layers.
const MAX_EARLY_SORTS: usize = 32;

/// The number of layers in memory above which they are spilled, however small they are. Each read searches all.
const MAX_BUFFERED_LAYERS: usize = 64;

/// The number of bytes that take as long to write as the fixed cost of an entry.
const BYTES_PER_ENTRY_COST: usize = 128;

/// The work that one key of [`Layers::samples`] stands for, in entries.
const ENTRIES_PER_SAMPLE: usize = 4096;

/// A write to a map that has replaced a lower level.
pub(crate) struct Overwrite {
    pub(crate) key: Slice,
    pub(crate) level: u32,
    /// What the map had before: no entry, a delete or a payload.
    pub(crate) before: Option<Option<Slice>>,
}

/// The layers of one site. A clone is an immutable snapshot.
#[derive(Clone, Default)]
pub(crate) struct Layers {
    /// Oldest first.
    layers: Vec<Layer>,
    next_id: u64,
    spill_count: usize,
    /// The number of layers that can no longer be written.
    frozen_count: usize,
    early_sorts: usize,
    /// The memory of the layers that are not spilled, and of the others.
    buffered: usize,
    indexed: usize,
}

impl Layers {
    pub(crate) fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// Returns the number of bytes of memory that a spill would free.
    pub(crate) fn buffered(&self) -> usize {
        self.buffered
    }

    /// Returns the number of bytes of memory that the spills still use.
    pub(crate) fn indexed(&self) -> usize {
        self.indexed
    }

    /// Returns true if so many layers are in memory that reads are slow.
    pub(crate) fn is_crowded(&self) -> bool {
        self.layers.len() - self.spill_count > MAX_BUFFERED_LAYERS
    }

    pub(crate) fn contents(&self) -> Contents {
        self.layers.iter().fold(Contents::default(), |contents, layer| contents.union(layer.contents))
    }

    pub(crate) fn spills(&self) -> impl Iterator<Item = &Spill> {
        self.layers.iter().filter_map(Layer::spill)
    }

    /// Returns the sorted layers in memory. Only their keys are meaningful.
    pub(crate) fn maps(&self) -> impl Iterator<Item = &SortedMap> {
        self.layers.iter().filter_map(Layer::map)
    }

    /// Returns the total size of the spill files.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.spills().map(Spill::file_bytes).sum()
    }

    /// Returns inclusive key ranges that together contain all keys.
    pub(crate) fn bounds(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.layers.iter().flat_map(|layer| match &layer.data {
            Data::Map(map) | Data::Versions(map) => Vec::from_iter(map.first_key().zip(map.last_key())),
            Data::Unsorted(map) => map.bounds().collect(),
            Data::Spilled(spill) => spill.bounds().collect(),
        })
    }

    /// Iterates over the keys that have not been spilled, in no particular order. Some may have been rolled back.
    pub(crate) fn buffered_keys<'a>(&'a self) -> impl Iterator<Item = &'a [u8]> {
        self.layers.iter().flat_map(|layer| -> Box<dyn Iterator<Item = &'a [u8]> + 'a> {
            match &layer.data {
                Data::Map(map) | Data::Versions(map) => Box::new(map.iter().map(|(key, _)| key)),
                Data::Unsorted(map) => Box::new(map.keys()),
                Data::Spilled(_) => Box::new(iter::empty()),
            }
        })
    }

    /// Returns ascending keys that divide the work of writing all entries evenly.
    pub(crate) fn samples(&self) -> Vec<&[u8]> {
        let count = |entries: usize, bytes: usize| (entries + bytes / BYTES_PER_ENTRY_COST) / ENTRIES_PER_SAMPLE + 1;
        let mut samples = Vec::new();
        for layer in &self.layers {
            match &layer.data {
                Data::Map(map) | Data::Versions(map) => {
                    let parts = map.parts(count(map.len(), map.bytes()));
                    samples.extend(parts.filter_map(|mut part| part.next()).map(|(key, _)| key));
                }
                Data::Unsorted(map) => samples.extend(map.keys().step_by(ENTRIES_PER_SAMPLE)),
                Data::Spilled(spill) => {
                    samples.extend(spill.samples(count(spill.entry_count(), spill.file_bytes() as usize)));
                }
            }
        }
        samples.sort_unstable();
        samples
    }

    /// Returns the newest write of a key, whose payload is `None` for a delete.
    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<Option<Slice>>> {
        self.layers.iter().rev().find_map(|layer| layer.get(key).transpose()).transpose()
    }

    /// Merges all keys of the layers.
    pub(crate) fn merge(&self) -> Merge {
        Merge::new(self.layers.iter(), Bound::Unbounded, Bound::Unbounded, false)
    }

    /// Merges a range of the layers, and of a map that takes precedence over them.
    pub(crate) fn range(
        &self,
        (map, contents): (&Arc<SortedMap>, Contents),
        lower: Bound<&[u8]>,
        upper: Bound<&[u8]>,
        reverse: bool,
    ) -> Merge {
        let top = self.next_layer(Data::Map(map.clone()), contents, u32::MAX);
        Merge::new(self.layers.iter().chain([&top]), lower, upper, reverse)
    }

    /// Returns the layers that may have changes.
    pub(crate) fn with_changes(&self) -> Layers {
        let mut changes = self.clone();
        changes.layers.retain(|layer| layer.contents.has_changes);
        changes.freeze();
        changes.measure();
        changes
    }

    /// Adds a new key at the current level.
    pub(crate) fn put(&mut self, key: &[u8], payload: &[u8], level: u32) {
        if self.change_open_map(|map| map.set(key, Some(payload))).is_none() {
            self.push(Data::Map(Arc::default()), Contents::default(), level);
            self.put(key, payload, level);
        }
    }

    /// Like [`Layers::put`], for the leading entries that [`SortedMap::fill_page`] takes. Returns their number.
    pub(crate) fn fill_page(&mut self, entries: &[NewEntry<'_>], excluded: &SortedMap) -> usize {
        self.change_open_map(|map| map.fill_page(entries, excluded)).unwrap_or(0)
    }

    /// Like [`Layers::put`], but postpones sorting. If the key is in an open layer, either payload may remain.
    pub(crate) fn append(&mut self, key: &[u8], payload: &[u8], level: u32) {
        if self.early_sorts > MAX_EARLY_SORTS {
            return self.put(key, payload, level);
        }
        let mut open = self.layers[self.frozen_count..].iter_mut().map(|layer| &mut layer.data);
        match open.rfind(|data| matches!(data, Data::Unsorted(_))) {
            Some(Data::Unsorted(map)) if !map.is_sorted() => {
                self.buffered -= map.bytes();
                Arc::make_mut(map).push(key, payload);
                self.buffered += map.bytes();
            }
            closed => {
                self.early_sorts += usize::from(closed.is_some());
                self.push(Data::Unsorted(Arc::default()), Contents::default(), level);
                self.append(key, payload, level);
            }
        }
    }

    /// Adds a map on top of all layers. Its writes have `level`, except for the `overwrites`, which come oldest first.
    pub(crate) fn seal(&mut self, map: Arc<SortedMap>, contents: Contents, level: u32, overwrites: Vec<Overwrite>) {
        let data = if overwrites.is_empty() {
            Data::Map(map)
        } else {
            Data::Versions(Arc::new(restore_versions(&map, contents.has_changes, level, overwrites)))
        };
        self.push(data, contents, level);
        self.freeze();
        self.measure();
    }

    /// Sends further writes to new layers.
    pub(crate) fn freeze(&mut self) {
        self.frozen_count = self.layers.len();
    }

    /// Undoes the writes above a level.
    pub(crate) fn rollback_to(&mut self, level: u32) {
        self.layers.retain(|layer| layer.level <= level);
        self.layers.iter_mut().for_each(|layer| layer.max_level = layer.max_level.min(level));
        self.freeze();
        self.measure();
    }

    /// Replaces those of the layers with `ids` that remain by their spill.
    fn replace(&mut self, ids: &RangeInclusive<u64>, spilled: Layer) {
        let start = self.layers.partition_point(|layer| layer.id < *ids.start());
        let end = self.layers.partition_point(|layer| layer.id <= *ids.end());
        invariant!(start < end && end <= self.frozen_count, "a layer is frozen while it is being spilled");
        self.layers.splice(start..end, [spilled]);
        self.frozen_count -= end - start - 1;
        self.measure();
    }

    fn next_layer(&self, data: Data, contents: Contents, level: u32) -> Layer {
        Layer { id: self.next_id, data, contents, level, max_level: u32::MAX, tier: 0 }
    }

    fn push(&mut self, data: Data, contents: Contents, level: u32) {
        let layer = self.next_layer(data, contents, level);
        self.layers.push(layer);
        self.next_id += 1;
    }

    /// Changes the open layer that keeps its keys in order, if there is one.
    #[inline]
    fn change_open_map<R>(&mut self, change: impl FnOnce(&mut SortedMap) -> R) -> Option<R> {
        let map = self.layers[self.frozen_count..].iter_mut().find_map(|layer| match &mut layer.data {
            Data::Map(map) => Some(map),
            _ => None,
        })?;
        self.buffered -= map.bytes();
        let result = change(Arc::make_mut(map));
        self.buffered += map.bytes();
        Some(result)
    }

    fn measure(&mut self) {
        self.spill_count = self.spills().count();
        let (spills, others) = self.layers.split_at(self.spill_count);
        invariant!(others.iter().all(|layer| layer.spill().is_none()), "the spills precede the layers in memory");
        self.indexed = spills.iter().map(Layer::bytes).sum();
        self.buffered = others.iter().map(Layer::bytes).sum();
    }
}

/// Returns a map with the [record](versions) of each key. See [`Layers::seal`] for the arguments.
fn restore_versions(map: &SortedMap, is_change: bool, level: u32, mut overwrites: Vec<Overwrite>) -> SortedMap {
    // The sort is stable, so each key's writes stay in their order.
    overwrites.sort_by(|a, b| a.key[..].cmp(&b.key[..]));
    let mut rest = overwrites.as_slice();
    let mut records = SortedMap::default();
    let mut record = Vec::new();
    for (key, newest) in map.iter() {
        let (history, others) = rest.split_at(rest.iter().take_while(|write| write.key[..] == *key).count());
        rest = others;
        // Each write has replaced the payload of the one before it.
        let replaced = history.iter().rev().filter_map(|write| write.before.as_ref().map(|before| before.as_deref()));
        let levels = history.iter().rev().map(|write| write.level).chain([level]);
        let writes = iter::once(newest).chain(replaced).zip(levels);
        record.clear();
        versions::encode(writes.map(|(payload, level)| Version { level, is_change, payload }), &mut record);
        records.set(key, Some(record.as_slice()));
    }
    invariant!(rest.is_empty(), "each logged write has a key in the map");
    records
}
