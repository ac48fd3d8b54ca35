//! The source of spill files.

use atoll_model::Result;
use std::sync::Arc;

/// Where a collection keeps what does not fit in memory.
pub trait SpillSpace: Send + Sync {
    /// Returns the memory that one collection may use, as far as the node's settings limit that.
    fn max_buffer_bytes(&self) -> usize;

    /// Creates an empty file, which counts for the role of the caller.
    ///
    /// # Errors
    /// Those of the file system.
    fn create_file(&self) -> Result<Arc<dyn SpillFile>>;

    /// Called regularly during a merge, which can take long.
    ///
    /// # Errors
    /// 57014 if the work has been cancelled.
    fn check_interrupt(&self) -> Result<()>;
}

/// A temporary file. Dropping it frees its space.
pub trait SpillFile: Send + Sync {
    /// Appends bytes, and returns their offset.
    ///
    /// # Errors
    /// 53100 or 53400 at a limit on spill space, and those of the file system.
    fn write(&self, bytes: &[u8]) -> Result<u64>;

    /// Reads bytes that have been written.
    ///
    /// # Errors
    /// Those of the file system.
    fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>>;
}
