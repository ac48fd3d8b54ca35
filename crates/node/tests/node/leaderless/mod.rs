//! Copies of a leaderless table in a real store, driven by the protocol's decisions through seeded schedules: what they hear comes late, twice or never; transfers are
//! cut into single rows, held up and broken off; disks are lost; requests are tried again elsewhere.
//!
//! At every step a copy knows all writes that its clock covers, and none beyond its horizon. In the end all copies are equal and have forgotten all tombstones; each value is shown, or was
//! overwritten by a write that knew it, or is listed as lost; none is shown that such a write has overwritten; counters are exact.
//!
//! `ATOLL_LEADERLESS_SEEDS` says how many schedules are tried.

mod disks;
mod forgetting;
mod world;

use atoll_model::Conflict;
use world::{Defect, World};

const RULES: [Conflict; 3] = [Conflict::Crdt, Conflict::Lww, Conflict::Vector];

async fn run(seed: u64, conflict: Conflict, defect: Defect) -> Result<world::Counts, String> {
    let outcome = async {
        let mut world = World::new(seed, conflict, defect)?;
        for _ in 0..500 {
            world.step().await?;
        }
        world.heal().await
    };
    outcome.await.map_err(|error| format!("seed {seed}, {conflict:?}: {}", error.message()))
}

#[tokio::test]
async fn copies_converge_and_lose_nothing_in_silence() -> Result<(), String> {
    let seeds = std::env::var("ATOLL_LEADERLESS_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(18);
    let mut total = [0; 5];
    for (seed, conflict) in (0..seeds).zip(RULES.into_iter().cycle()) {
        let counts = run(seed, conflict, Defect::None).await?;
        let counts = [counts.losses, counts.forgotten, counts.wiped, counts.done_twice, counts.stood_in];
        total.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    assert!(total.iter().all(|count| *count > 0), "some of it has never happened: {total:?}");
    Ok(())
}

/// The checks are worth nothing if they cannot fail.
#[tokio::test]
async fn planted_defects_are_found() {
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
        assert!(found.is_some_and(|found| found.contains(world::BROKEN)), "{defect:?} is not found");
    }
}
