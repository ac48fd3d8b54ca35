//! Validates the journals (write-ahead log files) of the LSM engine, fjall, before it opens them. A torn tail left by a
//! crash is truncated, and damage anywhere else is an error.
//!
//! A power failure can lose any batch since the last sync, and keep later ones. A batch that follows an unsynced one
//! therefore has a *sync mark*, which names the last synced batch ([`SyncState`]). Any other batch shows that all before
//! it were synced. Truncating synced batches would silently lose acknowledged commits. A journal is synced before the
//! next one is started, so only the newest can be torn.
//!
//! The LSM engine itself only truncates a tail that it cannot parse. A power failure can also lose a page inside a
//! value, which only the batch checksum detects.
//!
//! Invariant: a journal is left unchanged if a complete batch shows that its damaged part was synced.
//! Tests: `truncates_tail_torn_at_any_offset`, `rejects_corruption_before_complete_commits`,
//! `truncates_at_a_gap_among_unsynced_commits`.

use atoll_model::{Error, ErrorKind, Result};
use fjall::{OwnedWriteBatch, PersistMode, Slice};
use std::fs::{self, OpenOptions};
use std::io;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

use super::shared::Shared;
use crate::error::io_error;

/// The bytes that end every batch, after a tag and an 8-byte checksum.
const TRAILER: [u8; 4] = [b'F', b'J', b'L', 3];
const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;

/// The metadata key of a sync mark. It is read only from the journal.
const SYNC_MARK_KEY: &[u8] = b"journal-synced";

/// Tracks how much of the journal is synced. A batch is named by a sequence number that is at most its own, and above
/// that of the batch before it.
#[derive(Default)]
pub(super) struct SyncState {
    /// The last batch that is known to be synced.
    synced: u64,
    /// The last batch, unless it is synced.
    unsynced: Option<u64>,
}

impl SyncState {
    pub(super) fn is_synced(&self) -> bool {
        self.unsynced.is_none()
    }

    /// Writes a batch. `durable` must be true if, and only if, the batch is set to sync the journal.
    pub(super) fn commit(&mut self, shared: &Shared, mut batch: OwnedWriteBatch, durable: bool) -> fjall::Result<()> {
        if batch.is_empty() {
            return if durable { self.sync(shared) } else { Ok(()) };
        }
        if !self.is_synced() {
            batch.insert(&shared.metadata, SYNC_MARK_KEY, Slice::new(&self.synced.to_le_bytes()));
        }
        self.unsynced = Some(shared.db.seqno());
        batch.commit()?;
        if durable {
            self.record_sync();
        }
        Ok(())
    }

    /// Syncs the journal, unless it is synced.
    pub(super) fn sync(&mut self, shared: &Shared) -> fjall::Result<()> {
        if !self.is_synced() {
            shared.db.persist(PersistMode::SyncAll)?;
            self.record_sync();
        }
        Ok(())
    }

    fn record_sync(&mut self) {
        self.synced = self.unsynced.take().unwrap_or(self.synced);
        metrics::counter!("atoll_storage_flushes_total", "file" => "journal").increment(1);
    }
}

/// Checks every journal in the LSM engine's directory and truncates a torn tail, so that the engine can open them.
///
/// # Errors
/// `DataCorrupted`, with the journal and byte offset, or `Io`.
pub(crate) fn check(dir: &Path) -> Result<()> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(io_error("reading", dir, &e)),
    };
    let mut journals = vec![];
    for entry in entries {
        let path = entry.map_err(|e| io_error("reading", dir, &e))?.path();
        if path.extension().is_some_and(|extension| extension == "jnl") {
            let number: u64 = path.file_stem().and_then(|name| name.to_str()?.parse().ok()).unwrap_or(u64::MAX);
            journals.push((number, path));
        }
    }
    journals.sort();
    let newest = journals.len().saturating_sub(1);
    for (n, (_, path)) in journals.iter().enumerate() {
        let journal = fs::read(path).map_err(|e| io_error("reading", path, &e))?;
        match classify_tail(&journal) {
            TailState::Clean => {}
            TailState::Torn(at) if n == newest => {
                tracing::warn!(journal = %path.display(), at, "truncating incomplete journal tail left by a crash");
                truncate(path, at).map_err(|e| io_error("writing", path, &e))?;
            }
            TailState::Torn(at) | TailState::Damaged(at) => {
                return Err(Error::new(
                    ErrorKind::DataCorrupted,
                    format!("journal {} is damaged at byte {at}, and complete commits follow", path.display()),
                )
                .hint("Restore the directory from a backup. Nothing was changed."));
            }
        }
    }
    Ok(())
}

