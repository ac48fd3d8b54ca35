//! Sequences of values in temporary files. Any number of them share one file, which has no name and therefore
//! disappears with the process.
//!
//! Invariant: the methods that flush or return values do blocking I/O.

use atoll_model::{Error, ErrorKind, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// An append-only temporary file.
pub(crate) struct SpoolFile {
    directory: PathBuf,
    file: File,
    length: AtomicU64,
}

impl SpoolFile {
    pub(crate) fn create(directory: PathBuf) -> Result<Arc<Self>> {
        let file = tempfile::tempfile_in(&directory).map_err(file_error)?;
        Ok(Arc::new(SpoolFile { directory, file, length: AtomicU64::new(0) }))
    }
}

/// A sequence of values of one type.
pub(crate) struct Spool {
    file: Arc<SpoolFile>,
    /// The offset and length of each compressed block.
    blocks: Vec<(u64, usize)>,
    /// The values after the last block.
    buffer: Vec<u8>,
}

impl Spool {
    pub(crate) fn new(file: &Arc<SpoolFile>) -> Self {
        Spool { file: file.clone(), blocks: vec![], buffer: vec![] }
    }

    /// Creates another file in the same directory.
    pub(crate) fn new_file(&self) -> Result<Arc<SpoolFile>> {
        SpoolFile::create(self.file.directory.clone())
    }

    /// Appends a value in memory, and returns its size.
    pub(crate) fn push(&mut self, value: &impl Serialize) -> Result<usize> {
        let before = self.buffer.len();
        postcard::to_extend(value, &mut self.buffer).map_err(codec_error)?;
        Ok(self.buffer.len() - before)
    }

    /// Moves the values in memory to the file, if they have more than `threshold` bytes.
    pub(crate) fn flush_above(&mut self, threshold: usize) -> Result<()> {
        if self.buffer.len() > threshold {
            let block = zstd::bulk::compress(&std::mem::take(&mut self.buffer), 1).map_err(file_error)?;
            let offset = self.file.length.fetch_add(block.len() as u64, Ordering::Relaxed);
            self.file.file.write_all_at(&block, offset).map_err(file_error)?;
            self.blocks.push((offset, block.len()));
        }
        Ok(())
    }

    /// Returns the size of the values in memory.
    pub(crate) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.buffer.is_empty()
    }

    /// Removes and returns the first values, which were flushed together.
    pub(crate) fn take_block<T: DeserializeOwned>(&mut self) -> Result<Vec<T>> {
        let mut first = Spool::new(&self.file);
        if self.blocks.is_empty() {
            first.buffer = std::mem::take(&mut self.buffer);
        } else {
            first.blocks.push(self.blocks.remove(0));
        }
        let mut values = vec![];
        first.visit(|value: T| {
            values.push(value);
            Ok(true)
        })?;
        Ok(values)
    }

    /// Visits the values in order until `visit` returns false. Returns true if it never did.
    pub(crate) fn visit<T: DeserializeOwned>(&self, mut visit: impl FnMut(T) -> Result<bool>) -> Result<bool> {
        let read = |(offset, length): &(u64, usize)| {
            let mut block = vec![0; *length];
            self.file.file.read_exact_at(&mut block, *offset)?;
            zstd::decode_all(block.as_slice())
        };
        for block in self.blocks.iter().map(read).chain([Ok(self.buffer.clone())]) {
            let block = block.map_err(file_error)?;
            let mut rest = block.as_slice();
            while !rest.is_empty() {
                let (value, after) = postcard::take_from_bytes(rest).map_err(codec_error)?;
                if !visit(value)? {
                    return Ok(false);
                }
                rest = after;
            }
        }
        Ok(true)
    }
}

pub(crate) fn file_error(error: io::Error) -> Error {
    let kind = if error.kind() == io::ErrorKind::StorageFull { ErrorKind::DiskFull } else { ErrorKind::Io };
    Error::new(kind, format!("could not use a temporary file: {error}"))
        .hint("The setting limits.spill_dir names the directory for temporary files.")
}

pub(crate) fn codec_error(error: impl std::error::Error) -> Error {
    Error::internal(format!("invalid value in a temporary file: {error}"))
}
