//! Converts errors of the file system into Atoll errors.
//!
//! Invariant: the error names the file, and a full disk is always [`ErrorKind::DiskFull`].

use std::fmt::Display;
use std::io;
use std::path::Path;

use atoll_model::{Error, ErrorKind};

/// The next step after any damage to a store.
pub(crate) const DAMAGE_HINT: &str = "Restore the data from a backup, or recover what is readable with atoll salvage. \
A cluster node whose tables are all replicated can instead start with an empty data directory. atoll check lists all \
damaged files.";

/// Linux's `EIO`, `EBADMSG` and `EUCLEAN`. File systems report their own checksum failures with the last two.
const MEDIA_ERRORS: [i32; 3] = [5, 74, 117];

/// Converts an I/O error on `path`. `operation` is a description such as "reading".
pub(crate) fn io_error(operation: &str, path: &Path, error: &io::Error) -> Error {
    let kind = if error.kind() == io::ErrorKind::StorageFull || error.kind() == io::ErrorKind::QuotaExceeded {
        ErrorKind::DiskFull
    } else {
        ErrorKind::Io
    };
    Error::new(kind, format!("{operation} {}: {error}", path.display()))
}

/// Converts an error from reading a file that the store must have.
pub(crate) fn read_error(path: &Path, error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::NotFound => damage_error(path, "is missing"),
        io::ErrorKind::UnexpectedEof => damage_error(path, "is truncated"),
        _ if is_media_error(error) => damage_error(path, format_args!("cannot be read: {error}")),
        _ => io_error("reading", path, error),
    }
}

/// Returns true if the disk or the file system has failed to deliver what it had stored.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|code| MEDIA_ERRORS.contains(&code))
}

/// Returns the error for a damaged file. `problem` continues a sentence whose subject is the file.
pub(crate) fn damage_error(path: &Path, problem: impl Display) -> Error {
    Error::new(ErrorKind::DataCorrupted, format!("file {} {problem}", path.display())).hint(DAMAGE_HINT)
}
