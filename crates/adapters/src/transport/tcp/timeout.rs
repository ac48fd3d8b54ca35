//! Timeouts that blame a peer only for the time in which this process could run.
//!
//! On a saturated or suspended machine, a timer expires before the response that has arrived meanwhile is read. A
//! timeout therefore passes in steps, and a late step counts for less than its planned length.

use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The number of steps of a long timeout.
const STEPS: u32 = 8;
/// Shorter steps would make the timers of fast calls wake the runtime more often.
const MIN_STEP: Duration = Duration::from_millis(200);

/// A step that ends this late shows that the process is starved, and counts for only a fraction (1/10) of its length.
const STARVED_DELAY: Duration = Duration::from_millis(150);
const STARVED_DIVISOR: u32 = 10;

/// Resolves when this process has been able to run for `limit`.
pub(super) async fn elapse(limit: Duration) {
    let step = (limit / STEPS).max(MIN_STEP);
    let mut remaining = limit;
    while !remaining.is_zero() {
        let due = Instant::now() + step.min(remaining);
        sleep_until(due).await;
        let counted = if due.elapsed() < STARVED_DELAY { step } else { step / STARVED_DIVISOR };
        remaining = remaining.saturating_sub(counted);
    }
}

/// Returns the output of `work`, or `None` if `timeout` resolves first.
pub(super) async fn before<F: Future>(timeout: Pin<&mut impl Future<Output = ()>>, work: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        output = work => Some(output),
        () = timeout => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::pin::pin;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn stall_of_this_process_hardly_counts() {
        let mut timeout = pin!(elapse(Duration::from_secs(1)));
        assert!(timeout.as_mut().now_or_never().is_none());
        advance(Duration::from_secs(5)).await;
        let resumed_at = Instant::now();
        timeout.await;
        assert_eq!(resumed_at.elapsed(), Duration::from_secs(1) - MIN_STEP / STARVED_DIVISOR);
    }
}
