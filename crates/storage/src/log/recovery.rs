//! Rebuilds the index from the node log's files.
//!
//! A crash can tear only the last frame of the newest file. An invalid frame that is followed by a later header or file
//! had been flushed, so it is an error. Any other invalid end is truncated, but it too [may have been
//! acknowledged](super::end).
//!
//! Invariant: only the end of the newest file is truncated. Files with any other damage are left unchanged.
//! Tests: `power_loss_keeps_all_or_none_of_the_last_round`, `damage_to_any_acknowledged_byte_is_detected`.

use super::end::{self, Marks, RecordedEnd};
use super::file::{self, ActiveFile, Position, corruption_error, damage_error, file_path};
use super::format::{FILE_HEADER_BYTES, FRAME_HEADER_BYTES, Tail, read_frame_number, read_payload, read_salt};
use super::index::LogIndex;
use crate::error::io_error;
use atoll_model::{Error, Result, probes};
use std::fs;
use std::path::Path;

/// A log that is ready for writes.
#[derive(Default)]
pub(super) struct Recovered {
    pub(super) index: LogIndex,
    pub(super) marks: Marks,
    /// The newest file, if there is one.
    pub(super) active: Option<ActiveFile>,
}

/// Reads the files, marks the logs if they may have lost their end, and then truncates that end.
pub(super) fn recover(dir: &Path) -> Result<Recovered> {
    let mut index = LogIndex::default();
    let Some((position, tail)) = replay_all(dir, &mut index)? else { return Ok(Recovered::default()) };
    let recorded = RecordedEnd::read(dir);
    let is_complete = end::is_complete(position.frame, tail, recorded.as_ref());
    let marks = end::marks(&index, position.frame, is_complete, recorded.as_ref());
    if let Some(error) = lost_end_error(dir, position, recorded.as_ref()) {
        tracing::error!(%error, "the node log has lost its end; its members must catch up from their groups");
    } else if !is_complete {
        probes::rare("log: recovery finds no valid end");
        tracing::warn!(
            file = %file_path(dir, position.file).display(),
            offset = position.offset,
            "the node log has no valid end, as after a power failure; its members must catch up from their groups"
        );
    }
    RecordedEnd::new(position.frame, &index, marks.clone()).write(&mut end::record(dir), true)?;
    Ok(Recovered { index, marks, active: Some(ActiveFile::reopen(dir, position)?) })
}

/// Returns an error if frames after `position` are known to have been durable.
fn lost_end_error(dir: &Path, position: Position, recorded: Option<&RecordedEnd>) -> Option<Error> {
    recorded.filter(|recorded| recorded.next_frame > position.frame).map(|_| gap_error(dir, position))
}

fn gap_error(dir: &Path, position: Position) -> Error {
    let path = file_path(dir, position.file);
    let next = file_path(dir, position.frame);
    corruption_error(format!(
        "log file {} is damaged at offset {}, or the next file, {}, is missing",
        path.display(),
        position.offset,
        next.display()
    ))
}

/// Applies all files. Returns the position after their frames and what is there, unless there is no file.
fn replay_all(dir: &Path, index: &mut LogIndex) -> Result<Option<(Position, Tail)>> {
    let files = file::list(dir)?;
    let mut end = None::<(Position, Tail)>;
    for number in files.iter().copied() {
        if let Some((position, _)) = end.filter(|(position, _)| position.frame != number) {
            return Err(gap_error(dir, position));
        }
        end = Some(replay(&file_path(dir, number), number, index)?);
    }
    match files.first() {
        Some(oldest) if !index.is_complete() => {
            Err(corruption_error(format!("the log file before {} is missing", file_path(dir, *oldest).display())))
        }
        _ => Ok(end),
    }
}

/// Applies the frames of a file. Returns the position after them, and what is there.
fn replay(path: &Path, file: u64, index: &mut LogIndex) -> Result<(Position, Tail)> {
    let bytes = fs::read(path).map_err(|e| io_error("reading", path, &e))?;
    let salt = read_salt(&bytes).ok_or_else(|| damage_error(path, 0))?;
    let mut offset = FILE_HEADER_BYTES;
    let mut frame = file;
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
    Ok((Position { file, salt, offset: offset as u64, frame }, Tail::of(&bytes[offset..], frame, salt)))
}
