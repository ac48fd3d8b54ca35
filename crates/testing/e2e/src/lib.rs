//! Black-box tests of the `atoll` binary, through its client interfaces only.
//!
//! The tests run against both a private [PostgreSQL](server::PostgreSql) and a private [Atoll](server::Atoll), so their
//! expectations are validated against PostgreSQL first. This crate depends on no other workspace crate, so it can
//! observe only what a user could.

pub mod bank;
pub mod certificates;
pub mod cluster;
pub mod compare;
pub mod defects;
pub mod diff;
pub mod disk;
pub mod distributed;
pub mod forwarder;
pub mod http;
pub mod layout;
pub mod linearizable;
pub mod list_append;
pub mod mariadb;
pub mod members;
pub mod network;
pub mod objects;
pub mod pacer;
pub mod pgbouncer;
pub mod ports;
pub mod postgres;
pub mod prerequisite;
mod process;
pub mod proxy;
pub mod redis;
pub mod regions;
pub mod rng;
pub mod server;
pub mod slt;
pub mod sql_helpers;
pub mod standby;
pub mod template;
pub mod wire;
pub mod workload;

use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Returns the root of the repository.
pub fn repository() -> PathBuf {
    // This crate is two levels below the root.
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Returns true if the longest tests should run all their cases (`ATOLL_TEST_THOROUGH`). By default they run a
/// sample.
pub fn is_thorough() -> bool {
    std::env::var_os("ATOLL_TEST_THOROUGH").is_some()
}

/// Returns the number that selects this run's samples (`ATOLL_TEST_SAMPLE`). `scripts/test` derives it from the
/// commit.
///
/// # Panics
/// If the variable is not a number.
pub fn sample_number() -> usize {
    std::env::var("ATOLL_TEST_SAMPLE").map_or(0, |text| text.parse().expect("ATOLL_TEST_SAMPLE should be a number"))
}

/// Returns every `one_in`th case, or all if [`is_thorough`]. The choice rotates with [`sample_number`].
pub fn sample<T>(cases: impl IntoIterator<Item = T>, one_in: usize) -> Vec<T> {
    share(cases, 0, one_in)
}

/// Like [`sample`], for one of `parts` tests that together run all cases. `part` counts from 0.
pub fn share<T>(cases: impl IntoIterator<Item = T>, part: usize, parts: usize) -> Vec<T> {
    let step = if is_thorough() { 1 } else { parts };
    cases.into_iter().skip((sample_number() + part) % step).step_by(step).collect()
}

/// Returns a test's time budget, in seconds from an environment variable or else the default.
pub fn budget(variable: &str, default_seconds: u64) -> Duration {
    let seconds = std::env::var(variable).ok().and_then(|s| s.parse().ok()).unwrap_or(default_seconds);
    Duration::from_secs(seconds)
}

/// Sleeps between two polls. The delay grows with the wait, so that polling does not take the servers' CPU time.
pub fn pause_polling(started: Instant) {
    std::thread::sleep((started.elapsed() / 8).clamp(Duration::from_millis(20), Duration::from_millis(200)));
}
