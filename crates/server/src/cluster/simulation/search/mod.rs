//! The search for bugs in whole clusters. Each seed draws a [scenario]: the nodes, their thresholds, some
//! [workloads] and some [faults]. `tests/searches.md` describes how to run and extend it.

mod clients;
mod draw;
mod faults;
mod load;
mod machines;
mod nemesis;
mod options;
mod placement;
mod probe;
mod report;
mod roster;
mod run;
mod scenario;
mod topology;
mod victims;
mod workload;
mod workloads;

use std::collections::BTreeMap;
use std::env;
use std::error::Error;

use atoll_sim::Run;

pub use report::Report;
pub use run::simulate;

use super::child;

/// The number of fixed seeds in the default tier, besides the regressions.
const FIXED_SEEDS: u64 = 3;

/// Runs one seed. With `ATOLL_SIM_CONTINUE`, a failure becomes a part of the report.
fn run_seed(run: Run) -> Result<Report, String> {
    match child::run(run, simulate) {
        Err(error) if child::continues_after_failures() => {
            println!("seed {}: {error}", run.seed);
            let summary = error.lines().next().unwrap_or_default().to_owned();
            Ok(Report { findings: BTreeMap::from([(run.seed, summary)]), ..Report::default() })
        }
        result => result,
    }
}

#[test]
fn random_scenarios_keep_all_guarantees() -> Result<(), Box<dyn Error>> {
    let test = child::test_name();
    let is_timed = env::var_os("ATOLL_SIM_SECONDS").is_some();
    let campaign = child::campaign(&test);
    let fixed_runs = campaign.regressions()?.len() as u64 + FIXED_SEEDS;
    let is_enough = |report: &Report| is_timed || report.runs + report.findings.len() as u64 >= fixed_runs;
    let search = atoll_sim::explore(campaign, is_enough, run_seed).inspect_err(|error| println!("{error}"))?;
    if !search.is_replay {
        println!("{}", search.total.coverage()?);
    }
    assert!(search.total.findings.is_empty(), "{:?}", search.total);
    if !search.is_replay {
        assert!(!search.total.steps.is_empty(), "no step has succeeded");
        assert_eq!(search.total.stuck_workloads(), [""; 0], "each workload should make progress");
    }
    Ok(())
}
