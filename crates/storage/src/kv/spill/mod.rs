//! Spill files, which hold sorted entries that a transaction has moved out of memory.
//!
//! A file consists of *partitions*. Each has some blocks of entries, an index of those blocks and a Bloom filter. Only
//! the bounds of the partitions stay in memory. Indexes and filters that are read join a cache of limited size, and
//! are otherwise read from the file each time.
//!
//! Invariants:
//! - A spill is immutable. Its file is anonymous, so it disappears with its last user or in a crash. The lookup of an
//!   absent key rarely reads a block. Test: `spill_is_anonymous_and_rarely_read_for_absent_keys`.
//! - No result depends on the cache, which stays within its limit. Test: `spill_behaves_as_a_map_with_any_cache`.

mod cursor;
mod filter;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use cursor::SpillCursor;
pub(crate) use writer::SpillWriter;

use atoll_model::memory::{BUDGET, Quota};
use fjall::Slice;
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread;

/// The size in bytes at which a block is closed.
const BLOCK_BYTES: usize = 8 << 10;

/// The size from which a file is closed by a thread of its own. Closing deletes it, which would delay a rollback.
const MIN_SLOW_CLOSE_BYTES: u64 = 8 << 20;

/// The size of an entry's two lengths.
pub(crate) const ENTRY_HEADER_BYTES: usize = 6;

/// The place of a store's spills, and the cache that they share.
pub(crate) struct SpillDirectory {
    path: PathBuf,
    cache: Quota,
}

impl SpillDirectory {
    pub(crate) fn new(path: PathBuf, cache_bytes: usize) -> Arc<SpillDirectory> {
        let cache = Quota::default();
        cache.set_limit(Some(cache_bytes as u64));
        Arc::new(SpillDirectory { path, cache })
    }

