//! Runs the replay of the primary's change log on a standby's coordinator, from the first copy to a promotion.
//!
//! Invariant: all progress is in the stored position, so the work can be dropped and begun again at any time.

use super::rounds::POLL_INTERVAL;
use crate::backups::{self, Job};
use crate::commands::cluster::copy_for_standby;
use crate::shared::EngineShared;
use atoll_backup::RepositoryStore;
use atoll_backup::replay::{Follower, ReplayContext, Step, finish_replay, open_first_copy};
use atoll_model::{
    CatalogVersion, Error, ErrorKind, Promotion, PromotionStep, PromotionTarget, Repository, Result, Standby,
    StandbyChange, StandbyPhase, clock,
};
use atoll_ports::session::ObjectStoreRef;
use atoll_ports::standby::ReplayStatus;
use atoll_ports::supervisor::JobHandle;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::sleep;

/// The interval between searches for the next segment.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum delay before a retry.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// What the replay depends on. A change interrupts it, because it may be waiting for a repository that is lost.
#[derive(PartialEq)]
struct Assignment {
    standby: CatalogVersion,
    repository: Arc<Repository>,
    /// The target of a promotion that does not apply the whole log.
    early_end: Option<PromotionTarget>,
}

impl Assignment {
    fn of(engine: &EngineShared) -> Option<Assignment> {
        let catalog = engine.cluster.catalog();
        let standby = catalog.standby().as_ref().filter(|standby| standby.phase.follows())?;
        let early_end = promotion(standby).map(|own| own.target).filter(|target| *target != PromotionTarget::Latest);
        let repository = catalog.standby_repository()?.clone();
        engine.cluster.is_cluster_coordinator().then_some(Assignment { standby: standby.id, repository, early_end })
    }
}

fn promotion(standby: &Standby) -> Option<Promotion> {
    if let StandbyPhase::Promoting(promotion) = standby.phase { Some(promotion) } else { None }
}

/// The problem that is known to be stored for the status.
#[derive(Default)]
struct ProblemReport(Option<Option<String>>);

impl ProblemReport {
    /// Stores a problem or its absence. After a failure, the next call tries again.
    async fn set(&mut self, engine: &EngineShared, problem: Option<String>) {
        if self.0.as_ref() == Some(&problem) {
            return;
        }
        if let Some(problem) = problem.as_deref() {
            tracing::warn!(problem, "the standby has stopped applying the change log");
        }
        let stored = ReplayStatus::store_problem(&*engine.cluster, problem.as_deref()).await;
        self.0 = stored.is_ok().then_some(problem);
    }
}

/// Runs until this node is not the coordinator of a cluster that follows.
pub(super) async fn run(engine: Weak<EngineShared>, job: JobHandle) {
    while let Some(assignment) = engine.upgrade().and_then(|engine| Assignment::of(&engine)) {
        let changed = async {
            while engine.upgrade().and_then(|engine| Assignment::of(&engine)).as_ref() == Some(&assignment) {
                sleep(POLL_INTERVAL / 3).await;
            }
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = Box::pin(replay(&engine, &assignment.repository, &job)) => {}
        }
    }
}

/// Runs rounds until the engine is dropped.
async fn replay(engine: &Weak<EngineShared>, repository: &Repository, job: &JobHandle) {
    let mut following = None;
    let mut report = ProblemReport::default();
    while let Some(engine) = engine.upgrade() {
        let result = Box::pin(round(&engine, repository, &mut following, &mut report)).await;
        let (delay, problem) = match result {
            Ok(step) => {
                job.record_success();
                match step {
                    Step::Advanced => (Duration::ZERO, None),
                    Step::AtEnd | Step::AtLimit => (IDLE_INTERVAL, None),
                    Step::AtGap(gap) => (IDLE_INTERVAL, Some(format!("{gap}; waiting for a later backup"))),
                }
            }
            Err(error) => {
                following = None;
                // Conflicts with the standby's own moves and splits pass.
                let problem = (!error.kind().sqlstate().starts_with("40")).then(|| describe(&error));
                (job.record_failure(&error).min(MAX_RETRY_DELAY), problem)
            }
        };
        report.set(&engine, problem).await;
        drop(engine);
        if delay.is_zero() { tokio::task::yield_now().await } else { sleep(delay).await }
    }
}

