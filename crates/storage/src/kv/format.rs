//! The small files of a store: `FORMAT`, which has the version of the directory's layout, and the way in which such
//! files are read and replaced.
//!
//! `FORMAT` has no checksum. The next version must therefore have two digits, so that a flipped bit cannot produce it.

use crate::error::{damage_error, io_error, read_error};
use atoll_model::{Error, ErrorKind, Result};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

const FILE: &str = "FORMAT";
const FORMAT: &str = "atoll-storage 1\n";
/// The format of a store whose replica groups may use the node log. Releases before 0.4.0 reject it.
const NODE_LOG_FORMAT: &str = "atoll-storage 2\n";

/// Checks that this release can read the store in `dir`.
///
/// # Errors
/// `NotSupported`, `DataCorrupted` or `Io`.
pub(super) fn check(dir: &Path) -> Result<()> {
    let path = dir.join(FILE);
    let contents = fs::read(&path).map_err(|e| read_error(&path, &e))?;
    let contents = String::from_utf8_lossy(&contents);
    if contents == FORMAT || contents == NODE_LOG_FORMAT {
        return Ok(());
    }
    let version = contents.strip_prefix("atoll-storage ").and_then(|rest| rest.trim_end().parse::<u32>().ok());
    match version {
        Some(10..) => Err(Error::new(
            ErrorKind::NotSupported,
            format!(
                "{}: format {contents:?} is not supported by this version of Atoll (expected at most {NODE_LOG_FORMAT:?})",
                path.display()
            ),
        )),
        _ => Err(damage_error(&path, "is not an Atoll format file")),
    }
}

/// Returns true if the file is as the creation of a store leaves it at any point.
pub(super) fn is_initial(dir: &Path) -> Result<bool> {
    let contents = read_if_exists(&dir.join(FILE))?;
    Ok(contents.is_none_or(|contents| FORMAT.as_bytes().starts_with(&contents)))
}

/// Durably writes the format of a new store.
pub(super) fn create(dir: &Path) -> Result<()> {
    replace_file(&dir.join(FILE), FORMAT.as_bytes()).map(drop)
}

/// See [`Store::raise_format`](super::Store::raise_format).
pub(super) fn raise(dir: &Path) -> Result<()> {
    let path = dir.join(FILE);
    // The formats differ in one byte, so the write is atomic.
    let overwrite = |mut file: File| file.write_all(NODE_LOG_FORMAT.as_bytes()).and_then(|()| file.sync_data());
    File::options().write(true).open(&path).and_then(overwrite).map_err(|e| io_error("writing", &path, &e))
}

pub(super) fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(contents) => Ok(Some(contents)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(read_error(path, &e)),
    }
}

/// Atomically and durably creates or replaces a file, and returns it open for writing.
pub(super) fn replace_file(path: &Path, contents: &[u8]) -> Result<File> {
    let temporary = path.with_added_extension("new");
    let replace = || -> io::Result<File> {
        let mut file = File::create(&temporary)?;
        file.write_all(contents)?;
        file.sync_data()?;
        fs::rename(&temporary, path)?;
        File::open(path.with_file_name("."))?.sync_all()?;
        Ok(file)
    };
    replace().map_err(|e| io_error("writing", path, &e))
}
