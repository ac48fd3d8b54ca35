//! The limits on the memory of an owner's locks, and the state with which it [keeps them](super::spilling).

use crate::error::io_error;
use crate::kv::options::StoreOptions;
use crate::kv::spill::SpillDirectory;
use atoll_model::memory::Reservation;
use atoll_model::{Error, probes};
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The memory cost of an explicit lock in bytes.
pub(super) const LOCK_BYTES: usize = 160;

/// The size of an owner's buffers from which it spills.
const MAX_BUFFER_BYTES: usize = 4 << 20;

/// The memory in which the runs of all owners may cache their filters and indexes.
const CACHE_BYTES: usize = 16 << 20;

/// The number of explicit locks from which an owner puts further ones into sets.
const MAX_EXPLICIT_LOCKS: usize = 4096;

/// The limits on the locks of one owner, and the directory to which they spill.
pub(crate) struct LockLimits {
    pub(super) directory: Arc<SpillDirectory>,
    pub(super) buffer_bytes: usize,
    pub(super) explicit_locks: usize,
    pub(super) disk_reserve: u64,
}

impl LockLimits {
    pub(crate) fn new(dir: PathBuf, options: &StoreOptions) -> LockLimits {
        let buffer_bytes = MAX_BUFFER_BYTES.min(options.transaction_bytes / 8);
        let explicit_locks = MAX_EXPLICIT_LOCKS.min(buffer_bytes / LOCK_BYTES);
        LockLimits {
            directory: SpillDirectory::new(dir, probes::threshold("locks: cache of runs", 1, CACHE_BYTES)),
            buffer_bytes: probes::threshold("locks: bytes in the buffers of an owner", 64, buffer_bytes),
            explicit_locks: probes::threshold("locks: explicit locks of an owner", 1, explicit_locks),
            disk_reserve: options.disk_reserve,
        }
    }

    pub(crate) fn read_error(&self, error: &io::Error) -> Error {
        io_error("reading a temporary file of row locks in", self.directory.path(), error)
    }

    pub(super) fn write_error(&self, error: &io::Error) -> Error {
        io_error("writing a temporary file of row locks in", self.directory.path(), error)
    }
}

/// The state of an owner that has implicit locks.
#[derive(Default)]
pub(super) struct Spiller {
    pub(super) memory: Mutex<Reservation>,
    /// Held during a spill. It has the error of the last one, until a request reports that.
    pub(super) turn: Arc<tokio::sync::Mutex<Option<io::Error>>>,
}
