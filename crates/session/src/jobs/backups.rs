//! Takes the backups that a repository's schedule or the change log requires.
//!
//! Invariant: only the cluster coordinator starts them. The schedule follows from durable state, so a restart or a
//! change of coordinator neither skips nor repeats a backup that has succeeded.

use super::rounds::next_round;
use crate::backups::{BackupFlags, Job, back_up, forget_dropped_repositories, repository_statuses};
use crate::shared::EngineShared;
use atoll_model::{Error, ErrorKind, Repository, Result, Table, large_object_table};
use atoll_ports::backup::has_backed_up_rows;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use std::sync::{Arc, Weak};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs while this node is the coordinator.
pub(super) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    let mut delay = POLL_INTERVAL;
    while let Some(engine) = next_round(&engine, delay).await {
        let is_needed = !engine.cluster.catalog().repositories().is_empty();
        let result = if is_needed { Box::pin(take_due_backups(&engine)).await } else { Ok(()) };
        delay = job.record_round(result, POLL_INTERVAL);
    }
}

async fn take_due_backups(engine: &Arc<EngineShared>) -> Result<()> {
    forget_dropped_repositories(&*engine.cluster).await?;
    for status in repository_statuses(&*engine.cluster).await? {
        let repository = &*status.repository;
        let is_due = status.next_backup_at.zip(engine.clock.now()).is_some_and(|(due, now)| due <= now);
        if !is_due || (status.last_backup_at.is_none() && awaits_restore(engine, repository).await) {
            continue;
        }
        let job = Job::start(&engine.cluster, "backup", &repository.name, None).await;
        let mut notices = vec![];
        let result = tokio::select! {
            biased;
            error = unscheduled(engine, repository) => Err(error),
            result = back_up(engine, repository, BackupFlags::default(), &job.progress, &mut notices) => result,
        };
        engine.audit().record_scheduled_backup(&engine.cluster.catalog(), &repository.name, result.as_ref().err());
        if let Err(error) = job.finish(result).await {
            tracing::warn!(repository = repository.name, %error, "scheduled backup failed");
        }
    }
    Ok(())
}

/// Returns true if the database is empty and the repository is not. A backup would then hide the one to be restored.
async fn awaits_restore(engine: &EngineShared, repository: &Repository) -> bool {
    let catalog = engine.cluster.catalog();
    let is_user_table = |table: &Arc<Table>| table.name.system_name().is_none() && has_backed_up_rows(&catalog, table);
    let has_large_objects =
        catalog.databases().keys().any(|id| catalog.table(large_object_table(*id, "pages")).is_some());
    if has_large_objects || catalog.tables().values().any(is_user_table) {
        return false;
    }
    let newest = async { engine.repository(repository).await?.find(None).await }.await;
    !newest.is_err_and(|error| error.kind() == ErrorKind::UndefinedObject)
}

/// Resolves when the repository is dropped, or no longer calls for automatic backups.
async fn unscheduled(engine: &EngineShared, repository: &Repository) -> Error {
    let is_scheduled = |now: &Arc<Repository>| now.id == repository.id && (now.every().is_some() || now.is_logged());
    while engine.cluster.catalog().repositories().values().any(is_scheduled) {
        ticks::pause(POLL_INTERVAL).await;
    }
    Error::new(ErrorKind::QueryCanceled, "the repository or its schedule was dropped")
}
