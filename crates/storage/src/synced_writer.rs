//! Writes a large file in short steps. A commit's flush can wait for that of any other file on the disk, so one flush
//! at the end would delay it by the time to write the whole file.

use std::fs::File;
use std::io::{self, Write};

/// The number of bytes after which a file is synced.
pub(crate) const SYNC_BYTES: usize = 4 << 20;

/// A file that is synced as it grows. The caller syncs the rest if the file must be durable.
pub(crate) struct SyncedWriter {
    file: File,
    unsynced_bytes: usize,
}

impl SyncedWriter {
    pub(crate) fn new(file: File) -> SyncedWriter {
        SyncedWriter { file, unsynced_bytes: 0 }
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }
}

impl Write for SyncedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }
        let written = self.file.write(&bytes[..bytes.len().min(SYNC_BYTES)])?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
