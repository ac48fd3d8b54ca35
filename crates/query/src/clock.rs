//! The wall clock, in microseconds like PostgreSQL's timestamps.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns microseconds since the Unix epoch, or 0 if the clock is set earlier.
pub fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}

/// Returns the seconds elapsed since `time`, given in microseconds since the Unix epoch. Returns 0 for a future time.
pub fn seconds_since(time: i64) -> f64 {
    now().saturating_sub(time).max(0) as f64 / 1e6
}
