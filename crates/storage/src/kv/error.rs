//! Converts errors and panics from the LSM engine and the file system into Atoll errors.
//!
//! Invariants:
//! - A file error names the file, which the LSM engine does not report. If a search of limited length does not find
//!   it, the error names the directory. Tests: `reads_name_the_damaged_table`, `compaction_names_the_damaged_table`.
//! - A full disk is always [`ErrorKind::DiskFull`], and a checksum or decoding failure is always
//!   [`ErrorKind::DataCorrupted`]. Test: `errors_keep_their_cause_and_path`.

use atoll_model::{Error, ErrorKind};
use std::io;
use std::path::Path;

use super::tree_files::find_damaged_table;
use crate::disk_space::available_space;
use crate::error::{DAMAGE_HINT, io_error, is_media_error};

/// The free space in bytes below which a volume is considered full when the LSM engine reports a failure without a
/// cause.
const DISK_FULL_THRESHOLD: u64 = 8 * 1024 * 1024;

/// The bytes that are searched for the damaged file after each failed read.
const READ_SEARCH_BYTES: u64 = 512 << 20;

/// The same after a failed compaction. That search runs only once, and only it can tell damage from a failed write.
const COMPACTION_SEARCH_BYTES: u64 = 16 << 30;

/// Converts an LSM engine error in the directory `path`. `operation` is a description such as "reading".
pub(crate) fn lsm_error(operation: &str, path: &Path, error: &fjall::Error) -> Error {
    let damaged = || {
        find_damaged_table(path, READ_SEARCH_BYTES).unwrap_or_else(|| {
            let message = format!("{operation} {}: a file is damaged: {error}", path.display());
            Error::new(ErrorKind::DataCorrupted, message).hint(DAMAGE_HINT)
        })
    };
    match error {
        fjall::Error::Io(e) | fjall::Error::Storage(fjall::LsmError::Io(e)) => match e.kind() {
            io::ErrorKind::UnexpectedEof => damaged(),
            // A write can fail in the same way.
            kind if kind == io::ErrorKind::NotFound || is_media_error(e) => {
                find_damaged_table(path, READ_SEARCH_BYTES).unwrap_or_else(|| io_error(operation, path, e))
            }
            _ => io_error(operation, path, e),
        },
        fjall::Error::Locked => Error::new(
            ErrorKind::CannotConnectNow,
            format!("data directory {} is in use by another process", path.display()),
        ),
        // A worker thread of the LSM engine died, and only logged the cause.
        fjall::Error::Poisoned => match available_space(path) {
            Ok(free) if free < DISK_FULL_THRESHOLD => {
                Error::new(ErrorKind::DiskFull, format!("{operation} {}: no space left on the device", path.display()))
            }
            _ => find_damaged_table(path, COMPACTION_SEARCH_BYTES).unwrap_or_else(|| {
                let message = format!("{operation} {}: an earlier flush or write failed (see the log)", path.display());
                Error::new(ErrorKind::Io, message)
            }),
        },
        _ => damaged(),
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
    use super::*;

    #[test]
    fn errors_keep_their_cause_and_path() {
        for (cause, kind) in [
            (fjall::Error::Io(io::ErrorKind::StorageFull.into()), ErrorKind::DiskFull),
            (fjall::Error::Storage(fjall::LsmError::Io(io::ErrorKind::QuotaExceeded.into())), ErrorKind::DiskFull),
            (fjall::Error::Storage(fjall::LsmError::InvalidTrailer), ErrorKind::DataCorrupted),
            (fjall::Error::Io(io::ErrorKind::UnexpectedEof.into()), ErrorKind::DataCorrupted),
        ] {
            let error = lsm_error("reading", Path::new("data/lsm"), &cause);
            assert!(error.kind() == kind && error.message().contains("data/lsm"), "{error}");
        }
    }
}
