//! Randomized simulation of the coordinator, participants, recovery and reads, with message loss, duplication and
//! crashes at any step.
//!
//! Checked at every step:
//! - No transaction is committed at one participant and rolled back at another.
//! - No transaction is committed before its decision is recorded.
//! - Every response to a client is correct.
//! - Foreign prepared transactions are untouched.
//! - No read sees part of a commit, or misses a commit that was acknowledged to its client.
//!
//! After the faults stop, no transaction may be in doubt, no decision record may remain, all acknowledged writes must
//! be present, and a new transaction and a new read must succeed.
//!
//! See [`explore`] for how to replay a run.

mod world;

use atoll_sim::{Campaign, ExplorationResult, Rng, Run, Trace, explore};
use world::{CommitSimulation, Counts, Faults};

/// Runs one simulation per seed, with faults generated from the seed, until the time budget is used.
fn run(test: &str, faults: impl Fn(&mut Rng) -> Faults) -> Result<ExplorationResult<Counts>, String> {
    let campaign =
        Campaign { package: "atoll-protocol", target: "--test exploration", test, regressions: "", seconds: 3 };
    explore(
        campaign,
        |_| true,
        |Run { seed, trace }| {
            let mut simulation = CommitSimulation::new(seed, faults(&mut Rng::new(seed)), trace == Trace::Printed);
            simulation.run();
            Ok(simulation.counts)
        },
    )
}

#[test]
fn survives_all_faults() -> Result<(), String> {
    let explored = run("survives_all_faults", |rng| Faults {
        loss: rng.below(150),
        duplicates: rng.below(100),
        rejections: rng.below(150),
        crashes: rng.below(40),
        early_timeouts: rng.chance(500),
        ..Faults::default()
    })?;
    assert_enough_activity(&explored, true);
    Ok(())
}

#[test]
fn survives_permanent_loss_of_one_of_two_nodes() -> Result<(), String> {
    let explored = run("survives_permanent_loss_of_one_of_two_nodes", |rng| Faults {
        loss: rng.below(100),
        duplicates: rng.below(100),
        rejections: rng.below(100),
        crashes: rng.below(40),
        early_timeouts: rng.chance(500),
        two_nodes: true,
        permanent_crash: rng.chance(500),
        ..Faults::default()
    })?;
    assert_enough_activity(&explored, false);
    Ok(())
}

/// Injects a single crash of the coordinator or a participant at a random step, and no other faults.
#[test]
fn one_crash_at_every_step() -> Result<(), String> {
    let explored = run("one_crash_at_every_step", |rng| {
        let victim = rng.below(5).checked_sub(1);
        Faults { crash_at: Some((rng.below(250), victim)), ..Faults::default() }
    })?;
    assert_enough_activity(&explored, true);
    Ok(())
}

/// Runs many concurrent reads and commits without faults.
#[test]
fn commits_everything_without_faults() -> Result<(), String> {
    let explored = run("commits_everything_without_faults", |_| Faults::default())?;
    assert_enough_activity(&explored, true);
    let total = explored.total;
    assert_eq!((total.aborted, total.crashes), (0, 0), "aborts or crashes without injected faults: {total:?}");
    Ok(())
}

/// Asserts that the runs had enough activity to be meaningful.
fn assert_enough_activity(explored: &ExplorationResult<Counts>, reads: bool) {
    let runs = explored.runs as usize;
    let is_enough = |count: usize| explored.is_replay || count >= runs;
    assert!(is_enough(explored.total.committed), "{explored:?}");
    assert!(!reads || is_enough(explored.total.reads), "{explored:?}");
}
