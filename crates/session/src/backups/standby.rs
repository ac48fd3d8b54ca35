//! Commits the changes between the roles of primary and standby, and waits for their outcome.
//!
//! Invariant: a statement only records what it wants. The coordinator's jobs do the work, so it survives crashes.

use crate::shared::EngineShared;
use atoll_model::{CatalogCommand, Error, ErrorKind, PromotionTarget, Result, StandbyChange, StandbyPhase};
use atoll_ports::site::BranchOptions;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Commits a change in a transaction of its own.
///
/// # Errors
/// `NotInPrerequisiteState` if the current phase does not allow it.
pub(crate) async fn change(engine: &EngineShared, change: StandbyChange) -> Result<()> {
    let txn = engine.cluster.begin(BranchOptions { is_replay: true, ..BranchOptions::default() });
    txn.lock_definitions(&[]).await?;
    txn.apply(CatalogCommand::Standby(change)).await?;
    txn.commit().await.map(drop)
}

/// Implements `pg_promote`. Returns false if the promotion has not ended within `wait`.
///
/// # Errors
/// As [`change`] and [`await_promotion`].
pub(crate) async fn promote(engine: &EngineShared, wait: Option<Duration>) -> Result<bool> {
    let begin = StandbyChange::BeginPromotion { target: PromotionTarget::Latest, is_detached: false };
    Box::pin(change(engine, begin)).await?;
    let Some(wait) = wait else { return Ok(true) };
    tokio::time::timeout(wait, await_promotion(engine)).await.map_or(Ok(false), |ended| ended.map(|()| true))
}

/// Checks that a primary holds nothing that a switchover would lose.
///
/// # Errors
/// `NotInPrerequisiteState`.
pub(crate) async fn check_can_follow(engine: &EngineShared) -> Result<()> {
    let obstacle = |message: String| Error::new(ErrorKind::NotInPrerequisiteState, message);
    if let Some(prepared) = engine.cluster.maintenance().prepared_transactions().await?.first() {
        return Err(obstacle(format!("cannot become a standby while transaction \"{}\" is prepared", prepared.gid))
            .hint("Commit or roll back the transactions in pg_prepared_xacts."));
    }
    if !engine.cluster.slots().list().await?.is_empty() {
        return Err(obstacle("cannot become a standby while replication slots exist".to_owned())
            .detail("A slot does not receive the changes of the new primary.")
            .hint("Drop the slots in pg_replication_slots, and create them on the new primary."));
    }
    Ok(())
}

/// Waits for the end of a promotion that has begun.
///
/// # Errors
/// `NotInPrerequisiteState` if it was canceled.
pub(crate) async fn await_promotion(engine: &EngineShared) -> Result<()> {
    loop {
        let Some(standby) = engine.cluster.catalog().standby().clone() else { return Ok(()) };
        if !matches!(standby.phase, StandbyPhase::Promoting(_)) {
            let reason = standby.failure.as_deref().unwrap_or("another cluster was promoted");
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, format!("could not promote: {reason}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the end of a demotion that has begun.
///
/// # Errors
/// `NotInPrerequisiteState` if it was canceled, or overtaken by a promotion.
pub(crate) async fn await_demotion(engine: &EngineShared) -> Result<()> {
    let failed = |message: &'static str| Error::new(ErrorKind::NotInPrerequisiteState, message);
    loop {
        let phase = engine.cluster.catalog().standby().as_ref().map(|standby| standby.phase);
        match phase {
            Some(StandbyPhase::Demoting) => tokio::time::sleep(POLL_INTERVAL).await,
            Some(StandbyPhase::Following | StandbyPhase::Promoting(_)) => return Ok(()),
            Some(StandbyPhase::Fenced(_)) => {
                return Err(failed("another cluster was promoted before this one had handed over")
                    .detail("This cluster is fenced. The new primary may lack its last commits."));
            }
            None => {
                return Err(failed("the demotion was canceled, and this cluster remains the primary")
                    .hint("The server log has the reason."));
            }
        }
    }
}
