//! Alternates between systems in rounds, until their ratios are known well enough.
//!
//! Invariant: each round measures every system once, in the reverse order of the previous round.

use std::time::{Duration, Instant};

use atoll_cli::term;

use crate::ratio::{INTERVAL, Ratio};
use crate::report::{Table, geometric_mean};

/// When a comparison ends.
#[derive(Clone, Copy, Debug)]
pub enum StoppingRule {
    /// After this number of rounds.
    Rounds(u32),
    /// When all ratios have converged, or with the first pair of rounds that ends after this time.
    Convergence(Duration),
}

/// The measurements of several systems, which are numbered from 0.
pub struct Comparison {
    name: String,
    rule: StoppingRule,
    /// The systems against which each system's ratio must converge.
    baselines: Vec<usize>,
    /// For each system, one value for each round.
    values: Vec<Vec<f64>>,
    rounds: u32,
    started_at: Instant,
}

impl Comparison {
    /// Begins a comparison. `name` appears in the progress messages.
    pub fn new(name: impl Into<String>, rule: StoppingRule, systems: usize, baselines: &[usize]) -> Self {
        Comparison {
            name: name.into(),
            rule,
            baselines: baselines.to_vec(),
            values: vec![Vec::new(); systems],
            rounds: 0,
            started_at: Instant::now(),
        }
    }

    /// Begins a round, unless the comparison has ended. Returns the systems in the order in which to measure them.
    pub fn next_round(&mut self) -> Option<Vec<usize>> {
        let has_whole_pairs = self.rounds.is_multiple_of(2);
        let has_ended = match self.rule {
            StoppingRule::Rounds(rounds) => self.rounds == rounds,
            StoppingRule::Convergence(limit) => {
                self.rounds > 0 && has_whole_pairs && (self.started_at.elapsed() >= limit || !self.needs_rounds())
            }
        };
        if has_ended {
            return None;
        }
        self.rounds += 1;
        term::eprint_line(format_args!("{}: round {}", self.name, self.rounds));
        let systems = 0..self.values.len();
        Some(if has_whole_pairs { systems.collect() } else { systems.rev().collect() })
    }

    fn needs_rounds(&self) -> bool {
        let needs_rounds =
            |baseline: &usize| (0..self.values.len()).any(|own| self.ratio(own, *baseline).needs_rounds());
        self.baselines.iter().any(needs_rounds)
    }

    /// Records a system's measurement in this round. NaN stands for a system that has failed.
    pub fn record(&mut self, system: usize, value: f64) {
        self.values[system].push(value);
    }

    /// Returns a system's measurement in each round.
    pub fn values(&self, system: usize) -> &[f64] {
        &self.values[system]
    }

    /// Returns the geometric mean of a system's measurements. The quotient of two such means is their ratio.
    pub fn mean(&self, system: usize) -> f64 {
        geometric_mean(&self.values[system])
    }

    /// Returns the ratio of one system's measurements to another's.
    pub fn ratio(&self, system: usize, baseline: usize) -> Ratio {
        Ratio::of(&self.values[system], &self.values[baseline])
    }

    /// Returns the interval of that ratio as text. A system has none against itself.
    pub fn interval_cell(&self, system: usize, baseline: usize) -> String {
        if system == baseline { "-".to_owned() } else { self.ratio(system, baseline).interval_cell() }
    }

    /// Returns a table of throughputs, each with its ratio to the first. `column` is the heading of the names.
    pub fn throughputs(&self, title: impl Into<String>, column: &'static str, names: &[&str]) -> Table {
        let mut table = Table::new(title, &[column, "tps", "ratio", INTERVAL]);
        for (system, name) in names.iter().enumerate() {
            let tps = format!("{:.0}", self.mean(system));
            table.row([(*name).to_owned(), tps, self.ratio(system, 0).cell(), self.interval_cell(system, 0)]);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a comparison of three systems with the first, and returns the order of each round.
    fn orders(rule: StoppingRule, measure: impl Fn(usize, usize) -> f64) -> Vec<Vec<usize>> {
        let mut comparison = Comparison::new("test", rule, 3, &[0]);
        let mut orders = Vec::new();
        while let Some(order) = comparison.next_round() {
            for &system in &order {
                comparison.record(system, measure(system, orders.len()));
            }
            orders.push(order);
        }
        orders
    }

    #[test]
    fn rounds_alternate_until_the_rule_ends_them() {
        let unlimited = StoppingRule::Convergence(Duration::MAX);
        let steady = |_: usize, _: usize| 1.0;
        assert_eq!(orders(StoppingRule::Rounds(3), steady), [[0, 1, 2], [2, 1, 0], [0, 1, 2]]);
        assert_eq!(orders(StoppingRule::Convergence(Duration::ZERO), steady).len(), 2);
        assert_eq!(orders(unlimited, steady).len(), 10);
        // One noisy system prolongs the comparison, but one that has failed does not.
        let rounds = orders(unlimited, |system, round| if system == 2 && round % 4 == 0 { 2.0 } else { 1.0 }).len();
        assert!(rounds > 20 && rounds.is_multiple_of(2), "{rounds} rounds");
        assert_eq!(orders(unlimited, |system, _| if system == 2 { f64::NAN } else { 1.0 }).len(), 10);
    }
}
