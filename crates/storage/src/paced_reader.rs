//! Reads files in chunks, at a pace that the caller of a verification sets.

use crate::error::read_error;
use crate::page_cache;
use atoll_model::{Error, ErrorKind, Result};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The number of bytes that are read at a time.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;

/// Reports each chunk to a function, which may sleep, and which ends all reading by returning false.
#[derive(Default)]
pub(crate) struct PacedReader<'a> {
    pace: Option<&'a mut dyn FnMut(u64) -> bool>,
    is_stopped: bool,
}

impl<'a> PacedReader<'a> {
    /// Returns the reader of a scrub, which reads from the disk if it starts at the beginning of a file.
    pub(crate) fn new(pace: &'a mut dyn FnMut(u64) -> bool) -> Self {
        PacedReader { pace: Some(pace), is_stopped: false }
    }

    /// Appends a range of a file to `buffer`.
    ///
    /// # Errors
    /// `QueryCanceled` once the reading has been ended. `DataCorrupted` or `Io`.
    pub(crate) fn read(&mut self, file: &File, path: &Path, range: Range<u64>, buffer: &mut Vec<u8>) -> Result<()> {
        if range.start == 0 && self.pace.is_some() {
            page_cache::evict(file);
        }
        for offset in range.clone().step_by(CHUNK_BYTES as usize) {
            if self.is_stopped {
                return Err(Error::new(ErrorKind::QueryCanceled, "the verification was stopped"));
            }
            let length = CHUNK_BYTES.min(range.end - offset);
            let mut chunk = vec![0; length as usize];
            file.read_exact_at(&mut chunk, offset).map_err(|e| read_error(path, &e))?;
            buffer.append(&mut chunk);
            self.is_stopped = self.pace.as_mut().is_some_and(|pace| !pace(length));
        }
        Ok(())
    }
}

/// Opens a file that the store must have, and returns it with its length.
pub(crate) fn open_file(path: &Path) -> Result<(File, u64)> {
    let file = File::open(path).map_err(|e| read_error(path, &e))?;
    let length = file.metadata().map_err(|e| read_error(path, &e))?.len();
    Ok((file, length))
}
