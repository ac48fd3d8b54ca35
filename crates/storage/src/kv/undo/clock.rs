//! Gives commits their times, and makes reads wait for the commits that they must see. A replica group does both
//! itself, and passes the time to its members.
//!
//! Invariant: after [`Clock::await_commits`] for time T, no commit that gets its time here, or was prepared here,
//! appears in the fragment at or before T. Test: `read_waits_only_for_commits_that_it_may_contain`.

use atoll_model::{CommitTime, Error, ErrorKind, Result, costly_invariant, probes};
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

use crate::kv::versioning::Timing;

/// How long a read waits for a commit in progress, which may be large here or at another participant.
const COMMIT_WAIT: Duration = Duration::from_secs(600);

/// Interval at which a waiting read checks that the store can still commit.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Clock {
    /// See `Store::use_local_clock`.
    pub(super) is_local: AtomicBool,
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
                costly_invariant!(state.now < time, "a commit follows every read that the store has served");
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

    /// Raises the clock to `at`, and waits for the commits in progress that may change a fragment up to then.
    /// `has_prepared` returns true while a prepared transaction may do so.
    pub(crate) async fn await_commits(
        &self,
        at: CommitTime,
        has_prepared: impl Fn() -> bool,
        write_error: &OnceLock<Error>,
    ) -> Result<()> {
        let must_wait = || self.raise(at) || (!self.is_local() && has_prepared());
        if !must_wait() {
            return Ok(());
        }
        probes::rare("undo: a read waits for a commit in progress");
        let finished = async {
            while write_error.get().is_none() {
                let round_ended = self.round_ended.notified();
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
