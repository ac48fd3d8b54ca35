//! Repairs of a replica group that an operator requests: continuing after data loss, and rebuilding one member. The
//! group's *driver*, which orders its log on its host, carries them out.
//!
//! Invariant: data loss is accepted only for a group that cannot otherwise start serving. The acceptance is recorded in
//! the roster (the group's stored membership state) before any member is changed. After a crash between these two
//! steps, the group is still unavailable and the request can be repeated. Test: `restores_on_postgresql`.

use crate::sites::groups::errors::unavailable;
use crate::sites::groups::host::supervised::{LossRecovery, Resumption, SupervisedGroup};
use crate::sites::groups::log::log_store::Inspection;
use crate::sites::groups::replication::check::CATCH_UP_TIMEOUT;
use crate::sites::groups::replication::driver::DriverState;
use crate::sites::groups::replication::rollback::RollbackDetector;
use crate::sites::groups::replication::roster::Roster;
use crate::sites::groups::replication::setup::DriverSetup;
use crate::sites::groups::site::GroupSite;
use atoll_model::{Error, ErrorKind, NodeId, Result, SiteId};
use atoll_ports::join::join_all;
use atoll_ports::site::Site as _;
use atoll_protocol::group::Progress;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Time that the other members have to store a batch, in order to show that the group needs no member of a node.
const SURVIVAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Recovers a group that is unavailable because it lost data. The group continues from its most advanced member and
/// rebuilds the others.
///
/// Returns false, and changes nothing, if the group can recover by itself or too few members respond to commit
/// anything.
///
/// # Errors
/// Any error from reading the roster or preparing the member.
pub(crate) async fn accept_loss(site: &GroupSite, group: SiteId) -> Result<bool> {
    let supervised = site.supervised();
    let Some(setup) = supervised.current_setup() else { return Ok(false) };
    let Some(roster) = Roster::read(&*setup.begin_home_branch().await?, group)? else { return Ok(false) };
    let driver = supervised.current_driver().ok();
    let resumption = if driver.as_ref().is_some_and(|driver| driver.with_state(has_complete_voter)) {
        if supervised.blocking_error().is_none() {
            return Ok(false);
        }
        Resumption::IntactLog
    } else {
        let watermarks = driver.map(|driver| driver.update_watermarks()).unwrap_or_default();
        let detector = RollbackDetector::new(&roster, watermarks, None);
        let Some(survivor) = choose_survivor(supervised, &setup, &roster, &detector).await else { return Ok(false) };
        Resumption::From(survivor)
    };
    resume(supervised, &setup, resumption).await.map(|()| true)
}

/// Replaces the group's driver with one that accepts data loss.
pub(crate) async fn resume(supervised: &SupervisedGroup, setup: &DriverSetup, resumption: Resumption) -> Result<()> {
    let (result_sender, outcome) = oneshot::channel();
    *supervised.recovery.lock() = Some(LossRecovery { resumption, result_sender });
    supervised.setup.send_modify(|_| ());
    let Some(Ok(outcome)) = supervised.stopped.run_until_cancelled(outcome).await else {
        return Err(unavailable(&setup.group.name, "its recovery was interrupted"));
    };
    outcome?;
    // Wait a limited time for a leader. A small group is serving again by then. A large one may still be rebuilding its
    // members.
    supervised.leader_slot.leader().await;
    Ok(())
}

/// Returns true if a voter has the whole committed log, so that the driver can rebuild the other members by itself.
fn has_complete_voter(state: &DriverState) -> bool {
    let log = &state.log;
    state.members_where(Progress::votes).map(|member_state| member_state.member.id()).any(|id| match log.committed() {
        0 => log.adopted_from() == Some(id),
        committed => log.progress(id).is_some_and(|progress| progress.matched >= committed),
    })
}

/// Returns the most advanced reachable member, or `None` if no data was lost or too few members are reachable.
async fn choose_survivor(
    group: &SupervisedGroup,
    setup: &DriverSetup,
    roster: &Roster,
    detector: &RollbackDetector,
) -> Option<SiteId> {
    let reachable = inspect_members(setup, &roster.quorum_config.members).await;
    // Members that are merely down have lost nothing, and may have the latest commits.
    let intact = reachable.iter().filter(|(id, inspection)| detector.is_intact(*id, inspection)).count();
    let has_lost_nothing = intact >= roster.quorum_config.seal_quorum() || intact == reachable.len();
    if (roster.conflict.is_none() && has_lost_nothing) || reachable.len() < roster.quorum_config.commit_quorum() {
        return None;
    }
    for (id, inspection) in &reachable {
        group.epochs.advance_past(*id, inspection.epoch);
    }
    reachable.iter().max_by_key(|(_, inspection)| inspection.advancement()).map(|(id, _)| *id)
}

