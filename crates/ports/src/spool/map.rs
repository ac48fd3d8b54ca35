//! A hash map that can grow beyond memory.
//!
//! A full table is written as a run that is sorted by the hashes of its keys. A search reads one small page of each
//! run, unless a filter of fixed size excludes its key.
//!
//! Invariant: later runs have the later values. Runs of similar size are merged, so there are few.

use super::allowance::Allowance;
use super::codec::{Codec, damaged};
use super::pages::{self, Pages, Reader};
use super::sorted::INTERRUPT_ITEMS;
use super::space::SpillSpace;
use atoll_model::{Result, probes};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// The size from which the page of a run is written.
const PAGE_BYTES: usize = 4 << 10;
/// The number of runs of one level that are merged into a run of the next.
const RUNS_PER_LEVEL: usize = 8;
/// The approximate overhead of an entry in memory.
const ENTRY_BYTES: usize = 64;
/// The size of what precedes a key in a record: its hash, its tag and its length.
const HEADER_BYTES: usize = 16;

/// A map whose keys consist of a tag, such as the ID of a table, and of bytes.
pub struct SpillMap<B, C: Codec> {
    recent: HashMap<(u32, B), C::Item>,
    allowance: Allowance,
    spilled: Option<Box<Spilled<C>>>,
}

#[derive(Clone)]
struct Spilled<C> {
    codec: C,
    /// A Bloom filter of the keys in all runs, in which each key sets bits of one word.
    filter: Vec<u64>,
    runs: Vec<Run>,
}

#[derive(Clone)]
struct Run {
    pages: Arc<Pages>,
    /// The first hash of each page.
    hashes: Arc<[u64]>,
    /// The number of merges that have led to it.
    level: u32,
}

impl<B, C: Codec> Default for SpillMap<B, C> {
    fn default() -> Self {
        SpillMap { recent: HashMap::new(), allowance: Allowance::default(), spilled: None }
    }
}

impl<B: Clone, C: Codec<Item: Clone>> Clone for SpillMap<B, C> {
    fn clone(&self) -> Self {
        SpillMap { recent: self.recent.clone(), allowance: self.allowance.clone(), spilled: self.spilled.clone() }
    }
}

impl<B: AsRef<[u8]> + Hash + Eq, C: Codec> SpillMap<B, C> {
    /// Sets the value of a key.
    ///
    /// # Errors
    /// Those of a [`SpillFile`](super::SpillFile), and those of an interrupt.
    pub fn insert(&mut self, key: (u32, B), value: C::Item, space: &dyn SpillSpace) -> Result<()> {
        let key_bytes = ENTRY_BYTES + key.1.as_ref().len();
        let has_room = self.allowance.add(key_bytes + C::size(&value), space);
        if let Some(earlier) = self.recent.insert(key, value) {
            self.allowance.subtract(key_bytes + C::size(&earlier));
        }
        if has_room { Ok(()) } else { self.write_run(space) }
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn get(&self, key: &(u32, B)) -> Result<Option<C::Item>>
    where
        C::Item: Clone,
    {
        match self.recent.get(key) {
            Some(value) => Ok(Some(value.clone())),
            None => self.search(key),
        }
    }

    /// Like [`SpillMap::get`], without a copy. The key has an unspecified earlier value, or none, until it is set again.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn take(&mut self, key: &(u32, B)) -> Result<Option<C::Item>> {
        let found = if self.recent.is_empty() { None } else { self.recent.remove(key) };
        let Some(value) = found else { return self.search(key) };
        self.allowance.subtract(ENTRY_BYTES + key.1.as_ref().len() + C::size(&value));
        Ok(Some(value))
    }

    /// Merges all runs, for a map that is only searched from now on.
    ///
    /// # Errors
    /// As for [`SpillMap::insert`].
    pub fn compact(&mut self, space: &dyn SpillSpace) -> Result<()> {
        match &mut self.spilled {
            Some(spilled) if spilled.runs.len() > 1 => spilled.merge_from(0, space),
            _ => Ok(()),
        }
    }

    fn search(&self, (tag, key): &(u32, B)) -> Result<Option<C::Item>> {
        self.spilled.as_ref().map_or(Ok(None), |spilled| spilled.search(*tag, key.as_ref()))
    }

