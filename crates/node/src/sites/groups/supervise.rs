//! Supervises a replica group's driver, which orders the group's log and elects its leader. Starts the driver, and
//! restarts it when it fails or the group's options change.
//!
//! The *roster* is the stored record of the group's members and quorum configuration. A member's *watermark* is the
//! last committed log position that it acknowledged.
//!
//! Invariant: no two drivers have the same epoch ([`super::replication::epochs`]). Checked in `epochs::next`.
//! Test: `replaced_driver_is_fenced_on_postgres`.

use super::host::supervised::{LossRecovery, Resumption, SupervisedGroup};
use super::host::{drain, election, reconfigure, roster_store};
use super::replication::driver::Driver;
use super::replication::rollback::RollbackDetector;
use super::replication::roster::{Roster, Watermarks};
use super::replication::setup::DriverSetup;
use super::replication::tasks::{rebuild, seal};
use super::transactions::status;
use super::upgrade;
use crate::cluster::term::Term;
use atoll_model::{Error, Result, SiteId};
use atoll_ports::task::{TaskError, TaskSet};
use atoll_protocol::Backoff;
use atoll_protocol::group::{self, Epoch, MemberRole, QuorumConfig};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Backoff before restarting a failed driver.
const RESTART_BACKOFF: Backoff =
    Backoff { initial_delay: Duration::from_millis(100), max_delay: Duration::from_secs(2) };

/// Runs drivers until the group is stopped.
pub(super) async fn run(group: Arc<SupervisedGroup>, generation: u32) {
    let mut setups = group.setup.subscribe();
    let drivers = async {
        let mut watermarks = Watermarks::new();
        let mut failures = 0_u32;
        let mut last_cause = String::new();
        loop {
            let Some(setup) = setups.borrow_and_update().clone() else { return };
            let epoch = group.epochs.next(generation);
            let stop_token = group.stopped.child_token();
            let _cancel_guard = stop_token.clone().drop_guard();
            let changed = async {
                wait_for_restart(&group, &setup, &mut setups).await;
                let _gate = drain::force(&group).await;
                stop_token.cancel();
            };
            let failure = tokio::select! {
                result = drive(&group, setup.clone(), epoch, stop_token.clone(), watermarks.clone()) => result.err(),
                () = changed => None,
            };
            stop_token.cancel();
            if let Some(driver) = group.current_driver().ok().filter(|driver| driver.epoch == epoch) {
                watermarks = driver.update_watermarks();
                if !driver.is_upgrading() && driver.with_state(|state| state.log.committed() > 0) {
                    (failures, last_cause) = (0, String::new());
                }
            }
            let Some(error) = failure else { continue };
            // Failures are expected while all nodes shut down together.
            let is_leaving = |term: &Arc<Term>| term.watch_view().borrow().leaving.contains(&term.me());
            let is_stopping = group.stopped.is_cancelled() || setup.node.term.as_ref().is_some_and(is_leaving);
            if last_cause != error.message() && !is_stopping {
                tracing::warn!(group = setup.group.name, %error, "restarting the driver of a replica group");
                last_cause = error.message().to_owned();
            }
            *group.driver.lock() = Err(error);
            failures = failures.saturating_add(1);
            let _ = timeout(RESTART_BACKOFF.after(failures), setups.changed()).await;
        }
    };
    group.stopped.run_until_cancelled(drivers).await;
    *group.driver.lock() = Err(Error::new(atoll_model::ErrorKind::SiteUnavailable, "the replica group is stopped"));
    // A leader may have been installed just before the group was stopped.
    group.leader_slot.clear();
}

/// Waits for a change that the driver which started with `initial` cannot make while it runs.
async fn wait_for_restart(
    group: &SupervisedGroup,
    initial: &Arc<DriverSetup>,
    setups: &mut watch::Receiver<Option<Arc<DriverSetup>>>,
) {
    let mut current = initial.clone();
    while setups.changed().await.is_ok() {
        let next = setups.borrow_and_update().clone();
        let Some(next) = next.filter(|next| current.can_change_to(next) && group.recovery.lock().is_none()) else {
            return;
        };
        current = next;
    }
}

/// Runs one driver, which ends with an error unless it has upgraded the group. `watermarks` are those of the previous
/// driver.
async fn drive(
    group: &Arc<SupervisedGroup>,
    setup: Arc<DriverSetup>,
    epoch: Epoch,
    stop_token: CancellationToken,
    watermarks: Watermarks,
) -> Result<()> {
    let recovery = group.recovery.lock().take();
    let started = match recovery {
        None => start(group, &setup, epoch, stop_token, watermarks, None).await,
        Some(LossRecovery { resumption, result_sender }) => {
            let started = start_after_loss(group, &setup, epoch, stop_token, watermarks, resumption).await;
            let _ = result_sender.send(started.clone().map(drop));
            started
        }
    };
    let (driver, roster) = started?;
    let tasks = async { run_tasks(group, &driver, roster).await.err().unwrap_or_else(|| end_cause(&driver)) };
    if driver.is_upgrading() {
        return Box::pin(upgrade::run(group, &driver, tasks)).await;
    }
    Err(tasks.await)
}

