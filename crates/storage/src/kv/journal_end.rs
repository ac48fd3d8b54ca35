//! The file `journal.end`, which names the last synced batch of the journal. Without it, the loss of the journal's last
//! batches would look like a write that a crash has torn.
//!
//! The file also counts the batches since the store was opened. The engine appends to the journal that it has recovered,
//! so if that file loses its end while the store runs, the next batch follows the earlier ones without a gap.
//!
//! The file is overwritten after each sync, and is itself synced only once a second. A power failure can therefore
//! leave it outdated or torn, which only weakens the check.
//!
//! Invariant: the file names only a batch that is durable. Test: `power_loss_is_never_mistaken_for_damage`.

use super::format::{read_if_exists, replace_file};
use crate::error::damage_error;
use atoll_model::Result;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

pub(super) const FILE: &str = "journal.end";

/// The range of sequence numbers that contains the number of one batch and of no other. It is empty if there is no
/// batch. The LSM engine does not report the number, and its flushes take numbers from the same counter.
pub(super) type BatchRange = Range<u64>;

/// What is known to be durable in the journals.
#[derive(Clone, Default)]
pub(super) struct JournalEnd {
    /// The last synced batch.
    pub(super) batch: BatchRange,
    /// The number of batches from `counted_from` through `batch`.
    pub(super) count: u64,
    pub(super) counted_from: u64,
}

/// The size of the batch's bounds and their checksum. The file is valid without the count that follows them.
const BATCH_BYTES: usize = 24;

impl JournalEnd {
    fn encode(&self) -> [[u8; 8]; 6] {
        let mut words = [self.batch.start, self.batch.end, 0, self.count, self.counted_from, 0].map(u64::to_le_bytes);
        words[2] = xxh3_64(words[..2].as_flattened()).to_le_bytes();
        words[5] = xxh3_64(words[..5].as_flattened()).to_le_bytes();
        words
    }

    fn decode(bytes: &[u8]) -> Option<JournalEnd> {
        let (words, _) = bytes.as_chunks::<8>();
        let word = |index: usize| words.get(index).map_or(0, |word| u64::from_le_bytes(*word));
        let end = JournalEnd { batch: word(0)..word(1), count: word(3), counted_from: word(4) };
        let encoded = end.encode();
        let expected = encoded.as_flattened();
        (bytes == expected || bytes == &expected[..BATCH_BYTES]).then_some(end)
    }
}

/// Reads the file, which must be valid only if `is_durable`.
pub(super) fn read(dir: &Path, is_durable: bool) -> Result<JournalEnd> {
    let path = dir.join(FILE);
    match read_if_exists(&path)?.map(|bytes| JournalEnd::decode(&bytes)) {
        Some(Some(end)) => Ok(end),
        Some(None) if is_durable => Err(damage_error(&path, "is damaged")),
        None if is_durable => Err(damage_error(&path, "is missing")),
        _ => Ok(JournalEnd::default()),
    }
}

/// Durably replaces the file, and returns it for [`overwrite`].
pub(super) fn create(dir: &Path, end: &JournalEnd) -> Result<File> {
    replace_file(&dir.join(FILE), end.encode().as_flattened())
}

pub(super) fn overwrite(file: &File, end: &JournalEnd) {
    // The earlier contents remain true.
    let _ = file.write_all_at(end.encode().as_flattened(), 0);
}