    fn write_run(&mut self, space: &dyn SpillSpace) -> Result<()> {
        probes::rare("spool: a map spills");
        let spilled = self.spilled.get_or_insert_with(|| {
            let filter = vec![0; 2 * Allowance::limit(space) / size_of::<u64>()];
            Box::new(Spilled { codec: C::default(), filter, runs: Vec::new() })
        });
        let mut entries: Vec<_> =
            (self.recent.iter()).map(|((tag, key), value)| (header(*tag, key.as_ref()), key.as_ref(), value)).collect();
        entries.sort_unstable_by(|a, b| (a.0, a.1).cmp(&(b.0, b.1)));
        let mut writer = RunWriter::new(space)?;
        for (header, key, value) in entries {
            let (word, bits) = spilled.filter_bits(hash_of(&header));
            spilled.filter[word] |= bits;
            writer.push(hash_of(&header), |out| {
                out.extend_from_slice(&header);
                out.extend_from_slice(key);
                spilled.codec.encode(value, out)
            })?;
        }
        spilled.runs.push(writer.finish(0)?);
        self.recent.clear();
        self.allowance.clear();
        while let Some(first) = spilled.runs.len().checked_sub(RUNS_PER_LEVEL)
            && spilled.runs[first].level == spilled.runs[spilled.runs.len() - 1].level
        {
            spilled.merge_from(first, space)?;
        }
        Ok(())
    }
}

impl<C: Codec> Spilled<C> {
    fn filter_bits(&self, hash: u64) -> (usize, u64) {
        let bits = [0, 6, 12].into_iter().fold(0_u64, |bits, shift: u32| bits | (1_u64 << ((hash >> shift) & 63)));
        ((hash >> 18) as usize % self.filter.len(), bits)
    }

    fn search(&self, tag: u32, key: &[u8]) -> Result<Option<C::Item>> {
        let header = header(tag, key);
        let hash = hash_of(&header);
        let (word, bits) = self.filter_bits(hash);
        if self.filter[word] & bits != bits {
            return Ok(None);
        }
        for run in self.runs.iter().rev() {
            let start = run.hashes.partition_point(|first| *first < hash).saturating_sub(1);
            for page in start..run.hashes.partition_point(|first| *first <= hash) {
                let bytes = run.pages.load(page)?;
                let found = pages::records(&bytes).find_map(|record| record.strip_prefix(&header)?.strip_prefix(key));
                if let Some(value) = found {
                    return self.codec.decode(value).map(Some);
                }
            }
        }
        Ok(None)
    }

    /// Merges the runs from this index on.
    fn merge_from(&mut self, first: usize, space: &dyn SpillSpace) -> Result<()> {
        // The latest run comes first, so that it wins a tie.
        let mut readers = Vec::new();
        for run in self.runs[first..].iter().rev() {
            let mut reader = Reader::new(run.pages.clone());
            if reader.advance()? {
                readers.push(reader);
            }
        }
        let mut writer = RunWriter::new(space)?;
        let mut previous = Vec::<u8>::new();
        while let Some(least) = (0..readers.len()).min_by_key(|index| identity(readers[*index].current())) {
            let record = readers[least].current();
            let key = identity(record).ok_or_else(damaged)?;
            if key != previous.as_slice() {
                previous.clear();
                previous.extend_from_slice(key);
                writer.push(hash_of(record), |out| {
                    out.extend_from_slice(record);
                    Ok(())
                })?;
                if writer.pages.len().is_multiple_of(INTERRUPT_ITEMS) {
                    space.check_interrupt()?;
                }
            }
            if !readers[least].advance()? {
                readers.remove(least);
            }
        }
        let merged = writer.finish(self.runs[first].level + 1)?;
        self.runs.truncate(first);
        self.runs.push(merged);
        Ok(())
    }
}

fn header(tag: u32, key: &[u8]) -> [u8; HEADER_BYTES] {
    let mut hasher = DefaultHasher::new();
    hasher.write_u32(tag);
    hasher.write(key);
    ((u128::from(hasher.finish()) << 64) | (u128::from(tag) << 32) | key.len() as u128).to_be_bytes()
}

fn hash_of(record: &[u8]) -> u64 {
    record.first_chunk::<8>().copied().map_or(0, u64::from_be_bytes)
}

/// Returns the header and the key of a record, by which a run is sorted.
fn identity(record: &[u8]) -> Option<&[u8]> {
    let key_bytes = u128::from_be_bytes(*record.first_chunk::<HEADER_BYTES>()?) as u32;
    record.get(..HEADER_BYTES + key_bytes as usize)
}

struct RunWriter {
    pages: Pages,
    hashes: Vec<u64>,
}

impl RunWriter {
    fn new(space: &dyn SpillSpace) -> Result<RunWriter> {
        let page_bytes = PAGE_BYTES.min(pages::sequential_page_bytes());
        Ok(RunWriter { pages: Pages::new(space.create_file()?, page_bytes), hashes: Vec::new() })
    }

    fn push(&mut self, hash: u64, encode: impl FnOnce(&mut Vec<u8>) -> Result<()>) -> Result<()> {
        if self.pages.starts_page() {
            self.hashes.push(hash);
        }
        self.pages.push(encode)
    }

    fn finish(mut self, level: u32) -> Result<Run> {
        self.pages.finish()?;
        Ok(Run { pages: Arc::new(self.pages), hashes: self.hashes.into(), level })
    }
}
