//! Writes audit records to a file, or to standard error.
//!
//! Invariants:
//! - A failed write leaves no part of a line in a regular file.
//! - Records go to the file that has the configured path now, so another program can rotate it without a signal.

use super::queue::{Destination, Written};
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The minimum time between two flushes to disk.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct FileDestination {
    path: PathBuf,
    file: File,
    /// The size at which the file is rotated, or zero.
    max_bytes: u64,
    /// The number of rotated files that are kept.
    kept_files: u32,
    synced_at: Instant,
}

impl FileDestination {
    pub(super) fn open(path: &Path, max_bytes: u64, kept_files: u32) -> io::Result<Self> {
        Ok(FileDestination {
            path: path.to_owned(),
            file: open(path)?,
            max_bytes,
            kept_files,
            synced_at: Instant::now(),
        })
    }

    fn append(&mut self, lines: &str) -> io::Result<()> {
        let before = self.follow_path()?;
        let result = self.file.write_all(lines.as_bytes()).and_then(|()| self.sync_if_due(&before));
        if result.is_err() && before.is_file() {
            _ = self.file.set_len(before.len());
        }
        result
    }

    fn sync_if_due(&mut self, metadata: &Metadata) -> io::Result<()> {
        if metadata.is_file() && self.synced_at.elapsed() >= SYNC_INTERVAL {
            self.file.sync_data()?;
            self.synced_at = Instant::now();
        }
        Ok(())
    }

    /// Opens the path again if the file has been moved or is full. Returns the state of the file to write.
    fn follow_path(&mut self) -> io::Result<Metadata> {
        let own = self.file.metadata()?;
        let is_current =
            fs::metadata(&self.path).is_ok_and(|named| (named.dev(), named.ino()) == (own.dev(), own.ino()));
        let is_full = own.is_file() && self.max_bytes > 0 && own.len() >= self.max_bytes;
        if is_current && !is_full {
            return Ok(own);
        }
        if is_current {
            self.rotate()?;
        }
        self.file = open(&self.path)?;
        self.file.metadata()
    }

    /// Renames the file to `PATH.1`. Earlier files move up, and the last one is replaced.
    fn rotate(&self) -> io::Result<()> {
        let numbered = |number: u32| {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".{number}"));
            PathBuf::from(name)
        };
        // Stopping at the first free number keeps a repeated attempt from deleting further files.
        let free = (1..self.kept_files).find(|number| !numbered(*number).exists()).unwrap_or(self.kept_files);
        for number in (1..free).rev() {
            fs::rename(numbered(number), numbered(number + 1))?;
        }
        fs::rename(&self.path, numbered(1))
    }
}

/// Opens a file for appending, and ends a line that a crash has left incomplete.
fn open(path: &Path) -> io::Result<File> {
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    let mut last = *b"\n";
    if let Some(offset) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last, offset)?;
    }
    if last[0] != b'\n' {
        file.write_all(b"\n")?;
    }
    Ok(file)
}

impl Destination for FileDestination {
    fn name(&self) -> &'static str {
        "file"
    }

    fn retry_timeout(&self) -> Duration {
        Duration::ZERO
    }

    fn write(&mut self, lines: &str) -> Result<Written, String> {
        self.append(lines).map_err(|error| format!("{}: {error}", self.path.display()))?;
        Ok(Written { bytes: lines.len(), rejected: 0 })
    }

    fn give_up(&mut self) {}
}

/// The server's own log.
pub(super) struct StandardError;

impl Destination for StandardError {
    fn name(&self) -> &'static str {
        "stderr"
    }

    fn retry_timeout(&self) -> Duration {
        Duration::ZERO
    }

    fn write(&mut self, lines: &str) -> Result<Written, String> {
        io::stderr().write_all(lines.as_bytes()).map_err(|error| error.to_string())?;
        Ok(Written { bytes: lines.len(), rejected: 0 })
    }

    fn give_up(&mut self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_is_rotated_and_the_oldest_is_deleted() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let read = |name: &str| fs::read_to_string(directory.path().join(name)).ok();
        let mut destination = FileDestination::open(&directory.path().join("log"), 4, 2)?;
        for line in ["a\n", "b\n", "c\n", "d\n", "e\n", "f\n", "g\n"] {
            destination.append(line)?;
        }
        let contents = ["log", "log.1", "log.2", "log.3"].map(read);
        assert_eq!(contents.each_ref().map(Option::as_deref), [Some("g\n"), Some("e\nf\n"), Some("c\nd\n"), None]);
        Ok(())
    }

    #[test]
    fn a_moved_file_is_created_again_and_an_incomplete_line_is_ended() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("log");
        let moved = directory.path().join("moved");
        fs::write(&path, "{")?;
        let mut destination = FileDestination::open(&path, 0, 1)?;
        destination.append("a\n")?;
        fs::rename(&path, &moved)?;
        destination.append("b\n")?;
        assert_eq!([fs::read_to_string(moved)?, fs::read_to_string(path)?], ["{\na\n", "b\n"]);
        Ok(())
    }
}
