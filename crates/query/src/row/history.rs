//! What the recent runs of a plan suggest for the next one. Runs are judged by their [`effort`], not by a clock, so
//! the same statements take the same path on a busy machine.
//!
//! Invariant: a wrong guess costs only time.

use atoll_model::effort;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// A run with fewer steps does not noticeably delay other connections on its thread.
const SHORT_RUN_STEPS: u64 = effort::MILLISECOND;
/// The number of runs that go straight to the batch executor after a host has declined a shipped query.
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

    pub(super) fn record_steps(&self, steps: u64) {
        let is_short = steps < SHORT_RUN_STEPS;
        // Threads share the plan, so an unnecessary store would cost the others a cache miss.
        if is_short != self.is_likely_short() {
            self.was_short.store(is_short, Ordering::Relaxed);
        }
    }

    pub(super) fn record_large(&self) {
        self.was_short.store(false, Ordering::Relaxed);
        self.remaining_large_runs.store(LARGE_RUNS, Ordering::Relaxed);
    }

    /// Counts a run, and returns false if it is one of those that follow a large one.
    pub(super) fn begin_run(&self) -> bool {
        self.remaining_large_runs
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |runs| runs.checked_sub(1))
            .is_err()
    }
}

/// Returns the result of a run, and its steps. Those of other tasks, which run while it waits, do not count.
pub(super) async fn measure<F: Future>(mut run: Pin<&mut F>) -> (F::Output, u64) {
    let mut steps = 0;
    let result = poll_fn(|context| {
        let before = effort::steps();
        let poll = run.as_mut().poll(context);
        steps += effort::steps().wrapping_sub(before);
        poll
    })
    .await;
    (result, steps)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[tokio::test]
    async fn run_counts_only_its_own_steps() {
        let run = pin!(async {
            effort::add_steps(1);
            tokio::task::yield_now().await;
            effort::add_steps(2);
        });
        let mut measured = pin!(measure(run));
        assert!(futures::poll!(measured.as_mut()).is_pending());
        effort::add_steps(100);
        assert_eq!(measured.await, ((), 3));
    }
}
