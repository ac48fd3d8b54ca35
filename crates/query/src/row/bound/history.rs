//! Predicts from the last run of a plan whether the next one is short. Runs are judged by their [`effort`], not by a
//! clock, so the same statements run on the same threads of a busy machine.
//!
//! Invariant: a wrong guess costs only time.

use atoll_model::effort;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A run with fewer steps does not noticeably delay other connections on its thread.
const SHORT_RUN_STEPS: u64 = effort::MILLISECOND;

/// What the runs of a plan have shown.
#[derive(Default)]
pub(crate) struct History {
    /// True if the statement computes little, whatever its parameters are.
    pub(crate) is_always_short: bool,
    was_short: AtomicBool,
    hash_switches: AtomicU64,
}

impl History {
    pub(crate) fn new(is_always_short: bool) -> Self {
        History { is_always_short, ..History::default() }
    }

    /// Returns true if the last run was short, so the next one can run on its connection's thread.
    pub(crate) fn is_likely_short(&self) -> bool {
        self.was_short.load(Ordering::Relaxed)
    }

    pub(crate) fn record_steps(&self, steps: u64) {
        let is_short = steps < SHORT_RUN_STEPS;
        // Threads share the plan, so an unnecessary store would cost the others a cache miss.
        if is_short != self.is_likely_short() {
            self.was_short.store(is_short, Ordering::Relaxed);
        }
    }

    /// Counts a scan that has switched from lookups to a hash table.
    pub(crate) fn record_hash_switch(&self) {
        self.hash_switches.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn take_hash_switches(&self) -> u64 {
        // Most statements only read the counter, so their threads do not contend for it.
        match self.hash_switches.load(Ordering::Relaxed) {
            0 => 0,
            _ => self.hash_switches.swap(0, Ordering::Relaxed),
        }
    }
}

/// Returns the result of a run, and its steps. Those of other tasks, which run while it waits, do not count.
pub(crate) async fn measure<F: Future>(mut run: Pin<&mut F>) -> (F::Output, u64) {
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
