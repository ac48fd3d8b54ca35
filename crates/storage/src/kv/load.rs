//! An external sort for the new keys of a large transaction. Keys are held in layers that are merged on read.
//!
//! Invariants:
//! - None of the keys has a committed version, and there are no deletes.
//!   Tests: `load_of_deleted_keys_survives_reopening`, `appended_keys_support_reads_deletes_savepoints_and_commit`.
//! - A layer is never written across a savepoint or once it is being spilled, so a rollback simply drops layers.
//!   Checked in `adopt`. Test: `spilled_load_supports_reads_updates_savepoints_and_commit`.

use super::sorted::{Cursor, NewEntry, PageRun, SortedMap};
use super::spill::{self, Spill};
use super::unsorted::UnsortedMap;
use atoll_model::invariant;
use fjall::Slice;
use std::collections::VecDeque;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::{io, iter};

/// A read sorts an unsorted layer, and the next write starts a new one. After this many such reads, the buffer keeps
/// all entries in order, which bounds the number of layers.
const MAX_EARLY_SORTS: usize = 32;

/// The number of bytes that take as long to write as the fixed cost of an entry.
const BYTES_PER_ENTRY_COST: usize = 128;

/// The work that one key of [`BulkLoadBuffer::samples`] stands for, in entries.
const ENTRIES_PER_SAMPLE: usize = 4096;

#[derive(Clone)]
enum Layer {
    Memory(Arc<SortedMap>),
    Unsorted(Arc<UnsortedMap>),
    /// A layer on disk, with its memory footprint in bytes.
    Spilled(Arc<Spill>, usize),
}

/// The keys that a transaction bulk-loads into one site. A clone is an immutable snapshot.
#[derive(Clone, Default)]
pub(crate) struct BulkLoadBuffer {
    layers: Vec<Layer>,
    /// The number of layers that can no longer be written.
    frozen_layers: usize,
    early_sorts: usize,
    /// The size of the in-memory layers, in bytes.
    buffered: usize,
    /// The memory footprint of the spilled layers, in bytes.
    indexed: usize,
}

