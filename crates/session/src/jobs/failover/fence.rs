//! Checks whether a standby has been promoted: on each node when it starts, and continuously under a strict fence.
//! Otherwise the archiver notices it, because it can no longer write.
//!
//! Invariant: a lease counts from before the claims are read.

use crate::backups::standby::change;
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

const IDLE_INTERVAL: Duration = Duration::from_millis(300);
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
    let mut superseded_by: Option<ClusterId> = None;
    loop {
        let Some(engine) = engine.upgrade() else { return };
        let catalog = engine.cluster.catalog();
        let repository = catalog.repositories().logged().filter(|_| !catalog.is_standby());
        let Some(repository) = repository.filter(|repository| needs_check || repository.has_strict_fence()).cloned()
        else {
            engine.cluster.maintenance().report_fence(FenceCheck::Idle);
            job.record_success();
            needs_check = false;
            superseded_by = None;
            drop((engine, catalog));
            ticks::pause(IDLE_INTERVAL).await;
            continue;
        };
        let started_at = Instant::now();
        let standing = timeout(CHECK_TIMEOUT, Box::pin(read(&engine, &repository, &mut announced))).await;
        let standing = standing.unwrap_or_else(|_| Err(timeout_error(&repository)));
        let check = match standing {
            Ok(Standing::Current) if repository.has_strict_fence() => FenceCheck::Clear(started_at + LEASE),
            // The archiver is about to claim a new repository.
            Ok(Standing::Unclaimed) if announced != Some(repository.id) => FenceCheck::Idle,
            Ok(Standing::Current) => FenceCheck::Idle,
            Ok(Standing::Superseded(by)) => FenceCheck::Superseded(by),
            Ok(Standing::Unclaimed) | Err(_) => superseded_by.map_or(FenceCheck::Failed, FenceCheck::Superseded),
        };
        engine.cluster.maintenance().report_fence(check);
        superseded_by = if let FenceCheck::Superseded(by) = check { Some(by) } else { None };
        needs_check = superseded_by.is_some();
        let result = match superseded_by {
            Some(by) if !engine.cluster.catalog().is_standby() => Box::pin(stop(&engine, by)).await,
            _ => standing.map(drop),
        };
        drop((engine, catalog));
        match result {
            Ok(()) => job.record_success(),
            Err(error) => _ = job.record_failure(&error),
        }
        let interval = if check == FenceCheck::Idle { IDLE_INTERVAL } else { RENEWAL_INTERVAL };
        sleep(interval.saturating_sub(started_at.elapsed())).await;
    }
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

fn timeout_error(repository: &Repository) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("repository \"{}\" did not respond in time", repository.name))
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
    change(engine, StandbyChange::Fence(by)).await?;
    tracing::error!("cluster {:016x} has been promoted, so this cluster is fenced and rejects writes", by.0);
    Ok(())
}
