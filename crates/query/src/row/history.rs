//! What the recent runs of a plan suggest for the next one.
//!
//! Invariant: a wrong guess costs only time.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// A run shorter than this does not noticeably delay other connections on its thread.
const SHORT_RUN: Duration = Duration::from_millis(1);
/// After a short run, a plan stays on its connection's thread until its longer runs add up to this. A single one may
/// only mean that the thread was preempted.
const TOLERANCE_MICROS: u32 = 8_000;
/// The number of runs that go straight to the batch executor after a query has proved large.
const LARGE_RUNS: u32 = 16;

#[derive(Default)]
pub(super) struct History {
    remaining_tolerance_micros: AtomicU32,
    remaining_large_runs: AtomicU32,
}

impl History {
    /// Returns true if recent runs were short, so the next one can run on its connection's thread.
    pub(super) fn is_likely_short(&self) -> bool {
        self.remaining_tolerance_micros.load(Ordering::Relaxed) > 0
    }

    pub(super) fn record_duration(&self, duration: Duration) {
        let before = self.remaining_tolerance_micros.load(Ordering::Relaxed);
        let micros = u32::try_from(duration.as_micros()).unwrap_or(u32::MAX);
        let after = if duration < SHORT_RUN { TOLERANCE_MICROS } else { before.saturating_sub(micros) };
        // Threads share the plan, so an unnecessary store would cost the others a cache miss.
        if after != before {
            self.remaining_tolerance_micros.store(after, Ordering::Relaxed);
        }
    }

    pub(super) fn record_large(&self) {
        self.remaining_tolerance_micros.store(0, Ordering::Relaxed);
        self.remaining_large_runs.store(LARGE_RUNS, Ordering::Relaxed);
    }

    /// Counts a run, and returns true if it should try to finish as a small query.
    pub(super) fn begin_run(&self) -> bool {
        self.remaining_large_runs
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |runs| runs.checked_sub(1))
            .is_err()
    }
}

/// Returns the result of a run, and how long it occupied its thread. Waits for locks and for other nodes do not count,
/// unless the run `may_spawn` tasks, which would use the same thread meanwhile.
pub(super) async fn measure<F: Future>(mut run: Pin<&mut F>, may_spawn: bool) -> (F::Output, Duration) {
    let mut first_poll = None::<Instant>;
    let mut busy = Duration::ZERO;
    let result = poll_fn(|context| {
        let polled_at = Instant::now();
        let poll = run.as_mut().poll(context);
        busy = if may_spawn { first_poll.get_or_insert(polled_at).elapsed() } else { busy + polled_at.elapsed() };
        poll
    })
    .await;
    (result, busy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[test]
    fn one_slow_run_does_not_move_a_plan_to_the_workers() {
        let history = History::default();
        for (millis, is_short) in
            [(2, false), (0, true), (5, true), (0, true), (5, true), (5, false), (0, true), (9, false)]
        {
            history.record_duration(Duration::from_millis(millis));
            assert_eq!(history.is_likely_short(), is_short, "{millis} ms");
        }
    }

    #[tokio::test]
    async fn waits_count_only_if_a_run_may_spawn_tasks() {
        let wait = Duration::from_millis(20);
        for may_spawn in [false, true] {
            let started_at = Instant::now();
            let run = pin!(tokio::task::yield_now());
            let mut measured = pin!(measure(run, may_spawn));
            assert!(futures::poll!(measured.as_mut()).is_pending());
            std::thread::sleep(wait);
            let ((), busy) = measured.await;
            assert!(if may_spawn { busy >= wait } else { busy + wait <= started_at.elapsed() });
        }
    }
}
