//! The ratio between two series of measurements, with its 95 % confidence interval.
//!
//! The unit of observation is a pair of rounds, which has both orders of the systems. That cancels the advantage of
//! going first, and any steady drift of the machine. The interval is Student's for the logarithms of the pairs' ratios.
//!
//! Invariant: exchanging the two series inverts the ratio and its interval.

use crate::report::geometric_mean;

/// A ratio has converged once its interval is within this factor of it.
const TOLERANCE: f64 = 1.1;
/// Fewer pairs can agree by chance, and say little about the noise.
const MIN_PAIRS: usize = 5;
/// The interval of two pairs rests on a single difference, so it is either very wide or narrow by chance.
const MIN_PAIRS_FOR_INTERVAL: usize = 3;
/// A run stops when its interval happens to be narrow. Student's interval then contains the true ratio in as few as
/// 92 % of all runs, and this factor restores the 95 %.
const STOPPING_CORRECTION: f64 = 1.15;

/// The heading of a column of intervals.
pub const INTERVAL: &str = "95 % interval";

/// An estimated ratio.
#[derive(Clone, Copy, Debug)]
pub struct Ratio {
    /// Not finite if a measurement is missing or zero.
    value: f64,
    /// The factor between the value and each end of its interval. `None` with too few pairs.
    spread: Option<f64>,
    rounds: usize,
}

impl Ratio {
    /// Estimates the ratio of two series that have one value for each round.
    pub fn of(numerators: &[f64], denominators: &[f64]) -> Ratio {
        let ratios: Vec<f64> = numerators.iter().zip(denominators).map(|(own, other)| own / other).collect();
        let pairs: Vec<f64> =
            ratios.chunks(2).filter(|pair| pair.len() == 2).map(|pair| geometric_mean(pair).ln()).collect();
        let value = if ratios.iter().all(|ratio| *ratio > 0.0) { geometric_mean(&ratios) } else { f64::NAN };
        let spread =
            (pairs.len() >= MIN_PAIRS_FOR_INTERVAL).then(|| (STOPPING_CORRECTION * margin_of_error(&pairs)).exp());
        Ratio { value, spread, rounds: ratios.len() }
    }

    /// Returns true unless the interval is narrow enough, or further rounds cannot produce one.
    pub fn needs_rounds(self) -> bool {
        self.value.is_finite() && !self.has_converged()
    }

    fn has_converged(self) -> bool {
        self.rounds >= 2 * MIN_PAIRS && self.spread.is_some_and(|spread| spread <= TOLERANCE)
    }

    fn bounds(self) -> Option<(f64, f64)> {
        self.spread.map(|spread| (self.value / spread, self.value * spread))
    }

    /// Formats the ratio with two decimal places.
    pub fn cell(self) -> String {
        crate::report::ratio(self.value, 1.0)
    }

    /// Formats the interval, the number of rounds, and whether the ratio has converged.
    pub fn interval_cell(self) -> String {
        if !self.value.is_finite() {
            return "-".to_owned();
        }
        let Some((low, high)) = self.bounds() else { return "too few rounds".to_owned() };
        let verdict = if self.has_converged() { "converged" } else { "not converged" };
        format!("{low:.2} to {high:.2}, {verdict} in {} rounds", self.rounds)
    }
}

/// Returns half the width of the 95 % interval for the mean of at least two values.
fn margin_of_error(values: &[f64]) -> f64 {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let variance = values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0);
    student_quantile(values.len() - 1) * (variance / count).sqrt()
}

/// Returns the 97.5th percentile of Student's t-distribution.
fn student_quantile(degrees_of_freedom: usize) -> f64 {
    match degrees_of_freedom {
        0 | 1 => 12.706,
        2 => 4.303,
        3 => 3.182,
        4 => 2.776,
        // The Cornish-Fisher expansion around the normal distribution.
        _ => {
            let inverse = 1.0 / degrees_of_freedom as f64;
            1.96 + inverse * (2.372 + inverse * (2.823 + inverse * 2.556))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_cli::random::Random;

    const TRUE_RATIO: f64 = 1.5;

    /// Returns an approximately normal number with a standard deviation of 1.
    fn normal(random: &mut Random) -> f64 {
        (0..12).map(|_| random.fraction()).sum::<f64>() - 6.0
    }

    /// Measures two systems under the stopping rule. The machine's speed wanders, and the second of a round is slower.
    fn simulate(random: &mut Random, noise: f64) -> Ratio {
        let mut series = [Vec::new(), Vec::new()];
        let mut machine = 0.0_f64;
        loop {
            for order in [[0, 1], [1, 0]] {
                machine += 0.2 * normal(random);
                for (system, penalty) in order.into_iter().zip([0.0, 0.3]) {
                    let speed = (machine - penalty + noise * normal(random)).exp();
                    series[system].push([TRUE_RATIO, 1.0][system] * speed);
                }
            }
            let ratio = Ratio::of(&series[0], &series[1]);
            if !ratio.needs_rounds() || ratio.rounds == 100 {
                return ratio;
            }
        }
    }

    #[test]
    fn interval_covers_the_true_ratio_under_the_stopping_rule() {
        const RUNS: u64 = 2000;
        for (stream, noise) in (0..).zip([0.03, 0.13, 0.17, 0.25]) {
            let ratios = (0..RUNS).map(|run| simulate(&mut Random::new(stream, run), noise));
            let covering = ratios.filter_map(Ratio::bounds).filter(|(low, high)| (*low..=*high).contains(&TRUE_RATIO));
            let coverage = covering.count() as f64 / RUNS as f64;
            assert!((0.94..0.985).contains(&coverage), "coverage {coverage} with noise {noise}");
        }
    }

    #[test]
    fn quantiles_match_the_table() {
        for (degrees_of_freedom, expected) in [(4, 2.776), (5, 2.571), (10, 2.228), (30, 2.042), (1000, 1.962)] {
            assert!((student_quantile(degrees_of_freedom) - expected).abs() < 0.005, "{degrees_of_freedom}");
        }
    }

    #[test]
    fn cells_tell_whether_the_ratio_has_converged() {
        let noisy = [1.0, 1.0, 4.0, 4.0].repeat(3);
        for (numerators, cell, interval, needs_rounds) in [
            (&[3.0; 10][..], "3.00x", "3.00 to 3.00, converged in 10 rounds", false),
            (&[3.0; 8][..], "3.00x", "3.00 to 3.00, not converged in 8 rounds", true),
            (&noisy[..], "2.00x", "0.80 to 5.00, not converged in 12 rounds", true),
            (&[3.0; 6][..], "3.00x", "3.00 to 3.00, not converged in 6 rounds", true),
            (&noisy[..4], "2.00x", "too few rounds", true),
            (&[2.0][..], "2.00x", "too few rounds", true),
            (&[2.0, 8.0, 4.0][..], "4.00x", "too few rounds", true),
            (&[2.0, 0.0][..], "-", "-", false),
            (&[f64::NAN, 2.0][..], "-", "-", false),
        ] {
            let ratio = Ratio::of(numerators, &[1.0; 12]);
            assert_eq!([ratio.cell(), ratio.interval_cell()], [cell, interval]);
            assert_eq!(ratio.needs_rounds(), needs_rounds, "{numerators:?}");
        }
        assert_eq!(Ratio::of(&[1.0; 12], &noisy).interval_cell(), "0.20 to 1.25, not converged in 12 rounds");
    }
}
