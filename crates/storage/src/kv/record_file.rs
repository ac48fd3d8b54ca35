//! The file that has the writes and locks of a large prepared transaction. It is written before the transaction asks
//! the committer to prepare it, and its [record](super::record) only names it.
//!
//! The file is a sequence of the record's pieces, each after its length (`u64`) and its CRC-32, which are
//! little-endian. Until it is complete, its name has the extension `new`.
//!
//! Invariant: a file is durable before a record names it, and is deleted only if none does.
//! Test: `crash_at_any_step_leaves_all_or_nothing`.

use crate::disk_space::require_space;
use crate::error::{damage_error, io_error, read_error};
use crate::paced_reader::{PacedReader, open_file};
use crate::synced_writer::SyncedWriter;
use atoll_model::{Error, Result};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// The name of the files' directory in a data directory.
pub const DIRECTORY: &str = "prepared";

const UNFINISHED_EXTENSION: &str = "new";

/// The size of the length and the checksum of a piece.
const HEADER_BYTES: u64 = 12;

/// A record's file. Dropping it deletes the file, unless a record may name it.
pub(crate) struct RecordFile {
    name: String,
    path: PathBuf,
    bytes: u64,
    is_named: bool,
}

impl RecordFile {
    /// Refers to a file of the store in `dir` that a record names with this size.
    pub(super) fn named(dir: &Path, name: &str, bytes: u64) -> RecordFile {
        RecordFile { name: name.to_owned(), path: dir.join(DIRECTORY).join(name), bytes, is_named: true }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Keeps the file from now on. Call it before a record with its name is written.
    pub(super) fn keep(&mut self) {
        self.is_named = true;
    }

    /// Deletes the file. The removal of its record must be durable.
    pub(super) fn delete(mut self) {
        self.is_named = false;
    }

    /// Passes each piece to `visit`.
    pub(super) fn read(&self, visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let (file, length) = open_file(&self.path)?;
        if length != self.bytes {
            return Err(damage_error(&self.path, format_args!("has {length} bytes instead of {}", self.bytes)));
        }
        read_pieces(&file, &self.path, length, &mut PacedReader::default(), visit)
    }
}

fn read_pieces(
    file: &File,
    path: &Path,
    length: u64,
    reader: &mut PacedReader<'_>,
    mut visit: impl FnMut(&[u8]) -> Result<()>,
) -> Result<()> {
    let damaged = || damage_error(path, "is damaged");
    let mut offset = 0;
    while offset < length {
        let start = offset + HEADER_BYTES;
        let mut header = Vec::new();
        reader.read(file, path, offset..start, &mut header)?;
        let (piece_bytes, checksum) = header.split_first_chunk::<8>().ok_or_else(damaged)?;
        offset =
            start.checked_add(u64::from_le_bytes(*piece_bytes)).filter(|end| *end <= length).ok_or_else(damaged)?;
        let mut piece = Vec::new();
        reader.read(file, path, start..offset, &mut piece)?;
        if crc32fast::hash(&piece).to_le_bytes()[..] != *checksum {
            return Err(damaged());
        }
        visit(&piece)?;
    }
    Ok(())
}

impl Drop for RecordFile {
    fn drop(&mut self) {
        if !self.is_named {
            // Otherwise it is deleted when the store next opens.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// A record's file that is being written.
pub(super) struct RecordFileWriter<'a> {
    record: RecordFile,
    output: SyncedWriter,
    dir: &'a Path,
    min_free_bytes: u64,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<'a> RecordFileWriter<'a> {
    /// Creates a file in the store in `dir`, which leaves `min_free_bytes` of the disk free.
    pub(super) fn create(
        dir: &'a Path,
        name: String,
        min_free_bytes: u64,
        is_cancelled: &'a dyn Fn() -> bool,
    ) -> io::Result<RecordFileWriter<'a>> {
        let directory = dir.join(DIRECTORY);
        fs::create_dir_all(&directory)?;
        let path = directory.join(&name).with_extension(UNFINISHED_EXTENSION);
        let output = SyncedWriter::new(File::create_new(&path)?);
        let record = RecordFile { name, path, bytes: 0, is_named: false };
        Ok(RecordFileWriter { record, output, dir, min_free_bytes, is_cancelled })
    }

    pub(super) fn append(&mut self, piece: &[u8]) -> io::Result<()> {
        if (self.is_cancelled)() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        require_space(self.dir, self.min_free_bytes)?;
        let header = [&(piece.len() as u64).to_le_bytes()[..], &crc32fast::hash(piece).to_le_bytes()[..]].concat();
        self.output.write_all(&header)?;
        self.output.write_all(piece)?;
        self.record.bytes += HEADER_BYTES + piece.len() as u64;
        Ok(())
    }

    /// Returns the file, which is durable.
    pub(super) fn finish(mut self) -> io::Result<RecordFile> {
        self.output.file().sync_all()?;
        let directory = self.dir.join(DIRECTORY);
        let path = directory.join(&self.record.name);
        fs::rename(&self.record.path, &path)?;
        self.record.path = path;
        File::open(directory)?.sync_all()?;
        File::open(self.dir)?.sync_all()?;
        Ok(self.record)
    }
}

fn list(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(dir.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.collect(),
    }
}

/// Deletes the files that a crash has left without a record.
pub(super) fn delete_unnamed(dir: &Path, is_named: impl Fn(&str) -> bool) -> Result<()> {
    for entry in list(dir).map_err(|error| io_error("listing", &dir.join(DIRECTORY), &error))? {
        if !entry.file_name().to_str().is_some_and(&is_named) {
            fs::remove_file(entry.path()).map_err(|error| io_error("deleting", &entry.path(), &error))?;
        }
    }
    Ok(())
}

/// Reads the complete files of a store, and returns an error for each that is damaged or unreadable.
pub(super) fn verify_all(dir: &Path, reader: &mut PacedReader<'_>) -> Vec<Error> {
    let entries = match list(dir) {
        Ok(entries) => entries,
        Err(error) => return vec![read_error(&dir.join(DIRECTORY), &error)],
    };
    let mut errors = Vec::new();
    for path in entries.iter().map(fs::DirEntry::path).filter(|path| path.extension().is_none()) {
        let result = open_file(&path).and_then(|(file, length)| read_pieces(&file, &path, length, reader, |_| Ok(())));
        // A running store may have finished the transaction meanwhile.
        errors.extend(result.err().filter(|_| path.exists()));
    }
    errors
}

/// Makes the files of the store in `from` readable in its copy `to`.
pub(super) fn link_all(from: &Path, to: &Path) -> io::Result<()> {
    for entry in list(from)? {
        fs::create_dir_all(to.join(DIRECTORY))?;
        symlink(fs::canonicalize(entry.path())?, to.join(DIRECTORY).join(entry.file_name()))?;
    }
    Ok(())
}
