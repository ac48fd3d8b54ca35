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
//! `ATOLL_LEADERLESS_SEEDS` sets the number of random schedules to run.

mod disks;
mod simulation;
mod tombstones;

use atoll_model::Conflict;
use simulation::{Defect, Simulation};

const CONFLICT_MODES: [Conflict; 3] = [Conflict::Crdt, Conflict::Lww, Conflict::Vector];

async fn run_simulation(seed: u64, conflict: Conflict, defect: Defect) -> Result<simulation::ScenarioCounts, String> {
    let outcome = async {
        let mut simulation = Simulation::new(seed, conflict, defect)?;
        for _ in 0..500 {
            simulation.step().await?;
        }
        simulation.heal().await
    };
    outcome.await.map_err(|error| format!("seed {seed}, {conflict:?}: {}", error.message()))
}

#[tokio::test]
async fn replicas_converge_and_report_every_lost_update() -> Result<(), String> {
    let seeds = std::env::var("ATOLL_LEADERLESS_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(18);
    let mut total = [0; 5];
    for (seed, conflict) in (0..seeds).zip(CONFLICT_MODES.into_iter().cycle()) {
        let counts = run_simulation(seed, conflict, Defect::None).await?;
        let counts = [
            counts.lost_updates,
            counts.purged_tombstones,
            counts.wiped_disks,
            counts.duplicate_executions,
            counts.stand_in_transfers,
        ];
        total.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    assert!(total.iter().all(|count| *count > 0), "some scenario never occurred: {total:?}");
    Ok(())
}

/// Verifies that the checks can fail.
#[tokio::test]
async fn detects_injected_defects() {
    use Defect::{AgedTombstones, EarlyClockAdvance, LateTransfers, NoRequestIds, SkippedChunk, UndetectedDiskLoss};
    for defect in [SkippedChunk, EarlyClockAdvance, AgedTombstones, LateTransfers, NoRequestIds, UndetectedDiskLoss] {
        let mut failure = None;
        for (seed, conflict) in (0..100).zip(CONFLICT_MODES[..2].iter().cycle()) {
            failure = run_simulation(seed, *conflict, defect).await.err();
            if failure.is_some() {
                break;
            }
        }
        println!("{defect:?}: {failure:?}");
        assert!(
            failure.is_some_and(|failure| failure.contains(simulation::CHECK_FAILURE_PREFIX)),
            "{defect:?} was not detected"
        );
    }
}
