//! What the functions for the archived change log ask of their session.

use crate::row_spool::RowSpool;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// Reads the archived change log. The results have only what the current role may read.
#[dyn_async]
pub trait ChangeLogAccess: Send + Sync {
    /// Implements `atoll.logged_transactions(…)`. The times are in microseconds since the Unix epoch.
    async fn logged_transactions(&self, since: i64, until: i64) -> Result<RowSpool>;
    /// Implements `atoll.logged_changes(…)`.
    async fn logged_changes(&self, transaction: &str) -> Result<RowSpool>;
}
