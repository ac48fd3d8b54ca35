//! Runs the replication task of each member of a replica group, and changes the members while the driver keeps running.
//! Transactions continue during a change, unless the leader leaves the group.
//!
//! Invariant: each site has at most one task, so it cannot rejoin while its tables are being removed. Such a change
//! restarts the driver, as does one that cancels a pending change. Checked in `run`.

use super::driver::{Driver, DriverState};
use super::supervise::{DriverSetup, SupervisedGroup};
use super::{replicate, roster};
use atoll_model::{Error, Result, SiteId, invariant};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Time that a change waits for the joint phase of the previous one, which cannot end if a new member has failed.
const JOINT_PHASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps the driver's members equal to those of the group's definition. Fails if the driver must be restarted.
pub(super) async fn run(
    group: Arc<SupervisedGroup>,
    driver: Arc<Driver>,
    former_members: BTreeSet<SiteId>,
) -> Result<()> {
    let mut setups = group.setup.subscribe();
    // The definition may have changed while the driver started.
    setups.mark_changed();
    let mut sites = former_members;
    driver.with_state(|state| sites.extend(state.members.keys()));
    let mut tasks = JoinSet::new();
    for id in &sites {
        tasks.spawn(run_member(group.clone(), driver.clone(), *id));
    }
    tasks.spawn(complete_changes(group.clone(), driver.clone()));
    loop {
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => {
                sites.remove(&ended.unwrap_or_else(|panic| Err(Error::internal(panic.to_string())))?);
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
        replicate::run(driver.clone(), id).await;
    }
    roster::retire_member(group, driver, id).await.map(|()| id)
}

/// Stores each new quorum configuration. Returns only with an error.
async fn complete_changes(group: Arc<SupervisedGroup>, driver: Arc<Driver>) -> Result<SiteId> {
    loop {
        roster::change_quorum_config(group.clone(), driver.clone()).await?;
    }
}

/// Starts the change to the members of `setup`, and returns the new ones. `sites` are those that have a task.
async fn begin_change(driver: &Driver, setup: Arc<DriverSetup>, sites: &BTreeSet<SiteId>) -> Result<Vec<SiteId>> {
    let target = setup.quorum_config();
    if target != driver.latest_setup().quorum_config() {
        let _ = timeout(JOINT_PHASE_TIMEOUT, driver.wait_until(|state| (!state.log.is_joint()).then_some(()))).await;
    }
    let joining: Vec<SiteId> = target.members.difference(sites).copied().collect();
    let members = joining.iter().map(|id| setup.open_member(*id, driver.uses_node_log)).collect::<Result<Vec<_>>>()?;
    driver.set_latest_setup(setup);
    driver.update_state(|state: &mut DriverState| {
        let is_rejoining = target.members.intersection(sites).any(|id| state.log.progress(*id).is_none());
        if is_rejoining || !state.log.change_to(target) {
            return Err(driver.unavailable("its members were changed again before the previous change was complete"));
        }
        members.into_iter().for_each(|member| driver.add_member(state, member));
        Ok(joining)
    })
}
