//! Measures the free space of a file system.

use std::io;
use std::path::Path;

/// Returns the number of bytes that this process may still write to the file system of `path`.
pub(crate) fn available_space(path: &Path) -> io::Result<u64> {
    let disk = nix::sys::statvfs::statvfs(path)?;
    // The widths of these numbers depend on the platform.
    let bytes = u128::from(disk.blocks_available()) * u128::from(disk.fragment_size());
    Ok(bytes.try_into().unwrap_or(u64::MAX))
}

/// Fails as a full disk does if less than `bytes` are free. A file system that does not report its space has enough.
pub(crate) fn require_space(path: &Path, bytes: u64) -> io::Result<()> {
    if available_space(path).is_ok_and(|free| free < bytes) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}
