//! Logs the commits of a group that stall, while they still wait.
//!
//! The commits of a group share one timer, so that a small commit does not arm and cancel one for each of its steps.
//!
//! Invariant: a group logs at most one stall per second, however many commits share it.
//! Test: `stall_is_reported_once_while_it_lasts`.

use atoll_model::probes;
use atoll_ports::task;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The time from which a step of a commit counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(1);

/// The interval at which the waiting steps check their time.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The cause of a stall after the commit was logged.
pub(crate) const LEADER_STALL: &str = "the leader has not applied it";

/// Watches the commits of one group.
#[derive(Default)]
pub(crate) struct StallLog {
    reported_at: Mutex<Option<Instant>>,
    timer: Arc<SharedTimer>,
}

/// Wakes all waiting steps together. An idle group does not arm it.
#[derive(Default)]
struct SharedTimer {
    is_armed: AtomicBool,
    expired: Notify,
}

impl SharedTimer {
    async fn run(self: Arc<Self>) {
        sleep(CHECK_INTERVAL).await;
        self.is_armed.store(false, Ordering::SeqCst);
        self.expired.notify_waiters();
    }
}

impl StallLog {
    /// Awaits a step of a commit, and logs its `cause` if it stalls.
    pub(crate) async fn watch<F: Future>(
        &self,
        group: &str,
        mut step: Pin<&mut F>,
        cause: impl FnOnce() -> String,
    ) -> F::Output {
        tokio::select! {
            biased;
            output = step.as_mut() => return output,
            () = self.await_stall_time() => {}
        }
        probes::rare("groups: a stall is noticed");
        if self.claim_report() {
            let cause = cause();
            tracing::warn!(group, cause, "commit is stalled");
        }
        step.await
    }

    async fn await_stall_time(&self) {
        let started_at = Instant::now();
        loop {
            // The future exists before the flag is read, so it cannot miss the expiry of an armed timer.
            let expired = self.timer.expired.notified();
            if !self.timer.is_armed.swap(true, Ordering::SeqCst) {
                drop(task::spawn(self.timer.clone().run()));
            }
            expired.await;
            if started_at.elapsed() >= STALL_TIME {
                return;
            }
        }
    }

    fn claim_report(&self) -> bool {
        let mut reported_at = self.reported_at.lock();
        let is_due = reported_at.is_none_or(|time| time.elapsed() >= STALL_TIME);
        if is_due {
            *reported_at = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join3;
    use std::pin::pin;

    /// Returns the time after which a step of this length was reported.
    async fn report_time(log: &StallLog, length: Duration) -> Option<Duration> {
        let started_at = Instant::now();
        let mut reported_after = None;
        let cause = || {
            reported_after = Some(started_at.elapsed());
            String::new()
        };
        log.watch("g", pin!(sleep(length)), cause).await;
        assert_eq!(started_at.elapsed(), length);
        reported_after
    }

    #[tokio::test(start_paused = true)]
    async fn stall_is_reported_once_while_it_lasts() {
        let log = StallLog::default();
        let [short, long, longer] =
            [STALL_TIME / 2, 3 * STALL_TIME, 4 * STALL_TIME].map(|time| report_time(&log, time));
        assert_eq!(join3(short, long, longer).await, (None, Some(STALL_TIME), None));
        assert_eq!(report_time(&log, 2 * STALL_TIME).await, Some(STALL_TIME));
    }

    #[tokio::test(start_paused = true)]
    async fn short_steps_share_one_timer_that_ends_with_them() {
        let log = StallLog::default();
        let running_timers = || Arc::strong_count(&log.timer) - 1;
        for _ in 0..10 {
            assert_eq!(report_time(&log, Duration::from_millis(1)).await, None);
            assert_eq!(running_timers(), 1);
        }
        sleep(STALL_TIME).await;
        assert_eq!(running_timers(), 0);
    }
}
