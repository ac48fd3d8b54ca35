//! Orders commits for backups and the change log: the commit lock, stamps, and this node's logged commits in progress.
//!
//! Invariant: a logged commit gets its ticket while it holds the commit lock, and its stamp afterwards. So once a stamp
//! has been issued and the tickets of that time have been returned, no commit with a lower stamp is in progress.

use super::home::Home;
use crate::audit;
use crate::cluster::role::ClusterRole;
use crate::cluster::term::{ClusterLockGuard, NodeRequest, Resource};
use atoll_model::{Result, SiteId, costly_invariant, invariant, probes};
use atoll_ports::change_log::Stamp;
use atoll_ports::task::run_to_completion;
use atoll_protocol::locks::Mode;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, RwLockWriteGuard};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How far the stamps may stay ahead of a clock that has gone back, in microseconds.
const MAX_LEAD_MICROS: i64 = 2_000_000;

/// A node's part in the order of commits.
pub(crate) struct CommitOrder {
    role: Arc<ClusterRole>,
    home: Home,
    /// Held while a run is begun.
    new_run: tokio::sync::Mutex<()>,
    /// The local part of the commit lock.
    lock: RwLock<()>,
    state: Mutex<OrderState>,
    /// Wakes the merger of the change stream, which therefore need not poll.
    pub(crate) activity: Arc<Notify>,
    /// The sites that have no commits of ended incarnations in progress, with the count of those incarnations then.
    pub(crate) settled_sites: Mutex<BTreeMap<SiteId, u32>>,
}

#[derive(Default)]
struct OrderState {
    last_issued: Stamp,
    last_commit: Stamp,
    next_ticket: u64,
    running: BTreeSet<u64>,
    /// The commits whose outcome is unknown, with the sites at which they may still take effect.
    unknown: BTreeMap<u64, Vec<SiteId>>,
}

impl OrderState {
    /// Issues a stamp in the later of `run` and the current run, unless it would be too far ahead of `now`.
    fn issue(&mut self, run: u32, now: i64) -> Option<Stamp> {
        let last = self.last_issued.max(Stamp { run, time: 0 });
        if last.time - now > MAX_LEAD_MICROS {
            return None;
        }
        self.last_issued = Stamp { time: now.max(last.time + 1), ..last };
        Some(self.last_issued)
    }
}

impl CommitOrder {
    pub(crate) fn new(role: Arc<ClusterRole>, home: Home, incarnation: u32) -> Self {
        // In a cluster, a node allocates its first run when it becomes the coordinator.
        let run = if role.term.is_some() { 0 } else { incarnation };
        CommitOrder {
            role,
            home,
            new_run: tokio::sync::Mutex::default(),
            lock: RwLock::default(),
            state: Mutex::new(OrderState { last_issued: Stamp { run, time: 0 }, ..OrderState::default() }),
            activity: Arc::default(),
            settled_sites: Mutex::default(),
        }
    }

    /// Waits until commits may begin. The caller drops the guard before it commits.
    pub(crate) async fn lock_shared(&self) -> Result<(RwLockReadGuard<'_, ()>, Option<ClusterLockGuard>)> {
        let cluster_guard = self.lock_cluster(Mode::Shared).await?;
        Ok((self.lock.read().await, cluster_guard))
    }

    /// Keeps commits from beginning on any node.
    pub(crate) async fn lock_exclusive(&self) -> Result<(RwLockWriteGuard<'_, ()>, Option<ClusterLockGuard>)> {
        let cluster_guard = self.lock_cluster(Mode::Exclusive).await?;
        Ok((self.lock.write().await, cluster_guard))
    }

    async fn lock_cluster(&self, mode: Mode) -> Result<Option<ClusterLockGuard>> {
        let Some(term) = &self.role.term else { return Ok(None) };
        term.lock(Resource::COMMITS, mode, Duration::ZERO).await.map(Some)
    }

    /// Returns a stamp that is greater than all that were issued before the call.
    pub(crate) async fn stamp(&self) -> Result<Stamp> {
        self.role.check_majority()?;
        let audited = audit::lock().map_or_else(Stamp::default, |audit| audit.last_stamp());
        let stamp = self.role.at_coordinator(&NodeRequest::Stamp, |epoch| self.next_stamp(epoch)).await?;
        audit::report(|audit| audit.record_stamp(stamp, audited));
        Ok(stamp)
    }

    /// Like [`CommitOrder::stamp`], for something that the change stream must pass.
    pub(crate) async fn commit_stamp(&self) -> Result<Stamp> {
        let earlier = self.last_commit();
        let stamp = self.stamp().await?;
        costly_invariant!(earlier < stamp, "stamp {stamp} follows the earlier stamp {earlier}");
        let mut state = self.state.lock();
        state.last_commit = stamp.max(state.last_commit);
        drop(state);
        self.activity.notify_one();
        Ok(stamp)
    }

    /// Returns the greatest [stamp of a commit](CommitOrder::commit_stamp). Only the coordinator knows them all.
    pub(crate) fn last_commit(&self) -> Stamp {
        self.state.lock().last_commit
    }

    async fn next_stamp(&self, epoch: u64) -> Result<Stamp> {
        let run = self.role.term.as_ref().map_or(0, |term| term.role.run());
        match self.issue(run) {
            Some(stamp) => Ok(stamp),
            None => Box::pin(self.issue_in_new_run(run, epoch)).await,
        }
    }

    fn issue(&self, run: u32) -> Option<Stamp> {
        let now = self.role.cluster_time().cast_signed();
        self.state.lock().issue(run, now)
    }

    /// Lets the times of the stamps follow a clock that has gone back. A higher run keeps them in order.
    async fn issue_in_new_run(&self, mut run: u32, epoch: u64) -> Result<Stamp> {
        let _guard = self.new_run.lock().await;
        loop {
            if let Some(stamp) = self.issue(run) {
                return Ok(stamp);
            }
            probes::rare("capture: the clock of the stamps has gone back");
            let home = self.home.clone();
            run = run_to_completion(async move { home.allocate_number(epoch).await }).await?;
            tracing::warn!("the clock has gone back, so the times in the change log do not ascend");
        }
    }

    /// Registers a logged commit, and returns its ticket.
    pub(crate) fn begin(&self) -> u64 {
        let OrderState { next_ticket, running, .. } = &mut *self.state.lock();
        *next_ticket += 1;
        running.insert(*next_ticket);
        *next_ticket
    }

    /// Records that a commit has ended, but may still take effect at `sites` until [`CommitOrder::end`] is called.
    pub(crate) fn mark_unknown(&self, ticket: u64, sites: Vec<SiteId>) {
        let mut state = self.state.lock();
        let was_running = state.running.remove(&ticket);
        invariant!(was_running, "only a running commit can get an unknown outcome");
        state.unknown.insert(ticket, sites);
    }

    pub(crate) fn end(&self, ticket: u64) {
        let mut state = self.state.lock();
        let was_running = state.running.remove(&ticket);
        let was_unknown = state.unknown.remove(&ticket).is_some();
        invariant!(was_running != was_unknown, "a ticket is returned exactly once");
    }

    /// Waits for the logged commits that are running now. Returns the sites at which some may still take effect.
    pub(crate) async fn drain(&self) -> Vec<SiteId> {
        let last = self.state.lock().next_ticket;
        while self.state.lock().running.first().is_some_and(|ticket| *ticket <= last) {
            probes::rare("capture: a drain waits for a commit");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.state.lock().unknown.range(..=last).flat_map(|(_, sites)| sites).copied().collect()
    }
}
