//! What `atoll.progress` asks of a running query.

use atoll_ports::progress::WorkReport;

/// The time from which a statement is listed, unless it is a command that always reports its progress.
pub const LONG_STATEMENT_SECONDS: f64 = 1.0;

/// A query or a change that counts the rows that it reads.
pub trait RunningQuery: Send + Sync {
    /// Returns the start, in microseconds since the Unix epoch.
    fn started_at(&self) -> i64;
    /// Returns the last time at which it was asked to continue, in the same unit.
    fn last_run_at(&self) -> i64;
    /// Returns how far the query has come.
    fn report(&self) -> WorkReport;
}
