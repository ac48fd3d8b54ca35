//! Reads and writes the node log's files.
//!
//! Invariant: a frame is flushed before the next one is written. A valid header therefore proves that all earlier
//! frames were durable. Test: `damage_to_any_acknowledged_byte_is_detected`.

use super::format::{FRAME_HEADER_BYTES, Frame, MAGIC, end_marker};
use super::index::Location;
use crate::delay::delay_point;
use crate::error::{io_error, read_error};
use atoll_model::{Error, ErrorKind, Result};
use bytes::Bytes;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The largest frame whose flush shows the latency of the disk.
const MAX_SMALL_FRAME_BYTES: usize = 64 << 10;

/// The name of a new file until its first frame is durable.
pub(super) const NEW_FILE: &str = "next.tmp";

/// The limits on the zeros that are written ahead at a time. Overwriting them changes no file metadata, so a flush
/// needs no commit of the file system's journal. That does not pay for larger frames.
const MIN_PREALLOCATION: u64 = 16 << 10;
const MAX_PREALLOCATION: u64 = 1 << 20;
const MAX_PREALLOCATED_FRAME: u64 = 64 << 10;
/// The zeros of one write. Linux caches a larger write in larger folios, and visits all blocks of a folio in each later
/// write and flush.
static ZEROS: [u8; MIN_PREALLOCATION as usize] = [0; MIN_PREALLOCATION as usize];

/// The maximum distance between batches that are read with one system call.
const MAX_READ_GAP: u64 = 1024;

/// A failed change to the files.
pub(super) enum WriteFailure {
    /// The log is as it was before.
    Unchanged(Error),
    /// The state on disk is unknown. A later flush could succeed although data was lost.
    Unknown(Error),
}

/// The newest file, to which frames are appended.
pub(super) struct ActiveFile {
    file: File,
    path: PathBuf,
    pub(super) position: Position,
    allocated: u64,
    /// The end of the last large frame. Only the small frames since then count toward the next preallocation.
    large_frame_end: u64,
}

/// The place for the next frame.
#[derive(Clone, Copy)]
pub(super) struct Position {
    pub(super) file: u64,
    pub(super) salt: u64,
    pub(super) offset: u64,
    pub(super) frame: u64,
}

impl ActiveFile {
    /// Durably creates the file that starts with frame `number`, and the directory for the first file.
    pub(super) fn create(dir: &Path, number: u64, first: &mut Frame) -> Result<ActiveFile, WriteFailure> {
        let temporary = dir.join(NEW_FILE);
        let path = file_path(dir, number);
        let salt = RandomState::new().hash_one(number);
        let marker = end_marker(number + 1, salt);
        let contents = [&MAGIC[..], &salt.to_le_bytes()[..], first.finish(number, salt), &marker[..]].concat();
        let write_temporary = || -> io::Result<(File, File)> {
            if number == 1 {
                fs::create_dir_all(dir)?;
                File::open(dir.join(".."))?.sync_all()?;
            }
            let directory = File::open(dir)?;
            let file = File::create(&temporary)?;
            file.write_all_at(&contents, 0)?;
            flush(&file)?;
            Ok((directory, file))
        };
        let (directory, file) =
            write_temporary().map_err(|e| WriteFailure::Unchanged(io_error("creating", &temporary, &e)))?;
        fs::rename(&temporary, &path)
            .and_then(|()| directory.sync_all())
            .map_err(|e| WriteFailure::Unknown(io_error("creating", &path, &e)))?;
        let offset = (contents.len() - marker.len()) as u64;
        let position = Position { file: number, salt, offset, frame: number + 1 };
        Ok(ActiveFile { file, path, position, allocated: position.offset, large_frame_end: 0 })
    }

    /// Opens the newest file and replaces everything after `position` with an end marker. It also flushes the rest,
    /// which a killed process may have left in the page cache.
    pub(super) fn reopen(dir: &Path, position: Position) -> Result<ActiveFile> {
        let path = file_path(dir, position.file);
        let open = || -> io::Result<ActiveFile> {
            let file = File::options().write(true).open(&path)?;
            let mut active = ActiveFile { file, path: path.clone(), position, allocated: 0, large_frame_end: 0 };
            active.truncate()?;
            File::open(dir)?.sync_all()?;
            Ok(active)
        };
        open().map_err(|e| io_error("opening", &path, &e))
    }

