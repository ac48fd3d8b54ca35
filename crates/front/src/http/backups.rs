//! Renders the metrics of backup repositories in the Prometheus text format.
//!
//! Invariant: the series are rebuilt for each scrape, so a dropped repository leaves no series behind.

use atoll_ports::backup::RepositoryStatus;
use atoll_ports::session::Database;
use std::fmt::Write as _;
use std::time::Duration;

/// A scrape must not wait for a cluster that has lost its majority.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A gauge's name, help text and value.
type Gauge = (&'static str, &'static str, fn(&RepositoryStatus) -> Option<i64>);

const GAUGES: [Gauge; 3] = [
    ("atoll_backup_last_success_timestamp_seconds", "Time of the last successful backup, or 0", |status| {
        Some(status.last_backup_at.unwrap_or(0) / 1_000_000)
    }),
    ("atoll_backup_interval_seconds", "Interval between the scheduled backups of a repository", |status| {
        status.repository.every().map(|every| every.as_secs() as i64)
    }),
    ("atoll_backup_failing", "1 if the last backup or the removal of expired backups has failed", |status| {
        Some(i64::from(status.last_error.is_some()))
    }),
];

/// Appends the series of all repositories to `out`.
pub(super) async fn write_metrics(database: &dyn Database, out: &mut String) {
    let statuses = tokio::time::timeout(STATUS_TIMEOUT, database.repositories()).await.unwrap_or_default();
    if statuses.is_empty() {
        return;
    }
    // Writing to a string does not fail.
    for (name, help, value_of) in GAUGES {
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} gauge");
        for status in &statuses {
            let label = status.repository.name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            if let Some(value) = value_of(status) {
                let _ = writeln!(out, "{name}{{repository=\"{label}\"}} {value}");
            }
        }
    }
}
