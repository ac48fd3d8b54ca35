//! A group's leader and the transactions that run on it.
//!
//! Invariant: once a leadership ends, none of its transactions can read or log anything. Its branches are rolled back,
//! because they would block the member from applying the log. Test: `member_changes_on_postgresql`.

use super::clock::LeaderClock;
use super::commit::StagedCommit;
use super::driver::Driver;
use super::footprint::InFlightCommits;
use super::member::Member;
use super::reads::Batches;
use super::serializable::StagedSerializable;
use atoll_model::{Error, ErrorKind, FragmentId, Result, SiteId};
use atoll_ports::site::{Branch, BranchOptions, PreparedName};
use atoll_protocol::parallel::VoteGate;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

/// Maximum time that callers wait while a group has no leader. Once the group has been without a leader for longer,
/// they fail immediately.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between checks for whether the leader's site is reachable again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Interval between scans for orphaned prepared branches.
const ORPHAN_SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// A prepared transaction. The lock is held while it is being prepared or finished.
pub(super) type PreparedSlot = Arc<tokio::sync::Mutex<Option<StagedCommit>>>;

/// The member that currently runs a group's transactions.
pub(super) struct Leader {
    pub(super) handle: MemberHandle,
    /// Time at which the leader started serving, in microseconds since the Unix epoch.
    pub(super) serving_since: i64,
    pub(super) in_flight: Arc<InFlightCommits>,
    pub(super) prepared: Mutex<HashMap<PreparedName, PreparedSlot>>,
    /// The prepared transactions that were inherited from an earlier leader.
    pub(super) inherited: Vec<PreparedName>,
    pub(super) clock: Arc<LeaderClock>,
    pub(super) gate: Mutex<VoteGate>,
    /// For the node log, the fragments that have a definition.
    pub(super) defined: Mutex<HashSet<FragmentId>>,
    pub(super) serializable: StagedSerializable,
}

/// A handle for running branches on a member, valid until the member loses its role.
#[derive(Clone)]
pub(super) struct MemberHandle {
    pub(super) driver: Arc<Driver>,
    pub(super) member: Arc<Member>,
    pub(super) ended: CancellationToken,
    /// True if the member is an embedded site of this node in a cluster. Its branches cannot lose their locks
    /// while other branches still acquire them.
    pub(super) is_resident: bool,
    open_branches: Arc<OpenBranches>,
}

#[derive(Default)]
struct OpenBranches {
    next_number: AtomicU64,
    by_number: Mutex<HashMap<u64, Arc<dyn Branch>>>,
    /// Names under which branches are prepared, or about to be prepared, on the member.
    prepared_names: Mutex<HashSet<PreparedName>>,
}

/// A branch on a member that is rolled back on drop.
pub(super) struct BranchGuard {
    branch: Arc<dyn Branch>,
    registry: Arc<OpenBranches>,
    number: u64,
}

impl MemberHandle {
    pub(super) fn new(driver: Arc<Driver>, member: Arc<Member>, ended: CancellationToken) -> MemberHandle {
        let is_resident = driver.is_resident(member.id());
        MemberHandle { driver, member, ended, is_resident, open_branches: Arc::default() }
    }

    /// Begins a branch.
    pub(super) async fn begin(&self, options: BranchOptions) -> Result<BranchGuard> {
        // A local member may commit asynchronously, because the log restores a commit that a crash undoes. A remote
        // server must still commit synchronously: it could restart and lose the commit, and the driver might not detect
        // that before the next read.
        let synchronous_commit = !self.is_resident && !self.driver.latest_setup().is_local(self.member.id());
        let branch = self.call(self.member.site.begin(BranchOptions { synchronous_commit, ..options })).await?;
        let number = self.open_branches.next_number.fetch_add(1, Ordering::Relaxed);
        self.open_branches.by_number.lock().insert(number, branch.clone());
        let guard = BranchGuard { branch, registry: self.open_branches.clone(), number };
        self.check(Ok(guard))
    }

    /// Awaits a call to the member. Fails if the member loses its role, or this node its lease, before the call returns.
    pub(super) async fn call<T>(&self, result: impl Future<Output = Result<T>>) -> Result<T> {
        let result = self.ended.run_until_cancelled(result).await.unwrap_or_else(|| Err(self.driver.leader_lost()));
        self.driver.setup.confirm_lease().await?;
        self.check(result)
    }

