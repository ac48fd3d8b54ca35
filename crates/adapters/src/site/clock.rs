//! Generates timestamps for sites whose servers do not provide commit timestamps.

use atoll_model::{Timestamp, clock};
use std::sync::atomic::{AtomicU64, Ordering};

/// A monotonic clock that stays close to wall-clock time.
#[derive(Default)]
pub(super) struct Clock(AtomicU64);

impl Clock {
    /// Advances the clock to at least `time`, a timestamp from another clock.
    pub(super) fn observe(&self, time: Timestamp) {
        self.0.fetch_max(time.0, Ordering::Relaxed);
    }

    /// Returns a unique timestamp.
    pub(super) fn now(&self) -> Timestamp {
        let now = clock::now().cast_unsigned();
        let last = self.0.fetch_max(now, Ordering::Relaxed);
        if last < now { Timestamp(now) } else { Timestamp(self.0.fetch_add(1, Ordering::Relaxed) + 1) }
    }
}
