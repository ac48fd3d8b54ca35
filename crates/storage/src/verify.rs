//! Verifies all files of a store, whether it is open or stopped, and copies what is readable in a stopped one.
//!
//! Invariant: nothing here changes a store's directory.

use crate::error::io_error;
use crate::kv::{self, Store, Survey};
use crate::paced_reader::PacedReader;
use crate::{log, page_cache, segments};
use atoll_model::{Error, ErrorKind, Result};
use std::fs::{self, File, TryLockError};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// A data directory has at least one of these entries, whatever else it has lost.
const STORE_ENTRIES: [&str; 2] = ["FORMAT", "lsm"];

/// The number of directories between that of the LSM engine and a tree's manifest. The tree's tables are one deeper.
const MANIFEST_DEPTH: usize = 2;

impl Store {
    /// Reads the files of the LSM engine and of the node log, from the disk itself. Returns one error for each
    /// that is damaged or missing (`DataCorrupted`) or that the process cannot read (`Io`). Blocks the calling thread.
    ///
    /// `pace` gets the size of each chunk that was read, and ends the work by returning false.
    pub fn verify_files(&self, pace: &mut dyn FnMut(u64) -> bool) -> Vec<Error> {
        // The reader evicts each table when its turn comes. The small files that describe the tables are read at once.
        page_cache::evict_directory(self.dir(), 0);
        page_cache::evict_directory(&self.dir().join("lsm"), MANIFEST_DEPTH);
        let reader = &mut PacedReader::new(pace);
        let mut errors: Vec<Error> = Survey::of_running(self.dir(), reader).errors().cloned().collect();
        errors.extend(self.log().verify_files(reader));
        errors.retain(|error| error.kind() != ErrorKind::QueryCanceled);
        errors
    }
}

/// A verified data directory. No server can open it while this exists.
pub struct StoppedStore {
    dir: PathBuf,
    survey: Survey,
    log_errors: Vec<Error>,
    _lock: Option<File>,
}

/// What a copy of a damaged store may lack.
#[derive(Clone, Debug, Default)]
pub struct Losses {
    /// The IDs of the fragments that may have lost writes, on any site.
    pub fragments: Vec<RangeInclusive<u32>>,
    /// True if the node log may have lost batches.
    pub has_lost_batches: bool,
}

impl StoppedStore {
    /// Reads all files of the LSM engine and of the node log. Blocks the calling thread.
    ///
    /// # Errors
    /// `InvalidParameterValue` if `dir` is no data directory, `ObjectInUse` if a server has it open, `NotSupported` if a
    /// later release has written it, or `Io`. Damage is not an error.
    pub fn verify(dir: &Path) -> Result<StoppedStore> {
        let name = dir.display();
        if STORE_ENTRIES.iter().all(|entry| matches!(dir.join(entry).try_exists(), Ok(false))) {
            return Err(Error::invalid_value(format!("{name} is not a data directory of Atoll")));
        }
        let lock = File::open(dir.join("LOCK")).ok();
        if lock.as_ref().is_some_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))) {
            return Err(Error::new(ErrorKind::ObjectInUse, format!("data directory {name} is in use"))
                .hint("Stop the server first."));
        }
        let survey = Survey::of_stopped(dir, u64::MAX)?;
        let log_errors = log::verify_stopped(&dir.join(log::DIRECTORY));
        let store = StoppedStore { dir: dir.to_owned(), survey, log_errors, _lock: lock };
        // A file that this process may not read must not pass for a damaged one.
        let failure = store.damage().find(|error| error.kind() != ErrorKind::DataCorrupted).cloned();
        failure.map_or(Ok(store), Err)
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns one error for each damaged or missing file of the LSM engine and of the node log.
    pub fn damage(&self) -> impl Iterator<Item = &Error> {
        self.survey.errors().chain(&self.log_errors)
    }

    /// Reads the column segments, and returns an error for each damaged one. Blocks the calling thread.
    pub fn verify_segments(&self) -> Vec<Error> {
        let ranges = self.survey.tracked_ranges();
        ranges.iter().filter_map(|(id, descriptor)| segments::verify_saved(&self.dir, *id, descriptor).err()).collect()
    }

    /// Creates the directory `to` with a store that has everything readable. It links to the intact tables, so it is
    /// valid only while this exists. Blocks the calling thread.
    ///
    /// If `skips_batches`, it has the commits that follow a damaged one in the journal, and not only those before it.
    ///
    /// # Errors
    /// `DiskFull` or `Io`.
    pub fn copy_readable(&self, to: &Path, skips_batches: bool) -> Result<Losses> {
        fs::create_dir(to).map_err(|e| io_error("creating", to, &e))?;
        let fragments = kv::copy_readable(&self.survey, to, skips_batches)?;
        log::copy_readable(&self.dir.join(log::DIRECTORY), &to.join(log::DIRECTORY))?;
        Ok(Losses { fragments, has_lost_batches: !self.log_errors.is_empty() })
    }
}
