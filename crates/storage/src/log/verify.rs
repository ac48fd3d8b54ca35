//! Verifies the node log's files without changing them, and copies what is readable.

use super::end::RecordedEnd;
use super::file::{self, corruption_error, damage_error, file_path};
use super::format::{FILE_HEADER_BYTES, FRAME_HEADER_BYTES, read_frame_number, read_payload, read_salt};
use super::index::LogIndex;
use super::writer::Shared;
use crate::error::io_error;
use crate::paced_reader::{PacedReader, open_file};
use atoll_model::{Error, Result};
use std::fs;
use std::path::Path;

/// A file, and how much of it is valid.
struct LogFile {
    number: u64,
    bytes: Vec<u8>,
    /// The end of the last valid frame, or 0 if there is none.
    valid_bytes: usize,
    /// The number of the frame after that.
    next_frame: u64,
}

impl LogFile {
    /// Reads a file, and applies its valid frames to `index`.
    fn read(dir: &Path, number: u64, index: &mut LogIndex, reader: &mut PacedReader<'_>) -> Result<LogFile> {
        let path = file_path(dir, number);
        let (file, length) = open_file(&path)?;
        let mut bytes = Vec::new();
        reader.read(&file, &path, 0..length, &mut bytes)?;
        let mut valid_bytes = 0;
        let mut next_frame = number;
        let mut offset = FILE_HEADER_BYTES;
        while let Some(payload) = read_salt(&bytes).and_then(|salt| read_payload(&bytes[offset..], next_frame, salt))
            && (next_frame == number || !payload.is_empty())
        {
            // This fails only if the index lacks an earlier file.
            index.apply(number, offset as u64, payload);
            offset += FRAME_HEADER_BYTES + payload.len();
            valid_bytes = offset;
            next_frame += 1;
        }
        Ok(LogFile { number, bytes, valid_bytes, next_frame })
    }

    /// Checks that only a torn write is invalid. `next_file` is the number of the following file, if there is one. The
    /// frames before `durable_before` are known to have been flushed.
    fn check(&self, dir: &Path, next_file: Option<u64>, durable_before: u64) -> Result<()> {
        let path = file_path(dir, self.number);
        let salt = read_salt(&self.bytes).unwrap_or_default();
        let is_later_header = |header: &[u8]| read_frame_number(header, salt).is_some_and(|n| n > self.next_frame);
        if self.valid_bytes == 0 || self.bytes[self.valid_bytes..].windows(FRAME_HEADER_BYTES).any(is_later_header) {
            return Err(damage_error(&path, self.valid_bytes as u64));
        }
        if next_file.map_or(self.next_frame < durable_before, |next| next != self.next_frame) {
            return Err(corruption_error(format!(
                "log file {} is damaged at offset {}, or file {} is missing",
                path.display(),
                self.valid_bytes,
                file_path(dir, self.next_frame).display()
            )));
        }
        Ok(())
    }
}

/// Returns an error for each file of an open log that lacks a frame which was written before this call.
pub(super) fn verify_open(shared: &Shared, reader: &mut PacedReader<'_>) -> Vec<Error> {
    let files = shared.index.lock().files();
    let mut errors = Vec::new();
    for (number, length) in files {
        let error = match LogFile::read(&shared.dir, number, &mut LogIndex::default(), reader) {
            Ok(file) if file.valid_bytes as u64 >= length => continue,
            Ok(file) => damage_error(&file_path(&shared.dir, number), file.valid_bytes as u64),
            Err(error) => error,
        };
        // A file leaves the index before it is deleted.
        if shared.index.lock().has_file(number) {
            errors.push(error);
        }
    }
    errors
}

/// Returns an error for each damaged file of the log in `dir`, which is not open.
pub(crate) fn verify_stopped(dir: &Path) -> Vec<Error> {
    let numbers = match file::list(dir) {
        Ok(numbers) => numbers,
        Err(error) => return vec![error],
    };
    let durable_before = RecordedEnd::read(dir).map_or(0, |end| end.next_frame);
    if numbers.is_empty() && durable_before > 1 {
        return vec![corruption_error(format!("the log files in {} are missing", dir.display()))];
    }
    let mut index = LogIndex::default();
    let mut errors = Vec::new();
    for (position, number) in numbers.iter().enumerate() {
        let file = LogFile::read(dir, *number, &mut index, &mut PacedReader::default());
        errors.extend(file.and_then(|file| file.check(dir, numbers.get(position + 1).copied(), durable_before)).err());
    }
    if errors.is_empty() && !index.is_complete() {
        errors.push(corruption_error(format!("the oldest log file in {} is missing", dir.display())));
    }
    errors
}

/// Copies the frames before the first invalid one to the new directory `to`. Copies nothing if they do not form a log.
///
/// # Errors
/// `DiskFull` or `Io` if the copy cannot be written.
pub(crate) fn copy_readable(from: &Path, to: &Path) -> Result<()> {
    let failed = |e| io_error("writing", to, &e);
    fs::create_dir(to).map_err(failed)?;
    let mut index = LogIndex::default();
    let mut next_frame = None;
    for number in file::list(from).unwrap_or_default() {
        if next_frame.is_some_and(|next| next != number) {
            break;
        }
        let file = LogFile::read(from, number, &mut index, &mut PacedReader::default());
        let Some(file) = file.ok().filter(|file| file.valid_bytes > 0) else { break };
        fs::write(file_path(to, number), &file.bytes[..file.valid_bytes]).map_err(failed)?;
        next_frame = Some(file.next_frame);
    }
    if next_frame.is_some() && index.is_complete() { Ok(()) } else { fs::remove_dir_all(to).map_err(failed) }
}
