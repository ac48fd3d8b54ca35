//! Lets the members *build* a large commit before it is proposed. A build does the long part of the commit, while the
//! member goes on with other entries.
//!
//! Without builds, each follower's applier would stall at the commit's entry, and so would follower reads and a
//! failover. On the leader, the reads of the commit's fragments would wait from its proposal on.
//!
//! A resident leader exports and builds *early*: before the transaction has a stamp, and before any participant has
//! prepared. Nothing then waits for it, and no timeout runs. The few writes that follow, such as the commit record of
//! the change log, go to a second branch, and reach the first one as the last piece.
//!
//! A transaction of moderate size that has its group to itself only waits until the followers have applied its parts,
//! and thus the previous large commit. They apply its own while the client goes on, so a load neither idles nor outruns
//! them.
//!
//! Builds are not in the log. A member that has none, for example after a crash, repeats the parts at the entry.
//!
//! Invariant: followers delay a commit only for a bounded time, and make it fail only if their disks cannot hold it.
//! Tests: `large_commit_does_not_wait_for_stuck_followers`, `followers_leave_most_of_the_timeouts_to_the_leader`.

use super::leader::Leader;
use super::record::EarlyExport;
use super::staged::Origin;
use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::log::entry::{TransactionWork, pieces};
use crate::sites::groups::replication::driver::{Driver, DriverState};
use crate::sites::groups::replication::member::Member;
use crate::sites::groups::replication::member_handle::MemberHandle;
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::group::{LogCommand, PhysicalRequest, Pieces};
use atoll_ports::site::{Branch, BranchOptions, Isolation, PreparedName, ReadConsistency};
use atoll_ports::task::{self, Task, TaskSet, delay_point};
use atoll_ports::waits::{self, WaitEvent};
use futures::future::try_join;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The time that a commit waits for its followers, as a multiple of the time that the leader has needed for it.
const FOLLOWER_TIMEOUT_FACTOR: u32 = 2;
const MIN_FOLLOWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait of a commit without an allowance. It is a third of the timeouts of a coordinator and of a read.
const MAX_FOLLOWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The allowance of a build that no timeout limits.
const UNLIMITED: Duration = Duration::MAX;
/// The number of parts from which a transaction is *huge*. A failover could not wait until a follower has applied it.
const MIN_HUGE_PARTS: usize = 512;

impl Leader {
    /// Exports and builds a branch that stays open.
    pub(super) async fn build_early(
        &self,
        branch: &dyn Branch,
        options: BranchOptions,
        with_locks: bool,
    ) -> Result<EarlyExport> {
        let handle = &self.handle;
        let log = handle.member.node_log.as_ref().ok_or_else(|| Error::internal("the leader has no node log"))?;
        let started_at = Instant::now();
        let marker = handle.driver.next_marker();
        let request = PhysicalRequest::Export { marker, definitions: vec![], with_locks };
        let first_piece = handle.call(log.piece(branch, request)).await?;
        let logging = async {
            let mut work = TransactionWork::default();
            self.log_whole_export(log, branch, &mut work, first_piece).await?;
            delay_point("groups: after an early export").await;
            let followers = self.start_followers(&work);
            Ok::<_, Error>((work, followers))
        };
        let building = handle.call(branch.build_commit(with_locks));
        let ((work, followers), ()) = try_join(logging, building).await?;
        self.wait_for_followers(followers, follower_timeout(started_at.elapsed(), UNLIMITED)).await?;
        let options = BranchOptions {
            isolation: Isolation::ReadCommitted,
            read_consistency: ReadConsistency::Cluster,
            ..options
        };
        let later_writes = handle.begin(options).await?;
        Ok(EarlyExport { parts: work.ops, pin: work.pin, marker, has_locks: with_locks, later_writes })
    }

    /// Builds an exported transaction that has parts, and waits until enough followers for a quorum are ready for it.
    pub(super) async fn build(
        &self,
        log: &NodeLog,
        branch: &dyn Branch,
        work: &TransactionWork,
        export_started_at: Instant,
        allowance: Duration,
    ) -> Result<()> {
        let followers = self.start_followers(work);
        if self.can_build() {
            self.handle.call(branch.physical(log.id, PhysicalRequest::Build)).await?;
        }
        self.wait_for_followers(followers, follower_timeout(export_started_at.elapsed(), allowance)).await
    }

