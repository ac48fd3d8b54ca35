//! Integration tests for the protocol drivers. The nodes run in one process, each with its own runtime, on a network
//! that can be partitioned. They share a fake of the replicated register that names the coordinator.
//!
//! The tests use real time with short timeouts. They assert only that expected states are eventually reached, not how
//! quickly. Safety properties are checked continuously.

mod coordinator;
mod membership;
mod process;
mod registry;
mod servers;
mod timestamps;

use atoll_defects as _;
use std::time::{Duration, Instant};

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// Waits until `condition` is true.
fn eventually(description: &str, mut condition: impl FnMut() -> bool) -> TestResult {
    let started_at = Instant::now();
    while !condition() {
        if started_at.elapsed() > Duration::from_secs(30) {
            return Err(format!("timed out after {:?} waiting until {description}", started_at.elapsed()).into());
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}
