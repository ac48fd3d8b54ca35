//! Runs the replication task of each member of a replica group, and changes the members while the driver keeps running.
//! Transactions continue during a change, unless the leader leaves the group.
//!
//! Invariant: each site has at most one task, so it cannot rejoin while its tables are being removed. Such a change
//! restarts the driver, as does one that cancels a pending change. Checked in `run`.

use super::handover::{Handover, Urgency};
use super::roster_store;
use super::supervised::SupervisedGroup;
use crate::sites::groups::replication::driver::{Driver, DriverState};
use crate::sites::groups::replication::roster::Roster;
use crate::sites::groups::replication::setup::DriverSetup;
use crate::sites::groups::replication::tasks::{rebuild, replicate};
use atoll_model::{Result, SiteId, invariant, probes};
use atoll_ports::task::{self, TaskError, TaskSet, delay_point};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time that a change waits for the joint phase of the previous one, which cannot end if a new member has failed.
const JOINT_PHASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps the driver's members equal to those of the group's definition. Fails if the driver must be restarted.
pub(crate) async fn run(
    group: Arc<SupervisedGroup>,
    driver: Arc<Driver>,
    former_members: BTreeSet<SiteId>,
) -> Result<()> {
    let mut setups = group.setup.subscribe();
    // The definition may have changed while the driver started.
    setups.mark_changed();
    let mut sites = former_members;
    driver.with_state(|state| sites.extend(state.members.keys()));
    let mut tasks = TaskSet::default();
    for id in &sites {
        tasks.spawn(run_member(group.clone(), driver.clone(), *id));
    }
    tasks.spawn(complete_changes(group.clone(), driver.clone()));
    loop {
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => {
                sites.remove(&ended.map_err(TaskError::into_error)??);
                continue;
            }
            // This cannot fail, because `group` owns the sender.
            _ = setups.changed() => {}
        }
        let Some(setup) = setups.borrow_and_update().clone() else { continue };
        if !driver.latest_setup().can_change_to(&setup) {
            // The supervisor is about to restart the driver.
            continue;
        }
        for id in begin_change(&driver, setup, &sites).await? {
            let is_new = sites.insert(id);
            invariant!(is_new, "site {id} has one task in replica group {}", driver.name());
            tasks.spawn(run_member(group.clone(), driver.clone(), id));
        }
    }
}

/// Replicates the log to a site while it is a member, and then removes its tables.
async fn run_member(group: Arc<SupervisedGroup>, driver: Arc<Driver>, id: SiteId) -> Result<SiteId> {
    if driver.with_state(|state| state.log.progress(id).is_some()) {
        task::assistable(replicate::run(driver.clone(), id)).await;
    }
    retire_member(group, driver, id).await.map(|()| id)
}

/// Stores each new quorum configuration. Returns only with an error.
async fn complete_changes(group: Arc<SupervisedGroup>, driver: Arc<Driver>) -> Result<SiteId> {
    loop {
        change_quorum_config(group.clone(), driver.clone()).await?;
    }
}

/// Starts the change to the members of `setup`, and returns the new ones. `sites` are those that have a task.
async fn begin_change(driver: &Driver, setup: Arc<DriverSetup>, sites: &BTreeSet<SiteId>) -> Result<Vec<SiteId>> {
    let target = setup.quorum_config();
    if target != driver.latest_setup().quorum_config() {
        let _ = timeout(JOINT_PHASE_TIMEOUT, driver.wait_until(|state| (!state.log.is_joint()).then_some(()))).await;
    }
    let joining: Vec<SiteId> = target.members.difference(sites).copied().collect();
    let members =
        joining.iter().map(|id| setup.open_member_with_log(*id, driver.uses_node_log)).collect::<Result<Vec<_>>>()?;
    driver.set_latest_setup(setup);
    driver.update_state(|state: &mut DriverState| {
        let is_rejoining = target.members.intersection(sites).any(|id| state.log.progress(*id).is_none());
        if is_rejoining || !state.log.change_to(target) {
            probes::rare("groups: a change of members has overtaken another");
            return Err(driver.unavailable("its members were changed again before the previous change was complete"));
        }
        members.into_iter().for_each(|member| driver.add_member(state, member));
        Ok(joining)
    })
}

/// Completes a pending change of the quorum configuration.
async fn change_quorum_config(group: Arc<SupervisedGroup>, driver: Arc<Driver>) -> Result<()> {
    let pending_config = |state: &DriverState| match state.log.config_to_store() {
        Some(quorum_config) => Some(Some(quorum_config.clone())),
        None => (state.log.needs_batch() && state.log.committed() > 0).then_some(None),
    };
    let quorum_config = loop {
        match driver.wait_for_roster_change(pending_config).await {
            Some(quorum_config) => break quorum_config,
            None => driver.barrier().await?,
        };
    };
    let remaining = quorum_config.members.clone();
    let change = move |roster: &mut Roster| {
        let members: Vec<SiteId> = quorum_config.members.iter().copied().collect();
        roster.former_members = roster.sites_to_retire(&members);
        roster.quorum_config = quorum_config.clone();
    };
    delay_point("groups: before a configuration is stored").await;
    roster_store::store(&group, &driver.setup, change).await?;
    delay_point("groups: after a configuration is stored").await;
    if let Some(state) = Handover(&group).leadership().filter(|state| !remaining.contains(&state.leader))
        && let Some((successor, _)) = state.candidates.first()
    {
        probes::rare("groups: the leader leaves its group");
        Handover(&group).transfer(*successor, Urgency::Forced).await;
    }
    driver.update_state(|state| state.log.mark_config_stored());
    tracing::info!(group = driver.name(), "the members and quorum of a replica group now match its definition");
    Ok(())
}

/// Removes the tables of a former member if it is reachable, and deletes it from the roster.
async fn retire_member(group: Arc<SupervisedGroup>, driver: Arc<Driver>, id: SiteId) -> Result<()> {
    // The former member's site may have been dropped.
    if let Ok(member) = driver.open_member(id) {
        rebuild::retire(&driver, &member).await;
    }
    roster_store::store(&group, &driver.setup, move |roster| roster.former_members.retain(|site| *site != id))
        .await
        .map(drop)
}