    /// Returns `result`, unless the member has lost its role. An unavailable member is reported as a leader change,
    /// because the group may still be available.
    pub(super) fn check<T>(&self, result: Result<T>) -> Result<T> {
        match result {
            _ if self.ended.is_cancelled() => Err(self.driver.leader_lost()),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => {
                self.member.probe_requested.notify_one();
                Err(self.driver.leader_lost().detail(error.message()))
            }
            result => result,
        }
    }

    /// Wraps a member's result stream so that it fails when the member loses its role.
    pub(super) fn guard_stream<T: Send + 'static>(&self, batches: Result<Batches<T>>) -> Result<Batches<T>> {
        let next = async |(handle, mut batches): (MemberHandle, Batches<T>)| {
            let batch = handle.call(async { batches.next().await.transpose() }).await?;
            Ok(batch.map(|batch| (batch, (handle, batches))))
        };
        Ok(stream::try_unfold((self.clone(), self.check(batches)?), next).boxed())
    }

    /// Registers or unregisters the name of a branch that is prepared, or about to be prepared, on the member.
    pub(super) fn set_prepared_name_in_use(&self, name: &PreparedName, is_in_use: bool) {
        let mut names = self.open_branches.prepared_names.lock();
        if is_in_use {
            names.insert(name.clone())
        } else {
            names.remove(name)
        };
    }

    /// Periodically rolls back orphaned prepared branches on the member. A prepare can complete after its caller has
    /// abandoned it. Never returns.
    pub(super) async fn abort_orphans(&self) {
        if self.driver.uses_node_log {
            return std::future::pending().await;
        }
        let (site, prefix) = (&self.member.site, self.member.prepared_name_prefix());
        loop {
            sleep(ORPHAN_SWEEP_INTERVAL).await;
            // Failures are retried in the next round, and the probe detects a failed member.
            let mut names = site.in_doubt().await.unwrap_or_default();
            names.retain(|name| {
                name.as_str().starts_with(&prefix) && !self.open_branches.prepared_names.lock().contains(name)
            });
            for name in names {
                let _ = site.finish(&name, false).await;
            }
        }
    }

    /// Returns the number of open branches.
    pub(super) fn open_branch_count(&self) -> usize {
        self.open_branches.by_number.lock().len()
    }

    /// Returns the numbers of the open branches. A later branch has a higher number.
    pub(super) fn open_branch_numbers(&self) -> Vec<u64> {
        self.open_branches.by_number.lock().keys().copied().collect()
    }

    /// Ends the leadership because of `error`.
    pub(super) fn depose(&self, error: &Error) {
        if !self.ended.is_cancelled() {
            tracing::warn!(group = self.driver.name(), member = self.member.name, %error, "deposed a leader");
            self.ended.cancel();
            self.member.probe_requested.notify_one();
        }
    }
}

impl Leader {
    /// Ends the leadership and rolls back its open branches.
    pub(super) fn end(&self) {
        self.handle.ended.cancel();
        let branches = std::mem::take(&mut *self.handle.open_branches.by_number.lock());
        branches.values().for_each(|branch| branch.rollback());
        drop(std::mem::take(&mut *self.prepared.lock()));
    }
}

impl BranchGuard {
    /// Stops counting the branch as open. Only dropping the guard then rolls it back.
    pub(super) fn unregister(&self) {
        self.registry.by_number.lock().remove(&self.number);
    }

    /// Returns the branch. It is usable only while `self` is alive.
    pub(super) fn clone_branch(&self) -> Arc<dyn Branch> {
        self.branch.clone()
    }
}

impl Deref for BranchGuard {
    type Target = dyn Branch;

    fn deref(&self) -> &Self::Target {
        &*self.branch
    }
}

impl Drop for BranchGuard {
    fn drop(&mut self) {
        self.unregister();
        self.branch.rollback();
    }
}

/// Holds a group's current leader, across driver restarts.
pub(super) struct LeaderSlot(watch::Sender<LeaderStatus>);