impl BulkLoadBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// Returns the number of bytes of memory that [`BulkLoadBuffer::spill`] would free.
    pub(crate) fn buffered(&self) -> usize {
        self.buffered
    }

    /// Returns the number of bytes of memory that the spilled layers still use.
    pub(crate) fn indexed(&self) -> usize {
        self.indexed
    }

    /// Returns the total size of the spill files.
    pub(crate) fn file_bytes(&self) -> u64 {
        let layer_bytes = |layer: &Layer| if let Layer::Spilled(spill, _) = layer { spill.file_bytes() } else { 0 };
        self.layers.iter().map(layer_bytes).sum()
    }

    /// Returns inclusive key ranges that together contain all keys.
    pub(crate) fn bounds(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.layers.iter().flat_map(|layer| match layer {
            Layer::Memory(map) => Vec::from_iter(map.first_key().zip(map.last_key())),
            Layer::Unsorted(map) => map.bounds().collect(),
            Layer::Spilled(spill, _) => Vec::from_iter(spill.bounds()),
        })
    }

    /// Iterates over the keys that have not been spilled, in no particular order.
    pub(crate) fn buffered_keys<'a>(&'a self) -> impl Iterator<Item = &'a [u8]> {
        self.layers.iter().flat_map(|layer| -> Box<dyn Iterator<Item = &'a [u8]> + 'a> {
            match layer {
                Layer::Memory(map) => Box::new(map.iter().map(|(key, _)| key)),
                Layer::Unsorted(map) => Box::new(map.keys()),
                Layer::Spilled(..) => Box::new(iter::empty()),
            }
        })
    }

    /// Returns ascending keys that divide the work of writing all entries evenly.
    pub(crate) fn samples(&self) -> Vec<&[u8]> {
        let count = |entries: usize, bytes: usize| (entries + bytes / BYTES_PER_ENTRY_COST) / ENTRIES_PER_SAMPLE + 1;
        let mut samples = Vec::new();
        for layer in &self.layers {
            match layer {
                Layer::Memory(map) => {
                    let parts = map.parts(count(map.len(), map.bytes()));
                    samples.extend(parts.filter_map(|mut part| part.next()).map(|(key, _)| key));
                }
                Layer::Unsorted(map) => samples.extend(map.keys().step_by(ENTRIES_PER_SAMPLE)),
                Layer::Spilled(spill, _) => {
                    samples.extend(spill.samples(count(spill.entry_count(), spill.file_bytes() as usize)));
                }
            }
        }
        samples.sort_unstable();
        samples
    }

    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<Slice>> {
        let in_map = |map: &Arc<SortedMap>| map.get(key).flatten().map(|payload| Ok(Slice::new(payload)));
        let lookup = |layer: &Layer| match layer {
            Layer::Memory(map) => in_map(map),
            Layer::Unsorted(map) => map.sorted(Bound::Included(key), Bound::Included(key)).and_then(in_map),
            Layer::Spilled(spill, _) => spill.get(key).transpose(),
        };
        self.layers.iter().rev().find_map(lookup).transpose()
    }

    pub(crate) fn put(&mut self, key: &[u8], payload: &[u8]) {
        let open = self.layers[self.frozen_layers..].iter_mut().find(|layer| matches!(layer, Layer::Memory(_)));
        let Some(Layer::Memory(map)) = open else {
            self.layers.push(Layer::Memory(Arc::default()));
            return self.put(key, payload);
        };
        self.buffered -= map.bytes();
        Arc::make_mut(map).set(key, Some(payload));
        self.buffered += map.bytes();
    }

    /// Like [`BulkLoadBuffer::put`], for the leading entries that [`SortedMap::fill_page`] takes. Returns their number.
    pub(crate) fn fill_page(&mut self, entries: &[NewEntry<'_>], excluded: &SortedMap) -> usize {
        let open = self.layers[self.frozen_layers..].iter_mut().find(|layer| matches!(layer, Layer::Memory(_)));
        let Some(Layer::Memory(map)) = open else { return 0 };
        self.buffered -= map.bytes();
        let count = Arc::make_mut(map).fill_page(entries, excluded);
        self.buffered += map.bytes();
        count
    }

    /// Like [`BulkLoadBuffer::put`], but postpones sorting. If the key is present, either payload may remain.
    pub(crate) fn append(&mut self, key: &[u8], payload: &[u8]) {
        if self.early_sorts > MAX_EARLY_SORTS {
            return self.put(key, payload);
        }
        match self.layers[self.frozen_layers..].iter_mut().rfind(|layer| matches!(layer, Layer::Unsorted(_))) {
            Some(Layer::Unsorted(map)) if !map.is_sorted() => {
                self.buffered -= map.bytes();
                Arc::make_mut(map).push(key, payload);
                self.buffered += map.bytes();
            }
            closed => {
                self.early_sorts += usize::from(closed.is_some());
                self.layers.push(Layer::Unsorted(Arc::default()));
                self.append(key, payload);
            }
        }
    }

    /// Adds a map of new keys, which take precedence over those in the buffer.
    pub(crate) fn add_layer(&mut self, map: Arc<SortedMap>) {
        // Later writes must not go to a layer beneath it.
        self.freeze();
        self.buffered += map.bytes();
        self.layers.push(Layer::Memory(map));
    }

    /// Returns a copy whose in-memory layers have been written to files in `dir`.
    pub(crate) fn spill(&self, dir: &Path) -> io::Result<BulkLoadBuffer> {
        let mut spilled = self.clone();
        for layer in &mut spilled.layers {
            let spill = match layer {
                Layer::Memory(map) => {
                    Spill::write(map.iter().map(|(key, payload)| (key, payload.unwrap_or_default())), map.len(), dir)?
                }
                Layer::Unsorted(map) => Spill::write(map.sort(), map.entry_count(), dir)?,
                Layer::Spilled(..) => continue,
            };
            let bytes = spill.bytes();
            *layer = Layer::Spilled(Arc::new(spill), bytes);
        }
        spilled.measure();
        Ok(spilled)
    }

    /// Replaces the first layers with their spilled copies. They must have been frozen before they were copied.
    pub(crate) fn adopt(&mut self, spilled: BulkLoadBuffer) {
        invariant!(spilled.layers.len() <= self.frozen_layers, "a layer is frozen while it is being spilled");
        self.layers.iter_mut().zip(spilled.layers).for_each(|(layer, copy)| *layer = copy);
        self.measure();
    }

    /// Sends further writes to new layers. Returns a position for [`BulkLoadBuffer::rollback_to`].
    pub(crate) fn freeze(&mut self) -> usize {
        self.frozen_layers = self.layers.len();
        self.frozen_layers
    }

    pub(crate) fn rollback_to(&mut self, position: usize) {
        self.frozen_layers = position;
        self.layers.truncate(position);
        self.measure();
    }

    fn measure(&mut self) {
        (self.buffered, self.indexed) = (0, 0);
        for layer in &self.layers {
            match layer {
                Layer::Memory(map) => self.buffered += map.bytes(),
                Layer::Unsorted(map) => self.buffered += map.bytes(),
                Layer::Spilled(_, bytes) => self.indexed += bytes,
            }
        }
    }

    /// Iterates over all entries in key order.
    pub(crate) fn iter(&self) -> Merge {
        self.range(Arc::default(), Bound::Unbounded, Bound::Unbounded, false)
    }

    /// Iterates over the entries in a range, overlaid with those of `overlay`.
    pub(crate) fn range(
        &self,
        overlay: Arc<SortedMap>,
        lower: Bound<&[u8]>,
        upper: Bound<&[u8]>,
        reverse: bool,
    ) -> Merge {
        let source = |layer| match layer {
            Layer::Memory(map) => Source::Memory(Cursor::new(map, lower, upper)),
            Layer::Unsorted(map) => {
                Source::Memory(Cursor::new(map.sorted(lower, upper).cloned().unwrap_or_default(), lower, upper))
            }
            Layer::Spilled(spill, _) => Source::Spilled {
                blocks: spill.blocks(lower, upper),
                spill,
                bounds: (lower.map(Slice::new), upper.map(Slice::new)),
                read: VecDeque::new(),
            },
        };
        let sources: Vec<_> = self.layers.iter().cloned().chain([Layer::Memory(overlay)]).map(source).collect();
        Merge { needs_advance: (0..sources.len()).collect(), sources, heads: Vec::new(), reverse }
    }
}

