//! What the recent runs of a plan suggest for the next one.
//!
//! Invariant: a wrong guess costs only time.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

/// A run shorter than this does not noticeably delay other connections on its thread.
const SHORT_RUN: Duration = Duration::from_millis(1);
/// The number of runs that go straight to the batch executor after a query has proved large.
const LARGE_RUNS: u32 = 16;

#[derive(Default)]
pub(super) struct History {
    was_short: AtomicBool,
    remaining_large_runs: AtomicU32,
}

impl History {
    /// Returns true if the last run was short, so the next one can run on its connection's thread.
    pub(super) fn is_likely_short(&self) -> bool {
        self.was_short.load(Ordering::Relaxed)
    }

    pub(super) fn record_duration(&self, duration: Duration) {
        self.was_short.store(duration < SHORT_RUN, Ordering::Relaxed);
    }

    pub(super) fn record_large(&self) {
        self.was_short.store(false, Ordering::Relaxed);
        self.remaining_large_runs.store(LARGE_RUNS, Ordering::Relaxed);
    }

    /// Counts a run, and returns true if it should try to finish as a small query.
    pub(super) fn begin_run(&self) -> bool {
        self.remaining_large_runs
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |runs| runs.checked_sub(1))
            .is_err()
    }
}
