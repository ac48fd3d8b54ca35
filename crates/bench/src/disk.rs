//! Measures files and free space, and stops a benchmark before it fills the disk.
//!
//! All servers and backups are in the directory for temporary files, and are removed when their owner is dropped.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_cli::signals::StopSignals;

use crate::error::{BenchError, unexpected};

/// The bytes that a benchmark leaves free. That exceeds Atoll's reserve, so no server runs out of space first.
const MIN_FREE_BYTES: u64 = 500_000_000;
const CHECK_PERIOD: Duration = Duration::from_millis(100);

/// Runs a benchmark that needs about `expected_bytes`. It is dropped, which removes its servers, if the disk runs low
/// or a stop signal arrives.
pub async fn guard(expected_bytes: u64, work: impl Future<Output = Result<(), BenchError>>) -> Result<(), BenchError> {
    require_space(expected_bytes + MIN_FREE_BYTES)?;
    let mut signals = StopSignals::listen()?;
    tokio::select! {
        // Ctrl-C also stops the servers, and their errors must not hide it.
        biased;
        signal = signals.next() => Err(unexpected(format!("stopped by {signal}"))),
        outcome = watch_space() => outcome,
        outcome = work => outcome,
    }
}

/// Returns only if it fails.
async fn watch_space() -> Result<(), BenchError> {
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        require_space(MIN_FREE_BYTES)?;
    }
}

fn require_space(needed: u64) -> Result<(), BenchError> {
    let directory = std::env::temp_dir();
    let disk = nix::sys::statvfs::statvfs(&directory).map_err(std::io::Error::from)?;
    // The widths of these numbers depend on the platform.
    let free = u128::from(disk.blocks_available()) * u128::from(disk.fragment_size());
    let free = u64::try_from(free).unwrap_or(u64::MAX);
    if free < needed {
        let directory = directory.display().to_string();
        return Err(BenchError::NoSpace { directory, free_mb: free / 1_000_000, needed_mb: needed / 1_000_000 });
    }
    Ok(())
}

/// Returns the regular files below a directory. A running server may remove any of them at any time.
pub fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = vec![];
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => found.extend(files(&entry.path())),
            Ok(kind) if kind.is_file() => found.push(entry.path()),
            _ => {}
        }
    }
    found
}

/// Returns the bytes that the files below a directory occupy.
pub fn used_bytes(directory: &Path) -> u64 {
    files(directory).iter().filter_map(|path| path.metadata().ok()).map(|file| file.blocks() * 512).sum()
}