    /// Sets the limit of the cache. Pages that are already cached stay so.
    pub(crate) fn set_cache_bytes(&self, bytes: usize) {
        self.cache.set_limit(Some(bytes as u64));
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// A part of the file.
#[derive(Clone, Copy)]
struct Extent {
    offset: u64,
    length: usize,
    checksum: u32,
}

impl Extent {
    fn encode(self) -> Vec<u8> {
        [&self.offset.to_le_bytes()[..], &(self.length as u64).to_le_bytes()[..], &self.checksum.to_le_bytes()[..]]
            .concat()
    }

    fn decode(bytes: &[u8]) -> io::Result<Extent> {
        let (offset, rest) = bytes.split_first_chunk::<8>().ok_or_else(damaged)?;
        let (length, rest) = rest.split_first_chunk::<8>().ok_or_else(damaged)?;
        let checksum = rest.first_chunk::<4>().ok_or_else(damaged)?;
        Ok(Extent {
            offset: u64::from_le_bytes(*offset),
            length: u64::from_le_bytes(*length) as usize,
            checksum: u32::from_le_bytes(*checksum),
        })
    }
}

/// An index or a filter.
struct Page {
    extent: Extent,
    cached: OnceLock<Slice>,
}

/// The first and the last of some consecutive keys.
struct KeyRange {
    first: Slice,
    last: Slice,
}

struct Partition {
    keys: KeyRange,
    /// An entry for each block, with its last key and its extent.
    index: Page,
    filter: Page,
}

/// An immutable map from keys to values.
pub(crate) struct Spill {
    directory: Arc<SpillDirectory>,
    /// `None` only while the spill is dropped.
    file: Option<File>,
    file_bytes: u64,
    entry_count: usize,
    /// The memory of `partitions` and `spans`.
    bytes: usize,
    partitions: Vec<Partition>,
    /// The keys of each index of each fragment. If there are very many, the last span has all further ones.
    spans: Vec<KeyRange>,
    /// The block of the last lookup with its offset. Statements often look up ascending keys.
    recent_block: Mutex<Option<(u64, Arc<Vec<u8>>)>>,
}

impl Spill {
    /// Returns the memory footprint in bytes, without the cache.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub(crate) fn entry_count(&self) -> usize {
        self.entry_count
    }

    /// Returns `count` keys that are spaced about evenly, and may repeat.
    pub(crate) fn samples(&self, count: usize) -> impl Iterator<Item = &[u8]> {
        let partitions = (0..count).filter_map(move |nth| self.partitions.get(nth * self.partitions.len() / count));
        partitions.map(|partition| &partition.keys.first[..])
    }

    /// Returns ascending, inclusive ranges that contain all keys.
    pub(crate) fn bounds(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.spans.iter().map(|span| (&span.first[..], &span.last[..]))
    }

    /// Looks up the value of a key.
    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<Slice>> {
        let span = self.spans.get(self.spans.partition_point(|span| span.last[..] < *key));
        if span.is_none_or(|span| *key < span.first[..]) {
            return Ok(None);
        }
        let position = self.partitions.partition_point(|partition| partition.keys.last[..] < *key);
        let Some(partition) = self.partitions.get(position) else { return Ok(None) };
        if !self.may_contain(&partition.filter, key)? {
            return Ok(None);
        }
        let index = self.read_index(partition)?;
        let Some((_, extent)) = entries(&index).find(|(last, _)| **last >= *key) else { return Ok(None) };
        let block = self.read_for_lookup(Extent::decode(extent)?)?;
        let value = entries(&block).find(|(other, _)| **other == *key).map(|(_, value)| Slice::new(value));
        Ok(value)
    }

    fn file(&self) -> &File {
        self.file.as_ref().expect("a spill has its file until it is dropped")
    }

    fn may_contain(&self, filter: &Page, key: &[u8]) -> io::Result<bool> {
        let hash = filter::hash(key);
        let offset = filter::line_offset(hash, filter.extent.length);
        if let Some(lines) = self.cached(filter)? {
            return Ok(filter::line_contains(&lines[offset..], hash));
        }
        let mut line = [0; filter::LINE_BYTES];
        self.file().read_exact_at(&mut line, filter.extent.offset + offset as u64)?;
        if !filter::is_intact(&line) {
            return Err(damaged());
        }
        Ok(filter::line_contains(&line, hash))
    }

    fn read_index(&self, partition: &Partition) -> io::Result<Slice> {
        match self.cached(&partition.index)? {
            Some(index) => Ok(index.clone()),
            None => Ok(Slice::new(&self.read(partition.index.extent)?)),
        }
    }

    /// Returns a page from the cache, to which it adds the page if there is room.
    fn cached<'a>(&self, page: &'a Page) -> io::Result<Option<&'a Slice>> {
        let cache = &self.directory.cache;
        let length = page.extent.length;
        if page.cached.get().is_none() && cache.available() >= length {
            let bytes = Slice::new(&self.read(page.extent)?);
            if cache.try_add(length) {
                match page.cached.set(bytes) {
                    Ok(()) => BUDGET.add(length),
                    Err(_) => cache.subtract(length),
                }
            }
        }
        Ok(page.cached.get())
    }

    fn read_for_lookup(&self, extent: Extent) -> io::Result<Arc<Vec<u8>>> {
        let recent = self.recent_block.lock().clone();
        if let Some((_, block)) = recent.filter(|(offset, _)| *offset == extent.offset) {
            return Ok(block);
        }
        let block = Arc::new(self.read(extent)?);
        if extent.length <= 2 * BLOCK_BYTES {
            *self.recent_block.lock() = Some((extent.offset, block.clone()));
        }
        Ok(block)
    }

    fn read(&self, extent: Extent) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; extent.length];
        self.file().read_exact_at(&mut bytes, extent.offset)?;
        if crc32fast::hash(&bytes) != extent.checksum {
            return Err(damaged());
        }
        Ok(bytes)
    }
}

impl Drop for Spill {
    fn drop(&mut self) {
        let pages = self.partitions.iter().flat_map(|partition| [&partition.index, &partition.filter]);
        let bytes: usize = pages.filter(|page| page.cached.get().is_some()).map(|page| page.extent.length).sum();
        self.directory.cache.subtract(bytes);
        BUDGET.subtract(bytes);
        if self.file_bytes >= MIN_SLOW_CLOSE_BYTES {
            let file = self.file.take();
            // Without a thread, the file is closed here.
            let _ = thread::Builder::new().name("atoll-release".into()).spawn(move || drop(file));
        }
    }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a checksum does not match")
}

/// Appends an entry to a block: the key length, the payload length, the key and the payload.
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
