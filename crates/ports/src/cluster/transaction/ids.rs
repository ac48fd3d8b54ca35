//! The IDs by which users, rows and logs refer to a transaction.

use atoll_macros::dyn_async;
use atoll_model::Result;

/// The IDs of a transaction.
#[dyn_async]
pub trait TransactionIds: Send + Sync {
    /// Returns the transaction's ID, for views and logs.
    fn id(&self) -> u64;

    /// Returns the ID for `pg_current_xact_id()`. If the transaction has not written yet, that exceeds every stored
    /// `xmin`, and is below the IDs that later transactions of any node store or stream.
    ///
    /// # Errors
    /// Any error from reserving IDs on the home site, or from reaching the other nodes.
    async fn public_id(&self) -> Result<u64>;

    /// Returns true if [`Self::public_id`] has been called.
    fn has_public_id(&self) -> bool;

    /// Keeps `pg_xact_status` from reporting an abort, for a transaction whose effects do not depend on its commit.
    ///
    /// # Errors
    /// Any error from the home site.
    async fn mark_outcome_unknown(&self) -> Result<()>;

    /// Returns the `xmin` of the rows that the transaction writes. Call it after locking a table that stores one.
    fn row_version(&self) -> u32;
}
