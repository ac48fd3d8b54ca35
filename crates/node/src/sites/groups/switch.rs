//! Moves a group of embedded members from the log table to the node log, once all nodes are upgraded. To be removed in
//! release 0.5.0.
//!
//! The switch is one write of the roster. Later drivers convert each member when they seal it
//! ([`super::embedded::node_log`]). The indexes and epochs of the log continue.
//!
//! Invariant: when that write begins, no transaction is in doubt, every member has applied the whole log, and the
//! driver logs nothing more. Checked in `attempt`. Test: `switch_to_the_node_log_survives_crash_at_any_step`.

use super::host::handover::Handover;
use super::host::supervised::SupervisedGroup;
use super::host::{drain, roster_store};
use super::replication::check::CommitPause;
use super::replication::driver::{Driver, DriverState};
use super::replication::member::Member;
use atoll_model::{SiteId, invariant};
use atoll_ports::group::LogRequest;
use atoll_protocol::Backoff;
use atoll_protocol::group::{Epoch, Index, Progress};
use futures::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Interval between checks for whether the group can switch.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time that open transactions have to finish, and that members have to apply the log.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff after an attempt that has delayed transactions in vain.
const RETRY_BACKOFF: Backoff = Backoff { initial_delay: Duration::from_secs(2), max_delay: Duration::from_secs(60) };

/// Resolves when the driver of `epoch` has stopped for the switch. Never resolves if its group needs none.
pub(super) async fn run(group: &SupervisedGroup, epoch: Epoch) {
    let mut failures = 0_u32;
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(driver) = group.current_driver().ok().filter(|driver| driver.epoch == epoch) else { continue };
        if driver.uses_node_log || !driver.is_embedded {
            return std::future::pending().await;
        }
        if driver.with_state(|state| state.has_converted_member) {
            return switch(group, &driver).await;
        }
        if driver.setup.supports_node_log()
            && drain::serving_member(group).is_some()
            && Handover(group).wait_for_open_branches(STEP_TIMEOUT).await
            && catch_up(&driver, driver.with_state(|state| state.log.committed())).await
            && all_have_node_logs(&driver).await
        {
            if attempt(group, &driver).await {
                return;
            }
            failures = failures.saturating_add(1);
            sleep(RETRY_BACKOFF.after(failures)).await;
        }
    }
}

/// Returns true if every member accepts requests to its node log, which early builds of release 0.4.0 do not.
async fn all_have_node_logs(driver: &Driver) -> bool {
    let members: Vec<Arc<Member>> =
        driver.with_state(|state| state.members_where(|_| true).map(|other| other.member.clone()).collect());
    for member in members {
        let inspection = member.site.member_log(member.group(), LogRequest::Inspect);
        if !matches!(timeout(STEP_TIMEOUT, inspection).await, Ok(Ok(_))) {
            return false;
        }
    }
    true
}

/// Returns true if all members vote, and apply the log up to `index` in time.
async fn catch_up(driver: &Driver, index: Index) -> bool {
    let all_vote = |state: &DriverState| state.members_where(|p| !p.votes() || p.diverged).next().is_none();
    let members: Vec<SiteId> =
        driver.with_state(|state| state.members_where(Progress::votes).map(|voter| voter.member.id()).collect());
    let applied = try_join_all(members.into_iter().map(|member| driver.wait_for_apply(member, index)));
    driver.with_state(all_vote)
        && matches!(timeout(STEP_TIMEOUT, applied).await, Ok(Ok(_)))
        && driver.with_state(all_vote)
}

/// Drains the group and switches. Returns false if the group continues as it was.
async fn attempt(group: &SupervisedGroup, driver: &Driver) -> bool {
    let Some(_gate) = drain::attempt(group, STEP_TIMEOUT).await else { return false };
    let (last, _pause) = CommitPause::begin(driver);
    if !catch_up(driver, last).await || driver.with_state(|state| !state.in_doubt.is_empty()) {
        return false;
    }
    let position = driver.with_state(|state| (state.log.committed(), state.log.last()));
    invariant!(position == (last, last), "the log table ends with the committed batch {last}, not at {position:?}");
    switch(group, driver).await;
    true
}

async fn switch(group: &SupervisedGroup, driver: &Driver) {
    // This pause never ends, because the write continues if this task is cancelled.
    driver.update_state(|state| state.pauses += 1);
    tracing::info!(group = driver.name(), "a replica group is switching to the node log");
    let watermarks = driver.update_watermarks();
    let stored = roster_store::store(group, &driver.setup, move |roster| {
        (roster.uses_node_log, roster.watermarks) = (true, watermarks.clone());
    });
    // This fails only if the group has stopped on this node.
    if stored.await.is_ok() {
        tracing::info!(group = driver.name(), "a replica group has switched to the node log");
    }
    driver.stopped.cancel();
}
