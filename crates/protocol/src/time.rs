//! The time that drivers pass to the state machines, and retry backoff.

use std::fmt;
use std::ops::Add;
use std::time::Duration;

/// A monotonic time, in milliseconds since an origin chosen by the driver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(pub u64);

impl Time {
    /// Subtracts a duration, saturating at the origin.
    pub fn before(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;

    fn add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}s", self.0 / 1000, self.0 % 1000)
    }
}

/// Exponential backoff: the delay doubles after each failure, up to a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    /// The delay after the first failure.
    pub initial_delay: Duration,
    /// The maximum delay.
    pub max_delay: Duration,
}

impl Backoff {
    /// Returns the delay after the given number of consecutive failures.
    pub fn after(&self, failures: u32) -> Duration {
        let factor = 1_u32.checked_shl(failures.saturating_sub(1)).unwrap_or(u32::MAX);
        self.initial_delay.saturating_mul(factor).min(self.max_delay)
    }
}

impl Default for Backoff {
    fn default() -> Self {
        Backoff { initial_delay: Duration::from_millis(100), max_delay: Duration::from_secs(10) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit() {
        let backoff = Backoff::default();
        let delays: Vec<u128> = [1, 2, 3, 7, 8, 40, u32::MAX].map(|n| backoff.after(n).as_millis()).into();
        assert_eq!(delays, [100, 200, 400, 6400, 10_000, 10_000, 10_000]);
    }
}