/// Records the acceptance of data loss in the roster, and creates a driver that continues the group.
async fn start_after_loss(
    group: &SupervisedGroup,
    setup: &Arc<DriverSetup>,
    epoch: Epoch,
    stop_token: CancellationToken,
    mut watermarks: Watermarks,
    resumption: Resumption,
) -> Result<(Arc<Driver>, Roster)> {
    let survivor = match resumption {
        Resumption::IntactLog => None,
        Resumption::From(member) | Resumption::Alone(member) => Some(member),
    };
    let accept = move |roster: &mut Roster| {
        if let Resumption::Alone(member) = resumption {
            roster.former_members = roster.sites_to_retire(&[member]);
            roster.quorum_config = QuorumConfig { members: [member].into(), failures: 0 };
        }
        roster.reconcile = true;
        if survivor.is_some() {
            roster.watermarks.clear();
            (roster.conflict, roster.loss_accepted) = (None, epoch);
        }
    };
    roster_store::store(group, setup, accept).await?;
    let from = survivor.map(|member| setup.catalog.sites().name_of(member));
    tracing::warn!(
        group = setup.group.name,
        from = from.as_deref(),
        "a replica group continues after data loss was accepted"
    );
    if survivor.is_some() {
        watermarks.clear();
    }
    let (driver, roster) = start(group, setup, epoch, stop_token, watermarks, survivor).await?;
    if let Some(survivor) = survivor {
        promote(&driver, survivor).await?;
        driver.update_state(|state| state.log.recover_from(survivor));
    }
    group.leader_slot.expect_leader();
    Ok((driver, roster))
}

/// Creates a driver. Fails if the roster records a member with commits that are missing from the log.
async fn start(
    group: &SupervisedGroup,
    setup: &Arc<DriverSetup>,
    epoch: Epoch,
    stop_token: CancellationToken,
    watermarks: Watermarks,
    survivor: Option<SiteId>,
) -> Result<(Arc<Driver>, Roster)> {
    let roster = roster_store::load(group, setup, epoch).await?;
    if let Some(member) = roster.conflict {
        let error = group.conflict_error(&setup.group, member);
        group.block(error.clone());
        return Err(error);
    }
    group.unblock();
    let target_config = setup.quorum_config();
    let members = roster
        .quorum_config
        .members
        .union(&target_config.members)
        .map(|member| setup.open_member_with_log(*member, roster.uses_node_log))
        .collect::<Result<Vec<_>>>()?;
    let log = group::Driver::new(epoch, roster.quorum_config.clone(), target_config);
    let rollbacks = RollbackDetector::new(&roster, watermarks, survivor);
    let driver = Driver::new(setup.clone(), log, members, stop_token, group.epochs.clone(), rollbacks);
    *group.driver.lock() = Ok(driver.clone());
    Ok((driver, roster))
}

/// Explains why a driver ended although none of its tasks failed.
fn end_cause(driver: &Driver) -> Error {
    match driver.with_state(|state| state.fenced_by.clone()) {
        Some(member) => driver.unavailable(format!(
            "member \"{member}\" has promised a later epoch: another server drives the group, or the data directory \
             was restored"
        )),
        None => driver.unavailable("its log could not be read from the member that had it"),
    }
}

/// Runs a driver's tasks until it stops or one of them fails.
async fn run_tasks(group: &Arc<SupervisedGroup>, driver: &Arc<Driver>, roster: Roster) -> Result<()> {
    let Roster { former_members, watermarks, reconcile, .. } = roster;
    let mut tasks = TaskSet::default();
    tasks.spawn(reconfigure::run(group.clone(), driver.clone(), former_members));
    if !driver.is_upgrading() {
        tasks.spawn(election::run(group.clone(), driver.clone(), reconcile));
    }
    tasks.spawn(driver.clone().log_idle_outcomes());
    tasks.spawn(status::log_data_loss(driver.clone()));
    tasks.spawn(roster_store::persist_watermarks(group.clone(), driver.clone(), watermarks));
    let first_failure = async {
        while let Some(result) = tasks.join_next().await {
            result.map_err(TaskError::into_error)??;
        }
        Ok(())
    };
    driver.stopped.run_until_cancelled(first_failure).await.unwrap_or(Ok(()))
}

/// Makes the member from which the group continues after data loss a voter. Call it before the driver starts its tasks.
async fn promote(driver: &Driver, survivor: SiteId) -> Result<()> {
    let member = driver.open_member(survivor)?;
    let store = member.log();
    let promotion = async {
        let has_log = driver.uses_node_log || store.exists().await?;
        if has_log && store.seal(driver.epoch).await?.0.role != MemberRole::Blank {
            return store.promote(driver.epoch).await;
        }
        seal::check_not_converted(driver, &member).await?;
        if has_log {
            rebuild::remove_tables(driver, &member).await?;
        }
        // No member has complete data, so the group starts empty.
        store.create(driver.epoch, MemberRole::Voter).await
    };
    promotion.await.map_err(|error| member.annotate_error(&error))
}
