//! What the functions for the archived change log ask of their session.

use crate::row_spool::RowSpool;
use atoll_macros::dyn_async;
use atoll_model::Result;

/// The transactions that a function reads.
#[derive(Clone, Copy, Debug)]
pub enum History {
    /// Those that have led to the cluster's state.
    Own,
    /// Those that former primaries have committed, and that their successors lack.
    Missed,
}

/// Reads the archived change log. The results have only what the current role may read.
#[dyn_async]
pub trait ChangeLogAccess: Send + Sync {
    /// Implements `atoll.logged_transactions(…)` and `atoll.missed_transactions()`.
    /// The times are in microseconds since the Unix epoch.
    async fn transactions(&self, history: History, since: i64, until: i64) -> Result<RowSpool>;
    /// Implements `atoll.logged_changes(…)` and `atoll.missed_changes(…)`.
    async fn changes(&self, history: History, transaction: &str) -> Result<RowSpool>;
}
