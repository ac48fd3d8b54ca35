//! Reads the journals of the LSM engine without changing them.
//!
//! A journal is a sequence of batches, followed by preallocated zeros. A batch has a header with its sequence number,
//! its items, and a checksum of the items alone. The engine itself truncates a journal wherever it cannot parse it.
//!
//! Invariant: this module reads what the engine writes. Test: `journals_have_the_expected_format`.

use super::tree_files::{list_numbered, take};
use crate::error::read_error;
use crate::paced_reader::{CHUNK_BYTES, PacedReader, open_file};
use atoll_model::Result;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

/// The bytes that end every batch, after a tag and an 8-byte checksum.
const TRAILER: [u8; 4] = [b'F', b'J', b'L', 3];
const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;

/// The metadata key of a sync mark. It is read only from the journal.
pub(super) const SYNC_MARK_KEY: &[u8] = b"journal-synced";

/// The start of the metadata key of a [`LoadMark`]. It is read only from the journal.
const LOAD_MARK_PREFIX: &[u8] = b"journal-load";

/// The limit on the distance between the numbers of two batches. Only flushes and compactions take numbers in between.
const MAX_NUMBER_GAP: u64 = 1 << 32;

/// The limit on any sequence number. The engine panics when it runs out of them.
pub(super) const MAX_NUMBER: u64 = 1 << 56;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

pub(super) fn journal_path(lsm: &Path, number: u64) -> PathBuf {
    lsm.join(format!("{number}.jnl"))
}

/// Returns the numbers of the journals in ascending order.
pub(super) fn list_journals(lsm: &Path) -> Result<Vec<u64>> {
    list_numbered(lsm, "", ".jnl")
}

/// An open journal.
pub(super) struct JournalFile {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// The length without trailing zeros when the file was opened. No batch ends in a zero.
    pub(super) length: u64,
    file: File,
}

impl JournalFile {
    pub(super) fn open(lsm: &Path, number: u64) -> Result<JournalFile> {
        let path = journal_path(lsm, number);
        let (file, mut length) = open_file(&path)?;
        let mut buffer = vec![0; ZEROS.len()];
        while length > 0 {
            let start = length.saturating_sub(ZEROS.len() as u64);
            let chunk = &mut buffer[..(length - start) as usize];
            file.read_exact_at(chunk, start).map_err(|e| read_error(&path, &e))?;
            // Comparing slices is much faster than searching in an unoptimized build.
            if *chunk != ZEROS[..chunk.len()] {
                length -= chunk.iter().rev().take_while(|byte| **byte == 0).count() as u64;
                break;
            }
            length = start;
        }
        Ok(JournalFile { number, path, length, file })
    }

    /// Passes the complete batches at the start of the journal to `visit`, with their offsets. Returns the rest.
    pub(super) fn read(
        &self,
        reader: &mut PacedReader<'_>,
        mut visit: impl FnMut(u64, &Batch<'_>) -> Result<()>,
    ) -> Result<Tail> {
        let mut tail = Tail { offset: 0, bytes: Vec::new() };
        let mut position = 0;
        while position < self.length {
            // Doubling keeps the work linear if a batch is much larger than a chunk.
            let end = self.length.min(position + CHUNK_BYTES.max(tail.bytes.len() as u64));
            reader.read(&self.file, &self.path, position..end, &mut tail.bytes)?;
            position = end;
            let mut parsed = 0;
            while let Some(batch) = Batch::parse(&tail.bytes[parsed..]) {
                visit(tail.offset + parsed as u64, &batch)?;
                parsed += batch.bytes.len();
            }
            tail.bytes.drain(..parsed);
            tail.offset += parsed as u64;
        }
        Ok(tail)
    }
}

/// The part of a journal from its first incomplete batch on.
pub(super) struct Tail {
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
}

impl Tail {
    /// Returns the complete batches after the incomplete one.
    pub(super) fn later_batches(&self) -> impl Iterator<Item = Batch<'_>> {
        let mut rest = self.bytes.as_slice();
        std::iter::from_fn(move || {
            while !rest.is_empty() {
                if let Some(batch) = Batch::parse(rest) {
                    rest = &rest[batch.bytes.len()..];
                    return Some(batch);
                }
                rest = &rest[1..];
            }
            None
        })
    }

    /// Returns true if a later batch shows that the incomplete one was synced. `last` is the batch before that.
    pub(super) fn was_synced(&self, last: Option<u64>) -> bool {
        self.later_batches().any(|batch| match (last, batch.sync_mark()) {
            // A genuine later batch has a higher number. This rules out values that contain journal-formatted bytes.
            (Some(last), mark) => batch.number > last && mark.is_none_or(|synced| synced > last),
            // A mark may name a batch of a journal that has been deleted.
            (None, mark) => mark.is_none(),
        })
    }
}

