//! Snapshots of the statistics of statements and endpoints.

use super::FilterColumns;
use atoll_model::DatabaseId;

/// What a role sees instead of the text of a statement whose user it may not monitor.
pub const HIDDEN_TEXT: &str = "<insufficient privilege>";

/// A snapshot of call statistics.
#[derive(Clone, Copy, Default, Debug)]
pub struct Totals {
    /// The number of calls.
    pub calls: u64,
    /// The number of calls that failed.
    pub failed: u64,
    /// The number of rows returned or changed.
    pub rows: u64,
    /// The number of fragments accessed, summed over all calls.
    pub fragments: u64,
    /// The number of sites accessed, summed over all calls.
    pub sites: u64,
    /// The number of scans that have switched from lookups to a hash table, because they ran more often than planned.
    pub hash_switches: u64,
    /// The number of calls that used rows in a region other than that of their session.
    pub cross_region_calls: u64,
    /// The total duration in milliseconds.
    pub total_ms: f64,
    /// The longest duration in milliseconds.
    pub max_ms: f64,
    /// The 95th percentile duration in milliseconds.
    pub p95_ms: f64,
    /// The time of the last call, in microseconds since the Unix epoch.
    pub last: i64,
}

impl Totals {
    /// Returns the mean duration in milliseconds, or `None` if there were no calls.
    pub fn mean_ms(&self) -> Option<f64> {
        (self.calls > 0).then(|| self.total_ms / self.calls as f64)
    }

    /// Returns the 95th percentile duration in milliseconds, or `None` if there were no calls.
    pub fn p95_ms(&self) -> Option<f64> {
        (self.calls > 0).then_some(self.p95_ms)
    }
}

/// A snapshot of one statement's statistics.
#[derive(Debug)]
pub struct StatementTotals {
    /// A hash of the role and the text, unless the text is hidden.
    pub id: Option<i64>,
    /// The database in which the statement ran.
    pub database: DatabaseId,
    /// The role that ran the statement.
    pub user: String,
    /// The statement's text, with parameters in place of its constants.
    pub normalized_text: String,
    /// The statistics.
    pub totals: Totals,
    /// The columns that the statement compares with constants.
    pub filter_columns: Vec<FilterColumns>,
}
