//! Simulation tests for the log of a replica group with 3 to 7 members. Drivers pause and crash, requests are lost or
//! delayed, members crash, lose data or diverge, logs expire, and the configuration changes.
//!
//! Checked at every step:
//! - A committed batch never changes and is in every log that is adopted later.
//! - Only committed batches are applied.
//! - A member accepts requests only from the epoch that it promised.
//! - Logs match.
//!
//! After the faults stop, the group must commit and reach the wanted configuration, and each member must be a voter
//! that has applied and trimmed the whole log.
//!
//! See [`explore`] for how to replay a run.

mod replicas;

use atoll_sim::{Campaign, Explored, Rng, Run, Trace, explore};
use replicas::{Broken, Counts, Faults, World};

/// Generates the faults for a seed. Each kind is disabled in some runs, so that the other kinds reach deeper states.
fn faults(seed: u64) -> Faults {
    let mut rng = Rng::new(seed ^ 0x5eed);
    let mut up_to = |most: usize| if rng.chance(250) { 0 } else { rng.below(most + 1) };
    Faults {
        loss: up_to(100),
        cuts: up_to(20),
        crashes: up_to(10),
        wipes: up_to(10),
        damages: up_to(4),
        expiries: up_to(50),
        epochs: 1 + up_to(15),
        changes: up_to(600),
        broken: Broken::Nothing,
    }
}

#[test]
fn everything_goes_wrong() -> Result<(), String> {
    let test = "survives_all_faults";
    let campaign = Campaign { package: "atoll-protocol", target: "--test group", test, regressions: "", seconds: 3 };
    let run = |Run { seed, trace }: Run| {
        let mut world = World::new(seed, faults(seed), trace == Trace::Printed);
        world.suffer()?;
        world.settle()
    };
    let Explored { total, runs, is_replay } = explore(campaign, |total: &Counts| total.runs >= 1000, run)?;
    let Counts { committed, fenced, trimmed, wiped, differed, given_up, admitted, rules, closed, .. } = total;
    let happened = [committed, fenced, trimmed, wiped, differed, given_up, admitted, rules];
    assert!(
        is_replay || happened.iter().all(|count| *count >= runs / 4),
        "too little activity in {runs} runs: {total:?}"
    );
    assert!(closed <= runs / 50, "too many groups are left without a quorum in {runs} runs: {total:?}");
    Ok(())
}

/// Asserts that some run detects the injected bug with the `expected` message. This verifies that the checks can fail.
#[track_caller]
fn assert_found_out(broken: Broken, wrong: &str) {
    let finds = |seed: &u64| {
        let outcome = World::new(*seed, Faults { broken, ..faults(*seed) }, false).suffer();
        outcome.is_err_and(|found| found.contains(wrong))
    };
    let seed = (0..5000).find(finds).unwrap_or_else(|| panic!("no run with {broken:?} reported \"{wrong}\""));
    println!("{broken:?}: seed {seed}");
}

const LOST: &str = "a committed batch is lost";

#[test]
fn counting_batches_of_older_epochs_is_found_out() {
    assert_found_out(Broken::OlderEpochsCounted, LOST);
}

#[test]
fn sealing_one_member_less_is_found_out() {
    assert_found_out(Broken::SealTooSmall, LOST);
}

#[test]
fn acknowledging_what_is_not_durable_is_found_out() {
    assert_found_out(Broken::AcknowledgedEarly, LOST);
}

#[test]
fn aligning_by_index_alone_is_found_out() {
    assert_found_out(Broken::AlignedByIndex, "logs do not match");
}

#[test]
fn counting_a_learner_is_found_out() {
    assert_found_out(Broken::LearnerCounted, LOST);
}

#[test]
fn counting_a_blank_member_is_found_out() {
    assert_found_out(Broken::BlankCounted, LOST);
}

#[test]
fn storing_a_rule_without_the_joint_phase_is_found_out() {
    assert_found_out(Broken::NoJointPhase, LOST);
}

#[test]
fn accepting_an_older_epoch_is_found_out() {
    assert_found_out(Broken::OlderEpochAccepted, "breaks its promise");
}
