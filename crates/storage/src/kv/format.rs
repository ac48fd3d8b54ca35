//! The small files of a store: `FORMAT`, which has the version of the directory's layout, and the way in which such
//! files are read and replaced.
//!
//! `FORMAT` has no checksum. A new version must therefore differ from each earlier one in more than one bit.

use crate::error::{damage_error, io_error, read_error};
use atoll_model::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

const FILE: &str = "FORMAT";
const FORMAT: &str = "atoll-storage 1\n";
/// The format of a store whose replica groups may use the node log. Releases before 0.4.0 reject it.
const NODE_LOG_FORMAT: &str = "atoll-storage 2\n";
/// The format of a store that may also have values apart from their rows. Releases before 0.5.0 reject it.
const LARGE_VALUE_FORMAT: &str = "atoll-storage 10\n";

/// Checks that this release can read the store in `dir`.
///
/// # Errors
/// `NotSupported`, `DataCorrupted` or `Io`.
pub(super) fn check(dir: &Path) -> Result<()> {
    let path = dir.join(FILE);
    let contents = fs::read(&path).map_err(|e| read_error(&path, &e))?;
    let contents = String::from_utf8_lossy(&contents);
    if contents == FORMAT || contents == NODE_LOG_FORMAT || contents == LARGE_VALUE_FORMAT {
        return Ok(());
    }
    let version = contents.strip_prefix("atoll-storage ").and_then(|rest| rest.trim_end().parse::<u32>().ok());
    let flipped_bits: u32 = contents.bytes().zip(LARGE_VALUE_FORMAT.bytes()).map(|(a, b)| (a ^ b).count_ones()).sum();
    match version {
        Some(10..) if flipped_bits > 1 => Err(Error::new(
            ErrorKind::NotSupported,
            format!(
                "{}: format {contents:?} is not supported by this version of Atoll \
                 (expected at most {LARGE_VALUE_FORMAT:?})",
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

/// Raises the format of an open store, and never lowers it.
#[derive(Default)]
pub(super) struct Format {
    /// See [`Store::allow_large_values`](super::Store::allow_large_values).
    pub(super) allows_large_values: AtomicBool,
    /// True once the file is known to have [`LARGE_VALUE_FORMAT`]. The lock also orders the writes of the file.
    has_large_values: Mutex<bool>,
}

impl Format {
    /// See [`Store::raise_format`](super::Store::raise_format).
    pub(super) fn raise_for_node_log(&self, dir: &Path) -> Result<()> {
        let path = dir.join(FILE);
        let _guard = self.has_large_values.lock();
        if is_large_value_format(&path)? {
            return Ok(());
        }
        // The formats differ in one byte, so the write is atomic.
        let overwrite = |mut file: File| file.write_all(NODE_LOG_FORMAT.as_bytes()).and_then(|()| file.sync_data());
        File::options().write(true).open(&path).and_then(overwrite).map_err(|e| io_error("writing", &path, &e))
    }

    /// Returns false if values may not be stored apart yet. Otherwise the format allows them on return.
    pub(super) fn raise_for_large_values(&self, dir: &Path) -> Result<bool> {
        if !self.allows_large_values.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let mut is_raised = self.has_large_values.lock();
        if !*is_raised {
            let path = dir.join(FILE);
            if !is_large_value_format(&path)? {
                replace_file(&path, LARGE_VALUE_FORMAT.as_bytes())?;
            }
            *is_raised = true;
        }
        Ok(true)
    }
}

fn is_large_value_format(path: &Path) -> Result<bool> {
    Ok(read_if_exists(path)?.is_some_and(|contents| contents == LARGE_VALUE_FORMAT.as_bytes()))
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
