//! Converts errors and panics from the LSM engine and the file system into Atoll errors.
//!
//! Invariants:
//! - A file error names the file, or its directory if the LSM engine does not report the file.
//!   Test: `corrupt_file_errors_name_the_directory`.
//! - A full disk is always [`ErrorKind::DiskFull`], and a checksum or decoding failure is always
//!   [`ErrorKind::DataCorrupted`]. Test: `errors_keep_their_cause_and_path`.

use atoll_model::{Error, ErrorKind};
use std::path::Path;

use crate::error::io_error;

/// The free space in bytes below which a volume is considered full when the LSM engine reports a failure without a
/// cause.
const DISK_FULL_THRESHOLD: u64 = 8 * 1024 * 1024;

/// Converts an LSM engine error in the directory `path`. `operation` is a description such as "reading".
pub(crate) fn lsm_error(operation: &str, path: &Path, error: &fjall::Error) -> Error {
    match error {
        fjall::Error::Io(e) | fjall::Error::Storage(fjall::LsmError::Io(e)) => io_error(operation, path, e),
        fjall::Error::Locked => Error::new(
            ErrorKind::CannotConnectNow,
            format!("data directory {} is in use by another process", path.display()),
        ),
        // A worker thread of the LSM engine died and logged the cause. Check for the most likely one, a full disk.
        fjall::Error::Poisoned => match fs4::available_space(path) {
            Ok(free) if free < DISK_FULL_THRESHOLD => {
                Error::new(ErrorKind::DiskFull, format!("{operation} {}: no space left on the device", path.display()))
            }
            _ => Error::new(
                ErrorKind::Io,
                format!("{operation} {}: an earlier flush or write failed (see the log)", path.display()),
            ),
        },
        other => Error::new(ErrorKind::DataCorrupted, format!("{operation} {}: {other}", path.display())).hint(
            "A file in this directory is damaged. Restore the file or the whole directory from a backup. \
Intact data remains readable.",
        ),
    }
}

/// Returns the message of a panic payload.
pub(crate) fn panic_text(payload: &(dyn std::any::Any + Send)) -> &str {
    payload
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| payload.downcast_ref::<&str>().copied())
        .unwrap_or("unknown cause")
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn errors_keep_their_cause_and_path() {
        for (cause, kind) in [
            (fjall::Error::Io(io::ErrorKind::StorageFull.into()), ErrorKind::DiskFull),
            (fjall::Error::Storage(fjall::LsmError::Io(io::ErrorKind::QuotaExceeded.into())), ErrorKind::DiskFull),
            (fjall::Error::Storage(fjall::LsmError::InvalidTrailer), ErrorKind::DataCorrupted),
        ] {
            let error = lsm_error("reading", Path::new("data/lsm"), &cause);
            assert!(error.kind() == kind && error.message().contains("data/lsm"), "{error}");
        }
    }
}
