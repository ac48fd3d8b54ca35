//! Checks that a seed determines a run.

use atoll_model::clock;
use std::collections::HashSet;
use std::error::Error;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use super::client::Layout;
use super::transfers::{self, Schedule};
use super::{FaultKind, child};

/// Fails at the first line in which two traces differ, and saves both.
fn check_equal(first: &str, second: &str) -> Result<(), Box<dyn Error>> {
    if first == second {
        return Ok(());
    }
    let index = first.lines().zip(second.lines()).take_while(|(a, b)| a == b).count();
    for (extension, trace) in [("first.trace", first), ("second.trace", second)] {
        let path = env::current_exe()?.with_extension(extension);
        fs::write(&path, trace)?;
        println!("{}:{}: {}", path.display(), index + 1, trace.lines().nth(index).unwrap_or("end of trace"));
    }
    Err("one seed gave two different traces".into())
}

#[test]
fn one_seed_gives_the_same_trace_twice() -> Result<(), Box<dyn Error>> {
    let simulate = |seed| {
        transfers::simulate(seed, Layout::on_groups(seed), &Schedule::short(&[FaultKind::Kill, FaultKind::Partition]))
    };
    let seed = env::var("ATOLL_SIM_SEED").map_or(Ok(2_u64), |seed| seed.parse())?;
    let trace = child::trace(seed, simulate)?;
    for event in ["turmoil: Delivered", "turmoil: Crash", "kind=Partition", "statement finished"] {
        assert!(trace.contains(event), "the trace lacks {event:?}");
    }
    check_equal(&trace, &child::trace(seed, simulate)?)?;
    // This seed has the same layout.
    assert!(trace != child::trace(seed + 2, simulate)?, "two seeds gave the same trace");
    Ok(())
}

/// Prints values that would differ between two ordinary processes.
fn print_racing_threads(_seed: u64) -> Result<(), String> {
    let started_at = Instant::now();
    thread::scope(|scope| {
        for number in 0..4 {
            scope.spawn(move || {
                for _ in 0..24 {
                    println!("{number} {:?} {:?}", clock::since_epoch(), (0..8).collect::<HashSet<u8>>());
                    thread::sleep(Duration::from_secs(1));
                }
            });
        }
    });
    assert_eq!(started_at.elapsed(), Duration::from_secs(24));
    Ok(())
}

#[test]
fn seed_determines_threads_clocks_and_hash_order() -> Result<(), Box<dyn Error>> {
    let trace = |seed| child::trace(seed, print_racing_threads);
    let first = trace(1)?;
    check_equal(&first, &trace(1)?)?;
    assert_ne!(first, trace(2)?);
    Ok(())
}
