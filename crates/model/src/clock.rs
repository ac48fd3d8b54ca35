//! The wall clock. It can jump, so timeouts use `Instant` instead.
//!
//! Invariant: only [`since_epoch`] reads the system's time. Test: `wall_clock_has_one_reader`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the time since the Unix epoch, or zero if the clock is set earlier.
pub fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns microseconds since the Unix epoch. The result is never negative.
pub fn now() -> i64 {
    i64::try_from(since_epoch().as_micros()).unwrap_or(i64::MAX)
}

/// Returns the seconds elapsed since `time`, given in microseconds since the Unix epoch. Returns 0 for a future time.
pub fn seconds_since(time: i64) -> f64 {
    now().saturating_sub(time).max(0) as f64 / 1e6
}