#[derive(Clone, Default)]
pub(super) struct LeaderStatus {
    /// The most recent leader, whose leadership may have ended.
    pub(super) leader: Option<Arc<Leader>>,
    /// Time since which no leader has accepted new transactions. `None` if one does, or if the group has not started.
    vacant_since: Option<Instant>,
    /// Number of leaders so far.
    pub(super) elections: u64,
}

impl LeaderStatus {
    /// Returns the leader that accepts new transactions.
    pub(super) fn serving(&self) -> Option<&Arc<Leader>> {
        self.leader.as_ref().filter(|leader| self.vacant_since.is_none() && !leader.handle.ended.is_cancelled())
    }
}

impl LeaderSlot {
    pub(super) fn new() -> LeaderSlot {
        LeaderSlot(watch::Sender::default())
    }

    pub(super) fn status(&self) -> LeaderStatus {
        self.0.borrow().clone()
    }

    /// Installs a leader, unless its leadership has already ended. Such a leader may belong to a driver that has since
    /// been replaced.
    pub(super) fn install(&self, leader: Arc<Leader>) {
        self.0.send_modify(|status| {
            if !leader.handle.ended.is_cancelled() {
                *status = LeaderStatus { leader: Some(leader), vacant_since: None, elections: status.elections + 1 };
            }
        });
    }

    /// Starts the period in which transactions wait for the first leader.
    pub(super) fn expect_leader(&self) {
        self.0.send_modify(|status| status.vacant_since = Some(Instant::now()));
    }

    /// Makes new transactions wait for the next leader, if `handle` belongs to the current one.
    pub(super) fn vacate(&self, handle: &MemberHandle) {
        self.0.send_modify(|status| {
            if status
                .leader
                .as_ref()
                .is_some_and(|leader| Arc::ptr_eq(&leader.handle.open_branches, &handle.open_branches))
            {
                status.vacant_since.get_or_insert_with(Instant::now);
            }
        });
    }

    /// Releases the last leader, which breaks the reference cycle through its driver.
    pub(super) fn clear(&self) {
        self.0.send_replace(LeaderStatus::default());
    }

    /// Returns true if `member` is the leader, so that transactions may be running on it.
    pub(super) fn is_led_by(&self, member: SiteId) -> bool {
        let is_member =
            |leader: &Arc<Leader>| leader.handle.member.id() == member && !leader.handle.ended.is_cancelled();
        self.0.borrow().leader.as_ref().is_some_and(is_member)
    }

    /// Returns true if no leader accepts new transactions now.
    pub(super) fn is_vacant(&self) -> bool {
        self.0.borrow().serving().is_none()
    }

    /// Returns true if callers should not wait for a leader, because the group has not started or the wait has timed
    /// out.
    pub(super) fn should_fail_fast(&self) -> bool {
        let status = self.0.borrow();
        status.vacant_since.map_or(status.leader.is_none(), |since| since.elapsed() >= LEADER_WAIT_TIMEOUT)
    }

    /// Returns the leader if it can serve a request without a wait.
    pub(super) fn ready_leader(&self) -> Option<Arc<Leader>> {
        let leader = self.0.borrow().serving().cloned();
        leader.filter(|leader| !leader.handle.member.site.is_down())
    }

    /// Returns the leader, waiting a limited time for one if necessary.
    pub(super) async fn leader(&self) -> Option<Arc<Leader>> {
        let leader = self.wait_for_serving().await?;
        let MemberHandle { driver, member, ended, .. } = &leader.handle;
        if !member.site.is_down() {
            return Some(leader);
        }
        // The site is marked down, so any request would fail immediately. Wait for the result of a probe, which can
        // take as long as the group's failure timeout.
        member.probe_requested.notify_one();
        let deadline = Instant::now() + 2 * driver.setup.options.failure_timeout;
        while member.site.is_down() && !ended.is_cancelled() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        self.wait_for_serving().await
    }

    async fn wait_for_serving(&self) -> Option<Arc<Leader>> {
        let deadline = {
            let status = self.0.borrow();
            if let Some(leader) = status.serving() {
                return Some(leader.clone());
            }
            status.vacant_since.or(status.leader.as_ref().map(|_| Instant::now()))? + LEADER_WAIT_TIMEOUT
        };
        let mut receiver = self.0.subscribe();
        let result = timeout_at(deadline, receiver.wait_for(|status| status.serving().is_some())).await;
        result.ok()?.ok()?.leader.clone()
    }
}