/// A complete batch.
pub(super) struct Batch<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) number: u64,
    pub(super) items: Vec<Item<'a>>,
}

/// One write of a batch.
pub(super) struct Item<'a> {
    pub(super) tree: u64,
    pub(super) key: &'a [u8],
    is_deletion: bool,
    /// The length of the value, if it is stored compressed.
    uncompressed_length: Option<usize>,
    stored_value: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Parses the batch at the start of `bytes`, if it is complete and its checksum matches.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = bytes;
        let [START] = take(&mut rest)? else { return None };
        let count = u32::from_le_bytes(take(&mut rest)?);
        let number = u64::from_le_bytes(take(&mut rest)?);
        let content = rest;
        let mut items = Vec::new();
        for _ in 0..count {
            items.push(Item::parse(&mut rest)?);
        }
        let content = &content[..content.len() - rest.len()];
        let [END] = take(&mut rest)? else { return None };
        let checksum = u64::from_le_bytes(take(&mut rest)?);
        let is_complete = take(&mut rest)? == TRAILER && checksum == xxh3_64(content);
        is_complete.then_some(Batch { bytes: &bytes[..bytes.len() - rest.len()], number, items })
    }

    /// Returns true if the batch's number, which has no checksum, is plausible after the batch `previous`.
    ///
    /// Recovery skips a batch for each tree that has flushed a number at least as high. Any number that keeps the order
    /// of the batches and loads therefore has the same effect as the original.
    pub(super) fn follows(&self, previous: Option<u64>) -> bool {
        let numbers = previous.map_or(0..MAX_NUMBER, |previous| previous + 1..previous + MAX_NUMBER_GAP);
        numbers.contains(&self.number) && self.load_marks().all(|mark| mark.min_batch <= self.number)
    }

    fn sync_mark(&self) -> Option<u64> {
        let mark = self.items.iter().rfind(|item| item.key == SYNC_MARK_KEY)?;
        mark.stored_value.try_into().ok().map(u64::from_le_bytes)
    }

    pub(super) fn load_marks(&self) -> impl Iterator<Item = LoadMark> {
        self.items.iter().filter_map(LoadMark::decode)
    }
}

impl<'a> Item<'a> {
    fn parse(rest: &mut &'a [u8]) -> Option<Self> {
        let [ITEM, value_type, compression] = take(rest)? else { return None };
        let tree = u64::from_le_bytes(take(rest)?);
        let key_length = u16::from_le_bytes(take(rest)?);
        let value_length = u32::from_le_bytes(take(rest)?);
        let stored_length = u32::from_le_bytes(take(rest)?);
        let key = rest.split_off(..usize::from(key_length))?;
        let stored_value = rest.split_off(..stored_length as usize)?;
        let uncompressed_length = (compression != 0).then_some(value_length as usize);
        Some(Item { tree, key, is_deletion: value_type != 0, uncompressed_length, stored_value })
    }

    /// Returns `None` for a deletion.
    pub(super) fn value(&self) -> Option<Vec<u8>> {
        match self.uncompressed_length {
            _ if self.is_deletion => None,
            Some(length) => lz4_flex::block::decompress(self.stored_value, length).ok(),
            None => Some(self.stored_value.to_vec()),
        }
    }
}

/// Shows that a load has added tables to a tree. Its rows are in no journal, so nothing else would reveal their loss.
pub(super) struct LoadMark {
    pub(super) tree: u64,
    /// A version of the tree that has the tables.
    pub(super) version: u64,
    /// A sequence number above that of the tables, and at most that of the batch with the mark.
    pub(super) min_batch: u64,
}

impl LoadMark {
    /// Returns the key and the value.
    pub(super) fn encode(&self) -> (Vec<u8>, Vec<u8>) {
        let key = [LOAD_MARK_PREFIX, &self.tree.to_be_bytes()].concat();
        (key, [self.version.to_le_bytes(), self.min_batch.to_le_bytes()].concat())
    }

