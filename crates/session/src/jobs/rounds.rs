//! Paces the rounds of a background job.

use crate::shared::EngineShared;
use atoll_ports::ticks;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Interval between checks for jobs to start.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Waits for a job's next round. Returns `None` as soon as the engine is dropped or this node is not the coordinator.
pub(super) async fn next_round(engine: &Weak<EngineShared>, delay: Duration) -> Option<Arc<EngineShared>> {
    let due = Instant::now() + delay;
    loop {
        let engine = engine.upgrade().filter(|engine| engine.cluster.is_cluster_coordinator())?;
        let remaining = due.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Some(engine);
        }
        drop(engine);
        if remaining > POLL_INTERVAL { ticks::pause(POLL_INTERVAL).await } else { sleep(remaining).await }
    }
}

/// The time that a job's repeated work takes, from which the job derives its pause.
#[derive(Default)]
pub(super) struct WorkTime {
    previous: Duration,
}

impl WorkTime {
    /// Records a duration, and returns the shorter of the last two. A single long one may be due to a failover.
    pub(super) fn record(&mut self, duration: Duration) -> Duration {
        std::mem::replace(&mut self.previous, duration).min(duration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_long_work_counts() {
        let mut work_time = WorkTime::default();
        let times = [9, 1, 9, 8, 9, 1].map(|seconds| work_time.record(Duration::from_secs(seconds)).as_secs());
        assert_eq!(times, [0, 1, 1, 8, 8, 1]);
    }
}
