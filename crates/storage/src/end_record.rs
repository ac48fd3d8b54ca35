//! A small file that records how far a log in another file has durably advanced.
//!
//! A log alone cannot show that it has lost its end. Its owner therefore overwrites this record after each flush of the
//! log. The record itself needs no flush. It survives the end of the process, and after a power failure it is a lower
//! bound.
//!
//! The file has the length and the checksum of the contents, as little-endian `u64`s, followed by the contents.
//!
//! Invariant: a torn or damaged record reads as a missing one. Test: `damaged_record_is_missing`.

use crate::error::io_error;
use atoll_model::Result;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use xxhash_rust::xxh3::xxh3_64;

/// A handle to a record. The file is created by the first write. All methods block the calling thread.
pub struct EndRecord {
    path: PathBuf,
    file: Option<File>,
    is_name_durable: bool,
}

impl EndRecord {
    pub(crate) fn new(path: PathBuf) -> EndRecord {
        EndRecord { path, file: None, is_name_durable: false }
    }

    /// Returns the contents, or `None` if the file is missing or damaged.
    pub fn read(&self) -> Option<Vec<u8>> {
        let bytes = fs::read(&self.path).ok()?;
        let (length, rest) = bytes.split_first_chunk::<8>()?;
        let (checksum, rest) = rest.split_first_chunk::<8>()?;
        let contents = rest.get(..usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
        (xxh3_64(contents) == u64::from_le_bytes(*checksum)).then(|| contents.to_vec())
    }

    /// Replaces the contents without a flush.
    ///
    /// # Errors
    /// `DiskFull` or `Io`.
    pub fn write(&mut self, contents: &[u8]) -> Result<()> {
        let header = [contents.len() as u64, xxh3_64(contents)].map(u64::to_le_bytes);
        let bytes = [header.as_flattened(), contents].concat();
        let written = self.file().and_then(|file| file.write_all_at(&bytes, 0));
        written.map_err(|e| io_error("writing", &self.path, &e))
    }

    /// Durably replaces the contents.
    ///
    /// # Errors
    /// `DiskFull` or `Io`.
    pub fn write_durably(&mut self, contents: &[u8]) -> Result<()> {
        self.write(contents)?;
        self.flush()
    }

    /// Makes the contents durable, whichever handle has written them.
    ///
    /// # Errors
    /// `DiskFull` or `Io`.
    pub fn flush(&mut self) -> Result<()> {
        self.sync().map_err(|e| io_error("flushing", &self.path, &e))
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file()?.sync_data()?;
        if !self.is_name_durable {
            File::open(self.path.with_file_name("."))?.sync_all()?;
            self.is_name_durable = true;
        }
        Ok(())
    }

    fn file(&mut self) -> io::Result<&File> {
        let file = match self.file.take() {
            Some(file) => file,
            None => File::options().write(true).create(true).truncate(false).open(&self.path)?,
        };
        Ok(self.file.insert(file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_record_is_missing() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let mut record = EndRecord::new(dir.path().join("end"));
        assert_eq!(record.read(), None);
        record.write_durably(b"a longer one")?;
        record.write(b"short")?;
        assert_eq!(record.read().as_deref(), Some(&b"short"[..]));
        let intact = fs::read(&record.path)?;
        for offset in 0..16 + b"short".len() {
            let mut flipped = intact.clone();
            flipped[offset] ^= 1;
            for damaged in [&flipped[..], &intact[..offset]] {
                fs::write(&record.path, damaged)?;
                assert_eq!(record.read(), None, "damage at {offset}");
            }
        }
        Ok(())
    }
}