/// Returns the state of each member that responds.
pub(crate) async fn inspect_members(setup: &DriverSetup, members: &BTreeSet<SiteId>) -> Vec<(SiteId, Inspection)> {
    let responses = join_all(members.iter().map(|id| timeout(CATCH_UP_TIMEOUT, inspect(setup, *id)))).await;
    members.iter().zip(responses).filter_map(|(id, response)| Some((*id, response.ok()?.ok()?))).collect()
}

async fn inspect(setup: &DriverSetup, id: SiteId) -> Result<Inspection> {
    let member = setup.open_member(id)?;
    if member.log().exists().await? { member.log().inspect().await } else { Ok(Inspection::default()) }
}

/// Cancels the rebuild of a member, or lets a cancelled one continue. Returns false if there is no such rebuild.
///
/// # Errors
/// `NotInPrerequisiteState` if the group needs the member for a quorum.
pub(crate) async fn cancel_rebuild(site: &GroupSite, member: SiteId, is_cancelled: bool) -> Result<bool> {
    let driver = site.leader_after_drain().await?.handle.driver.clone();
    driver.update_state(|state| {
        let Some(is_rebuilding) = state.log.progress(member).map(Progress::is_rebuilding) else { return Ok(false) };
        if is_cancelled && !is_rebuilding {
            return Ok(false);
        }
        if is_cancelled && !state.log.has_quorum() {
            let message = format!("cannot cancel the rebuild of a member of replica group \"{}\"", driver.name());
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message).detail("Commits are waiting for it."));
        }
        let was_cancelled = std::mem::replace(&mut state.member_mut(member).is_rebuild_cancelled, is_cancelled);
        Ok(was_cancelled != is_cancelled)
    })
}

/// Rebuilds a member from another one. With `wait`, it returns when the member is a voter again. Otherwise it returns
/// when the member is blank, so that a later driver would continue the rebuild.
///
/// # Errors
/// - `UndefinedObject` if the site is not a member.
/// - `NotInPrerequisiteState` if the member is down, or the group has no quorum without it.
/// - `SiteUnavailable` if the rebuild was interrupted.
pub(crate) async fn rebuild_member(site: &GroupSite, member: SiteId, wait: bool) -> Result<()> {
    let catalog = site.supervised().catalog();
    let group = site.id();
    let group_name = catalog.sites().name_of(group);
    let name = catalog.sites().name_of(member);
    if !catalog.sites().storage_sites(group).contains(&member) {
        let message = format!("site \"{name}\" is not a member of replica group \"{group_name}\"");
        return Err(Error::new(ErrorKind::UndefinedObject, message));
    }
    let driver = site.leader_after_drain().await?.handle.driver.clone();
    let has_started = driver.update_state(|state| {
        let has_started = state.log.rebuild(member);
        if has_started {
            state.member_mut(member).problem = None;
        }
        has_started
    });
    if !has_started {
        let message = format!("cannot rebuild member \"{name}\" of replica group \"{group_name}\" now");
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message)
            .detail("The member must be reachable, and the other members must form a quorum without it.")
            .hint("Start the members that atoll.group_members shows as down."));
    }
    let outcome = |state: &DriverState| {
        let member_state = &state.members[&member];
        match (state.log.progress(member), &member_state.problem) {
            (Some(progress), _) if progress.votes() && !progress.diverged => Some(Ok(())),
            (Some(_), _) if !wait && member_state.is_blank => Some(Ok(())),
            // The member being copied from applied DDL during the copy. The driver restarts the rebuild automatically.
            (Some(_), Some(error)) if error.kind() == ErrorKind::SerializationFailure => None,
            (Some(progress), Some(error)) if !progress.follows() && !progress.is_rebuilding() => {
                Some(Err(member_state.member.annotate_error(error)))
            }
            (Some(_), _) => None,
            (None, _) => Some(Ok(())),
        }
    };
    let result = driver.stopped.run_until_cancelled(driver.wait_until(outcome)).await;
    result.unwrap_or_else(|| Err(driver.unavailable(format!("the rebuild of member \"{name}\" was interrupted"))))
}

/// Commits a batch, and returns the members outside `node` that then have the whole log. The list is empty unless they
/// can commit and open the group by themselves.
///
/// # Errors
/// `SiteUnavailable` if the group has no leader.
pub(crate) async fn commit_without(site: &GroupSite, node: NodeId) -> Result<Vec<SiteId>> {
    let driver = site.leader_after_drain().await?.handle.driver.clone();
    let catalog = site.supervised().catalog();
    let lost: Vec<SiteId> =
        catalog.sites().values().filter(|site| site.node() == Some(node)).map(|site| site.id).collect();
    let survivors = async {
        let index = driver.barrier().await.ok()?;
        Some(driver.wait_until(|state| state.log.survivors(&lost, index)).await)
    };
    Ok(timeout(SURVIVAL_TIMEOUT, survivors).await.ok().flatten().unwrap_or_default())
}
