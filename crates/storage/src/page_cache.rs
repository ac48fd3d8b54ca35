//! Evicts files from the operating system's page cache, which can hide damage on the disk until the next reboot.
//!
//! Eviction is only advice. Pages that are not written yet stay, and after an error the file is read from the cache.

use std::fs::{self, File};
use std::path::Path;

/// Makes the next read of a file go to the disk.
#[cfg(target_os = "linux")]
pub(crate) fn evict(file: &File) {
    let _ = nix::fcntl::posix_fadvise(file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn evict(_: &File) {}

/// Like [`evict`], for a file that is not open.
pub(crate) fn evict_path(path: &Path) {
    if let Ok(file) = File::open(path) {
        evict(&file);
    }
}

/// Evicts the files directly in `dir`, and those of its subdirectories down to `depth`.
pub(crate) fn evict_directory(dir: &Path, depth: usize) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_file() => evict_path(&entry.path()),
            Ok(kind) if kind.is_dir() && depth > 0 => evict_directory(&entry.path(), depth - 1),
            _ => {}
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use crate::paced_reader::PacedReader;
    use std::io::Write as _;

    const FILE_BYTES: u64 = 1 << 20;

    /// Returns the number of bytes that this thread has read from disks.
    fn disk_reads() -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap_or(0)
    }

    #[test]
    fn paced_read_goes_to_the_disk() -> Result<(), Box<dyn std::error::Error>> {
        let mut file = tempfile::NamedTempFile::new()?;
        file.write_all(&vec![7; FILE_BYTES as usize])?;
        file.as_file().sync_all()?;
        let reads_disk = |mut reader: PacedReader<'_>| {
            let before = disk_reads();
            let result = reader.read(file.as_file(), file.path(), 0..FILE_BYTES, &mut vec![]);
            result.map(|()| disk_reads() - before >= FILE_BYTES)
        };
        nix::fcntl::posix_fadvise(file.as_file(), 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        // The file system may be in memory.
        let has_disk = reads_disk(PacedReader::default())?;
        assert_eq!(reads_disk(PacedReader::new(&mut |_| true))?, has_disk);
        Ok(())
    }
}