    /// Builds a large branch that its client has kept prepared, and now commits.
    pub(super) async fn build_held(&self, name: &PreparedName) -> Result<()> {
        let slot = self.prepared.lock().get(name).cloned();
        let Some((slot, log)) = slot.zip(self.handle.member.node_log.as_ref()) else { return Ok(()) };
        // The branch is not logged again while its slot is locked.
        let slot_guard = slot.lock().await;
        match slot_guard.as_ref() {
            Some(held) if held.work.first_part().is_some() && held.origin != Origin::Applied => {
                probes::rare("groups: a held branch is built");
                self.build(log, &*held.branch, &held.work, Instant::now(), UNLIMITED).await
            }
            _ => Ok(()),
        }
    }

    fn start_followers(&self, work: &TransactionWork) -> Task<Result<()>> {
        let handle = &self.handle;
        let pieces = pieces(&work.ops, &work.last_piece);
        let is_shared = handle.driver.with_state(DriverState::has_small_commits) || handle.open_branch_count() > 1;
        let must_build = self.can_build() && (is_shared || is_huge(&pieces));
        task::spawn(await_followers(handle.clone(), pieces, must_build)).abort_on_drop()
    }

    async fn wait_for_followers(&self, followers: Task<Result<()>>, limit: Duration) -> Result<()> {
        let waiting = waits::during(WaitEvent::Follower, timeout(limit, followers.result()));
        match self.handle.call(async { Ok(waiting.await) }).await? {
            Ok(outcome) => outcome?,
            Err(_) => {
                probes::rare("groups: the followers are too slow for a large transaction");
                let group = self.handle.driver.name();
                tracing::warn!(group, timeout = ?limit, "a large commit has stopped waiting for the followers");
            }
        }
        delay_point("groups: between the builds and their commit").await;
        Ok(())
    }
}

fn is_huge(pieces: &Pieces) -> bool {
    pieces.parts.len() >= probes::threshold("groups: parts of a huge transaction", 2, MIN_HUGE_PARTS)
}

/// Returns the time for which a commit waits for its followers. Its other participants may be prepared meanwhile. Their
/// readers and the coordinator fail after their timeouts and the `allowance`, so the wait takes only a third of that.
fn follower_timeout(leader_time: Duration, allowance: Duration) -> Duration {
    let shortest = probes::threshold("groups: wait for the builds", Duration::from_millis(1), MIN_FOLLOWER_TIMEOUT);
    let longest = MAX_FOLLOWER_TIMEOUT + allowance / 3;
    (leader_time * FOLLOWER_TIMEOUT_FACTOR).clamp(shortest, longest)
}

/// Waits until enough followers for a quorum are ready, or all others have failed.
///
/// # Errors
/// `DiskFull` if a follower has reported that it cannot hold a huge transaction.
async fn await_followers(leader: MemberHandle, pieces: Pieces, must_build: bool) -> Result<()> {
    let driver = &leader.driver;
    let mut missing = driver.with_state(|state| state.log.config().commit_quorum()) - 1;
    let mut tasks = TaskSet::<Result<bool>>::default();
    for follower in leader.voting_followers() {
        tasks.spawn(await_follower(driver.clone(), follower, pieces.clone(), must_build));
    }
    while missing > 0 {
        match tasks.join_next().await {
            Some(Ok(Ok(true))) => missing -= 1,
            Some(Ok(Err(error))) => return Err(error),
            Some(_) => probes::rare("groups: a follower cannot get ready for a large transaction"),
            None => break,
        }
    }
    Ok(())
}

/// Returns true once a follower is ready, or false if it will not be.
async fn await_follower(driver: Arc<Driver>, follower: Arc<Member>, pieces: Pieces, must_build: bool) -> Result<bool> {
    let last_part = pieces.parts.iter().copied().max().unwrap_or(0);
    if driver.wait_for_apply(follower.id(), last_part).await.is_err() {
        return Ok(false);
    }
    let Some(log) = follower.node_log.as_ref().filter(|_| must_build) else { return Ok(true) };
    let needs_room = is_huge(&pieces);
    match log.execute(driver.epoch, LogCommand::Build(pieces)).await {
        Ok(_) => Ok(true),
        Err(error) if needs_room && error.kind() == ErrorKind::DiskFull => Err(follower.annotate_error(&error)),
        Err(error) => {
            tracing::debug!(group = driver.name(), member = follower.name, %error, "could not build a commit on a member");
            Ok(false)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_leave_most_of_the_timeouts_to_the_leader() {
        for (leader_time, allowance, expected) in [(0, 0, 1), (3, 0, 6), (12, 0, 10), (12, 60, 24), (40, 60, 30)] {
            let limit = follower_timeout(Duration::from_secs(leader_time), Duration::from_secs(allowance));
            assert_eq!(limit, Duration::from_secs(expected), "{leader_time}, {allowance}");
        }
        assert_eq!(follower_timeout(Duration::from_secs(900), UNLIMITED), Duration::from_secs(1800));
    }
}
