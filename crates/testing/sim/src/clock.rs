//! A simulated node clock. It starts at an arbitrary value, runs fast or slow, and is monotonic for the life of the
//! process.

use crate::{Rng, SimTime};
use atoll_protocol::Time;

const MILLION: u128 = 1_000_000;

/// The clock of one incarnation of a process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalClock {
    /// The clock's value at process start, in milliseconds.
    base: u64,
    started: SimTime,
    /// The number of local microseconds per million simulated microseconds.
    rate: u64,
}

impl LocalClock {
    /// Creates a clock that starts at `now` and drifts by at most `drift` parts per million.
    pub(crate) fn start(now: SimTime, drift: u64, rng: &mut Rng) -> LocalClock {
        let drift = drift.min(900_000);
        LocalClock {
            base: rng.between(0, 1_000_000_000),
            started: now,
            rate: rng.between(1_000_000 - drift, 1_000_000 + drift),
        }
    }

    /// Returns the local time at simulation time `now`.
    pub(crate) fn read(&self, now: SimTime) -> Time {
        let elapsed = u128::from(now.0.saturating_sub(self.started.0)) * u128::from(self.rate) / MILLION / 1000;
        Time(self.base.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX)))
    }

    /// Returns the earliest simulation time at which the clock shows `time`.
    pub(crate) fn sim_time_of(&self, time: Time) -> SimTime {
        let ahead = u128::from(time.0.saturating_sub(self.base)) * 1000 * MILLION;
        let elapsed = ahead.div_ceil(u128::from(self.rate));
        SimTime(self.started.0.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_fires_at_earliest_due_time() {
        let mut rng = Rng::new(1);
        for _ in 0..1000 {
            let clock = LocalClock::start(SimTime(rng.between(0, 1_000_000)), 300_000, &mut rng);
            let due = Time(clock.base + rng.between(1, 100_000));
            let sim_time = clock.sim_time_of(due);
            assert_eq!(clock.read(sim_time), due, "{clock:?}");
            assert!(clock.read(SimTime(sim_time.0 - 1)) < due, "{clock:?}");
        }
    }
}
