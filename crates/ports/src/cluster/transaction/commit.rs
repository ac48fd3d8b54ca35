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

    /// Ends the transaction, and keeps its changes and locks until a client
    /// [finishes](crate::cluster::Maintenance::finish_prepared) it. After an error, the caller must roll it back.
    ///
    /// # Errors
    /// `NotSupported`, `DuplicateObject`, or as [`Self::commit`].
    async fn prepare(&self, gid: &str, owner: &str, database: DatabaseId) -> Result<()>;

    /// Rolls back.
    fn rollback(&self);
}
