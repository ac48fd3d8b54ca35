//! Converts a group of embedded members that an earlier release has left on the log table. It runs before the group
//! serves, and needs no other group.
//!
//! 1. A driver starts on the log table, as for external members, but elects no leader. It seals the members, adopts the
//!    latest log, commits a batch and replays the log on the members' rows.
//! 2. Once a quorum has applied the whole log, the driver stops its tasks. Each of those members starts a node log that
//!    continues the table's indexes and epochs. The transactions in doubt are logged there again ([`prepares`]).
//! 3. One write of the roster selects the node log. This is the commit point. After an earlier crash, the next driver
//!    starts again from the tables, which are unchanged but for empty batches.
//! 4. The next driver drops each member's table when it seals the member. It inherits the transactions in doubt, which
//!    recovery resolves as usual.
//!
//! A member that has missed step 2 starts its node log when it is sealed, at the position of its rows. No node log has
//! the batches of the table, so the member is rebuilt if it lacks any. Release 0.4.0 wrote the roster first and
//! converted all members in this way, so a group that stopped in its switch continues at step 4.
//!
//! Invariant: when the roster is written, the node logs of a quorum have everything that the table's log has.
//! Checked in `convert`. Test: `conversion_survives_crash_at_any_step`.

mod node_logs;
mod prepares;

use super::host::supervised::SupervisedGroup;
use super::host::{election, roster_store};
use super::replication::driver::{Driver, DriverState, MemberState};
use super::replication::roster::Watermarks;
use atoll_model::{Error, Result, SiteId, invariant};
use node_logs::NodeLogs;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time that a quorum waits for the other members, which saves their rebuild. It is shorter than the time that
/// statements wait for a leader.
const LATE_MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// Converts the group of a new driver, which must then be replaced. `tasks` runs the driver's tasks until they fail.
pub(super) async fn run(
    group: &SupervisedGroup,
    driver: &Arc<Driver>,
    tasks: impl Future<Output = Error>,
) -> Result<()> {
    let members = tokio::select! {
        biased;
        error = tasks => return Err(error),
        () = driver.wait_until(|state| state.has_converted_member.then_some(())) => None,
        members = apply_whole_log(driver) => Some(members?),
    };
    let watermarks = match members {
        Some(members) => convert(driver, &members).await?,
        // The roster was restored from before the conversion.
        None => driver.update_watermarks(),
    };
    roster_store::store(group, &driver.setup, move |roster| {
        roster.uses_node_log = true;
        roster.watermarks.clone_from(&watermarks);
    })
    .await?;
    tracing::info!(group = driver.name(), "a replica group has switched to the node log");
    Ok(())
}

/// Commits the adopted log and ends it. Returns the members that have applied all of it.
async fn apply_whole_log(driver: &Arc<Driver>) -> Result<Vec<SiteId>> {
    election::recover_in_doubt(driver).await?;
    driver.barrier().await?;
    driver.wait_until(current_quorum).await;
    let all_members = |state: &DriverState| {
        let count = state.members_where(|_| true).count();
        current_quorum(state).filter(|members| members.len() == count)
    };
    let _ = timeout(LATE_MEMBER_TIMEOUT, driver.wait_until(all_members)).await;
    let end_log = |state: &mut DriverState| {
        let members = current_quorum(state)?;
        state.pauses += 1;
        Some(members)
    };
    loop {
        // A change of members can log a further batch meanwhile.
        driver.wait_until(current_quorum).await;
        if let Some(members) = driver.update_state(end_log) {
            return Ok(members);
        }
    }
}

/// Returns the members that have applied the whole log, if they suffice to commit and to start the next driver.
///
/// Earlier releases could replace external members with embedded ones. The former never count, so such a change ends
/// before the conversion.
fn current_quorum(state: &DriverState) -> Option<Vec<SiteId>> {
    let last = state.log.last();
    let is_excluded =
        |other: &&MemberState| other.applied < last || other.problem.is_some() || !other.member.is_embedded();
    let excluded: Vec<SiteId> = state.members.values().filter(is_excluded).map(|other| other.member.id()).collect();
    state.log.survivors(&excluded, last)
}

/// Gives the members their node logs, and returns the watermarks that include those logs.
async fn convert(driver: &Driver, members: &[SiteId]) -> Result<Watermarks> {
    let last = driver.with_state(|state| state.log.last());
    let committed = driver.with_state(|state| state.log.committed());
    invariant!(last == committed, "the log table ends with the committed batch {committed}, not with {last}");
    let in_doubt = driver.with_state(|state| state.in_doubt.clone());
    tracing::info!(group = driver.name(), in_doubt = in_doubt.len(), "a replica group is switching to the node log");

    let mut logs = NodeLogs::begin(driver, members, last).await?;
    for (name, (_, work)) in in_doubt {
        prepares::log_again(driver, &mut logs, name, &work).await?;
    }
    let end = logs.finish().await?;
    let mut watermarks = driver.update_watermarks();
    watermarks.extend(members.iter().map(|member| (*member, end)));
    Ok(watermarks)
}
