//! Runs the steps of a promotion, except for applying the rest of the log, which the standby's own job does.
//!
//! Invariant: the rest of the log is applied only after the claim is written and any lease has run out. Writes are
//! enabled only if the claim is then still the greatest.

use crate::backups::access::record_claim;
use crate::backups::standby::{applied_position, change};
use crate::jobs::rounds::next_round;
use crate::shared::EngineShared;
use atoll_backup::log::{Forks, LogArchive};
use atoll_backup::standbys::{LEASE_WAIT, clusters_with_leases, handover};
use atoll_backup::{RepositoryStore, claim_for_promotion};
use atoll_model::{
    ErrorKind, Promotion, PromotionStep, PromotionTarget, Repository, Result, StandbyChange, StandbyPhase,
};
use atoll_ports::supervisor::JobHandle;
use atoll_ports::task::delay_point;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs while this node is the coordinator of a standby that is being promoted.
pub(in crate::jobs) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    let mut delay = Duration::ZERO;
    while let Some(engine) = next_round(&engine, delay).await {
        let catalog = engine.cluster.catalog();
        let Some((promotion, repository)) = running(&engine).zip(catalog.standby_repository()) else { return };
        let result = match Box::pin(step(&engine, repository, promotion)).await {
            Err(error) if error.kind() == ErrorKind::ObjectInUse && running(&engine) == Some(promotion) => {
                Box::pin(change(&engine, StandbyChange::Cancel(error.message().to_owned()))).await
            }
            result => result,
        };
        delay = job.record_round(result, POLL_INTERVAL);
    }
}

/// Returns the promotion in progress.
fn running(engine: &EngineShared) -> Option<Promotion> {
    let phase = engine.cluster.catalog().standby().as_ref()?.phase;
    if let StandbyPhase::Promoting(promotion) = phase { Some(promotion) } else { None }
}

async fn step(engine: &EngineShared, repository: &Repository, promotion: Promotion) -> Result<()> {
    let next = match promotion.step {
        PromotionStep::Claiming if promotion.is_detached => {
            StandbyChange::Advance(PromotionStep::Applying { is_switchover: false })
        }
        PromotionStep::Claiming => {
            delay_point("promotion: before the claim").await;
            let store = claim(engine, repository, promotion).await?;
            delay_point("promotion: after the claim").await;
            let has_handed_over = exclude_primary(engine, &store).await?;
            claim(engine, repository, promotion).await?;
            let is_switchover = has_handed_over && promotion.target == PromotionTarget::Latest;
            StandbyChange::Advance(PromotionStep::Applying { is_switchover })
        }
        PromotionStep::Applying { .. } => return Ok(()),
        PromotionStep::Applied(_) if promotion.is_detached => StandbyChange::Promote,
        PromotionStep::Applied(None) => StandbyChange::Cancel("the standby has no copy".to_owned()),
        PromotionStep::Applied(Some(_)) => {
            delay_point("promotion: before writes are enabled").await;
            claim(engine, repository, promotion).await?;
            StandbyChange::Promote
        }
    };
    // A detachment may have replaced the promotion.
    if running(engine) != Some(promotion) {
        return Ok(());
    }
    change(engine, next).await?;
    if !engine.cluster.catalog().is_standby() {
        tracing::info!("this cluster has been promoted, and accepts writes");
    }
    Ok(())
}

/// Makes the promotion's claim, or checks that it is still the greatest.
async fn claim(engine: &EngineShared, repository: &Repository, promotion: Promotion) -> Result<RepositoryStore> {
    let store = engine.repository(repository).await?;
    let claim = claim_for_promotion(&store, engine.cluster.backups().cluster(), promotion.generation).await?;
    record_claim(engine, repository, claim).await.map(|()| store)
}

/// Waits until no primary has a lease. Returns true if the primary has handed over instead.
async fn exclude_primary(engine: &EngineShared, store: &RepositoryStore) -> Result<bool> {
    let claimed_at = Instant::now();
    if let Some(position) = applied_position(engine).await? {
        let forks = Forks::read(store.objects()).await?;
        let log = forks.after(position).last().map_or(position.log, |fork| fork.log);
        if forks.successor(log).is_none()
            && let Some(end) = handover(store, log).await?
            && LogArchive::new(store.objects().clone(), log).end().await? == end.stamp
        {
            return Ok(true);
        }
    }
    let own = engine.cluster.backups().cluster();
    if clusters_with_leases(store).await?.iter().any(|cluster| *cluster != own) {
        sleep(LEASE_WAIT.saturating_sub(claimed_at.elapsed())).await;
    }
    Ok(false)
}
