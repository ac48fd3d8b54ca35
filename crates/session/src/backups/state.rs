//! The outcome of the last backups in each repository, and the time at which the next one is due.
//!
//! Invariant: a repository's state is changed only under the backup lock.

use super::{describe, save};
use crate::shared::MAX_CLOCK_SKEW_MICROS;
use atoll_backup::BackupSummary;
use atoll_model::clock::now;
use atoll_model::{Error, ErrorKind, Repository, Result};
use atoll_ports::backup::{JobStore, RepositoryStatus};
use atoll_ports::change_log::{LogPosition, LogStatus};
use atoll_ports::cluster::Cluster;
use serde::{Deserialize, Serialize};
use std::time::Duration;

const KEY_PREFIX: &str = "backup/repository/";
pub(super) const CLAIM_PREFIX: &str = "backup/claim/";

/// The delay after a failed backup doubles with each failure, up to this limit.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RepositoryState {
    /// The moment of the last successful backup.
    pub(super) last_backup_at: Option<i64>,
    /// The time of the recording node's clock at the end of that backup.
    recorded_at: i64,
    /// That backup's position in the change log.
    log: Option<LogPosition>,
    /// The number of attempts that have failed since.
    failures: u32,
    failed_at: i64,
    last_error: Option<String>,
    /// True if a user has cancelled the last attempt. The schedule then skips a backup instead of repeating it.
    is_cancelled: bool,
}

impl RepositoryState {
    pub(super) async fn load(store: &dyn JobStore, repository: &Repository) -> Result<Self> {
        let stored = store.get(&key(repository)).await?;
        Ok(stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }

    pub(super) async fn save(&self, store: &dyn JobStore, repository: &Repository) -> Result<()> {
        save(store, &key(repository), self).await
    }

    pub(super) fn after_success(backup: &BackupSummary) -> Self {
        RepositoryState {
            last_backup_at: Some(backup.taken_at),
            recorded_at: now(),
            log: backup.log,
            ..Self::default()
        }
    }

    pub(super) fn after_failure(self, error: &Error) -> Self {
        let failures = self.failures.saturating_add(1);
        let is_cancelled = error.kind() == ErrorKind::QueryCanceled;
        RepositoryState { failures, is_cancelled, failed_at: now(), last_error: Some(describe(error)), ..self }
    }

    /// Returns true if the last backup belongs to a log, and follows its gaps.
    fn follows_gaps(&self, status: &LogStatus) -> bool {
        self.log.is_some_and(|position| position.log == status.archived.log && position.stamp >= status.last_gap)
    }

    /// Returns the time of the next backup. `log_needs_backup` is true if no backup follows the log's last gap.
    fn next_backup_at(&self, every: Option<Duration>, log_needs_backup: bool) -> Option<i64> {
        let after = |time: i64, delay: Duration| time.saturating_add_unsigned(delay.as_micros() as u64);
        let interval = if log_needs_backup { Duration::ZERO } else { every? };
        let last = if self.is_cancelled { Some(self.failed_at) } else { self.last_backup_at };
        let due = last.map_or(0, |time| after(time, interval));
        let delay = Duration::from_secs(2_u64.saturating_pow(self.failures));
        Some(due.max(after(self.failed_at, delay.min(MAX_RETRY_DELAY).min(every.unwrap_or(delay)))))
    }
}

fn key(repository: &Repository) -> String {
    format!("{KEY_PREFIX}{}", repository.id)
}

/// Returns the status of each repository. An overdue backup is due now.
pub(crate) async fn repository_statuses(cluster: &dyn Cluster) -> Result<Vec<RepositoryStatus>> {
    let catalog = cluster.catalog();
    let mut statuses = vec![];
    for repository in catalog.repositories().values() {
        let state = RepositoryState::load(&*cluster.job_store(), repository).await?;
        // An attempt while the clock was ahead must not postpone the next one.
        let is_ahead =
            (if state.failures > 0 { state.failed_at } else { state.recorded_at }) > now() + MAX_CLOCK_SKEW_MICROS;
        let log = if repository.is_logged() { cluster.change_log().status().await? } else { None };
        let log_needs_backup = log.is_some_and(|status| !state.follows_gaps(&status));
        let due = state.next_backup_at(repository.every(), log_needs_backup);
        statuses.push(RepositoryStatus {
            repository: repository.clone(),
            next_backup_at: due.map(|due| if is_ahead { now() } else { due.max(now()) }),
            last_backup_at: state.last_backup_at,
            last_error: state.last_error,
        });
    }
    Ok(statuses)
}

/// Returns true if a standby could not follow the log to its end without a new backup.
pub(crate) async fn standby_needs_backup(
    cluster: &dyn Cluster,
    repository: &Repository,
    status: &LogStatus,
) -> Result<bool> {
    let has_gap = status.last_gap > status.archived.log;
    let is_continuation = cluster.catalog().change_log().as_ref().is_some_and(|log| log.parent.is_some());
    let state = RepositoryState::load(&*cluster.job_store(), repository).await?;
    Ok((has_gap || !is_continuation) && !state.follows_gaps(status))
}

pub(crate) async fn forget_dropped_repositories(cluster: &dyn Cluster) -> Result<()> {
    let store = cluster.job_store();
    for prefix in [KEY_PREFIX, CLAIM_PREFIX] {
        for (stored, _) in store.list(prefix).await? {
            let exists = cluster.catalog().repositories().values().any(|own| format!("{prefix}{}", own.id) == stored);
            if !exists {
                store.put(&stored, None).await?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_backup_follows_schedule_gaps_and_failures() {
        let second = 1_000_000;
        let hour = Some(Duration::from_secs(3600));
        let good = RepositoryState { last_backup_at: Some(100 * second), ..RepositoryState::default() };
        assert_eq!(good.next_backup_at(None, false), None);
        assert_eq!(good.next_backup_at(hour, false), Some(3700 * second));
        assert_eq!(good.next_backup_at(hour, true), Some(100 * second));
        let failing = RepositoryState { failures: 3, failed_at: 4000 * second, ..good };
        assert_eq!(failing.next_backup_at(hour, false), Some(4008 * second));
        let cancelled = RepositoryState { is_cancelled: true, last_error: None, ..failing };
        assert_eq!(cancelled.next_backup_at(hour, false), Some(7600 * second));
        assert_eq!(RepositoryState { failures: 99, ..failing }.next_backup_at(None, true), Some(4600 * second));
    }
}
