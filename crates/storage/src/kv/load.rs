//! The new keys of a transaction that is too large for memory, sorted externally: in layers that are merged when they are read.
//!
//! Invariants: no committed version exists of any of its keys, and it has no deletes. Only the last layer is written to, and not across a
//! savepoint, so to roll back is to drop layers.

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
    /// With the bytes of memory that it takes.
    Spilled(Arc<Spill>, usize),
}

/// What a transaction loads into one site. A clone keeps what it was.
#[derive(Clone, Default)]
pub(crate) struct Load {
    layers: Vec<Layer>,
    /// So many layers belong to savepoints.
    closed: usize,
    /// Bytes of the layers in memory.
    buffered: usize,
    /// Bytes of memory that the others take.
    indexed: usize,
}

impl Load {
    pub(crate) fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// Bytes of memory that [`Load::spill`] would free.
    pub(crate) fn buffered(&self) -> usize {
        self.buffered
    }

    /// Bytes of memory that what was spilled goes on taking.
    pub(crate) fn indexed(&self) -> usize {
        self.indexed
    }

    /// Bytes of its files.
    pub(crate) fn file_bytes(&self) -> u64 {
        let of = |layer: &Layer| if let Layer::Spilled(spill, _) = layer { spill.file_bytes() } else { 0 };
        self.layers.iter().map(of).sum()
    }

    /// The first and last key of each layer.
    pub(crate) fn bounds(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.layers.iter().filter_map(|layer| match layer {
            Layer::Memory(map) => map.first_key().zip(map.last_key()),
            Layer::Spilled(spill, _) => spill.bounds(),
        })
    }

    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<Slice>> {
        let of = |layer: &Layer| match layer {
            Layer::Memory(map) => map.get(key).flatten().map(|payload| Ok(Slice::new(payload))),
            Layer::Spilled(spill, _) => spill.get(key).transpose(),
        };
        self.layers.iter().rev().find_map(of).transpose()
    }

    pub(crate) fn put(&mut self, key: &[u8], payload: &[u8]) {
        let Some(Layer::Memory(map)) = self.layers[self.closed..].last_mut() else {
            self.layers.push(Layer::Memory(Arc::default()));
            return self.put(key, payload);
        };
        self.buffered -= map.bytes();
        Arc::make_mut(map).set(key, Some(payload));
        self.buffered += map.bytes();
    }

    /// Moves what is in memory to files in a directory.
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

    /// Marks the present state.
    pub(crate) fn savepoint(&mut self) -> usize {
        self.closed = self.layers.len();
        self.closed
    }

    pub(crate) fn rollback_to(&mut self, mark: usize) {
        self.closed = mark;
        for layer in self.layers.drain(mark..) {
            match layer {
                Layer::Memory(map) => self.buffered -= map.bytes(),
                Layer::Spilled(_, bytes) => self.indexed -= bytes,
            }
        }
    }

    /// All entries, in order.
    pub(crate) fn iter(&self) -> Merge {
        self.range(Arc::default(), Bound::Unbounded, Bound::Unbounded, false)
    }

    /// The entries of a range, with those of a map over them.
    pub(crate) fn range(&self, over: Arc<SortedMap>, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Merge {
        let source = |layer| match layer {
            Layer::Memory(map) => Source::Memory(Cursor::new(map, lower, upper)),
            Layer::Spilled(spill, _) => Source::Spilled {
                blocks: spill.blocks(lower, upper),
                spill,
                bounds: (lower.map(Slice::new), upper.map(Slice::new)),
                read: VecDeque::new(),
            },
        };
        let sources: Vec<_> = self.layers.iter().cloned().chain([Layer::Memory(over)]).map(source).collect();
        Merge { taken: (0..sources.len()).collect(), sources, heads: Vec::new(), reverse }
    }
}

/// A key and its new payload; none for a delete.
pub(crate) type Write = (Slice, Option<Slice>);

/// What is left of a layer's range.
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

/// Layers in the order of their keys; of equal keys, the later layer's.
pub(crate) struct Merge {
    sources: Vec<Source>,
    /// The next write of sources, by position; the one whose turn it is comes last.
    heads: Vec<(Write, usize)>,
    /// The sources whose next write has to be read.
    taken: Vec<usize>,
    reverse: bool,
}

impl Iterator for Merge {
    type Item = io::Result<Write>;

    fn next(&mut self) -> Option<Self::Item> {
        while let Some(source) = self.taken.pop() {
            let write = match self.sources[source].next(self.reverse) {
                Ok(Some(write)) => write,
                Ok(None) => continue,
                Err(error) => return Some(Err(error)),
            };
            let comes_later = |((key, _), other): &(Write, usize)| {
                let order = if self.reverse { key.cmp(&write.0) } else { write.0.cmp(key) };
                order.then(other.cmp(&source)).is_lt()
            };
            self.heads.insert(self.heads.partition_point(comes_later), (write, source));
        }
        let (write, source) = self.heads.pop()?;
        self.taken.push(source);
        while let Some((_, hidden)) = self.heads.pop_if(|((key, _), _)| *key == write.0) {
            self.taken.push(hidden);
        }
        Some(Ok(write))
    }
}
