//! Logs the commits of a group that stall, while they still wait.
//!
//! Invariant: a group logs at most one stall per second, however many commits share it.
//! Test: `stall_is_reported_once_while_it_lasts`.

use atoll_model::probes;
use parking_lot::Mutex;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The time from which a step of a commit counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(1);

/// The cause of a stall after the commit was logged.
pub(crate) const LEADER_STALL: &str = "the leader has not applied it";

/// Holds the time of a group's last report.
#[derive(Default)]
pub(crate) struct StallLog(Mutex<Option<Instant>>);

impl StallLog {
    /// Awaits a step of a commit, and logs its `cause` if it stalls.
    pub(crate) async fn watch<F: Future>(
        &self,
        group: &str,
        mut step: Pin<&mut F>,
        cause: impl FnOnce() -> String,
    ) -> F::Output {
        if let Ok(output) = timeout(STALL_TIME, step.as_mut()).await {
            return output;
        }
        probes::rare("groups: a stall is noticed");
        if self.claim_report() {
            let cause = cause();
            tracing::warn!(group, cause, "a commit in a replica group has waited for a second");
        }
        step.await
    }

    fn claim_report(&self) -> bool {
        let mut reported_at = self.0.lock();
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
    use tokio::time::sleep;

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
}
