//! Detects that this process gets too little processor time to judge the silence of other nodes.
//!
//! Its own messages are then late too, and nodes that share its machine are as slow. Safety never depends on this.
//! Silence also counts for less between regions, where a lost packet delays a stream for several round trips.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The delay of a timer from which the process counts as starved, and the time for which it then does.
const MIN_DELAY: Duration = Duration::from_millis(150);
const DURATION: Duration = Duration::from_secs(3);

/// The factor by which timeouts are longer meanwhile.
const SLOWDOWN: u32 = 10;

/// The factor by which they are longer between regions.
const DISTANT_SLOWDOWN: u32 = 2;

#[derive(Default)]
pub(crate) struct Starvation {
    /// The time at which a timer was last late.
    late_at: Mutex<Option<Instant>>,
    is_distant: AtomicBool,
}

impl Starvation {
    /// Records whether the nodes may be in several regions.
    pub(super) fn set_distant(&self, is_distant: bool) {
        self.is_distant.store(is_distant, Ordering::Relaxed);
    }

    /// Records that a task runs whose timer was due at `due`.
    pub(super) fn record_wake(&self, due: Instant) {
        if due.elapsed() >= MIN_DELAY {
            *self.late_at.lock() = Some(Instant::now());
        }
    }

    /// Returns the part of a recent interval that counts toward a timeout.
    pub(crate) fn discount(&self, interval: Duration) -> Duration {
        let is_starved = self.late_at.lock().is_some_and(|late_at| late_at.elapsed() < DURATION);
        match (is_starved, self.is_distant.load(Ordering::Relaxed)) {
            (true, _) => interval / SLOWDOWN,
            (false, true) => interval / DISTANT_SLOWDOWN,
            (false, false) => interval,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn time_is_discounted_only_shortly_after_a_late_timer() {
        let starvation = Starvation::default();
        let second = Duration::from_secs(1);
        for (delay, expected) in [(MIN_DELAY / 2, second), (MIN_DELAY, second / SLOWDOWN)] {
            let due = Instant::now();
            advance(delay).await;
            starvation.record_wake(due);
            assert_eq!(starvation.discount(second), expected);
        }
        advance(DURATION).await;
        assert_eq!(starvation.discount(second), second);
    }
}
