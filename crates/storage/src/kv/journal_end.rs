//! The file `journal.end`, which names the last synced batch of the journal. Without it, the loss of the journal's last
//! batches would look like a write that a crash has torn.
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

fn encode(batch: &BatchRange) -> [[u8; 8]; 3] {
    let bounds = [batch.start.to_le_bytes(), batch.end.to_le_bytes()];
    [bounds[0], bounds[1], xxh3_64(bounds.as_flattened()).to_le_bytes()]
}

fn decode(bytes: &[u8]) -> Option<BatchRange> {
    let (start, rest) = bytes.split_first_chunk()?;
    let batch = u64::from_le_bytes(*start)..u64::from_le_bytes(*rest.first_chunk()?);
    (encode(&batch).as_flattened() == bytes).then_some(batch)
}

/// Returns a batch that was synced. The file must be valid only if `is_durable`.
pub(super) fn read(dir: &Path, is_durable: bool) -> Result<BatchRange> {
    let path = dir.join(FILE);
    match read_if_exists(&path)?.map(|bytes| decode(&bytes)) {
        Some(Some(batch)) => Ok(batch),
        Some(None) if is_durable => Err(damage_error(&path, "is damaged")),
        None if is_durable => Err(damage_error(&path, "is missing")),
        _ => Ok(0..0),
    }
}

/// Durably replaces the file, and returns it for [`overwrite`].
pub(super) fn create(dir: &Path, batch: &BatchRange) -> Result<File> {
    replace_file(&dir.join(FILE), encode(batch).as_flattened())
}

pub(super) fn overwrite(file: &File, batch: &BatchRange) {
    // The earlier contents remain true.
    let _ = file.write_all_at(encode(batch).as_flattened(), 0);
}
