//! A group's leader and the transactions that run on it.
//!
//! Invariant: once a leadership ends, none of its transactions can read or log anything. Its branches are rolled back,
//! because they would block the member from applying the log. Test: `member_changes_on_postgresql`.

use super::staged::StagedCommit;
use super::throttle::BacklogWriters;
use crate::sites::groups::embedded::serializable::StagedSerializable;
use crate::sites::groups::log::clock::LeaderClock;
use crate::sites::groups::log::columns_version::ColumnsVersion;
use crate::sites::groups::log::footprint::InFlightCommits;
use crate::sites::groups::replication::member_handle::MemberHandle;
use crate::sites::groups::replication::setup::LeaderActivity;
use atoll_model::{CommitTime, FragmentId, SiteId};
use atoll_ports::site::PreparedName;
use atoll_protocol::Gid;
use atoll_protocol::parallel::VoteGate;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum time that callers wait while a group has no leader. Once the group has been without a leader for longer,
/// they fail immediately.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between checks for whether the leader's site is reachable again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A prepared transaction. The lock is held while it is being prepared or finished.
pub(crate) type PreparedSlot = Arc<tokio::sync::Mutex<Option<StagedCommit>>>;

/// The member that currently runs a group's transactions.
pub(crate) struct Leader {
    pub(crate) handle: MemberHandle,
    /// Time at which the leader started serving, in microseconds since the Unix epoch.
    pub(crate) serving_since: i64,
    pub(crate) in_flight: Arc<InFlightCommits>,
    pub(crate) prepared: Mutex<HashMap<PreparedName, PreparedSlot>>,
    /// The prepared transactions that were inherited from an earlier leader.
    pub(crate) inherited: Vec<PreparedName>,
    pub(crate) clock: Arc<LeaderClock>,
    /// A value of the timestamp service that exceeds all reads and commits at earlier leaders.
    pub(crate) first_timestamp: OnceCell<CommitTime>,
    pub(crate) gate: Mutex<VoteGate>,
    /// For the node log, the fragments that have a definition, with a lower bound on its version.
    pub(crate) defined: Mutex<HashMap<FragmentId, ColumnsVersion>>,
    pub(crate) serializable: StagedSerializable,
    pub(crate) backlog_writers: BacklogWriters,
}

impl Leader {
    /// Ends the leadership and rolls back its open branches.
    pub(crate) fn end(&self) {
        self.handle.ended.cancel();
        let branches = std::mem::take(&mut *self.handle.open_branches.by_number.lock());
        branches.values().for_each(|open| open.branch.rollback());
        drop(std::mem::take(&mut *self.prepared.lock()));
    }

    /// Returns the other nodes' incarnations whose transactions can still take effect here. A branch counts as open
    /// until its commit is visible. The result is valid only if the leadership has not ended.
    pub(crate) fn origins(&self) -> Vec<u32> {
        let mut origins = BTreeSet::from_iter(self.handle.open_branches.by_number.lock().values().map(|b| b.origin));
        origins.remove(&0);
        // An inherited branch is known only by its name.
        let inherited = self.inherited.iter().filter(|name| self.prepared.lock().contains_key(name));
        let gids = inherited.filter_map(|name| name.as_str().parse::<Gid>().ok());
        origins.extend(gids.map(|gid| gid.transaction.coordinator.number));
        origins.into_iter().collect()
    }
}

/// Holds a group's current leader, across driver restarts.
pub(crate) struct LeaderSlot(watch::Sender<LeaderStatus>);

#[derive(Clone, Default)]
pub(crate) struct LeaderStatus {
    /// The most recent leader, whose leadership may have ended.
    pub(crate) leader: Option<Arc<Leader>>,
    /// Time since which no leader has accepted new transactions. `None` if one does, or if the group has not started.
    vacant_since: Option<Instant>,
    /// Number of leaders so far.
    pub(crate) elections: u64,
}

impl LeaderStatus {
    /// Returns the leader that accepts new transactions.
    pub(crate) fn serving(&self) -> Option<&Arc<Leader>> {
        self.leader.as_ref().filter(|leader| self.vacant_since.is_none() && !leader.handle.ended.is_cancelled())
    }
}

impl LeaderSlot {
    pub(crate) fn new() -> LeaderSlot {
        LeaderSlot(watch::Sender::default())
    }

    pub(crate) fn status(&self) -> LeaderStatus {
        self.0.borrow().clone()
    }

    /// Installs a leader, unless its leadership has already ended. Such a leader may belong to a driver that has since
    /// been replaced.
    pub(crate) fn install(&self, leader: Arc<Leader>) {
        self.0.send_modify(|status| {
            if !leader.handle.ended.is_cancelled() {
                *status = LeaderStatus { leader: Some(leader), vacant_since: None, elections: status.elections + 1 };
            }
        });
    }

    /// Starts the period in which transactions wait for the first leader.
    pub(crate) fn expect_leader(&self) {
        self.0.send_modify(|status| status.vacant_since = Some(Instant::now()));
    }

    /// Makes new transactions wait for the next leader, if `handle` belongs to the current one.
    pub(crate) fn vacate(&self, handle: &MemberHandle) {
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
    pub(crate) fn clear(&self) {
        self.0.send_replace(LeaderStatus::default());
    }

    /// Returns true if no leader accepts new transactions now.
    pub(crate) fn is_vacant(&self) -> bool {
        self.0.borrow().serving().is_none()
    }

    /// Returns true if callers should not wait for a leader, because the group has not started or the wait has timed
    /// out.
    pub(crate) fn should_fail_fast(&self) -> bool {
        let status = self.0.borrow();
        status.vacant_since.map_or(status.leader.is_none(), |since| since.elapsed() >= LEADER_WAIT_TIMEOUT)
    }

    /// Returns the leader if it can serve a request without a wait.
    pub(crate) fn ready_leader(&self) -> Option<Arc<Leader>> {
        let leader = self.0.borrow().serving().cloned();
        leader.filter(|leader| !leader.handle.member.site.is_down())
    }

    /// Returns the leader, waiting a limited time for one if necessary.
    pub(crate) async fn leader(&self) -> Option<Arc<Leader>> {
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

impl LeaderActivity for LeaderSlot {
    fn is_led_by(&self, member: SiteId) -> bool {
        let is_member =
            |leader: &Arc<Leader>| leader.handle.member.id() == member && !leader.handle.ended.is_cancelled();
        self.0.borrow().leader.as_ref().is_some_and(is_member)
    }

    fn open_branch_count(&self) -> usize {
        self.status().serving().map_or(0, |leader| leader.handle.open_branch_count())
    }
}