    fn decode(item: &Item<'_>) -> Option<LoadMark> {
        let tree = u64::from_be_bytes(item.key.strip_prefix(LOAD_MARK_PREFIX)?.try_into().ok()?);
        let (version, min_batch) = item.stored_value.split_first_chunk()?;
        let min_batch = u64::from_le_bytes(min_batch.try_into().ok()?);
        Some(LoadMark { tree, version: u64::from_le_bytes(*version), min_batch })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The unit in which a file system loses unsynced data.
    const PAGE: usize = 4096;

    /// The state of a journal's tail.
    #[derive(Debug, PartialEq, Eq)]
    enum TailState {
        Clean,
        Torn(usize),
        Damaged(usize),
    }

    fn classify_tail(journal: &[u8]) -> TailState {
        let dir = tempfile::tempdir().expect("should create a directory");
        std::fs::write(journal_path(dir.path(), 0), journal).expect("should write the journal");
        let file = JournalFile::open(dir.path(), 0).expect("should open the journal");
        let mut last = None;
        let remember = |_, batch: &Batch<'_>| {
            last = Some(batch.number);
            Ok(())
        };
        let tail = file.read(&mut PacedReader::default(), remember).expect("should read the journal");
        match tail.offset as usize {
            _ if tail.bytes.is_empty() => TailState::Clean,
            offset if tail.was_synced(last) => TailState::Damaged(offset),
            offset => TailState::Torn(offset),
        }
    }

    /// Builds a batch with one value in the LSM engine's journal format.
    fn batch(number: u64, value: &[u8]) -> Vec<u8> {
        let mut item = vec![ITEM, 0, 0];
        item.extend(7u64.to_le_bytes());
        item.extend(1u16.to_le_bytes());
        let length = u32::try_from(value.len()).expect("test values should be short").to_le_bytes();
        item.extend([length, length].concat());
        item.push(b'k');
        item.extend(value);
        let mut batch = vec![START];
        batch.extend(1u32.to_le_bytes());
        batch.extend(number.to_le_bytes());
        batch.extend(&item);
        batch.push(END);
        batch.extend(xxh3_64(&item).to_le_bytes());
        batch.extend(TRAILER);
        batch
    }

    fn noise(length: usize) -> Vec<u8> {
        let mut state = 1u32;
        let mut next = || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 24) as u8
        };
        (0..length).map(|_| next()).collect()
    }

    #[test]
    fn any_damage_to_last_batch_is_a_torn_tail() {
        let first = batch(1, b"first");
        let last = batch(2, &noise(10 * PAGE));
        let whole = [first.clone(), last.clone()].concat();
        assert_eq!(classify_tail(&whole), TailState::Clean);
        assert_eq!(classify_tail(&[whole.clone(), vec![0; 100]].concat()), TailState::Clean, "unused space");
        for offset in (1..last.len()).step_by(61) {
            assert_eq!(
                classify_tail(&whole[..first.len() + offset]),
                TailState::Torn(first.len()),
                "cut after {offset} bytes"
            );
        }
        for page in (0..whole.len()).step_by(PAGE) {
            let mut torn = whole.clone();
            let from = page.max(first.len());
            torn[from..(page + PAGE).min(whole.len())].fill(0);
            assert_eq!(classify_tail(&torn), TailState::Torn(first.len()), "the page at {page} was never written");
            let mut garbled = whole.clone();
            garbled[from] ^= 0x40;
            assert_eq!(classify_tail(&garbled), TailState::Torn(first.len()), "byte {from} was corrupted");
        }
    }

    #[test]
    fn detects_damage_before_complete_batches() {
        let batches: Vec<Vec<u8>> = (1..=3).map(|n| batch(n, &noise(100 * n as usize))).collect();
        let whole = batches.concat();
        // The checksum covers a batch's contents but not its sequence number.
        let is_number = |offset: usize| (5..13).contains(&(offset % batches[0].len())) && offset < 2 * batches[0].len();
        for offset in (0..batches[0].len() + batches[1].len()).filter(|offset| !is_number(*offset)) {
            let mut damaged = whole.clone();
            damaged[offset] ^= 0x40;
            let batch_start = if offset < batches[0].len() { 0 } else { batches[0].len() };
            assert_eq!(classify_tail(&damaged), TailState::Damaged(batch_start), "byte {offset}");
        }
        let mut zeroed = [batch(1, b"first"), batch(2, &noise(3 * PAGE)), batch(3, b"third")].concat();
        zeroed[PAGE..2 * PAGE].fill(0);
        assert_eq!(classify_tail(&zeroed), TailState::Damaged(batch(1, b"first").len()), "a page of zeros");
    }

    #[test]
    fn journal_data_inside_a_value_is_not_a_commit() {
        let stored = [batch(1, b"once"), batch(2, b"twice")].concat();
        let journal = [batch(8, b"first"), batch(9, &stored)].concat();
        assert_eq!(classify_tail(&journal), TailState::Clean);
        assert_eq!(classify_tail(&journal[..journal.len() - 1]), TailState::Torn(batch(8, b"first").len()));
    }
}
