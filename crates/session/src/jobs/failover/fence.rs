//! Checks whether a standby has been promoted: on each node when it starts, and continuously under a strict fence.
//! Otherwise the archiver notices it, because it can no longer write.
//!
//! Invariant: a lease counts from before the claims are read.

use crate::backups::standby::change;
use crate::jobs::rounds::POLL_INTERVAL;
use crate::shared::EngineShared;
use atoll_backup::Standing;
use atoll_backup::standbys::{LEASE, announce_leases};
use atoll_model::{ClusterId, Error, ErrorKind, RelationId, Repository, Result, StandbyChange};
use atoll_ports::cluster::FenceCheck;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// A check that takes longer counts as failed. Another one then fits into the same lease.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Makes the commits of a primary wait for the first check. A primary that was down during a failover then accepts none.
pub(in crate::jobs) fn arm(engine: &EngineShared) {
    if engine.cluster.catalog().repositories().logged().is_some() {
        engine.cluster.maintenance().report_fence(FenceCheck::Starting);
    }
}

/// Runs on every node until the engine is dropped.
pub(in crate::jobs) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    let mut needs_check = true;
    let mut announced = None;
    loop {
        let Some(engine) = engine.upgrade() else { return };
        let catalog = engine.cluster.catalog();
        let repository = catalog.repositories().logged().filter(|_| !catalog.is_standby()).cloned();
        let started_at = Instant::now();
        let (check, result) = match repository {
            Some(repository) if needs_check || repository.has_strict_fence() => {
                Box::pin(check_repository(&engine, &repository, &mut announced)).await
            }
            Some(_) => (FenceCheck::Idle, Ok(())),
            None => (FenceCheck::NotPrimary, Ok(())),
        };
        engine.cluster.maintenance().report_fence(check);
        needs_check = matches!(check, FenceCheck::Superseded(_));
        let result = match check {
            FenceCheck::Superseded(by) if !engine.cluster.catalog().is_standby() => Box::pin(stop(&engine, by)).await,
            _ => result,
        };
        drop((engine, catalog));
        let delay = job.record_round(result, RENEWAL_INTERVAL).min(RENEWAL_INTERVAL);
        match check {
            FenceCheck::Idle | FenceCheck::NotPrimary => ticks::pause(POLL_INTERVAL).await,
            _ => sleep(delay.saturating_sub(started_at.elapsed())).await,
        }
    }
}

/// Returns what the node's commits should be told, and the error if the check has failed.
async fn check_repository(
    engine: &EngineShared,
    repository: &Repository,
    announced: &mut Option<RelationId>,
) -> (FenceCheck, Result<()>) {
    let started_at = Instant::now();
    let standing = timeout(CHECK_TIMEOUT, read(engine, repository, announced)).await;
    let check = match standing.unwrap_or_else(|_| Err(unavailable(repository, "does not respond"))) {
        Ok(Standing::Current) if repository.has_strict_fence() => FenceCheck::Clear(started_at + LEASE),
        Ok(Standing::Unclaimed) if repository.has_strict_fence() && *announced == Some(repository.id) => {
            return (FenceCheck::Failed, Err(unavailable(repository, "is missing from its location")));
        }
        // The archiver has yet to claim a new repository.
        Ok(Standing::Current | Standing::Unclaimed) => FenceCheck::Idle,
        Ok(Standing::Superseded(by)) => FenceCheck::Superseded(by),
        Err(error) => return (FenceCheck::Failed, Err(error)),
    };
    (check, Ok(()))
}

/// Reads the cluster's standing. `announced` is the repository in which this node has announced its leases.
async fn read(engine: &EngineShared, repository: &Repository, announced: &mut Option<RelationId>) -> Result<Standing> {
    let cluster = engine.cluster.backups().cluster();
    let store = engine.repository(repository).await?;
    let standing = Standing::read(&store, cluster).await?;
    if standing != Standing::Current || !repository.has_strict_fence() || *announced == Some(repository.id) {
        return Ok(standing);
    }
    announce_leases(&store, cluster).await?;
    *announced = Some(repository.id);
    Standing::read(&store, cluster).await
}

fn unavailable(repository: &Repository, problem: &str) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("repository \"{}\" {problem}", repository.name))
}

/// Fences the primary if a standby has been promoted. Returns true if it has.
pub(in crate::jobs) async fn stop_if_superseded(engine: &EngineShared, repository: &Repository) -> Result<bool> {
    let store = engine.repository(repository).await?;
    match Standing::read(&store, engine.cluster.backups().cluster()).await? {
        Standing::Superseded(by) => stop(engine, by).await.map(|()| true),
        Standing::Current | Standing::Unclaimed => Ok(false),
    }
}

async fn stop(engine: &EngineShared, by: ClusterId) -> Result<()> {
    // The change of the catalog may have to wait for DDL.
    engine.cluster.maintenance().stop_commits(by).await;
    change(engine, StandbyChange::Fence(by)).await?;
    tracing::error!("cluster {:016x} has been promoted, so this cluster is fenced and rejects writes", by.0);
    Ok(())
}
