//! Spill files, which hold sorted entries that a transaction has moved out of memory.
//!
//! Invariant: a spill is immutable. Its file is anonymous, so it disappears with its last user or in a crash. Only the
//! first and last key of each block and a Bloom filter stay in memory. Lookups of absent keys, which are nearly all
//! lookups during a bulk load, therefore need no read. Test: `spill_is_anonymous_and_rarely_read_for_absent_keys`.

use fjall::Slice;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::ops::{Bound, Range};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// The size in bytes at which a block is closed.
const BLOCK_BYTES: usize = 16 << 10;

/// The number of keys per Bloom filter word, which gives a false-positive rate of about 1%.
const KEYS_PER_WORD: usize = 5;

/// A unit of reading. Each entry consists of the key length, the payload length, the key and the payload.
struct Block {
    first: Slice,
    last: Slice,
    offset: u64,
    length: usize,
    checksum: u32,
}

/// The spilled entries of a map without deletes.
pub(crate) struct Spill {
    file: File,
    blocks: Vec<Block>,
    filter: Vec<u64>,
}

/// Returns the word index and bit mask of `key` in a filter of `words` words.
fn filter_bits(key: &[u8], words: usize) -> (usize, u64) {
    let hash = xxh3_64(key);
    let bits = (0..5).fold(0, |bits, nth| bits | 1 << (hash >> (6 * nth) & 63));
    ((hash >> 32) as usize % words, bits)
}

impl Spill {
    /// Writes at most `count` entries with ascending keys to a temporary file in `dir`.
    pub(crate) fn write<'a>(
        entries: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        count: usize,
        dir: &Path,
    ) -> io::Result<Spill> {
        let mut file = BufWriter::with_capacity(64 * BLOCK_BYTES, tempfile::tempfile_in(dir)?);
        let mut filter = vec![0; count / KEYS_PER_WORD + 1];
        let mut blocks = Vec::new();
        let mut bytes = Vec::new();
        let mut offset = 0;
        let mut entries = entries.peekable();
        while let Some(&(first, _)) = entries.peek() {
            let mut last = first;
            bytes.clear();
            while let Some((key, payload)) = entries.next_if(|_| bytes.len() < BLOCK_BYTES) {
                push_entry(&mut bytes, key, payload);
                let (word, bits) = filter_bits(key, filter.len());
                filter[word] |= bits;
                last = key;
            }
            file.write_all(&bytes)?;
            let length = bytes.len();
            let checksum = crc32fast::hash(&bytes);
            blocks.push(Block { first: Slice::new(first), last: Slice::new(last), offset, length, checksum });
            offset += length as u64;
        }
        blocks.shrink_to_fit();
        Ok(Spill { file: file.into_inner()?, blocks, filter })
    }

    /// Returns the memory footprint in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let keys: usize = self.blocks.iter().map(|block| block.first.len() + block.last.len()).sum();
        keys + size_of_val(&self.blocks[..]) + size_of_val(&self.filter[..])
    }

    /// Returns the file size in bytes.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.blocks.last().map_or(0, |last| last.offset + last.length as u64)
    }

    /// Returns the approximate number of entries.
    pub(crate) fn entry_count(&self) -> usize {
        self.filter.len() * KEYS_PER_WORD
    }

    /// Returns about `count` evenly spaced keys. `count` must be positive.
    pub(crate) fn samples(&self, count: usize) -> impl Iterator<Item = &[u8]> {
        self.blocks.iter().step_by((self.blocks.len() / count).max(1)).map(|block| &*block.first)
    }

    /// Returns the first and last key.
    pub(crate) fn bounds(&self) -> Option<(&[u8], &[u8])> {
        Some((&self.blocks.first()?.first, &self.blocks.last()?.last))
    }

    /// Looks up the payload of a key.
    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<Slice>> {
        let (word, bits) = filter_bits(key, self.filter.len());
        if self.filter[word] & bits != bits {
            return Ok(None);
        }
        let Some(block) = self.blocks(Bound::Included(key), Bound::Included(key)).next() else { return Ok(None) };
        Ok(entries(&self.read(block)?).find(|(other, _)| *other == key).map(|(_, payload)| Slice::new(payload)))
    }

    /// Returns the blocks that may contain keys in a range.
    pub(crate) fn blocks(&self, lower: Bound<&[u8]>, upper: Bound<&[u8]>) -> Range<usize> {
        let start = match lower {
            Bound::Included(key) | Bound::Excluded(key) => self.blocks.partition_point(|block| *block.last < *key),
            Bound::Unbounded => 0,
        };
        let end = match upper {
            Bound::Included(key) | Bound::Excluded(key) => self.blocks.partition_point(|block| *block.first <= *key),
            Bound::Unbounded => self.blocks.len(),
        };
        start..end
    }

    /// Reads and verifies a block, to be parsed with [`entries`].
    pub(crate) fn read(&self, block: usize) -> io::Result<Vec<u8>> {
        let block = &self.blocks[block];
        let mut bytes = vec![0; block.length];
        self.file.read_exact_at(&mut bytes, block.offset)?;
        if crc32fast::hash(&bytes) != block.checksum {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a checksum does not match"));
        }
        Ok(bytes)
    }
}

/// The size of an entry's two lengths.
pub(crate) const ENTRY_HEADER_BYTES: usize = 6;

/// Appends an entry to a block.
pub(crate) fn push_entry(block: &mut Vec<u8>, key: &[u8], payload: &[u8]) {
    block.extend_from_slice(&(key.len() as u16).to_le_bytes());
    block.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    block.extend_from_slice(key);
    block.extend_from_slice(payload);
}

/// Iterates over the keys and payloads of a block.
pub(crate) fn entries(mut block: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (key, rest) = block.split_first_chunk()?;
        let (payload, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes(*key).into())?;
        let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*payload) as usize)?;
        block = rest;
        Some((key, payload))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spill_is_anonymous_and_rarely_read_for_absent_keys() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let keys = Vec::from_iter((0..2000_u32).map(u32::to_be_bytes));
        let even = keys.iter().step_by(2).map(|key| (key.as_slice(), key.as_slice()));
        let spill = Spill::write(even, 1000, dir.path())?;
        assert_eq!(dir.path().read_dir()?.count(), 0);
        // From here on, every read fails.
        spill.file.set_len(0)?;
        let reads =
            |first: usize| keys[first..].iter().step_by(2).filter(|key| spill.get(key.as_slice()).is_err()).count();
        assert_eq!(reads(0), 1000);
        assert!(reads(1) < 50, "{} reads", reads(1));
        Ok(())
    }
}
