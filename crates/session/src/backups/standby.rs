//! Commits the changes between the roles of primary and standby, and waits for their outcome.
//!
//! Invariant: a statement only records what it wants. The coordinator's jobs do the work, so it survives crashes.

use super::access::open_for_log;
use super::save;
use crate::shared::EngineShared;
use atoll_backup::RepositoryStore;
use atoll_backup::log::{Forks, LogArchive};
use atoll_model::{
    CatalogCommand, CatalogVersion, Error, ErrorKind, LogPosition, PromotionTarget, Result, StandbyChange,
    StandbyOptions, StandbyPhase,
};
use atoll_ports::site::BranchOptions;
use atoll_ports::standby::ReplayStatus;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The key of the [ID](atoll_model::Standby::id) of the last demotion that was asked to stop.
const CANCELED_DEMOTION_KEY: &str = "standby/canceled_demotion";

const DETACH_HINT: &str = "If the repository is lost, PROMOTE WITH (detach) keeps what the standby has applied.";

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

/// Returns the position that a standby has applied, or `None` until its first copy is complete.
///
/// # Errors
/// Any error from the job store.
pub(crate) async fn applied_position(engine: &EngineShared) -> Result<Option<LogPosition>> {
    Ok(ReplayStatus::load(&*engine.cluster).await?.applied.map(|applied| applied.position))
}

/// Starts a promotion. What can be known to fail is refused here, because the claim stops the primary.
///
/// # Errors
/// `NotInPrerequisiteState`, or any error from the repository.
pub(crate) async fn begin_promotion(engine: &EngineShared, target: PromotionTarget, is_detached: bool) -> Result<()> {
    if !is_detached && target == PromotionTarget::Latest && cancel_demotion(engine).await? {
        return Ok(());
    }
    let catalog = engine.cluster.catalog();
    // In any other phase, the catalog rejects the change or continues the running promotion.
    let mut generation = (!is_detached).then_some(0);
    let is_following = catalog.standby().as_ref().is_some_and(|standby| standby.phase == StandbyPhase::Following);
    if let Some(repository) =
        catalog.standby_repository().filter(|_| is_following && target != PromotionTarget::Applied)
    {
        let store = engine.repository(repository).await.map_err(|error| error.hint(DETACH_HINT))?;
        let next = atoll_backup::next_generation(&store).await.map_err(|error| error.hint(DETACH_HINT))?;
        if next == 1 {
            return Err(refusal("the repository of the standby is missing from its location").hint(DETACH_HINT));
        }
        Box::pin(check_target(engine, &store, target)).await?;
        generation = generation.and(Some(next));
    }
    change(engine, StandbyChange::BeginPromotion { target, generation }).await
}

/// Asks a demotion in progress to stop, unless it has handed over. Returns true if the cluster is the primary again.
async fn cancel_demotion(engine: &EngineShared) -> Result<bool> {
    let Some(id) = running_demotion(engine) else { return Ok(false) };
    save(&*engine.cluster.job_store(), CANCELED_DEMOTION_KEY, &id).await?;
    while running_demotion(engine) == Some(id) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(!engine.cluster.catalog().is_standby())
}

fn running_demotion(engine: &EngineShared) -> Option<CatalogVersion> {
    let standby = engine.cluster.catalog().standby().clone()?;
    (standby.phase == StandbyPhase::Demoting).then_some(standby.id)
}

/// Checks that the demotion in progress should continue.
///
/// # Errors
/// `NotInPrerequisiteState` if it should be canceled, or any error from the job store.
pub(crate) async fn check_demotion(engine: &EngineShared) -> Result<()> {
    let stored = engine.cluster.job_store().get(CANCELED_DEMOTION_KEY).await?;
    let canceled: Option<CatalogVersion> = stored.and_then(|json| serde_json::from_slice(&json).ok());
    if canceled.is_some() && canceled == running_demotion(engine) {
        return Err(refusal("PROMOTE was run before the handover"));
    }
    check_can_follow(engine).await
}

/// Starts a demotion. What can be known to hold it up is refused here, because writes stop at once.
///
/// # Errors
/// `NotInPrerequisiteState`, `SiteUnavailable`, or any error from the repository.
pub(crate) async fn begin_demotion(engine: &EngineShared, options: StandbyOptions) -> Result<()> {
    let catalog = engine.cluster.catalog();
    if let Some(repository) = catalog.repositories().logged().filter(|_| !catalog.is_standby()) {
        check_can_follow(engine).await?;
        Box::pin(open_for_log(engine, repository)).await?;
        let replicas = engine.cluster.views().leaderless_replicas().await;
        if let Some(replica) = replicas.iter().find(|replica| replica.counts.is_none()) {
            let message = format!("cannot demote while site \"{}\" is down", catalog.sites().name_of(replica.site));
            return Err(Error::new(ErrorKind::SiteUnavailable, message)
                .detail("It may have writes to leaderless tables that no other site has."));
        }
    }
    change(engine, StandbyChange::Demote(options)).await
}

/// Checks that a standby can be expected to reach a point of the log.
async fn check_target(engine: &EngineShared, store: &RepositoryStore, target: PromotionTarget) -> Result<()> {
    let ReplayStatus { applied, problem, .. } = ReplayStatus::load(&*engine.cluster).await?;
    let applied = applied.ok_or_else(|| {
        refusal("cannot promote a standby before its first copy is complete")
            .hint("Wait until atoll.standby shows the state following. PROMOTE WITH (detach) gives up the copy.")
    })?;
    let PromotionTarget::Time(time) = target else {
        return problem.map_or(Ok(()), |problem| {
            Err(refusal("cannot promote a standby that has stopped applying the log")
                .detail(format!("Its problem is: {problem}."))
                .hint("Remove the cause, or use PROMOTE AS OF with a time before it."))
        });
    };
    if applied.last_commit.is_some_and(|last| last > time) {
        return Err(refusal("the standby has already applied later commits")
            .hint("Restore that time into a new cluster. A standby with a delay can be promoted earlier."));
    }
    let forks = Forks::read(store.objects()).await?.after(applied.position);
    let log = forks.last().map_or(applied.position.log, |fork| fork.log);
    if LogArchive::new(store.objects().clone(), log).end().await?.time < time {
        return Err(refusal("the archived change log ends before that time").hint("Omit AS OF to apply all of it."));
    }
    Ok(())
}

fn refusal(message: &'static str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, message)
}

/// Implements `pg_promote`. Returns false if the promotion has not ended within `wait`.
///
/// # Errors
/// As [`change`] and [`await_promotion`].
pub(crate) async fn promote(engine: &EngineShared, wait: Option<Duration>) -> Result<bool> {
    Box::pin(begin_promotion(engine, PromotionTarget::Latest, false)).await?;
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
    loop {
        let phase = engine.cluster.catalog().standby().as_ref().map(|standby| standby.phase);
        match phase {
            Some(StandbyPhase::Demoting) => tokio::time::sleep(POLL_INTERVAL).await,
            Some(StandbyPhase::Following | StandbyPhase::Promoting(_)) => return Ok(()),
            Some(StandbyPhase::Fenced(_)) => {
                return Err(refusal("another cluster was promoted before this one had handed over")
                    .detail("This cluster is fenced. The new primary may lack its last commits."));
            }
            None => {
                return Err(refusal("the demotion was canceled, and this cluster remains the primary")
                    .hint("The server log has the reason."));
            }
        }
    }
}
