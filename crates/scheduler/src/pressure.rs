//! Decides how long bulk work rests, so that a resource on which short work depends is not saturated.
//!
//! Invariant: a rest is at most a fixed multiple of the work before it, so nothing starves.

use std::time::Duration;

/// The levels at which a rest is as long as the work.
const LEVELS_PER_FACTOR: u32 = 8;

/// The delay of a flush, beyond twice the usual one, that shows competition for the disk.
const MIN_EXCESS: Duration = Duration::from_millis(1);
/// The usual latency rises by this fraction in each period, so that a disk which has become slower is accepted.
const DRIFT_DIVISOR: u32 = 256;

/// The ratio of rest to work. It rises faster than it falls.
#[derive(Debug)]
pub(crate) struct Pressure {
    level: u32,
    max_level: u32,
}

impl Pressure {
    /// `max_factor` is the longest rest, as a multiple of the work.
    pub(crate) const fn new(max_factor: u32) -> Pressure {
        Pressure { level: 0, max_level: max_factor * LEVELS_PER_FACTOR }
    }

    /// Records the state of the resource during one period.
    pub(crate) fn record_period(&mut self, is_saturated: bool) {
        self.level = if is_saturated { (self.level + 2).min(self.max_level) } else { self.level.saturating_sub(1) };
    }

    pub(crate) fn rest_after(&self, worked: Duration) -> Duration {
        worked * self.level / LEVELS_PER_FACTOR
    }
}

/// Compares the flushes of small commits with their usual latency.
#[derive(Debug)]
pub(crate) struct FlushLatency {
    usual: Option<Duration>,
    total: Duration,
    flushes: u32,
}

impl FlushLatency {
    pub(crate) const fn new() -> FlushLatency {
        FlushLatency { usual: None, total: Duration::ZERO, flushes: 0 }
    }

    pub(crate) fn record(&mut self, latency: Duration) {
        self.total += latency;
        self.flushes += 1;
    }

    /// Begins a new period. Returns true if the flushes of the last one were slow.
    pub(crate) fn end_period(&mut self) -> bool {
        let total = std::mem::take(&mut self.total);
        let Some(mean) = total.checked_div(std::mem::take(&mut self.flushes)) else { return false };
        let usual = self.usual.map_or(mean, |usual| mean.min(usual + usual / DRIFT_DIVISOR));
        self.usual = Some(usual);
        mean > usual * 2 + MIN_EXCESS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_is_bounded_and_ends_with_the_saturation() {
        let work = Duration::from_millis(8);
        let mut pressure = Pressure::new(3);
        for (is_saturated, periods, rest) in
            [(false, 1, 0), (true, 1, 2), (true, 99, 24), (false, 4, 20), (false, 20, 0)]
        {
            (0..periods).for_each(|_| pressure.record_period(is_saturated));
            assert_eq!(pressure.rest_after(work), Duration::from_millis(rest));
        }
    }

    #[test]
    fn slow_flushes_count_until_they_are_usual() {
        let mut latency = FlushLatency::new();
        assert!(!latency.end_period());
        let mut is_slow = |millis: u64| {
            latency.record(Duration::from_millis(millis));
            latency.end_period()
        };
        assert_eq!([2, 4, 6, 1, 4].map(&mut is_slow), [false, false, true, false, true]);
        let slow_periods = (0..1000).take_while(|_| is_slow(10)).count();
        assert!((300..500).contains(&slow_periods), "{slow_periods}");
    }
}