fn describe(error: &Error) -> String {
    let parts = [Some(error.message()), error.detail_text(), error.hint_text()];
    Vec::from_iter(parts.into_iter().flatten().map(|part| part.trim_end_matches('.'))).join(". ")
}

async fn round(
    engine: &Arc<EngineShared>,
    repository: &Repository,
    following: &mut Option<(RepositoryStore, Follower)>,
    report: &mut ProblemReport,
) -> Result<Step> {
    let cluster = &*engine.cluster;
    let catalog = cluster.catalog();
    let Some(standby) = catalog.standby().clone().filter(|own| own.phase.follows()) else { return Ok(Step::AtEnd) };
    let promotion = promotion(&standby);
    let ending = promotion.filter(|own| matches!(own.step, PromotionStep::Applying { .. }));
    let delay = i64::try_from(standby.options.delay.as_micros()).unwrap_or(i64::MAX);
    let limit = match promotion {
        Some(Promotion { step: PromotionStep::Applied(_), .. }) => return Ok(Step::AtEnd),
        Some(Promotion { target: PromotionTarget::Applied, .. }) => {
            let Some(ending) = ending else { return Ok(Step::AtLimit) };
            return finish_replay(cluster, &standby, ending).await.map(|()| Step::AtLimit);
        }
        Some(Promotion { target: PromotionTarget::Time(time), .. }) if ending.is_some() => Some(time),
        Some(Promotion { target: PromotionTarget::Time(time), .. }) => {
            Some(time.min(clock::now().saturating_sub(delay)))
        }
        _ => (delay > 0 && ending.is_none()).then(|| clock::now().saturating_sub(delay)),
    };
    let (store, follower) = match following.take() {
        Some((store, follower)) => (store, Some(follower)),
        None => (engine.repository(repository).await?, None),
    };
    let site = catalog.services().object_store();
    let cx = ReplayContext {
        cluster: engine.cluster.clone(),
        standby: standby.clone(),
        store,
        blobs: engine.objects(ObjectStoreRef::Site(site)).map(|store| (store, site.map(|site| site.name.clone()))),
        spill_dir: engine.read_engine.spill_dir(),
    };
    let mut follower = match follower {
        Some(follower) => follower,
        None => match ReplayStatus::load(cluster).await?.applied {
            Some(applied) => Follower::new(&cx, applied),
            None => {
                Box::pin(first_copy(engine, &cx, limit, ending.is_some(), report)).await?;
                return Ok(Step::Advanced);
            }
        },
    };
    let step = Box::pin(follower.step(&cx, limit, ending.is_some())).await;
    let Some(ending) = ending else {
        *following = Some((cx.store, follower));
        return step;
    };
    let obstacle = match &step {
        Ok(Step::Advanced) => {
            *following = Some((cx.store, follower));
            return step;
        }
        Ok(Step::AtEnd) if limit.is_some() => "the change log ends before that time".to_owned(),
        Ok(Step::AtEnd | Step::AtLimit) => return finish_replay(cluster, &standby, ending).await.and(step),
        Ok(Step::AtGap(gap)) => format!("{gap}; use PROMOTE AS OF with the time applied_until in atoll.standby"),
        Err(error) if is_lasting(error) => error.message().to_owned(),
        Err(_) => return step,
    };
    backups::standby::change(engine, StandbyChange::Cancel(obstacle)).await.and(step)
}

/// Returns true if a retry would fail in the same way, so that a promotion should not wait for it.
fn is_lasting(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::DataCorrupted | ErrorKind::NotInPrerequisiteState | ErrorKind::NotSupported)
}

async fn first_copy(
    engine: &Arc<EngineShared>,
    cx: &ReplayContext,
    limit: Option<i64>,
    is_ending: bool,
    report: &mut ProblemReport,
) -> Result<()> {
    let (source, copy) = match open_first_copy(cx, limit).await {
        Err(error) if is_ending && is_lasting(&error) => {
            return backups::standby::change(engine, StandbyChange::Cancel(error.message().to_owned())).await;
        }
        opened => opened?,
    };
    report.set(engine, None).await;
    let job = Job::start(&engine.cluster, "restore", cx.store.name(), None).await;
    let result = job.progress.unless_cancelled(copy_for_standby(engine, cx, source, copy, &job.progress)).await;
    job.finish(result).await
}
