//! Renders the metrics of backup repositories in the Prometheus text format.
//!
//! Invariant: the series are rebuilt for each scrape, so a dropped repository leaves no series behind.

use super::groups::{Metric, label, write_series};
use atoll_ports::backup::RepositoryStatus;
use atoll_ports::session::Database;
use std::time::Duration;

/// A scrape must not wait for a cluster that has lost its majority.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

const GAUGES: [Metric<RepositoryStatus>; 3] = [
    ("atoll_backup_last_success_timestamp_seconds", "Time of the last successful backup, or 0", |status| {
        Some((status.last_backup_at.unwrap_or(0) / 1_000_000) as f64)
    }),
    ("atoll_backup_interval_seconds", "Interval between the scheduled backups of a repository", |status| {
        status.repository.every().map(|every| every.as_secs() as f64)
    }),
    ("atoll_backup_failing", "1 if the last backup or the removal of expired backups has failed", |status| {
        Some(status.last_error.is_some().into())
    }),
];

/// Appends the series of all repositories to `out`.
pub(super) async fn write_metrics(database: &dyn Database, out: &mut String) {
    let statuses = tokio::time::timeout(STATUS_TIMEOUT, database.repositories()).await.unwrap_or_default();
    let series: Vec<_> = statuses.iter().map(|status| (label("repository", &status.repository.name), status)).collect();
    write_series(&GAUGES, &series, out);
}
