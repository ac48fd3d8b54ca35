//! The end of a transaction.

use atoll_macros::dyn_async;
use atoll_model::{DatabaseId, Result, Timestamp};

/// Commits, prepares or rolls back a transaction.
#[dyn_async]
pub trait CommitControl: Send + Sync {
    /// Ends the transaction if it has only read, so that [`Self::commit`] would have nothing to write or check.
    /// Returns false, and has no effect, if it needs that call.
    fn end_if_read_only(&self) -> bool;

    /// Commits.
    ///
    /// # Errors
    /// `SerializationFailure` (rolled back); `StatementCompletionUnknown` (indeterminate); `DiskFull`.
    async fn commit(&self) -> Result<Timestamp>;

    /// Locks a key of the [job store](crate::backup::JobStore) until the transaction ends, and returns its value.
    ///
    /// # Errors
    /// `LockTimeout`, `Deadlock`, or any error from the home site.
    async fn lock_record(&self, key: &str) -> Result<Option<Vec<u8>>>;

    /// Commits, and atomically with that stores the value of a key that the transaction has [locked](Self::lock_record).
    ///
    /// # Errors
    /// As [`Self::commit`].
    async fn commit_with_record(&self, key: &str, value: Vec<u8>) -> Result<Timestamp>;

    /// Ends the transaction, and keeps its changes and locks until a client
    /// [finishes](crate::cluster::Maintenance::finish_prepared) it. After an error, the caller must roll it back.
    ///
    /// # Errors
    /// `NotSupported`, `DuplicateObject`, or as [`Self::commit`].
    async fn prepare(&self, gid: &str, owner: &str, database: DatabaseId) -> Result<()>;

    /// Rolls back.
    fn rollback(&self);
}
