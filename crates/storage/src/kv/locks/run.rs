//! A run of locks on disk: an immutable B+ tree of [blocks](super::block) in an anonymous file.
//!
//! Invariant: the memory of a run does not grow with its size. It keeps only its root, the leaf that was last read, and
//! a Bloom filter of limited size. Test: `run_finds_its_keys_in_bounded_memory`.

use super::block::{Block, BlockBuilder};
use fjall::Slice;
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::{mem, thread};
use xxhash_rust::xxh3::xxh3_64;

/// The number of keys per filter word, which gives a false-positive rate of about 1%.
const KEYS_PER_WORD: usize = 5;
const MAX_BITS_PER_KEY: usize = 5;

const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// The size from which a file is closed by a thread of its own, because that frees all its cached pages.
const MIN_SLOW_CLOSE_BYTES: u64 = 8 << 20;

/// A Bloom filter with all bits of a key in one word. If it is too small for its keys, lookups read more blocks.
struct Filter {
    words: Vec<u64>,
    bits_per_key: usize,
}

impl Filter {
    fn new(keys: usize, max_bytes: usize) -> Filter {
        let words = (keys / KEYS_PER_WORD).min(max_bytes / size_of::<u64>()) + 1;
        // The best number of bits sets about half of each word.
        let bits_per_key = (words * 40 / keys.max(1)).min(MAX_BITS_PER_KEY);
        Filter { words: vec![0; if bits_per_key == 0 { 1 } else { words }], bits_per_key }
    }

    /// Returns the position of a key's word, and its bits there.
    fn locate(&self, key: &[u8]) -> (usize, u64) {
        let hash = xxh3_64(key);
        let bits = (0..self.bits_per_key).fold(0_u64, |bits, nth| bits | 1 << (hash >> (6 * nth) & 63));
        ((hash >> 32) as usize % self.words.len(), bits)
    }
}

/// Writes the blocks of a tree, each when it is full. An inner block has the first key and the location of each child.
struct TreeWriter {
    file: BufWriter<File>,
    offset: u64,
    /// The open block at each height.
    open: Vec<BlockBuilder>,
}

impl TreeWriter {
    fn push(&mut self, height: usize, key: &[u8], payload: &[u8]) -> io::Result<()> {
        if height == self.open.len() {
            self.open.push(BlockBuilder::default());
        } else if self.open[height].is_full() {
            self.close_block(height)?;
        }
        self.open[height].push(key, payload);
        Ok(())
    }

    fn close_block(&mut self, height: usize) -> io::Result<()> {
        let block = mem::take(&mut self.open[height]).finish();
        let length = block.bytes().len() as u64;
        let location = [self.offset.to_le_bytes(), length.to_le_bytes()];
        self.file.write_all(block.bytes())?;
        self.offset += length;
        self.push(height + 1, block.entry(0).0, location.as_flattened())
    }
}

pub(super) struct Run {
    /// `None` only while the run is dropped.
    file: Option<File>,
    root: Arc<Block>,
    /// The number of blocks to read on the way from the root to a leaf.
    height: usize,
    last_key: Slice,
    filter: Filter,
    /// Serves a transaction that locks keys in order.
    last_leaf: Mutex<Option<Block>>,
    pub(super) keys: usize,
    pub(super) file_bytes: u64,
}

impl Run {
    /// Writes at most `count` entries with ascending keys to a temporary file in `dir`. Returns `None` if there are none.
    pub(super) fn write(
        entries: impl Iterator<Item = io::Result<(Slice, Slice)>>,
        count: usize,
        max_filter_bytes: usize,
        dir: &Path,
    ) -> io::Result<Option<Run>> {
        let file = BufWriter::with_capacity(WRITE_BUFFER_BYTES, tempfile::tempfile_in(dir)?);
        let mut writer = TreeWriter { file, offset: 0, open: Vec::new() };
        let mut filter = Filter::new(count, max_filter_bytes);
        let mut last_key = None;
        let mut keys = 0;
        for entry in entries {
            let (key, payload) = entry?;
            writer.push(0, &key, &payload)?;
            let (word, bits) = filter.locate(&key);
            filter.words[word] |= bits;
            last_key = Some(key);
            keys += 1;
        }
        let mut height = 0;
        while height + 1 < writer.open.len() {
            writer.close_block(height)?;
            height += 1;
        }
        let (Some(root), Some(last_key)) = (writer.open.pop(), last_key) else { return Ok(None) };
        Ok(Some(Run {
            file: Some(writer.file.into_inner()?),
            root: Arc::new(root.finish()),
            height,
            last_key,
            filter,
            last_leaf: Mutex::default(),
            keys,
            file_bytes: writer.offset,
        }))
    }

    /// Returns the approximate memory footprint in bytes.
    pub(super) fn bytes(&self) -> usize {
        2 * self.root.bytes().len() + size_of_val(&self.filter.words[..])
    }

