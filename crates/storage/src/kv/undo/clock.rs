//! Gives commits their times, and makes reads wait for the commits that they must see. A replica group does both
//! itself, and passes the time to its members.
//!
//! Invariant: after [`Shared::await_commits`] for time T, no commit that gets its time here, or was prepared here,
//! appears in the fragment at or before T. Test: `read_waits_only_for_commits_that_it_may_contain`.

use super::generations::Generations;
use crate::kv::prepared::PreparedSummary;
use crate::kv::request::Task;
use crate::kv::store::{Shared, Store};
use atoll_model::{CommitTime, Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// How long a read waits for a commit in progress, which may be large here or at another participant.
const COMMIT_WAIT: Duration = Duration::from_secs(600);

/// Interval at which a waiting read checks that the store can still commit.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How a commit gets its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Timing {
    /// The caller has chosen the time, and keeps reads at or after it waiting.
    At(CommitTime),
    /// The time follows this one, and all earlier reads and commits in the store.
    After(CommitTime),
}

#[derive(Default)]
pub(crate) struct Clock {
    /// See [`Store::use_local_clock`].
    is_local: AtomicBool,
    state: Mutex<State>,
    round_ended: Notify,
}

#[derive(Default)]
struct State {
    /// The highest time of a read or a commit.
    now: CommitTime,
    /// The lowest time that the clock has chosen in the round that is being written.
    unpublished: Option<CommitTime>,
}

impl Clock {
    pub(crate) fn now(&self) -> CommitTime {
        self.state.lock().now
    }

    fn is_local(&self) -> bool {
        self.is_local.load(Ordering::Relaxed)
    }

    /// Returns the time of the commit with this stamp, if it has one.
    pub(super) fn assign(&self, timing: Option<Timing>, stamp: u64) -> Option<CommitTime> {
        let Some(timing) = timing else { return self.is_local().then_some(CommitTime::at(stamp)) };
        let mut state = self.state.lock();
        let time = match timing {
            Timing::At(time) => time,
            Timing::After(floor) => {
                let time = floor.max(state.now).next();
                state.unpublished.get_or_insert(time);
                time
            }
        };
        state.now = state.now.max(time);
        Some(time)
    }

    /// Wakes the waiting reads. Call it once a round is published and its prepared transactions are listed. After a
    /// failed round they keep waiting, because its commits may appear when the store is reopened.
    pub(crate) fn end_round(&self) {
        self.state.lock().unpublished = None;
        self.round_ended.notify_waiters();
    }

    /// Raises the clock. Returns true if it has given an unpublished commit a time up to `at`.
    fn raise(&self, at: CommitTime) -> bool {
        let mut state = self.state.lock();
        state.now = state.now.max(at);
        state.unpublished.is_some_and(|time| time <= at)
    }
}

impl Shared {
    /// Raises the clock to `at`, and waits for the commits in progress that may change a fragment up to then.
    pub(super) async fn await_commits(&self, fragment: u32, at: CommitTime) -> Result<()> {
        let clock = &self.undo.clock;
        let may_precede = |prepared: &PreparedSummary| prepared.clock < at && prepared.fragments.contains(&fragment);
        let must_wait = || clock.raise(at) || (!clock.is_local() && self.prepared.lock().values().any(may_precede));
        if !must_wait() {
            return Ok(());
        }
        let finished = async {
            while self.write_error.get().is_none() {
                let round_ended = clock.round_ended.notified();
                if !must_wait() {
                    return Some(());
                }
                let _ = tokio::time::timeout(CHECK_INTERVAL, round_ended).await;
            }
            None
        };
        tokio::time::timeout(COMMIT_WAIT, finished).await.ok().flatten().ok_or_else(|| {
            Error::new(ErrorKind::SiteUnavailable, "timed out waiting for the outcome of a commit")
                .detail("A transaction that has written to the table is in doubt.")
                .hint("Retry the transaction.")
        })
    }
}

impl Store {
    /// Decides whether the store's own timestamps are the times of its commits, as on a standalone server. Call it
    /// before the first commit of rows. A change empties the undo log, because the two clocks may disagree.
    pub fn use_local_clock(&self, is_local: bool) {
        self.shared.undo.clock.is_local.store(is_local, Ordering::Relaxed);
        let mut generations = self.shared.undo.generations.write();
        if generations.has_local_times != is_local {
            *generations = Generations::default();
            generations.has_local_times = is_local;
            generations.start = self.timestamp();
        }
    }

    /// Returns a time of the local clock that includes all acknowledged commits and no future ones. It is not before
    /// the wall clock.
    ///
    /// # Errors
    /// The error with which the store rejects writes.
    pub async fn now(&self) -> Result<CommitTime> {
        self.shared.execute_standalone(Task::BeginEpoch, 0).await.map(CommitTime::at)
    }
}
