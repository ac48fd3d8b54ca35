//! A group's leader and the transactions that run on it.
//!
//! Invariant: once a leadership ends, none of its transactions can read or log anything. Its branches are rolled back,
//! because they would block the member from applying the log.

use super::commit::Staged;
use super::driver::Driver;
use super::footprint::InFlight;
use super::member::Member;
use atoll_model::{Error, ErrorKind, Result, SiteId};
use atoll_ports::site::{Branch, BranchOptions, PreparedName};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

/// Time for which callers wait while a group has no leader. After that they fail immediately.
const VACANCY: Duration = Duration::from_secs(10);

/// Interval between checks for whether the leader's site is reachable again.
const LOOK: Duration = Duration::from_millis(20);

/// Interval between scans for orphaned prepared branches.
const SWEEP: Duration = Duration::from_secs(5);

/// A prepared transaction. The lock is held while it is being prepared or finished.
pub(super) type Slot = Arc<tokio::sync::Mutex<Option<Staged>>>;

/// The member that currently runs a group's transactions.
pub(super) struct Leader {
    pub(super) place: Place,
    /// Time at which the leader started serving, in microseconds since the Unix epoch.
    pub(super) since: i64,
    pub(super) in_flight: Arc<InFlight>,
    pub(super) prepared: Mutex<HashMap<PreparedName, Slot>>,
    /// The prepared transactions that were inherited from an earlier leader.
    pub(super) inherited: Vec<PreparedName>,
}

/// A handle for running branches on a member, valid until the member loses its role.
#[derive(Clone)]
pub(super) struct Place {
    pub(super) driver: Arc<Driver>,
    pub(super) member: Arc<Member>,
    pub(super) over: CancellationToken,
    open: Arc<Branches>,
}

#[derive(Default)]
struct Branches {
    numbers: AtomicU64,
    open: Mutex<HashMap<u64, Arc<dyn Branch>>>,
    /// Names under which branches are prepared, or about to be prepared, on the member.
    names: Mutex<HashSet<PreparedName>>,
}

/// A branch on a member that is rolled back on drop.
pub(super) struct Open {
    branch: Arc<dyn Branch>,
    among: Arc<Branches>,
    number: u64,
}

impl Place {
    pub(super) fn new(driver: Arc<Driver>, member: Arc<Member>, over: CancellationToken) -> Place {
        Place { driver, member, over, open: Arc::default() }
    }

    /// Begins a branch.
    pub(super) async fn begin(&self, options: BranchOptions) -> Result<Open> {
        // The log restores a commit that a crash undoes. A remote server must still commit synchronously, because the
        // driver might not notice its restart before the next read.
        let synchronous_commit = !self.driver.setup.is_local(self.member.id());
        let branch = self.ask(self.member.site.begin(BranchOptions { synchronous_commit, ..options })).await?;
        let number = self.open.numbers.fetch_add(1, Ordering::Relaxed);
        self.open.open.lock().insert(number, branch.clone());
        let open = Open { branch, among: self.open.clone(), number };
        self.check(Ok(open))
    }

    /// Awaits a call to the member. Fails if the member loses its role before the call returns.
    pub(super) async fn ask<T>(&self, answer: impl Future<Output = Result<T>>) -> Result<T> {
        self.check(self.over.run_until_cancelled(answer).await.unwrap_or_else(|| Err(self.driver.leader_lost())))
    }

    /// Returns `result`, unless the member has lost its role. An unavailable member is reported as a leader change,
    /// because the group may still be available.
    pub(super) fn check<T>(&self, answer: Result<T>) -> Result<T> {
        match answer {
            _ if self.over.is_cancelled() => Err(self.driver.leader_lost()),
            Err(error) if error.kind() == ErrorKind::SiteUnavailable => {
                self.member.suspected.notify_one();
                Err(self.driver.leader_lost().detail(error.message()))
            }
            answer => answer,
        }
    }

    /// Registers or unregisters the name of a branch that is prepared, or about to be prepared, on the member.
    pub(super) fn claim(&self, name: &PreparedName, is_claimed: bool) {
        let mut names = self.open.names.lock();
        if is_claimed {
            names.insert(name.clone())
        } else {
            names.remove(name)
        };
    }

    /// Periodically rolls back orphaned prepared branches on the member. A prepare can complete after its caller has
    /// abandoned it. Never returns.
    pub(super) async fn abort_orphans(&self) {
        let (site, prefix) = (&self.member.site, self.member.prefix());
        loop {
            sleep(SWEEP).await;
            // Failures are retried in the next round, and the probe detects a failed member.
            let mut names = site.in_doubt().await.unwrap_or_default();
            names.retain(|name| name.as_str().starts_with(&prefix) && !self.open.names.lock().contains(name));
            for name in names {
                let _ = site.finish(&name, false).await;
            }
        }
    }

    /// Returns the number of open branches.
    pub(super) fn branches(&self) -> usize {
        self.open.open.lock().len()
    }

