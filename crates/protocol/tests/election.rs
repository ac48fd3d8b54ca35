//! Simulation tests for the protocol that leases an exclusive role to one node, the *holder*. They include maximum
//! clock drift, pauses, crashes, restarts and handovers. Proposals reach the replicated register that names the holder
//! late, twice or never, and nodes apply them late.
//!
//! Checked at every step: leases never overlap in real time, each epoch has one holder, and no resource is changed in
//! an epoch after it was changed in a newer one. After the faults stop, there must be exactly one holder.
//!
//! See [`explore`] for how to replay a run.

mod holders;

use atoll_protocol::election::holder::{Options, Skew};
use atoll_protocol::election::nomination::Policy;
use atoll_sim::{Campaign, ExplorationResult, Rng, Run, Trace, explore};
use holders::{Counts, Faults, HolderSimulation, InjectedBug};
use std::panic::{AssertUnwindSafe, catch_unwind};

fn faults(rng: &mut Rng, skew: u64) -> Faults {
    Faults {
        nodes: 2 + rng.below(4),
        policy: [Policy::Raft, Policy::Bully, Policy::Seer][rng.below(3)],
        loss: rng.below(300),
        duplicates: rng.below(200),
        delays: rng.below(200),
        pauses: rng.below(30),
        crashes: rng.below(15),
        handovers: rng.below(30),
        majority_losses: rng.below(15),
        skew,
        bug: InjectedBug::None,
    }
}

#[test]
fn survives_all_faults() -> Result<(), String> {
    let test = "survives_all_faults";
    let campaign = Campaign { package: "atoll-protocol", target: "--test election", test, regressions: "", seconds: 3 };
    let run = |Run { seed, trace }: Run| {
        let mut rng = Rng::new(seed ^ 0x5eed);
        // A large skew requires a long wait before a takeover, which makes it easier to detect a wait that is too
        // short.
        let skew =
            if rng.chance(500) { Skew::new(200_000).expect("a skew of 20% is valid") } else { Options::default().skew };
        let options = Options { skew, ..Options::default() };
        let mut simulation =
            HolderSimulation::new(seed, faults(&mut rng, skew.ppm().into()), options, trace == Trace::Printed);
        simulation.run();
        Ok(simulation.counts)
    };
    let ExplorationResult { total, runs, .. } = explore(campaign, |_: &Counts| true, run)?;
    let event_counts =
        [total.epochs, total.renewals, total.terms_begun, total.handed_over, total.actions_applied, total.fenced];
    let min_count = runs / 2;
    // A small number of runs may happen to contain few faults.
    assert!(
        runs < 10 || event_counts.iter().all(|count| *count >= min_count),
        "too little activity in {runs} runs: {total:?}"
    );
    Ok(())
}

/// Returns true if some run violates an invariant. Used to verify that the checks can fail.
fn is_detected(options: Options, change: impl Fn(Faults) -> Faults) -> bool {
    (0..400).any(|seed| {
        let faults = change(faults(&mut Rng::new(seed ^ 0x5eed), u64::from(Options::default().skew.ppm())));
        let mut simulation = HolderSimulation::new(seed, faults, options, false);
        catch_unwind(AssertUnwindSafe(|| simulation.run())).is_err()
    })
}

#[test]
fn detects_clock_skew_beyond_the_bound() {
    assert!(is_detected(Options::default(), |faults| Faults { skew: 100_000, ..faults }));
}

#[test]
fn detects_register_without_compare_and_set() {
    assert!(is_detected(Options::default(), |faults| Faults { bug: InjectedBug::NoCompareAndSet, ..faults }));
}

#[test]
fn detects_missing_fences() {
    assert!(is_detected(Options::default(), |faults| Faults { bug: InjectedBug::NoFencing, ..faults }));
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.epochs += other.epochs;
        self.renewals += other.renewals;
        self.terms_begun += other.terms_begun;
        self.handed_over += other.handed_over;
        self.actions_applied += other.actions_applied;
        self.fenced += other.fenced;
    }
}
