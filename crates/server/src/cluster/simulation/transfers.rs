//! Clients on every node transfer money between replicated accounts ([`client`]). Meanwhile nodes are killed, and the
//! network is partitioned, paused and delayed.
//!
//! Invariants under test: every total that a client reads is correct. After the faults end, each node serves all data,
//! with no transaction in doubt. All acknowledged transfers are present and all rejected ones absent. The same holds
//! for the tables created during the run.

use std::sync::Arc;
use std::time::Duration;

use atoll_sim::Rng;
use turmoil::Sim;

use super::client::{self, Counts, Layout, Ledger, Phase};
use super::node::{self, NODES, name};
use super::{Fault, FaultKind, RECOVERY_TIMEOUT, explore, network, tick};

/// Lower seeds, which the default tier uses, give short runs. The seed decides, so that it is enough for a replay.
const FIRST_LONG_SEED: u64 = 1000;

/// The faults and the load of a run.
pub struct Schedule {
    faults: Vec<FaultKind>,
    /// The maximum time between the starts of two faults. A fault may last a third longer.
    max_interval_millis: u64,
    /// The factor by which the clients lengthen their pauses. Statements cause most of a run's cost.
    pause_factor: u64,
}

impl Schedule {
    /// Returns a schedule with these faults in quick succession, under a light load.
    pub(super) fn short(faults: &[FaultKind]) -> Schedule {
        Schedule { faults: faults.to_vec(), max_interval_millis: 3000, pause_factor: 5 }
    }

    fn of_seed(seed: u64) -> Schedule {
        if seed < FIRST_LONG_SEED {
            return Schedule::short(&FaultKind::ALL);
        }
        let mut rng = Rng::new(!seed);
        let faults = (0..10).map(|_| FaultKind::random(&mut rng)).collect();
        Schedule { faults, max_interval_millis: 6000, pause_factor: 1 }
    }
}

/// Advances virtual time until a condition holds.
fn run_until(
    sim: &mut Sim<'_>,
    ledger: &Ledger,
    timeout: Duration,
    description: &str,
    condition: impl Fn(&Ledger) -> bool,
) -> Result<(), String> {
    let end = sim.elapsed() + timeout;
    while !condition(ledger) {
        if sim.elapsed() >= end {
            return Err(format!("timed out after {timeout:?} waiting for {description}\n{}", ledger.status_report()));
        }
        tick(sim)?;
        ledger.check()?;
    }
    Ok(())
}

/// Advances virtual time until all faults of the schedule have begun and ended.
fn inject_faults(sim: &mut Sim<'_>, ledger: &Ledger, schedule: &Schedule, rng: &mut Rng) -> Result<(), String> {
    let mut kinds = schedule.faults.iter().copied().peekable();
    let mut faults = Vec::<(Duration, Fault)>::new();
    let mut next_fault_at = sim.elapsed();
    while kinds.peek().is_some() || !faults.is_empty() {
        let now = sim.elapsed();
        // Kill only one process at a time. With two, a fragment could lose both replicas for a while, which this test
        // does not cover.
        let may_kill = faults.iter().all(|(_, fault)| fault.kind != FaultKind::Kill);
        if let Some(kind) = kinds.next_if(|kind| next_fault_at <= now && (may_kill || *kind != FaultKind::Kill)) {
            next_fault_at = now + Duration::from_millis(rng.between(500, schedule.max_interval_millis));
            let duration = Duration::from_millis(rng.between(50, schedule.max_interval_millis * 4 / 3));
            faults.push((now + duration, Fault::begin(sim, kind, rng)));
        }
        for (_, fault) in faults.extract_if(.., |(end, _)| *end <= now) {
            fault.end(sim);
        }
        tick(sim)?;
        ledger.check()?;
    }
    Ok(())
}

/// Runs one simulation.
pub fn simulate(seed: u64, layout: Layout, schedule: &Schedule) -> Result<Counts, String> {
    let mut rng = Rng::new(seed);
    let ledger = Arc::new(Ledger::new(layout, schedule.pause_factor));
    let mut sim = network(seed, &mut rng);
    for node in 1..=NODES {
        let ledger = ledger.clone();
        let client_seed = rng.bits();
        sim.host(name(node), move || {
            let ledger = ledger.clone();
            node::run(node, async move |availability| {
                client::run_clients(node, client_seed, availability, ledger.clone()).await
            })
        });
    }
    run_until(&mut sim, &ledger, RECOVERY_TIMEOUT, "the first transfer", |ledger| ledger.transfers() > 0)?;
    inject_faults(&mut sim, &ledger, schedule, &mut rng)?;
    ledger.enter(Phase::Recovery);
    run_until(&mut sim, &ledger, RECOVERY_TIMEOUT, "recovery of all nodes", |ledger| {
        ledger.recovered_count() == usize::from(NODES)
    })?;
    Ok(ledger.counts())
}

#[test]
fn transfers_preserve_total_balance() -> Result<(), String> {
    explore(|seed| simulate(seed, Layout::TwoReplicas, &Schedule::of_seed(seed))).map(drop)
}

#[test]
fn transfers_across_groups_preserve_total_balance() -> Result<(), String> {
    explore(|seed| simulate(seed, Layout::on_groups(seed), &Schedule::of_seed(seed))).map(drop)
}