    /// Ends the leadership because of `error`.
    pub(super) fn depose(&self, error: &Error) {
        if !self.over.is_cancelled() {
            tracing::warn!(group = self.driver.name(), member = self.member.name, %error, "deposed a leader");
            self.over.cancel();
            self.member.suspected.notify_one();
        }
    }
}

impl Leader {
    /// Ends the leadership and rolls back its open branches.
    pub(super) fn end(&self) {
        self.place.over.cancel();
        let open = std::mem::take(&mut *self.place.open.open.lock());
        open.values().for_each(|branch| branch.rollback());
        drop(std::mem::take(&mut *self.prepared.lock()));
    }
}

impl Open {
    /// Returns the branch. It is usable only while `self` is alive.
    pub(super) fn shared(&self) -> Arc<dyn Branch> {
        self.branch.clone()
    }
}

impl Deref for Open {
    type Target = dyn Branch;

    fn deref(&self) -> &Self::Target {
        &*self.branch
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.among.open.lock().remove(&self.number);
        self.branch.rollback();
    }
}

/// Holds a group's current leader, across driver restarts.
pub(super) struct Seat(watch::Sender<Occupancy>);

#[derive(Clone, Default)]
pub(super) struct Occupancy {
    /// The most recent leader, whose leadership may have ended.
    pub(super) leader: Option<Arc<Leader>>,
    /// Time since which no leader has accepted new transactions. `None` if one does, or if the group has not started.
    vacant_since: Option<Instant>,
    /// Number of leaders so far.
    pub(super) elections: u64,
}

impl Occupancy {
    /// Returns the leader that accepts new transactions.
    pub(super) fn serving(&self) -> Option<&Arc<Leader>> {
        self.leader.as_ref().filter(|leader| self.vacant_since.is_none() && !leader.place.over.is_cancelled())
    }
}

impl Seat {
    pub(super) fn new() -> Seat {
        Seat(watch::Sender::default())
    }

    pub(super) fn now(&self) -> Occupancy {
        self.0.borrow().clone()
    }

    /// Installs a leader, unless its leadership has already ended. In that case its driver may already have been
    /// replaced.
    pub(super) fn take(&self, leader: Arc<Leader>) {
        self.0.send_modify(|now| {
            if !leader.place.over.is_cancelled() {
                *now = Occupancy { leader: Some(leader), vacant_since: None, elections: now.elections + 1 };
            }
        });
    }

    /// Makes transactions wait for the first leader.
    pub(super) fn expect(&self) {
        self.0.send_modify(|now| now.vacant_since = Some(Instant::now()));
    }

    /// Makes new transactions wait for the next leader, if `handle` belongs to the current one.
    pub(super) fn vacate(&self, place: &Place) {
        self.0.send_modify(|now| {
            if now.leader.as_ref().is_some_and(|leader| Arc::ptr_eq(&leader.place.open, &place.open)) {
                now.vacant_since.get_or_insert_with(Instant::now);
            }
        });
    }

    /// Releases the last leader, which breaks the reference cycle through its driver.
    pub(super) fn clear(&self) {
        self.0.send_replace(Occupancy::default());
    }

    /// Returns true if `member` is the leader, so that transactions may be running on it.
    pub(super) fn is_taken_by(&self, member: SiteId) -> bool {
        let is_it = |leader: &Arc<Leader>| leader.place.member.id() == member && !leader.place.over.is_cancelled();
        self.0.borrow().leader.as_ref().is_some_and(is_it)
    }

    /// Returns true if no leader accepts new transactions now.
    pub(super) fn is_vacant(&self) -> bool {
        self.0.borrow().serving().is_none()
    }

    /// Returns true if callers should not wait for a leader, because the group has not started or the wait has timed
    /// out.
    pub(super) fn is_abandoned(&self) -> bool {
        let now = self.0.borrow();
        now.vacant_since.map_or(now.leader.is_none(), |since| since.elapsed() >= VACANCY)
    }

    /// Returns the leader, waiting a limited time for one if necessary.
    pub(super) async fn leader(&self) -> Option<Arc<Leader>> {
        let leader = self.taken().await?;
        let Place { driver, member, over, .. } = &leader.place;
        if !member.site.is_down() {
            return Some(leader);
        }
        // Any request would fail immediately, so wait for the probe's verdict, which can take as long as the group's
        // timeout.
        member.suspected.notify_one();
        let deadline = Instant::now() + 2 * driver.setup.options.patience;
        while member.site.is_down() && !over.is_cancelled() && Instant::now() < deadline {
            sleep(LOOK).await;
        }
        self.taken().await
    }

    async fn taken(&self) -> Option<Arc<Leader>> {
        let deadline = {
            let now = self.0.borrow();
            if let Some(leader) = now.serving() {
                return Some(leader.clone());
            }
            now.vacant_since.or(now.leader.as_ref().map(|_| Instant::now()))? + VACANCY
        };
        let mut occupancy = self.0.subscribe();
        let taken = timeout_at(deadline, occupancy.wait_for(|now| now.serving().is_some())).await;
        taken.ok()?.ok()?.leader.clone()
    }
}