    /// Returns true if the run may have a key from `first` to `last`.
    pub(super) fn overlaps(&self, first: &[u8], last: &[u8]) -> bool {
        self.root.entry(0).0 <= last && first <= &self.last_key[..]
    }

    /// Returns false if the run certainly lacks a key. This reads nothing.
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        if !self.overlaps(key, key) {
            return false;
        }
        let (word, bits) = self.filter.locate(key);
        self.filter.words[word] & bits == bits
    }

    /// Looks up the payload of a key.
    pub(super) fn get(&self, key: &[u8]) -> io::Result<Option<Slice>> {
        if let Some(leaf) = self.last_leaf.lock().as_ref().filter(|leaf| leaf.spans(key)) {
            return Ok(leaf.get(key).map(Slice::new));
        }
        let mut child: Option<Block> = None;
        for _ in 0..self.height {
            let Some((_, location)) = child.as_ref().unwrap_or(&*self.root).floor(key) else { return Ok(None) };
            let block = self.read(location)?;
            child = Some(block);
        }
        let payload = child.as_ref().unwrap_or(&*self.root).get(key).map(Slice::new);
        *self.last_leaf.lock() = child;
        Ok(payload)
    }

    fn read(&self, location: &[u8]) -> io::Result<Block> {
        let (Some(file), ([offset, length], [])) = (&self.file, location.as_chunks::<8>()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the location of a block is invalid"));
        };
        let mut bytes = vec![0; u64::from_le_bytes(*length) as usize];
        file.read_exact_at(&mut bytes, u64::from_le_bytes(*offset))?;
        Block::parse(bytes)
    }

    /// Iterates over the keys and payloads in order.
    pub(super) fn into_entries(self: Arc<Self>) -> impl Iterator<Item = io::Result<(Slice, Slice)>> + Send {
        // The blocks from the root to the current one, each with the position of its next entry.
        let mut path = vec![(self.root.clone(), 0_usize)];
        std::iter::from_fn(move || {
            loop {
                let is_leaf = path.len() > self.height;
                let (block, position) = path.last_mut()?;
                if *position == block.entry_count() {
                    path.pop();
                    continue;
                }
                let (key, payload) = block.entry(*position);
                *position += 1;
                if is_leaf {
                    return Some(Ok((Slice::new(key), Slice::new(payload))));
                }
                match self.read(payload) {
                    Ok(child) => path.push((Arc::new(child), 0)),
                    Err(error) => return Some(Err(error)),
                }
            }
        })
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        if self.file_bytes >= MIN_SLOW_CLOSE_BYTES {
            let file = self.file.take();
            // If no thread can be started, the closure is dropped here, with the file.
            drop(thread::Builder::new().name("atoll-release".into()).spawn(move || drop(file)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Slice {
        Slice::from([&number.to_be_bytes()[..], &[7_u8; 200][..]].concat())
    }

    fn even_keys(count: u32, max_filter_bytes: usize, dir: &Path) -> io::Result<Arc<Run>> {
        let entries = (1..=count).map(|number| Ok((key(2 * number), Slice::new(&number.to_le_bytes()))));
        let run = Run::write(entries, count as usize, max_filter_bytes, dir)?;
        run.map(Arc::new).ok_or_else(|| io::Error::other("the run is empty"))
    }

    #[test]
    fn run_finds_its_keys_in_bounded_memory() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        for (count, height) in [(1_u32, 0_usize), (100, 1), (20_000, 3)] {
            let run = even_keys(count, 1024, dir.path())?;
            assert_eq!((run.height, dir.path().read_dir()?.count()), (height, 0));
            assert!(run.bytes() < 12 << 10, "{} bytes", run.bytes());
            for number in (0..2 * count + 3).step_by(7).chain([2, 2 * count]) {
                let is_present = number.is_multiple_of(2) && (1..=count).contains(&(number / 2));
                let expected = is_present.then(|| (number / 2).to_le_bytes().to_vec());
                assert_eq!(run.get(&key(number))?.map(|payload| payload.to_vec()), expected);
                assert!(run.may_contain(&key(number)) || !is_present);
            }
            let entries = run.into_entries().collect::<io::Result<Vec<_>>>()?;
            assert!(entries.into_iter().map(|(key, _)| key).eq((1..=count).map(|number| key(2 * number))));
        }
        Ok(())
    }

    #[test]
    fn filter_excludes_most_absent_keys_and_damage_is_detected() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let run = even_keys(1000, usize::MAX, dir.path())?;
        assert!((0..1000_u32).filter(|&number| run.may_contain(&key(2 * number + 1))).count() < 50);
        run.file.iter().try_for_each(|file| file.write_all_at(&[0xff], 3))?;
        assert_eq!(run.get(&key(2)).err().map(|error| error.kind()), Some(io::ErrorKind::InvalidData));
        Ok(())
    }
}
