//! The wall clock, for timestamps that are shown to users.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time, in microseconds since the Unix epoch.
pub(crate) fn wall_clock() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}