fn truncate(path: &Path, offset: usize) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(offset as u64)?;
    file.sync_all()
}

/// The state of a journal's tail.
#[derive(Debug, PartialEq, Eq)]
enum TailState {
    /// The journal ends with a complete batch, optionally followed by unused space.
    Clean,
    /// The batch at this offset is incomplete, and may not have been synced.
    Torn(usize),
    /// The batch at this offset is damaged, although a later batch shows that it was synced.
    Damaged(usize),
}

fn classify_tail(journal: &[u8]) -> TailState {
    let (mut valid_len, mut last) = (0, None);
    while let Some(batch) = Batch::parse(&journal[valid_len..]) {
        valid_len += batch.size;
        last = Some(batch.number);
    }
    if journal[valid_len..].iter().all(|byte| *byte == 0) {
        return TailState::Clean;
    }
    // A genuine later batch has a higher sequence number. This rules out user values that contain journal-formatted
    // bytes.
    let shows_sync = |batch: Batch| {
        last.is_none_or(|last| batch.number > last && batch.sync_mark.is_none_or(|synced| synced > last))
    };
    let mut starts = (valid_len + 1..journal.len()).filter(|offset| journal[*offset] == START);
    let was_synced = starts.any(|offset| Batch::parse(&journal[offset..]).is_some_and(shows_sync));
    if was_synced { TailState::Damaged(valid_len) } else { TailState::Torn(valid_len) }
}

/// A complete batch.
struct Batch {
    size: usize,
    number: u64,
    sync_mark: Option<u64>,
}

impl Batch {
    /// Parses the batch at the start of `bytes`, if it is complete and its checksum matches.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let [START] = take(&mut rest)? else { return None };
        let items = u32::from_le_bytes(take(&mut rest)?);
        let number = u64::from_le_bytes(take(&mut rest)?);
        let (content, mut sync_mark) = (rest, None);
        for _ in 0..items {
            match take(&mut rest)? {
                [CLEAR] => {
                    let _: [u8; 8] = take(&mut rest)?;
                }
                [ITEM] => {
                    // Type, compression and site, followed by the lengths of the key, the value and the stored value.
                    let _: [u8; 10] = take(&mut rest)?;
                    let key = u16::from_le_bytes(take(&mut rest)?);
                    let _: [u8; 4] = take(&mut rest)?;
                    let value = u32::from_le_bytes(take(&mut rest)?);
                    let (item, remainder) = rest.split_at_checked(usize::from(key) + value as usize)?;
                    if let (SYNC_MARK_KEY, value) = item.split_at(usize::from(key)) {
                        sync_mark = value.try_into().ok().map(u64::from_le_bytes);
                    }
                    rest = remainder;
                }
                _ => return None,
            }
        }
        let content = &content[..content.len() - rest.len()];
        let [END] = take(&mut rest)? else { return None };
        let checksum = u64::from_le_bytes(take(&mut rest)?);
        let is_complete = take(&mut rest)? == TRAILER && checksum == xxh3_64(content);
        is_complete.then_some(Batch { size: bytes.len() - rest.len(), number, sync_mark })
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, remainder) = rest.split_first_chunk()?;
    *rest = remainder;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The unit in which a file system loses unsynced data.
    const PAGE: usize = 4096;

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
        let (first, last) = (batch(1, b"first"), batch(2, &noise(10 * PAGE)));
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
