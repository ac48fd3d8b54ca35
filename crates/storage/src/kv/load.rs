//! An external sort for the new keys of a transaction that is too large for memory. Keys are held in sorted layers that
//! are merged on read.
//!
//! Invariants: none of the keys has a committed version, and there are no deletes. Only the last layer is written, and
//! never across a savepoint, so a rollback simply drops layers.

use super::sorted::{Cursor, SortedMap};
use super::spill::{self, Spill};
use fjall::Slice;
use std::collections::VecDeque;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;

#[derive(Clone)]
enum Layer {
    Memory(Arc<SortedMap>),
    /// A layer on disk, with its memory footprint in bytes.
    Spilled(Arc<Spill>, usize),
}

/// The keys that a transaction bulk-loads into one site. A clone is an immutable snapshot.
#[derive(Clone, Default)]
pub(crate) struct BulkLoadBuffer {
    layers: Vec<Layer>,
    /// The number of layers frozen by savepoints.
    frozen_layers: usize,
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

    /// Returns the first and last key of each layer.
    pub(crate) fn bounds(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.layers.iter().filter_map(|layer| match layer {
            Layer::Memory(map) => map.first_key().zip(map.last_key()),
            Layer::Spilled(spill, _) => spill.bounds(),
        })
    }

    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<Slice>> {
        let lookup = |layer: &Layer| match layer {
            Layer::Memory(map) => map.get(key).flatten().map(|payload| Ok(Slice::new(payload))),
            Layer::Spilled(spill, _) => spill.get(key).transpose(),
        };
        self.layers.iter().rev().find_map(lookup).transpose()
    }

    pub(crate) fn put(&mut self, key: &[u8], payload: &[u8]) {
        let Some(Layer::Memory(map)) = self.layers[self.frozen_layers..].last_mut() else {
            self.layers.push(Layer::Memory(Arc::default()));
            return self.put(key, payload);
        };
        self.buffered -= map.bytes();
        Arc::make_mut(map).set(key, Some(payload));
        self.buffered += map.bytes();
    }

    /// Spills the in-memory layers to files in `dir`.
    pub(crate) fn spill(&mut self, dir: &Path) -> io::Result<()> {
        for layer in &mut self.layers {
            if let Layer::Memory(map) = layer {
                let spill = Spill::write(map, dir)?;
                let bytes = spill.bytes();
                self.buffered -= map.bytes();
                self.indexed += bytes;
                *layer = Layer::Spilled(Arc::new(spill), bytes);
            }
        }
        Ok(())
    }

    /// Creates a savepoint.
    pub(crate) fn savepoint(&mut self) -> usize {
        self.frozen_layers = self.layers.len();
        self.frozen_layers
    }

    pub(crate) fn rollback_to(&mut self, savepoint: usize) {
        self.frozen_layers = savepoint;
        for layer in self.layers.drain(savepoint..) {
            match layer {
                Layer::Memory(map) => self.buffered -= map.bytes(),
                Layer::Spilled(_, bytes) => self.indexed -= bytes,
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
