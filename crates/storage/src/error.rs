//! Converts errors of the file system into Atoll errors.
//!
//! Invariant: the error names the file, and a full disk is always [`ErrorKind::DiskFull`].

use std::io;
use std::path::Path;

use atoll_model::{Error, ErrorKind};

/// Converts an I/O error on `path`. `operation` is a description such as "reading".
pub(crate) fn io_error(operation: &str, path: &Path, error: &io::Error) -> Error {
    let kind = if error.kind() == io::ErrorKind::StorageFull || error.kind() == io::ErrorKind::QuotaExceeded {
        ErrorKind::DiskFull
    } else {
        ErrorKind::Io
    };
    Error::new(kind, format!("{operation} {}: {error}", path.display()))
}
