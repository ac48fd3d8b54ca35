//! Runs a test over many seeds: first the known regressions, then further seeds until the time budget is used.
//!
//! By default the seeds are the same in every execution, so a failure is caused by the latest code change.
//! `ATOLL_SIM_SECONDS` sets the minimum duration of each test and switches to random seeds. A test that requires a
//! minimum amount of activity runs until it has had that much. `ATOLL_SIM_SEED=N` runs and traces a single seed.

use crate::Rng;
use std::cell::Cell;
use std::fmt::Debug;
use std::ops::AddAssign;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;
use std::time::{Duration, Instant};

/// The description of a randomized test.
#[derive(Clone, Copy, Debug)]
pub struct Campaign<'a> {
    /// The package that contains the test.
    pub package: &'a str,
    /// The cargo arguments that select the test binary: `--test NAME`.
    pub target: &'a str,
    /// The test's name, which also identifies its seeds in `regressions`.
    pub test: &'a str,
    /// Seeds that failed in the past, one per line after the test name. `#` starts a comment.
    pub regressions: &'a str,
    /// The duration in seconds, unless `ATOLL_SIM_SECONDS` is set.
    pub seconds: u64,
}

/// The result of [`explore`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ExplorationResult<C> {
    /// The summed statistics of all runs.
    pub total: C,
    /// The number of runs.
    pub runs: u64,
    /// True if a single seed was replayed. Statistical assertions do not apply then.
    pub is_replay: bool,
}

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// The seed.
    pub seed: u64,
    /// The trace mode.
    pub trace: Trace,
}

/// The way in which a run's events are traced. Formatting the trace takes about a third of the run time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trace {
    /// No trace is produced.
    Off,
    /// The trace is printed.
    Printed,
    /// The trace is hashed, so that two runs can be compared.
    Hashed,
}

impl Campaign<'_> {
    /// Returns the seeds that once failed in this test.
    ///
    /// # Errors
    /// Fails if a line of the list is malformed.
    pub fn regressions(&self) -> Result<Vec<u64>, String> {
        let mut seeds = vec![];
        for line in self.regressions.lines() {
            let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
            match words.as_slice() {
                [] => {}
                [test, seed] => {
                    let seed: u64 = seed.parse().map_err(|e| format!("{line}: {e}"))?;
                    seeds.extend((*test == self.test).then_some(seed));
                }
                _ => return Err(format!("{line}: expected a test name and a seed")),
            }
        }
        Ok(seeds)
    }

    fn replay_command(&self, seed: u64) -> String {
        let Campaign { package, target, test, .. } = self;
        format!("ATOLL_SIM_SEED={seed} cargo test -p {package} {target} {test} -- --exact --nocapture")
    }
}

/// Runs seeds until the time budget is used and `is_enough` accepts the summed statistics.
///
/// # Errors
/// Fails if a run fails or panics. The message includes the command that replays the run.
pub fn explore<C: Default + AddAssign + Debug>(
    campaign: Campaign<'_>,
    is_enough: impl Fn(&C) -> bool,
    run: impl Fn(Run) -> Result<C, String>,
) -> Result<ExplorationResult<C>, String> {
    let mut exploration = ExplorationResult::<C>::default();
    let mut attempt = |seed: u64, trace: Trace| -> Result<bool, String> {
        let outcome = catch_with_seed(seed, || run(Run { seed, trace }));
        match outcome.unwrap_or_else(|_| Err("the run panicked (see above)".into())) {
            Ok(counts) => exploration.total += counts,
            Err(error) => return Err(format!("seed {seed}: {error}\nto replay: {}", campaign.replay_command(seed))),
        }
        exploration.runs += 1;
        Ok(is_enough(&exploration.total))
    };
    if let Some(seed) = env_number("ATOLL_SIM_SEED")? {
        attempt(seed, Trace::Printed)?;
        return Ok(ExplorationResult { is_replay: true, ..exploration });
    }
    let configured_seconds = env_number("ATOLL_SIM_SECONDS")?;
    for seed in campaign.regressions()? {
        attempt(seed, Trace::Off)?;
    }
    let limit = Duration::from_secs(configured_seconds.unwrap_or(campaign.seconds));
    let first = if configured_seconds.is_some() { Rng::fresh_seed() } else { 1 };
    let started = Instant::now();
    let mut seed = first;
    while !attempt(seed, Trace::Off)? || started.elapsed() < limit {
        seed += 1;
    }
    println!("{}: {} runs from seed {first}: {:?}", campaign.test, exploration.runs, exploration.total);
    Ok(exploration)
}

/// Catches a panic of `run`. The panic hook prints the seed, because a failed `invariant!` ends the process.
fn catch_with_seed<T>(seed: u64, run: impl FnOnce() -> T) -> std::thread::Result<T> {
    thread_local!(static SEED: Cell<Option<u64>> = const { Cell::new(None) });
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| {
        let previous = take_hook();
        set_hook(Box::new(move |panic| {
            previous(panic);
            if let Some(seed) = SEED.get() {
                println!("to replay, set ATOLL_SIM_SEED={seed}");
            }
        }));
    });
    SEED.set(Some(seed));
    let outcome = catch_unwind(AssertUnwindSafe(run));
    SEED.set(None);
    outcome
}

fn env_number(name: &str) -> Result<Option<u64>, String> {
    let Ok(value) = std::env::var(name) else { return Ok(None) };
    value.parse().map(Some).map_err(|e| format!("{name}={value}: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAMPAIGN: Campaign<'static> = Campaign {
        package: "atoll-sim",
        target: "--test world",
        test: "it_holds",
        regressions: "it_holds 7 # once\n\n# nothing\nother 8\nit_holds 9",
        seconds: 0,
    };

    #[test]
    fn parses_regression_seeds() {
        assert_eq!(CAMPAIGN.regressions(), Ok(vec![7, 9]));
        let error = Campaign { regressions: "it_holds seven", ..CAMPAIGN };
        assert!(error.regressions().is_err_and(|e| e.contains("it_holds seven")));
    }

    #[test]
    fn failure_message_includes_replay_command() {
        let fails = |run: Run| if run.seed == 9 { Err("too much".to_string()) } else { Ok(1_u64) };
        let result = explore(CAMPAIGN, |_| true, fails).map(|exploration| exploration.total);
        let command = "ATOLL_SIM_SEED=9 cargo test -p atoll-sim --test world it_holds -- --exact --nocapture";
        assert_eq!(result, Err(format!("seed 9: too much\nto replay: {command}")));
    }
}
