//! The phi-accrual failure detector, which determines when a heartbeat is overdue (Hayashibara, Défago, Yared,
//! Katayama, *The φ Accrual Failure Detector*, SRDS 2004).
//!
//! φ is −log10 of the probability that a gap between heartbeats is longer than the current silence. The gaps are
//! modeled as normally distributed, with the mean and deviation of the last [`WINDOW`] gaps. Under this model, a
//! threshold of 8 gives one false positive in 10⁸ gaps.
//!
//! Invariants:
//! - The standard deviation is at least a tenth of the interval, so that a very regular network does not make the
//!   detector oversensitive. Test: `overdue_threshold_adapts_to_the_network`.
//! - Each gap is clamped between half the interval and the timeout, so that neither a burst after a pause nor an outage
//!   distorts later estimates. Test: `bursts_and_outages_have_bounded_effect`.

use crate::time::Time;
use std::collections::VecDeque;
use std::time::Duration;

/// Number of gaps in the sliding window.
const WINDOW: usize = 100;

/// The gaps between one node's heartbeats.
#[derive(Clone, Debug)]
pub(super) struct Arrivals {
    interval: f64,
    max_gap: f64,
    gaps: VecDeque<f64>,
    /// The mean of `gaps`, updated with each heartbeat.
    mean: f64,
    deviation: f64,
    last: Option<Time>,
}

impl Arrivals {
    /// Creates a detector with no samples. The initial estimate has a mean of `interval` and a deviation of a quarter
    /// of it.
    pub(super) fn new(interval: Duration, timeout: Duration) -> Self {
        let interval = millis(interval);
        let mean = interval;
        let deviation = interval / 4.0;
        let gaps = VecDeque::from([mean - deviation, mean + deviation]);
        Arrivals { interval, max_gap: millis(timeout), gaps, mean, deviation, last: None }
    }

    /// Records the arrival of a heartbeat.
    pub(super) fn heartbeat(&mut self, now: Time) {
        if let Some(last) = self.last.replace(now) {
            if self.gaps.len() == WINDOW {
                self.gaps.pop_front();
            }
            self.gaps.push_back(millis(now.since(last)).clamp(self.interval / 2.0, self.max_gap));
            self.update_estimates();
        }
    }

    /// Discards the current gap. This node was paused, so the gap does not reflect the network.
    pub(super) fn interrupt(&mut self) {
        self.last = None;
    }

    /// Returns φ for the given silence.
    pub(super) fn phi(&self, silence: Duration) -> f64 {
        -tail_probability((millis(silence) - self.mean) / self.deviation).log10()
    }

    /// Returns the silence that exceeds the mean gap by the given number of standard [`deviations`].
    pub(super) fn overdue_after(&self, deviations: f64) -> Duration {
        Duration::from_millis((self.mean + deviations * self.deviation).ceil() as u64)
    }

    fn update_estimates(&mut self) {
        let count = self.gaps.len() as f64;
        self.mean = self.gaps.iter().sum::<f64>() / count;
        let variance = self.gaps.iter().map(|gap| (gap - self.mean).powi(2)).sum::<f64>() / count;
        self.deviation = variance.sqrt().max(self.interval / 10.0);
    }
}

/// Returns the number of standard deviations above the mean at which φ reaches `threshold`.
pub(super) fn deviations(threshold: f64) -> f64 {
    let probability = 10_f64.powf(-threshold);
    let mut low = 0.0;
    let mut high = 40.0;
    // `tail_probability` is decreasing, so use bisection. 60 iterations exceed the precision of an `f64`.
    for _ in 0..60 {
        let middle = (low + high) / 2.0;
        if tail_probability(middle) > probability { low = middle } else { high = middle }
    }
    high
}

/// Returns the probability that a standard normal variable exceeds `deviations`, which is erfc(deviations / √2) / 2.
/// Uses the Chebyshev fit of Press et al. (*Numerical Recipes*, 2nd edition, section 6.2), whose relative error is
/// below 1.2·10⁻⁷ everywhere. The result is decreasing and never 0.
fn tail_probability(deviations: f64) -> f64 {
    const FIT: [f64; 10] = [
        0.170_872_77,
        -0.822_152_23,
        1.488_515_87,
        -1.135_203_98,
        0.278_868_07,
        -0.186_288_06,
        0.096_784_18,
        0.374_091_96,
        1.000_023_68,
        -1.265_512_23,
    ];
    let z = deviations.abs() / std::f64::consts::SQRT_2;
    let t = 1.0 / (1.0 + z / 2.0);
    let fit = FIT.iter().fold(0.0, |sum, coefficient| sum * t + coefficient);
    let upper_tail = t * (fit - z * z).exp() / 2.0;
    if deviations < 0.0 { 1.0 - upper_tail } else { upper_tail.max(f64::MIN_POSITIVE) }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrivals_with_gaps(gaps: &[u64]) -> Arrivals {
        let mut arrivals = Arrivals::new(Duration::from_millis(1000), Duration::from_millis(3000));
        let mut now = Time(0);
        arrivals.heartbeat(now);
        for gap in gaps {
            now = now + Duration::from_millis(*gap);
            arrivals.heartbeat(now);
        }
        arrivals
    }

    fn overdue_millis(arrivals: &Arrivals) -> u128 {
        arrivals.overdue_after(deviations(8.0)).as_millis()
    }

    #[test]
    fn phi_matches_normal_distribution_tail() {
        // Φ(-1.2816) = 0.1, Φ(-2.3263) = 0.01, Φ(-3.0902) = 0.001, Φ(-5.6120) = 10^-8
        for (sigma, phi) in [(-1.2816, 0.0458), (0.0, 0.301), (1.2816, 1.0), (2.3263, 2.0), (3.0902, 3.0), (5.612, 8.0)]
        {
            assert!(
                (-tail_probability(sigma).log10() - phi).abs() < 0.001,
                "{sigma}: {}",
                -tail_probability(sigma).log10()
            );
        }
        let arrivals = arrivals_with_gaps(&[1000; 50]);
        let silence = arrivals.overdue_after(deviations(8.0));
        assert!((arrivals.phi(silence) - 8.0).abs() < 0.1, "{}", arrivals.phi(silence));
    }

    #[test]
    fn overdue_threshold_adapts_to_the_network() {
        let regular = arrivals_with_gaps(&[1000; 200]);
        let lossy: Vec<u64> = (0..200).map(|n| if n % 10 == 0 { 2000 } else { 1000 }).collect();
        assert_eq!(overdue_millis(&regular), 1562);
        assert_eq!(overdue_millis(&arrivals_with_gaps(&lossy)), 2784);
    }

    #[test]
    fn bursts_and_outages_have_bounded_effect() {
        assert!(overdue_millis(&arrivals_with_gaps(&[0; 200])) >= 1000, "a burst shortened the threshold too much");
        assert!(
            overdue_millis(&arrivals_with_gaps(&[3_600_000; 1])) < 8000,
            "an outage lengthened the threshold too much"
        );
        let mut interrupted = arrivals_with_gaps(&[1000; 200]);
        interrupted.interrupt();
        interrupted.heartbeat(Time(9_000_000));
        assert_eq!(overdue_millis(&interrupted), overdue_millis(&arrivals_with_gaps(&[1000; 200])));
    }
}
