//! Checks that a seed determines a run.

use atoll_model::clock;
use std::collections::HashSet;
use std::error::Error;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use super::{child, search};

/// What the trace of a scenario must show for the comparison to mean something. Some scenarios have only one node.
const EVENTS: [&str; 3] = ["segment arrives", "fault begins", "statement finished"];

/// The part of a scenario that is compared, unless `ATOLL_SIM_SEED` is set. It covers the setup and the first faults.
const BEGINNING: Duration = Duration::from_secs(8);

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

/// A run that finds a defect must repeat too. Reporting the defect is left to the search.
fn simulate_all(seed: u64) -> Result<bool, String> {
    Ok(search::simulate(seed).is_ok())
}

fn simulate_beginning(seed: u64) -> Result<(), String> {
    thread::spawn(move || simulate_all(seed));
    thread::sleep(BEGINNING);
    Ok(())
}

#[test]
fn one_seed_gives_the_same_trace_twice() -> Result<(), Box<dyn Error>> {
    if let Ok(seed) = env::var("ATOLL_SIM_SEED") {
        let seed = seed.parse()?;
        return check_equal(&child::trace(seed, simulate_all)?, &child::trace(seed, simulate_all)?);
    }
    let trace = |seed| child::trace(seed, simulate_beginning);
    for seed in 1..=10 {
        let first = trace(seed)?;
        if EVENTS.iter().all(|event| first.contains(event)) {
            return check_equal(&first, &trace(seed)?);
        }
    }
    Err(format!("no trace has all of {EVENTS:?}").into())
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
