//! Seeded simulation of leaderless replicas in a real store, driven by the protocol's decisions. Messages are delayed,
//! duplicated or dropped. Transfers are split into single rows, delayed and interrupted. Disks are lost, and requests
//! are retried on other replicas.
//!
//! At every step, a replica has all writes that its clock covers and none beyond its horizon (the upper bound on the
//! writes that it may contain). At the end:
//!
//! - All replicas are equal and have purged all tombstones.
//! - Each value is visible, was overwritten by a causally later write, or is listed as a lost update.
//! - No value is visible that a causally later write has overwritten.
//! - Counters are exact.
//!
//! `ATOLL_LEADERLESS_SEEDS` sets the number of schedules.

mod disks;
mod simulation;
mod tombstones;

use atoll_model::Conflict;
use simulation::{Defect, Simulation};

const RULES: [Conflict; 3] = [Conflict::Crdt, Conflict::Lww, Conflict::Vector];

async fn run(seed: u64, conflict: Conflict, defect: Defect) -> Result<simulation::Counts, String> {
    let outcome = async {
        let mut world = Simulation::new(seed, conflict, defect)?;
        for _ in 0..500 {
            world.step().await?;
        }
        world.heal().await
    };
    outcome.await.map_err(|error| format!("seed {seed}, {conflict:?}: {}", error.message()))
}

#[tokio::test]
async fn replicas_converge_and_report_every_lost_update() -> Result<(), String> {
    let seeds = std::env::var("ATOLL_LEADERLESS_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(18);
    let mut total = [0; 5];
    for (seed, conflict) in (0..seeds).zip(RULES.into_iter().cycle()) {
        let counts = run(seed, conflict, Defect::None).await?;
        let counts = [counts.losses, counts.forgotten, counts.wiped, counts.done_twice, counts.stood_in];
        total.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    assert!(total.iter().all(|count| *count > 0), "some scenario never occurred: {total:?}");
    Ok(())
}

/// Verifies that the checks can fail.
#[tokio::test]
async fn detects_injected_defects() {
    use Defect::{AgedTombstones, EarlyClock, Gap, LateTransfers, NoRequestIds, UnnoticedLoss};
    for defect in [Gap, EarlyClock, AgedTombstones, LateTransfers, NoRequestIds, UnnoticedLoss] {
        let mut found = None;
        for (seed, conflict) in (0..100).zip(RULES[..2].iter().cycle()) {
            found = run(seed, *conflict, defect).await.err();
            if found.is_some() {
                break;
            }
        }
        println!("{defect:?}: {found:?}");
        assert!(found.is_some_and(|found| found.contains(simulation::BROKEN)), "{defect:?} was not detected");
    }
}