/// A key and its new payload, which is `None` for a delete.
pub(crate) type Write = (Slice, Option<Slice>);

/// The remaining entries of one layer's range.
enum Source {
    Memory(Cursor),
    Spilled { spill: Arc<Spill>, blocks: Range<usize>, bounds: (Bound<Slice>, Bound<Slice>), read: VecDeque<Write> },
}

impl Source {
    fn next(&mut self, reverse: bool) -> io::Result<Option<Write>> {
        match self {
            Source::Memory(cursor) => Ok(if reverse { cursor.next_back() } else { cursor.next() }),
            Source::Spilled { spill, blocks, bounds, read } => {
                while read.is_empty()
                    && let Some(block) = if reverse { blocks.next_back() } else { blocks.next() }
                {
                    let block = spill.read(block)?;
                    let all = spill::entries(&block).map(|(key, payload)| (Slice::new(key), Some(Slice::new(payload))));
                    read.extend(all.filter(|(key, _)| bounds.contains(key)));
                }
                Ok(if reverse { read.pop_back() } else { read.pop_front() })
            }
        }
    }
}

/// Merges layers in key order. For equal keys, the later layer wins.
pub(crate) struct Merge {
    sources: Vec<Source>,
    /// The next write of each source with the source's index, sorted so that the next one to return is last.
    heads: Vec<(Write, usize)>,
    /// The sources whose next write must be read.
    needs_advance: Vec<usize>,
    reverse: bool,
}

/// Consecutive writes of a merge.
pub(crate) enum Chunk {
    One(Write),
    Run(PageRun),
}

impl Merge {
    /// Returns the same writes as the iterator, but copies none from a page that no other layer overlaps.
    pub(crate) fn into_chunks(mut self) -> impl Iterator<Item = io::Result<Chunk>> {
        iter::from_fn(move || match self.next_run() {
            Some(run) => Some(Ok(Chunk::Run(run))),
            None => self.next().map(|write| write.map(Chunk::One)),
        })
    }

