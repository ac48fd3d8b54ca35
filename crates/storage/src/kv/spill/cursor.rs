//! Reads a range of a [`Spill`] in either direction, one block at a time.

use super::{ENTRY_HEADER_BYTES, Extent, Spill, entries};
use crate::kv::keys::{KeyBounds, is_above, is_below};
use fjall::Slice;
use std::io;
use std::ops::{Bound, Range};
use std::sync::Arc;

/// The position of an entry in its block.
#[derive(Clone, Copy, Default)]
struct Slot {
    key_start: usize,
    value_start: usize,
    end: usize,
}

/// A cursor that starts before its first entry.
pub(crate) struct SpillCursor {
    spill: Arc<Spill>,
    bounds: KeyBounds,
    reverse: bool,
    /// The partitions that remain to be read.
    partitions: Range<usize>,
    /// The remaining blocks of the current partition, and the remaining entries of the current block. The next is last.
    blocks: Vec<Extent>,
    slots: Vec<Slot>,
    block: Vec<u8>,
    current: Slot,
}

impl SpillCursor {
    /// Returns `None` if the spill certainly has no key within the bounds.
    pub(crate) fn new(spill: &Arc<Spill>, lower: Bound<&[u8]>, upper: Bound<&[u8]>, reverse: bool) -> Option<Self> {
        let lower = lower.map(Slice::new);
        let upper = upper.map(Slice::new);
        let span = spill.spans.get(spill.spans.partition_point(|span| is_below(&span.last, &lower)))?;
        if is_above(&span.first, &upper) {
            return None;
        }
        let start = spill.partitions.partition_point(|partition| is_below(&partition.keys.last, &lower));
        let end = spill.partitions.partition_point(|partition| !is_above(&partition.keys.first, &upper));
        Some(SpillCursor {
            spill: spill.clone(),
            bounds: (lower, upper),
            reverse,
            partitions: start..end,
            blocks: Vec::new(),
            slots: Vec::new(),
            block: Vec::new(),
            current: Slot::default(),
        })
    }

    /// Moves to the next entry. Returns false at the end.
    #[inline]
    pub(crate) fn advance(&mut self) -> io::Result<bool> {
        loop {
            if let Some(slot) = self.slots.pop() {
                self.current = slot;
                return Ok(true);
            }
            if let Some(extent) = self.blocks.pop() {
                self.read_block(extent)?;
                continue;
            }
            let next = if self.reverse { self.partitions.next_back() } else { self.partitions.next() };
            let Some(partition) = next else { return Ok(false) };
            self.list_blocks(partition)?;
        }
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        &self.block[self.current.key_start..self.current.value_start]
    }

    #[inline]
    pub(crate) fn value(&self) -> &[u8] {
        &self.block[self.current.value_start..self.current.end]
    }

    fn list_blocks(&mut self, partition: usize) -> io::Result<()> {
        let (lower, upper) = &self.bounds;
        let index = self.spill.read_index(&self.spill.partitions[partition])?;
        for (last_key, extent) in entries(&index).skip_while(|(last_key, _)| is_below(last_key, lower)) {
            self.blocks.push(Extent::decode(extent)?);
            if is_above(last_key, upper) {
                break;
            }
        }
        if !self.reverse {
            self.blocks.reverse();
        }
        Ok(())
    }

    fn read_block(&mut self, extent: Extent) -> io::Result<()> {
        let (lower, upper) = &self.bounds;
        self.block = self.spill.read(extent)?;
        let mut end = 0;
        for (key, value) in entries(&self.block).take_while(|(key, _)| !is_above(key, upper)) {
            let key_start = end + ENTRY_HEADER_BYTES;
            let value_start = key_start + key.len();
            end = value_start + value.len();
            if !self.slots.is_empty() || !is_below(key, lower) {
                self.slots.push(Slot { key_start, value_start, end });
            }
        }
        if !self.reverse {
            self.slots.reverse();
        }
        Ok(())
    }
}
