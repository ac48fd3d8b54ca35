//! The unit in which a [run](super::run) is read: entries with ascending keys, which a binary search finds.
//!
//! ```text
//! block: [entry]...[start of each entry: u32]...[number of entries: u32][CRC-32 of all before it: u32]
//! entry: [length of key: u16][key][payload]
//! ```

use atoll_model::probes;
use std::io;

/// The size in bytes at which a block is closed. Another transaction reads whole blocks to look up one key.
const BLOCK_BYTES: usize = 4 << 10;

/// Keeps the index of a run smaller than its entries, however long the keys are.
const MIN_ENTRIES: usize = 4;

const WORD_BYTES: usize = size_of::<u32>();

#[derive(Default)]
pub(super) struct BlockBuilder {
    bytes: Vec<u8>,
    starts: Vec<u32>,
}

impl BlockBuilder {
    pub(super) fn is_full(&self) -> bool {
        let max_bytes = probes::threshold("locks: bytes of a block", 32, BLOCK_BYTES);
        self.starts.len() >= MIN_ENTRIES && self.bytes.len() + self.starts.len() * WORD_BYTES >= max_bytes
    }

    /// Appends an entry whose key has at most `u16::MAX` bytes.
    pub(super) fn push(&mut self, key: &[u8], payload: &[u8]) {
        self.starts.push(self.bytes.len() as u32);
        self.bytes.extend_from_slice(&(key.len() as u16).to_le_bytes());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(payload);
    }

    pub(super) fn finish(self) -> Block {
        let BlockBuilder { mut bytes, starts } = self;
        bytes.extend(starts.iter().flat_map(|start| start.to_le_bytes()));
        bytes.extend_from_slice(&(starts.len() as u32).to_le_bytes());
        let checksum = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        Block { bytes, entries: starts.len() }
    }
}

/// A block with at least one entry.
pub(super) struct Block {
    bytes: Vec<u8>,
    entries: usize,
}

impl Block {
    /// Verifies the bytes of a block that this process has written.
    pub(super) fn parse(bytes: Vec<u8>) -> io::Result<Block> {
        let verified = bytes
            .split_last_chunk::<WORD_BYTES>()
            .filter(|(rest, checksum)| crc32fast::hash(rest) == u32::from_le_bytes(**checksum));
        let count = verified.and_then(|(rest, _)| rest.last_chunk::<WORD_BYTES>().copied());
        match count {
            Some(count) => Ok(Block { entries: u32::from_le_bytes(count) as usize, bytes }),
            None => Err(io::Error::new(io::ErrorKind::InvalidData, "a checksum does not match")),
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn entry_count(&self) -> usize {
        self.entries
    }

    /// Returns the offset of an entry, or for the position after the last one the end of the entries.
    fn start(&self, position: usize) -> usize {
        let starts = self.bytes.len() - (self.entries + 2) * WORD_BYTES;
        if position == self.entries {
            return starts;
        }
        let offset = starts + position * WORD_BYTES;
        u32::from_le_bytes(std::array::from_fn(|index| self.bytes[offset + index])) as usize
    }

    /// Returns the key and the payload at a position.
    pub(super) fn entry(&self, position: usize) -> (&[u8], &[u8]) {
        let entry = &self.bytes[self.start(position)..self.start(position + 1)];
        entry[2..].split_at(usize::from(u16::from_le_bytes([entry[0], entry[1]])))
    }

    /// Returns true if a key is neither below the first key nor above the last.
    pub(super) fn spans(&self, key: &[u8]) -> bool {
        self.entry(0).0 <= key && key <= self.entry(self.entries - 1).0
    }

    /// Returns the last entry whose key is at most `key`.
    pub(super) fn floor(&self, key: &[u8]) -> Option<(&[u8], &[u8])> {
        let mut low = 0;
        let mut high = self.entries;
        while low < high {
            let middle = low + (high - low) / 2;
            if self.entry(middle).0 <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low.checked_sub(1).map(|position| self.entry(position))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.floor(key).filter(|(found, _)| *found == key).map(|(_, payload)| payload)
    }
}
