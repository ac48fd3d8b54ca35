//! Simulation tests for the log of a replica group with 3 to 7 members. Drivers pause and crash, requests are lost or
//! delayed, members crash, lose data or diverge, logs expire, and the configuration changes. In a second campaign,
//! power failures also tear writes, and members lose writes that they have acknowledged.
//!
//! Checked at every step:
//! - A committed batch never changes and is in every log that is adopted later.
//! - Only committed batches are applied.
//! - A member accepts requests only from the epoch that it promised.
//! - Each member's log is a prefix of the log of the driver that wrote its last batch.
//!
//! After the faults stop, the group must commit and reach the target configuration, and each member must be a voter
//! that has applied and trimmed the whole log.
//!
//! See [`explore`] for how to replay a run.

mod replicas;

use atoll_sim::{Campaign, ExplorationResult, Rng, Run, Trace, explore};
use replicas::{Counts, Faults, GroupSimulation, InjectedBug};

/// Generates the faults for a seed. Each kind is disabled in some runs, so that the other kinds reach deeper states.
fn faults(seed: u64) -> Faults {
    let mut rng = Rng::new(seed ^ 0x5eed);
    let mut up_to = |max: usize| if rng.chance(250) { 0 } else { rng.below(max + 1) };
    Faults {
        loss: up_to(100),
        cuts: up_to(20),
        crashes: up_to(10),
        wipes: up_to(10),
        divergences: up_to(4),
        expiries: up_to(50),
        new_drivers: 1 + up_to(15),
        config_changes: up_to(600),
        ..Faults::default()
    }
}

/// Like [`faults`], with members that become unsure.
fn faults_with_tails(seed: u64) -> Faults {
    let mut rng = Rng::new(seed ^ 0x7a11);
    Faults { lost_tails: 1 + rng.below(20), power_failures: rng.below(4), ..faults(seed) }
}

#[test]
fn survives_all_faults() -> Result<(), String> {
    let test = "survives_all_faults";
    let campaign = Campaign { package: "atoll-protocol", target: "--test group", test, regressions: "", seconds: 3 };
    let run = |Run { seed, trace }: Run| {
        let mut simulation = GroupSimulation::new(seed, faults(seed), trace == Trace::Printed);
        simulation.run_with_faults()?;
        simulation.converge()
    };
    let ExplorationResult { total, runs, is_replay } = explore(campaign, |total: &Counts| total.runs >= 1000, run)?;
    let Counts {
        committed,
        fenced,
        trimmed,
        wiped,
        diverged,
        voters_rebuilt,
        admitted,
        config_changes,
        needs_operator,
        ..
    } = total;
    let event_counts = [committed, fenced, trimmed, wiped, diverged, voters_rebuilt, admitted, config_changes];
    assert!(
        is_replay || event_counts.iter().all(|count| *count >= runs / 4),
        "too little activity in {runs} runs: {total:?}"
    );
    assert!(needs_operator <= runs / 50, "too many groups are left without a quorum in {runs} runs: {total:?}");
    Ok(())
}

#[test]
fn survives_lost_and_torn_tails() -> Result<(), String> {
    let test = "survives_lost_and_torn_tails";
    let campaign = Campaign { package: "atoll-protocol", target: "--test group", test, regressions: "", seconds: 3 };
    let run = |Run { seed, trace }: Run| {
        let mut simulation = GroupSimulation::new(seed, faults_with_tails(seed), trace == Trace::Printed);
        simulation.run_with_faults()?;
        simulation.converge()
    };
    let ExplorationResult { total, runs, is_replay } = explore(campaign, |total: &Counts| total.runs >= 1000, run)?;
    let event_counts = [total.committed, total.lost_tails, total.adopted_from_all, total.admitted];
    assert!(
        is_replay || event_counts.iter().all(|count| *count >= runs / 4),
        "too little activity in {runs} runs: {total:?}"
    );
    assert!(
        is_replay || total.needs_operator <= runs / 20,
        "too many groups need an operator in {runs} runs: {total:?}"
    );
    Ok(())
}

/// Asserts that some run detects the injected bug with the `expected` message. This verifies that the checks can fail.
#[track_caller]
fn assert_detected(bug: InjectedBug, expected: &str) {
    let needs_tails = matches!(bug, InjectedBug::UnsureCounted | InjectedBug::LostPromiseIgnored);
    let faults = |seed| if needs_tails { faults_with_tails(seed) } else { faults(seed) };
    let detects_bug = |seed: &u64| {
        let outcome = GroupSimulation::new(*seed, Faults { bug, ..faults(*seed) }, false).run_with_faults();
        outcome.is_err_and(|message| message.contains(expected))
    };
    let seed = (0..5000).find(detects_bug).unwrap_or_else(|| panic!("no run with {bug:?} reported \"{expected}\""));
    println!("{bug:?}: seed {seed}");
}

const LOST_BATCH_MESSAGE: &str = "a committed batch is lost";

#[test]
fn detects_counting_batches_of_older_epochs() {
    assert_detected(InjectedBug::OlderEpochsCounted, LOST_BATCH_MESSAGE);
}

#[test]
fn detects_too_small_seal_quorum() {
    assert_detected(InjectedBug::SealTooSmall, LOST_BATCH_MESSAGE);
}

#[test]
fn detects_acknowledgement_before_flush() {
    assert_detected(InjectedBug::AcknowledgedEarly, LOST_BATCH_MESSAGE);
}

#[test]
fn detects_alignment_by_index_only() {
    assert_detected(InjectedBug::AlignedByIndex, "logs do not match");
}

#[test]
fn detects_counting_a_learner() {
    assert_detected(InjectedBug::LearnerCounted, LOST_BATCH_MESSAGE);
}

#[test]
fn detects_counting_a_blank_member() {
    assert_detected(InjectedBug::BlankCounted, LOST_BATCH_MESSAGE);
}

#[test]
fn detects_config_change_without_joint_phase() {
    assert_detected(InjectedBug::NoJointPhase, LOST_BATCH_MESSAGE);
}

#[test]
fn detects_accepting_an_older_epoch() {
    assert_detected(InjectedBug::OlderEpochAccepted, "breaks its promise");
}

#[test]
fn detects_counting_an_unsure_member() {
    assert_detected(InjectedBug::UnsureCounted, LOST_BATCH_MESSAGE);
}

#[test]
fn detects_ignoring_a_lost_promise() {
    assert_detected(InjectedBug::LostPromiseIgnored, "breaks its promise");
}