    fn next_run(&mut self) -> Option<PageRun> {
        // The next keys of all other sources are then among the heads.
        let &[source] = self.needs_advance.as_slice() else { return None };
        match &mut self.sources[source] {
            Source::Memory(cursor) if !self.reverse => cursor.next_run(self.heads.last().map(|((key, _), _)| &key[..])),
            _ => None,
        }
    }
}

impl Iterator for Merge {
    type Item = io::Result<Write>;

    fn next(&mut self) -> Option<Self::Item> {
        while let Some(source) = self.needs_advance.pop() {
            let write = match self.sources[source].next(self.reverse) {
                Ok(Some(write)) => write,
                Ok(None) => continue,
                Err(error) => return Some(Err(error)),
            };
            let comes_later = |((key, _), other): &(Write, usize)| {
                let ordering = if self.reverse { key.cmp(&write.0) } else { write.0.cmp(key) };
                ordering.then(other.cmp(&source)).is_lt()
            };
            // Rows that were loaded in key order come from one source for a long time.
            let follows = |((key, _), _): &(Write, usize)| if self.reverse { *key < write.0 } else { *key > write.0 };
            if self.needs_advance.is_empty() && self.heads.last().is_none_or(follows) {
                self.needs_advance.push(source);
                return Some(Ok(write));
            }
            self.heads.insert(self.heads.partition_point(comes_later), (write, source));
        }
        let (write, source) = self.heads.pop()?;
        self.needs_advance.push(source);
        while let Some((_, shadowed_source)) = self.heads.pop_if(|((key, _), _)| *key == write.0) {
            self.needs_advance.push(shadowed_source);
        }
        Some(Ok(write))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    type Pairs = Vec<(Vec<u8>, Option<Vec<u8>>)>;

    fn key(number: u32) -> [u8; 4] {
        number.to_be_bytes()
    }

    /// Returns the writes of a merge, and the number of those that came in runs.
    fn read_chunks(merge: Merge) -> io::Result<(Pairs, usize)> {
        let mut pairs = Pairs::new();
        let mut in_runs = 0;
        for chunk in merge.into_chunks() {
            match chunk? {
                Chunk::One((key, payload)) => pairs.push((key.to_vec(), payload.map(|payload| payload.to_vec()))),
                Chunk::Run(mut run) => {
                    while let Some((key, payload)) = run.next_entry() {
                        pairs.push((key.to_vec(), payload.map(<[u8]>::to_vec)));
                        in_runs += 1;
                    }
                }
            }
        }
        Ok((pairs, in_runs))
    }

    #[test]
    fn chunks_have_the_newest_write_of_each_key() -> io::Result<()> {
        let mut buffer = BulkLoadBuffer::default();
        let mut model: BTreeMap<Vec<u8>, Option<Vec<u8>>> = BTreeMap::new();
        // The second layer overlaps the first, and the third follows both.
        for (layer, numbers) in [(1_u8, 0..5000), (2, 2000..2500), (3, 6000..9000)] {
            for number in numbers {
                buffer.put(&key(number), &[layer; 60]);
                model.insert(key(number).to_vec(), Some(vec![layer; 60]));
            }
            buffer.freeze();
        }
        let mut overlay = SortedMap::default();
        // A page has 256 entries, so some of these keys begin or end one.
        for number in [255, 512, 1000, 2255, 8999] {
            overlay.set(&key(number), None);
            model.insert(key(number).to_vec(), None);
        }
        let overlay = Arc::new(overlay);
        for (first, end) in [(0, 10_000), (300, 4096), (4000, 7001)] {
            let first = key(first);
            let end = key(end);
            let merge = buffer.range(overlay.clone(), Bound::Included(&first[..]), Bound::Excluded(&end[..]), false);
            let (pairs, in_runs) = read_chunks(merge)?;
            let expected: Pairs = model
                .range(first.to_vec()..end.to_vec())
                .map(|(key, payload)| (key.clone(), payload.clone()))
                .collect();
            assert_eq!(pairs, expected);
            assert!(in_runs > pairs.len() / 2, "{in_runs} of {}", pairs.len());
        }
        Ok(())
    }
}