    /// Writes and flushes a frame and an end marker.
    pub(super) fn append(&mut self, frame: &mut Frame) -> Result<(), WriteFailure> {
        let length = frame.finish(self.position.frame, self.position.salt).len();
        // With a single write, a killed process rarely leaves the frame without its marker.
        frame.0.extend(end_marker(self.position.frame + 1, self.position.salt));
        let written = self.file.write_all_at(&frame.0, self.position.offset);
        frame.0.truncate(length);
        if let Err(e) = written {
            let error = io_error("writing", &self.path, &e);
            let is_undone = error.kind() == ErrorKind::DiskFull && self.truncate().is_ok();
            return Err(if is_undone { WriteFailure::Unchanged(error) } else { WriteFailure::Unknown(error) });
        }
        let next_offset = self.position.offset + length as u64;
        let end = next_offset + FRAME_HEADER_BYTES as u64;
        if length as u64 > MAX_PREALLOCATED_FRAME {
            // Small commits between the parts of a large one would otherwise flush zeros for those parts.
            self.large_frame_end = next_offset;
        } else if end > self.allocated {
            let zeros = (end - self.large_frame_end).clamp(MIN_PREALLOCATION, MAX_PREALLOCATION);
            self.allocated = end + zeros;
            // The log also works without preallocation.
            let _ = (end..self.allocated).step_by(ZEROS.len()).try_for_each(|offset| {
                self.file.write_all_at(&ZEROS[..ZEROS.len().min((self.allocated - offset) as usize)], offset)
            });
        }
        delay_point("log: between a write and its flush");
        let started_at = Instant::now();
        flush(&self.file).map_err(|e| WriteFailure::Unknown(io_error("flushing", &self.path, &e)))?;
        if length <= MAX_SMALL_FRAME_BYTES {
            atoll_scheduler::record_flush(started_at);
        }
        self.position = Position { offset: next_offset, frame: self.position.frame + 1, ..self.position };
        Ok(())
    }

    fn truncate(&mut self) -> io::Result<()> {
        let Position { salt, offset, frame, .. } = self.position;
        // The marker may not fit on a full disk. The log is also valid without it.
        let is_marked = self.file.write_all_at(&end_marker(frame, salt), offset).is_ok();
        self.allocated = if is_marked { offset + FRAME_HEADER_BYTES as u64 } else { offset };
        self.file.set_len(self.allocated)?;
        flush(&self.file)
    }
}

fn flush(file: &File) -> io::Result<()> {
    metrics::counter!("atoll_storage_flushes_total", "file" => "log").increment(1);
    file.sync_data()
}

pub(super) fn file_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:020}.wal"))
}

/// Returns the numbers of the files in ascending order.
pub(super) fn list(dir: &Path) -> Result<Vec<u64>> {
    let entries = match fs::read_dir(dir).and_then(|entries| entries.collect::<io::Result<Vec<_>>>()) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => vec![],
        Err(e) => return Err(io_error("listing", dir, &e)),
    };
    let number = |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_suffix(".wal")?.parse::<u64>().ok();
    let mut numbers: Vec<u64> = entries.iter().filter_map(number).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Durably deletes a file, if it exists.
pub(super) fn delete(dir: &Path, number: u64) -> Result<()> {
    let path = file_path(dir, number);
    fs::remove_file(&path)
        .or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
        .and_then(|()| File::open(dir)?.sync_all())
        .map_err(|e| io_error("deleting", &path, &e))
}

/// Reads batches and verifies their checksums. Files are opened for each call, because a long log has too many to keep
/// open.
pub(super) fn read_batches(dir: &Path, locations: &[Location]) -> Result<Vec<Bytes>> {
    let end = |location: &Location| location.offset + location.length as u64;
    let mut batches = Vec::with_capacity(locations.len());
    for in_file in locations.chunk_by(|a, b| a.file == b.file) {
        let path = file_path(dir, in_file[0].file);
        let file = File::open(&path).map_err(|e| read_error(&path, &e))?;
        for adjacent in in_file.chunk_by(|a, b| (end(a)..end(a) + MAX_READ_GAP).contains(&b.offset)) {
            let start = adjacent[0].offset;
            let mut bytes = vec![0_u8; (end(&adjacent[adjacent.len() - 1]) - start) as usize];
            file.read_exact_at(&mut bytes, start).map_err(|e| read_error(&path, &e))?;
            let bytes = Bytes::from(bytes);
            for location in adjacent {
                let batch = bytes.slice((location.offset - start) as usize..(end(location) - start) as usize);
                if crc32fast::hash(&batch) != location.checksum {
                    return Err(damage_error(&path, location.offset));
                }
                batches.push(batch);
            }
        }
    }
    Ok(batches)
}

pub(super) fn damage_error(path: &Path, offset: u64) -> Error {
    corruption_error(format!("log file {} is damaged at offset {offset}", path.display()))
}

pub(super) fn corruption_error(message: String) -> Error {
    Error::new(ErrorKind::DataCorrupted, message).hint(
        "If the other members of this node's replica groups are intact, stop the node and move the whole \"wal\" \
directory away. Its members are then rebuilt. Otherwise restore the data directory from a backup.",
    )
}
