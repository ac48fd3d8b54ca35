//! Changes a cluster between the roles of primary and standby.
//!
//! Invariants:
//! - A former primary keeps its log until its rows equal a position that the new primary continues.
//! - The steps of a promotion follow each other in order, so a step that was overtaken cannot commit.

use super::{change_log, restore};
use crate::{
    Catalog, Error, ErrorKind, LogParent, Promotion, PromotionStep, PromotionTarget, RelationId, Repository, Result,
    Standby, StandbyChange, StandbyOptions, StandbyPhase,
};
use std::sync::Arc;

pub(super) fn apply(catalog: &mut Catalog, change: &StandbyChange) -> Result<()> {
    match catalog.standby.as_deref().cloned() {
        Some(standby) => change_standby(catalog, standby, change),
        None => change_primary(catalog, change),
    }
}

fn change_primary(catalog: &mut Catalog, change: &StandbyChange) -> Result<()> {
    let (repository, options, phase) = match change {
        StandbyChange::Start { repository, options } => {
            let id = catalog.repositories.require(repository)?.id;
            restore::check_empty(catalog, None).map_err(|error| {
                wrong_state("cannot start a standby because the cluster is not empty")
                    .detail(error.detail_text().unwrap_or_default())
                    .hint("Start it on a new cluster. To make the primary a standby, run DEMOTE.")
            })?;
            (id, options.clone(), StandbyPhase::Following)
        }
        StandbyChange::Demote(options) => (logged_repository(catalog)?, options.clone(), StandbyPhase::Demoting),
        StandbyChange::Fence(by) => (logged_repository(catalog)?, StandbyOptions::default(), StandbyPhase::Fenced(*by)),
        _ => return Err(wrong_state("recovery is not in progress").hint("This cluster is not a standby.")),
    };
    let standby = Standby { id: catalog.version, repository, options, origin: None, phase, failure: None };
    if phase.follows() {
        follow(catalog, standby);
    } else {
        catalog.standby = Some(Arc::new(standby));
    }
    Ok(())
}

fn change_standby(catalog: &mut Catalog, mut standby: Standby, change: &StandbyChange) -> Result<()> {
    use StandbyPhase::{Demoting, Fenced, Following, Promoting};
    match (change, standby.phase) {
        (StandbyChange::Start { repository, options }, Following) => {
            if catalog.repositories.require(repository)?.id != standby.repository {
                return Err(wrong_state("this standby follows another repository"));
            }
            standby.options = options.clone();
        }
        (StandbyChange::Demote(_), Demoting) => {}
        (StandbyChange::Fence(by), Demoting) => standby.phase = Fenced(*by),
        (StandbyChange::Follow { options, origin }, Demoting | Fenced(_)) => {
            follow(catalog, Standby { options: options.clone(), origin: Some(*origin), ..standby });
            return Ok(());
        }
        (StandbyChange::Cancel(_), Demoting) => {
            catalog.standby = None;
            return Ok(());
        }
        (
            StandbyChange::BeginPromotion { target: PromotionTarget::Applied, generation: None },
            Demoting | Fenced(_),
        ) => return promote(catalog, standby.repository, None),
        (StandbyChange::BeginPromotion { target, generation }, Promoting(running))
            if (running.target, running.is_detached) == (*target, generation.is_none()) => {}
        // Only a detachment replaces a promotion, which may be waiting for a repository that is lost.
        (StandbyChange::BeginPromotion { target, generation }, phase @ (Following | Promoting(_)))
            if generation.is_none() || phase == Following =>
        {
            let step = match phase {
                Promoting(Promotion { step: step @ PromotionStep::Applied(_), .. }) => step,
                _ => PromotionStep::Claiming,
            };
            let is_detached = generation.is_none();
            let generation = generation.unwrap_or_default();
            standby.phase = Promoting(Promotion { target: *target, is_detached, generation, step });
            standby.failure = None;
        }
        (StandbyChange::Advance(step), Promoting(running)) if is_next(running.step, *step) => {
            standby.phase = Promoting(Promotion { step: *step, ..running });
        }
        (StandbyChange::Cancel(reason), Promoting(_)) => {
            standby.phase = Following;
            standby.failure = Some(reason.clone());
        }
        (
            StandbyChange::Promote,
            Promoting(Promotion { step: PromotionStep::Applied(end), is_detached, generation, .. }),
        ) if is_detached || end.is_some() => {
            let parent = end.filter(|_| !is_detached).map(|position| LogParent { position, generation });
            return promote(catalog, standby.repository, parent);
        }
        (_, phase) => return Err(not_in_phase(phase)),
    }
    catalog.standby = Some(Arc::new(standby));
    Ok(())
}

fn is_next(step: PromotionStep, next: PromotionStep) -> bool {
    use PromotionStep::{Applied, Applying, Claiming};
    matches!((step, next), (Claiming, Applying { .. }) | (Applying { .. }, Applied(_)))
}

/// Begins to follow, which ends the cluster's own log.
fn follow(catalog: &mut Catalog, standby: Standby) {
    change_log::remove_stream(catalog);
    let id = catalog.version;
    catalog.standby = Some(Arc::new(Standby { id, phase: StandbyPhase::Following, failure: None, ..standby }));
}

/// Makes the cluster a primary. With a parent, it continues that log in the repository. Otherwise it leaves the
/// repository to the other cluster.
fn promote(catalog: &mut Catalog, repository: RelationId, parent: Option<LogParent>) -> Result<()> {
    catalog.standby = None;
    if let Some(shared) = catalog.repositories.values().find(|own| own.id == repository) {
        let mut shared = Repository::clone(shared);
        shared.options.insert("log".to_owned(), if parent.is_some() { "on" } else { "off" }.to_owned());
        if parent.is_none() {
            shared.options.remove("every");
        }
        catalog.repositories.put(shared)?;
    }
    change_log::update(catalog)?;
    if let Some(log) = &mut catalog.change_log {
        Arc::make_mut(log).parent = parent;
    }
    Ok(())
}

fn logged_repository(catalog: &Catalog) -> Result<RelationId> {
    catalog.repositories.logged().map(|repository| repository.id).ok_or_else(|| {
        wrong_state("no repository receives the change log")
            .hint("A standby follows a repository that has the option log 'on'.")
    })
}

fn not_in_phase(phase: StandbyPhase) -> Error {
    let (message, hint) = match phase {
        StandbyPhase::Demoting => ("this cluster is being demoted", "Wait until DEMOTE has finished."),
        StandbyPhase::Fenced(_) => (
            "this cluster is fenced, because another one has been promoted",
            "Run START STANDBY to follow that cluster, or PROMOTE WITH (detach) to make this one independent.",
        ),
        StandbyPhase::Following => ("this cluster is already a standby", "Run PROMOTE to make it the primary."),
        StandbyPhase::Promoting(_) => ("this cluster is being promoted", "Wait until PROMOTE has finished."),
    };
    wrong_state(message).hint(hint)
}

fn wrong_state(message: &'static str) -> Error {
    Error::new(ErrorKind::NotInPrerequisiteState, message)
}
