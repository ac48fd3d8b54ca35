//! Rebuilds the index from the node log's files.
//!
//! A crash can tear only the last frame of the newest file. An invalid frame that is followed by a later header or file
//! had been flushed, so discarding it could lose acknowledged commits.
//!
//! Invariant: only a torn last frame is truncated. Files with any other damage are left unchanged.
//! Tests: `power_loss_keeps_all_or_none_of_the_last_round`, `damage_to_any_acknowledged_byte_is_an_error`.

use super::file::{self, ActiveFile, Position, corruption_error, damage_error, file_path};
use super::format::{FILE_HEADER_BYTES, FRAME_HEADER_BYTES, read_frame_number, read_payload, read_salt};
use super::index::LogIndex;
use crate::error::io_error;
use atoll_model::Result;
use std::fs;
use std::path::Path;

/// Returns the index, and the newest file if there is one.
pub(super) fn recover(dir: &Path) -> Result<(LogIndex, Option<ActiveFile>)> {
    let (mut index, mut end) = (LogIndex::default(), None::<Position>);
    for number in file::list(dir)? {
        if let Some(end) = end.filter(|end| end.frame != number) {
            return Err(corruption_error(format!(
                "log file {} is damaged at offset {}, or the next file is missing",
                file_path(dir, end.file).display(),
                end.offset
            )));
        }
        end = Some(replay(&file_path(dir, number), number, &mut index)?);
    }
    if !index.is_complete() {
        return Err(corruption_error(format!("the oldest log file in {} is missing", dir.display())));
    }
    Ok((index, end.map(|end| ActiveFile::reopen(dir, end)).transpose()?))
}

/// Applies the frames of a file, and returns the position after them.
fn replay(path: &Path, file: u64, index: &mut LogIndex) -> Result<Position> {
    let bytes = fs::read(path).map_err(|e| io_error("reading", path, &e))?;
    let salt = read_salt(&bytes).ok_or_else(|| damage_error(path, 0))?;
    let (mut offset, mut frame) = (FILE_HEADER_BYTES, file);
    while let Some(payload) = read_payload(&bytes[offset..], frame, salt)
        && (frame == file || !payload.is_empty())
    {
        index.apply(file, offset as u64, payload).ok_or_else(|| damage_error(path, offset as u64))?;
        offset += FRAME_HEADER_BYTES + payload.len();
        frame += 1;
    }
    let is_later_header = |header: &[u8]| read_frame_number(header, salt).is_some_and(|number| number > frame);
    // A file gets its name only when its first frame is durable.
    if frame == file || bytes[offset..].windows(FRAME_HEADER_BYTES).any(is_later_header) {
        return Err(damage_error(path, offset as u64));
    }
    Ok(Position { file, salt, offset: offset as u64, frame })
}
