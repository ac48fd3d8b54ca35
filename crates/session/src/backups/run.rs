//! Takes one backup and applies the repository's retention.
//!
//! Invariant: the ID of an attempt is durable before the attempt writes anything. A later ID under this cluster's name
//! therefore shows that a copy of the cluster writes to the same repository.

use super::access::{open_for_backup, record_unnamed_backup, unencrypted_notice};
use super::state::RepositoryState;
use crate::shared::{EngineShared, MAX_CLOCK_SKEW_MICROS};
use atoll_backup::log::check_own_log;
use atoll_backup::{BackupOptions, BackupSummary, Progress, RepositoryStore};
use atoll_model::{Error, ErrorKind, Repository, Result, probes};
use atoll_ports::backup::{BackupSource, JobStore};
use atoll_ports::cluster::Release;
use atoll_ports::session::Notice;
use std::sync::Arc;
use std::time::Duration;

/// The key of the greatest backup ID that this cluster has used.
const LAST_ATTEMPT_KEY: &str = "backup/last_attempt";

const MAX_ATTEMPTS: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The options of a backup.
#[derive(Clone, Copy, Default)]
pub(crate) struct BackupFlags {
    pub(crate) full: bool,
    pub(crate) take_over: bool,
    pub(crate) skips_retention: bool,
}

/// Takes a backup, after any that is running. A failure of retention only causes a warning.
pub(crate) async fn back_up(
    engine: &Arc<EngineShared>,
    repository: &Repository,
    BackupFlags { full, take_over, skips_retention }: BackupFlags,
    progress: &Progress,
    notices: &mut Vec<Notice>,
) -> Result<BackupSummary> {
    // Both belong to the current term, like the lock.
    let source = engine.cluster.backups();
    let records = engine.cluster.job_store();
    progress.set_phase("waiting for another backup");
    let _lock = progress.unless_cancelled(with_retries(|| source.lock())).await?;
    let state = RepositoryState::load(&*records, repository).await?;
    let mut opened = None::<RepositoryStore>;
    let is_established = state.last_backup_at.is_some();
    let write = async {
        progress.set_phase("reading the repository");
        engine.check_repository(repository).await?;
        let store = open_for_backup(engine, repository, take_over).await?;
        opened = Some(store.clone());
        let keep = repository.keep();
        let run = BackupRun { engine, source, records: &*records, store: &store, is_established, full, keep, progress };
        with_retries(|| run.attempt()).await
    };
    let result: Result<BackupSummary> = progress.unless_cancelled(Box::pin(write)).await;
    let mut state = match &result {
        Ok(backup) => {
            tracing::info!(repository = repository.name, backup = backup.id, rows = backup.rows, "backup is complete");
            notices.extend(unencrypted_notice(engine, repository));
            RepositoryState::after_success(backup)
        }
        Err(error) => state.after_failure(error),
    };
    // The options may have changed while the backup ran.
    let catalog = engine.cluster.catalog();
    let Some(repository) = catalog.repositories().values().find(|other| other.id == repository.id) else {
        if result.is_ok() && repository.directory().is_some() {
            match Box::pin(record_unnamed_backup(engine, repository)).await {
                Ok(warning) => notices.extend(warning),
                Err(error) => tracing::warn!(repository = repository.name, %error, "could not record a backup"),
            }
        }
        return result;
    };
    if let (Ok(backup), Some(store), Some(keep)) = (&result, &opened, repository.keep())
        && !skips_retention
        && engine.clock.now().is_some_and(|now| backup.taken_at < now + MAX_CLOCK_SKEW_MICROS)
    {
        progress.set_phase("removing expired backups");
        if let Err(error) =
            Box::pin(atoll_backup::apply_retention(store, backup, keep, repository.standby_keep())).await
        {
            let error = error.context("could not remove expired backups");
            tracing::warn!(repository = repository.name, "{error}");
            notices.push(Notice::new("WARNING", "01000", error.to_string()));
            state = state.after_failure(&error);
        }
    }
    if let Err(error) = state.save(&*records, repository).await {
        tracing::warn!(repository = repository.name, %error, "could not record the outcome of a backup");
    }
    result
}

/// Repeats a step after conflicts, and while the cluster has yet to notice that a site or node is down.
async fn with_retries<T, F: Future<Output = Result<T>>>(step: impl Fn() -> F) -> Result<T> {
    let can_retry = |kind: ErrorKind| kind.is_conflict() || kind == ErrorKind::SiteUnavailable;
    let mut attempts = 1;
    loop {
        match step().await {
            Err(error) if can_retry(error.kind()) && attempts < MAX_ATTEMPTS => {
                probes::rare("backup: an attempt is repeated");
                tracing::info!(%error, "restarting a backup");
            }
            result => return result,
        }
        tokio::time::sleep(RETRY_DELAY * attempts).await;
        attempts += 1;
    }
}

struct BackupRun<'a> {
    engine: &'a Arc<EngineShared>,
    source: Arc<dyn BackupSource>,
    records: &'a dyn JobStore,
    store: &'a RepositoryStore,
    /// True if a backup has succeeded since CREATE REPOSITORY.
    is_established: bool,
    full: bool,
    keep: Option<Duration>,
    progress: &'a Progress,
}

impl BackupRun<'_> {
    async fn attempt(&self) -> Result<BackupSummary> {
        let options = BackupOptions {
            id: Some(self.reserve_id().await?),
            full: self.full,
            allows_deltas: self.engine.cluster.maintenance().all_nodes_run(Release::V0_6),
            max_base_age: self.keep,
            salvage: None,
        };
        self.progress.set_phase("waiting for transactions that change definitions");
        let snapshot = self.source.snapshot().await?;
        let blobs = self.engine.blob_stores();
        if let Some(position) = snapshot.moment().log {
            check_own_log(&*self.engine.cluster.change_log(), self.store.objects().clone(), position.log).await?;
        }
        atoll_backup::create_backup(self.store, &*snapshot, &*blobs, options, self.progress).await
    }

    async fn reserve_id(&self) -> Result<String> {
        let own = self.records.get(LAST_ATTEMPT_KEY).await?.and_then(|id| String::from_utf8(id).ok());
        let stored = atoll_backup::last_attempt(self.store, self.source.cluster()).await?;
        if self.is_established && stored > own {
            let message = format!("a copy of this database has written to repository \"{}\"", self.store.name());
            return Err(Error::new(ErrorKind::ObjectInUse, message)
                .detail(format!("This database did not start backup {}.", stored.unwrap_or_default()))
                .hint("Drop the repository in the copy. Then drop it here, and create it again."));
        }
        let id = atoll_backup::next_backup_id(self.store, stored.max(own)).await?;
        self.records.put(LAST_ATTEMPT_KEY, Some(id.clone().into_bytes())).await.map(|()| id)
    }
}
