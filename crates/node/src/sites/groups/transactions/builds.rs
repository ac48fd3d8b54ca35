//! Lets the members *build* a large commit before it is proposed. A build does the long part of the commit, while the
//! member goes on with other entries.
//!
//! Without builds, each follower's applier would stall at the commit's entry, and so would follower reads and a
//! failover. On the leader, the reads of the commit's fragments would wait from its proposal on.
//!
//! A transaction that has its group to itself only waits until the followers have applied its parts, and thus the
//! previous large commit. They apply its own while the client goes on, so a load neither idles nor outruns them.
//!
//! Builds are not in the log. A member that has none, for example after a crash, repeats the parts at the entry.
//!
//! Invariant: followers delay a commit only for a bounded time, and never make it fail.
//! Tests: `large_commit_does_not_wait_for_stuck_followers`, `patience_leaves_most_of_the_timeouts_to_the_leader`.

use super::leader::Leader;
use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::log::entry::{TransactionWork, pieces};
use crate::sites::groups::replication::driver::{Driver, DriverState};
use crate::sites::groups::replication::member::Member;
use crate::sites::groups::replication::member_handle::MemberHandle;
use atoll_model::{Result, probes};
use atoll_ports::cluster::Release;
use atoll_ports::group::{LogCommand, PhysicalRequest, Pieces};
use atoll_ports::site::Branch;
use atoll_ports::task::{self, TaskSet, delay_point};
use atoll_ports::waits::{self, WaitEvent};
use atoll_protocol::group::Progress;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The time that a commit waits for its followers, as a multiple of the time that the leader has needed for it.
const PATIENCE_FACTOR: u32 = 2;
const MIN_PATIENCE: Duration = Duration::from_secs(1);
/// The longest wait of a commit without an allowance. It is a third of the timeouts of a coordinator and of a read.
const MAX_PATIENCE: Duration = Duration::from_secs(10);

impl Leader {
    /// Builds an exported transaction that has parts, and waits until enough followers for a quorum are ready for it.
    pub(super) async fn build(
        &self,
        log: &NodeLog,
        branch: &dyn Branch,
        work: &TransactionWork,
        export_started_at: Instant,
    ) -> Result<()> {
        let handle = &self.handle;
        let driver = &handle.driver;
        let can_build = driver.setup.node.term.as_ref().is_none_or(|term| term.all_nodes_run(Release::V0_6));
        let is_shared = driver.with_state(DriverState::has_small_commits) || handle.open_branch_count() > 1;
        let followers = await_followers(handle.clone(), pieces(&work.ops, &work.last_piece), can_build && is_shared);
        let followers = task::spawn(followers).abort_on_drop();
        if can_build {
            handle.call(branch.physical(log.id, PhysicalRequest::Build)).await?;
        }
        let patience = patience_for(export_started_at.elapsed(), work.writes.allowance);
        let waiting = waits::during(WaitEvent::Follower, timeout(patience, followers));
        let has_timed_out = handle.call(async { Ok(waiting.await.is_err()) }).await?;
        if has_timed_out {
            probes::rare("groups: the followers are too slow for a large transaction");
            tracing::warn!(group = driver.name(), ?patience, "a large commit has stopped waiting for the followers");
        }
        delay_point("groups: between the builds and their commit").await;
        Ok(())
    }
}

/// Returns the time for which a commit waits for its followers. Its other participants may be prepared meanwhile. Their
/// readers and the coordinator fail after their timeouts and the `allowance`, so the wait takes only a third of that.
fn patience_for(leader_time: Duration, allowance: Duration) -> Duration {
    let shortest = probes::threshold("groups: wait for the builds", Duration::from_millis(1), MIN_PATIENCE);
    let longest = MAX_PATIENCE + allowance / 3;
    (leader_time * PATIENCE_FACTOR).clamp(shortest, longest)
}

/// Waits until enough followers for a quorum are ready, or all others have failed.
async fn await_followers(leader: MemberHandle, pieces: Pieces, must_build: bool) {
    let driver = &leader.driver;
    let followers: Vec<Arc<Member>> = driver.with_state(|state| {
        let voters = state.members_where(Progress::votes).map(|voter| voter.member.clone());
        voters.filter(|voter| voter.id() != leader.member.id()).collect()
    });
    let mut missing = driver.with_state(|state| state.log.config().commit_quorum()) - 1;
    let mut tasks = TaskSet::<Result<()>>::default();
    for follower in followers {
        tasks.spawn(await_follower(driver.clone(), follower, pieces.clone(), must_build));
    }
    while missing > 0 {
        match tasks.join_next().await {
            Some(Ok(Ok(()))) => missing -= 1,
            Some(_) => probes::rare("groups: a follower cannot get ready for a large transaction"),
            None => return,
        }
    }
}

async fn await_follower(driver: Arc<Driver>, follower: Arc<Member>, pieces: Pieces, must_build: bool) -> Result<()> {
    let last_part = pieces.parts.iter().copied().max().unwrap_or(0);
    driver.wait_for_apply(follower.id(), last_part).await?;
    let Some(log) = follower.node_log.as_ref().filter(|_| must_build) else { return Ok(()) };
    if let Err(error) = log.execute(driver.epoch, LogCommand::Build(pieces)).await {
        tracing::debug!(group = driver.name(), member = follower.name, %error, "could not build a commit on a member");
        return Err(error);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_leaves_most_of_the_timeouts_to_the_leader() {
        for (leader_time, allowance, expected) in [(0, 0, 1), (3, 0, 6), (12, 0, 10), (12, 60, 24), (40, 60, 30)] {
            let patience = patience_for(Duration::from_secs(leader_time), Duration::from_secs(allowance));
            assert_eq!(patience, Duration::from_secs(expected), "{leader_time}, {allowance}");
        }
    }
}
