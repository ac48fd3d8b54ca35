//! The leader: a member for as long as transactions run there, and what they have under way.
//!
//! Invariant: when a leader is over, nothing that was begun there is read or logged any more, and its branches are rolled back: they would keep the
//! member from applying the log.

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

/// For how long a group without a leader has those who need one wait. After that they are refused at once.
const VACANCY: Duration = Duration::from_secs(10);

/// How often it is looked whether a leader's member is back.
const LOOK: Duration = Duration::from_millis(20);

/// How often a leader looks for prepared branches that are nobody's.
const SWEEP: Duration = Duration::from_secs(5);

/// A prepared transaction. Whoever prepares or ends it has the lock.
pub(super) type Slot = Arc<tokio::sync::Mutex<Option<Staged>>>;

/// A leader.
pub(super) struct Leader {
    pub(super) place: Place,
    /// When it began to serve, in microseconds since 1970.
    pub(super) since: i64,
    pub(super) in_flight: Arc<InFlight>,
    pub(super) prepared: Mutex<HashMap<PreparedName, Slot>>,
    /// Those among them that an earlier leader has prepared.
    pub(super) inherited: Vec<PreparedName>,
}

/// A member at which branches are open, for a time.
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
    /// Under which some of them are prepared at the member, or about to be.
    names: Mutex<HashSet<PreparedName>>,
}

/// A branch at a member, which is rolled back when this is dropped.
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
        // The log has an effect that a crash undoes. But of a server that restarts, the driver might not notice that before the next read.
        let synchronous_commit = !self.driver.setup.is_local(self.member.id());
        let branch = self.ask(self.member.site.begin(BranchOptions { synchronous_commit, ..options })).await?;
        let number = self.open.numbers.fetch_add(1, Ordering::Relaxed);
        self.open.open.lock().insert(number, branch.clone());
        let open = Open { branch, among: self.open.clone(), number };
        self.check(Ok(open))
    }

    /// Waits for the member's answer, which holds only while this lasts.
    pub(super) async fn ask<T>(&self, answer: impl Future<Output = Result<T>>) -> Result<T> {
        self.check(self.over.run_until_cancelled(answer).await.unwrap_or_else(|| Err(self.driver.leader_lost())))
    }

    /// An answer of the member, unless this is over. The loss of a member is none of the group.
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

    /// Says whether a branch is prepared at the member under a name, or about to be.
    pub(super) fn claim(&self, name: &PreparedName, is_claimed: bool) {
        let mut names = self.open.names.lock();
        if is_claimed {
            names.insert(name.clone())
        } else {
            names.remove(name)
        };
    }

    /// Rolls back, now and then, what is prepared at the member and nobody's: a prepare may land after it was given up. It does not end.
    pub(super) async fn abort_orphans(&self) {
        let (site, prefix) = (&self.member.site, self.member.prefix());
        loop {
            sleep(SWEEP).await;
            // What fails is tried again, and a member that is lost is found by its probe.
            let mut names = site.in_doubt().await.unwrap_or_default();
            names.retain(|name| name.as_str().starts_with(&prefix) && !self.open.names.lock().contains(name));
            for name in names {
                let _ = site.finish(&name, false).await;
            }
        }
    }

    /// How many branches are open.
    pub(super) fn branches(&self) -> usize {
        self.open.open.lock().len()
    }

    /// Ends it, for a reason.
    pub(super) fn depose(&self, error: &Error) {
        if !self.over.is_cancelled() {
            tracing::warn!(group = self.driver.name(), member = self.member.name, %error, "a leader is deposed");
            self.over.cancel();
            self.member.suspected.notify_one();
        }
    }
}

impl Leader {
    /// Ends it, and rolls back what it has open.
    pub(super) fn end(&self) {
        self.place.over.cancel();
        let open = std::mem::take(&mut *self.place.open.open.lock());
        open.values().for_each(|branch| branch.rollback());
        drop(std::mem::take(&mut *self.prepared.lock()));
    }
}

impl Open {
    /// The branch, for calls that are made while this lasts.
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

/// Where a group's leader is found, over all its drivers.
pub(super) struct Seat(watch::Sender<Occupancy>);

#[derive(Clone, Default)]
pub(super) struct Occupancy {
    /// The last one, which may be over.
    pub(super) leader: Option<Arc<Leader>>,
    /// Since when none takes new transactions; `None`: one does, or the group has not begun.
    vacant_since: Option<Instant>,
    /// How many there were.
    pub(super) elections: u64,
}

impl Occupancy {
    /// The leader that takes new transactions.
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

    /// Seats a leader, unless that is over: its driver may have a successor by now.
    pub(super) fn take(&self, leader: Arc<Leader>) {
        self.0.send_modify(|now| {
            if !leader.place.over.is_cancelled() {
                *now = Occupancy { leader: Some(leader), vacant_since: None, elections: now.elections + 1 };
            }
        });
    }

    /// Transactions wait for the first leader.
    pub(super) fn expect(&self) {
        self.0.send_modify(|now| now.vacant_since = Some(Instant::now()));
    }

    /// New transactions wait for the next leader, if this is the one that is seated.
    pub(super) fn vacate(&self, place: &Place) {
        self.0.send_modify(|now| {
            if now.leader.as_ref().is_some_and(|leader| Arc::ptr_eq(&leader.place.open, &place.open)) {
                now.vacant_since.get_or_insert_with(Instant::now);
            }
        });
    }

    /// Lets go of the last leader, which holds the driver that holds this.
    pub(super) fn clear(&self) {
        self.0.send_replace(Occupancy::default());
    }

    /// Whether transactions may be running at a member.
    pub(super) fn is_taken_by(&self, member: SiteId) -> bool {
        let is_it = |leader: &Arc<Leader>| leader.place.member.id() == member && !leader.place.over.is_cancelled();
        self.0.borrow().leader.as_ref().is_some_and(is_it)
    }

    /// Returns true if no leader accepts new transactions now.
    pub(super) fn is_vacant(&self) -> bool {
        self.0.borrow().serving().is_none()
    }

    /// Whether nobody waits for a leader any more, or yet.
    pub(super) fn is_abandoned(&self) -> bool {
        let now = self.0.borrow();
        now.vacant_since.map_or(now.leader.is_none(), |since| since.elapsed() >= VACANCY)
    }

    /// The leader, or the next one if that comes in time.
    pub(super) async fn leader(&self) -> Option<Arc<Leader>> {
        let leader = self.taken().await?;
        let Place { driver, member, over, .. } = &leader.place;
        if !member.site.is_down() {
            return Some(leader);
        }
        // Whatever is asked of it now fails at once, while the probe that decides about it may take the group's patience.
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
