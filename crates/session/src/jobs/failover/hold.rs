//! Publishes how much of the log a standby still needs, which holds back the primary's retention.

use crate::backups::standby::applied_position;
use crate::jobs::rounds::next_round;
use crate::shared::EngineShared;
use atoll_backup::RepositoryStore;
use atoll_backup::log::Forks;
use atoll_backup::standbys::Hold;
use atoll_model::{Repository, Result};
use atoll_ports::supervisor::JobHandle;
use std::sync::Weak;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(10);

/// Runs while this node is the coordinator of a standby.
pub(in crate::jobs) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    let mut delay = Duration::ZERO;
    while let Some(engine) = next_round(&engine, delay).await {
        let catalog = engine.cluster.catalog();
        let Some(repository) = catalog.standby_repository() else { return };
        delay = job.record_round(Box::pin(publish(&engine, repository)).await, INTERVAL);
    }
}

async fn publish(engine: &EngineShared, repository: &Repository) -> Result<()> {
    let cluster = engine.cluster.backups().cluster();
    let store = engine.repository(repository).await?;
    let time = if !engine.cluster.catalog().is_following() {
        missed_since(engine, &store).await?
    } else if let Some(position) = applied_position(engine).await? {
        // An unmounted directory must stay empty.
        (atoll_backup::next_generation(&store).await? > 1).then_some(position.stamp.time)
    } else if Hold::list(&store).await?.iter().any(|hold| hold.cluster == cluster) {
        // The first copy still needs the backup with which it began.
        None
    } else {
        store.backups().await?.iter().rev().find_map(|backup| backup.log).map(|position| position.stamp.time)
    };
    match time {
        Some(time) => Hold { cluster, time }.publish(&store).await,
        None => Ok(()),
    }
}

/// Returns the time from which the log of a fenced primary has commits that the new primary lacks.
async fn missed_since(engine: &EngineShared, store: &RepositoryStore) -> Result<Option<i64>> {
    let Some(status) = engine.cluster.change_log().status().await? else { return Ok(None) };
    Ok(Forks::read(store.objects()).await?.successor(status.archived.log).map(|fork| fork.parent.stamp.time))
}
