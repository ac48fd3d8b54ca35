//! The wall clock for the jobs that delete data by its age, and for those that schedule backups.
//!
//! Invariant: it has no time after a jump, until the clock has jumped back or the new time has lasted.

use atoll_model::clock;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The difference between two clocks, in microseconds, beyond which one of them counts as wrong.
pub(crate) const MAX_CLOCK_SKEW_MICROS: i64 = 600_000_000;

/// The time after which a jump counts as a correction.
const SETTLING_TIME: Duration = Duration::from_secs(300);

/// Detects jumps by comparing the wall clock with the monotonic clock.
pub(crate) struct SteadyClock(Mutex<Reading>);

/// The last reading that was trusted.
struct Reading {
    time: i64,
    at: Instant,
    jumped_at: Option<Instant>,
}

impl SteadyClock {
    pub(crate) fn new() -> Self {
        SteadyClock(Mutex::new(Reading { time: clock::now(), at: Instant::now(), jumped_at: None }))
    }

    /// Returns [`clock::now`], unless the clock has just jumped.
    pub(crate) fn now(&self) -> Option<i64> {
        self.0.lock().advance(clock::now(), Instant::now())
    }
}

impl Reading {
    fn advance(&mut self, time: i64, at: Instant) -> Option<i64> {
        let expected = self.time.saturating_add_unsigned((at - self.at).as_micros() as u64);
        if (time - expected).abs() > MAX_CLOCK_SKEW_MICROS && at - *self.jumped_at.get_or_insert(at) < SETTLING_TIME {
            return None;
        }
        *self = Reading { time, at, jumped_at: None };
        Some(time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_is_ignored_until_it_is_undone_or_has_lasted() {
        let start = Instant::now();
        let mut reading = Reading { time: 0, at: start, jumped_at: None };
        let mut is_steady =
            |wall: i64, elapsed: u64| reading.advance(wall * 1_000_000, start + Duration::from_secs(elapsed)).is_some();
        assert!(is_steady(5000, 5000));
        assert!(!is_steady(90_000, 5001) && !is_steady(90_005, 5006));
        assert!(is_steady(5007, 5007));
        assert!(!is_steady(90_000, 6000) && !is_steady(90_299, 6299));
        assert!(is_steady(90_300, 6300) && is_steady(90_301, 6301));
    }
}
