//! Black-box tests of the `atoll` binary: what a client of the wire protocol sees, and nothing of the inside.
//!
//! Everything here runs against two kinds of server, a private [PostgreSQL](server::PostgreSql) and a private
//! [Atoll](server::Atoll), so that a test's expectations are checked against the original before they are asked of Atoll.
//! The crate depends on no other crate of the workspace: it can only find out what a user could find out.

pub mod asking;
pub mod bank;
pub mod cluster;
pub mod compare;
pub mod diff;
pub mod disk;
pub mod forwarder;
pub mod http;
pub mod layout;
pub mod linearizable;
pub mod mariadb;
pub mod members;
pub mod network;
pub mod objects;
pub mod pgbouncer;
pub mod proxy;
pub mod redis;
pub mod rng;
pub mod server;
pub mod slt;
pub mod standby;
pub mod wire;
pub mod workload;

use std::path::PathBuf;
use std::time::Duration;

/// The root of the repository.
pub fn repository() -> PathBuf {
    // The crate lies two levels below it.
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Whether the longest tests run all their cases (`ATOLL_TEST_THOROUGH`). By default they run a fixed sample.
pub fn is_thorough() -> bool {
    std::env::var_os("ATOLL_TEST_THOROUGH").is_some()
}

/// The bound on a test's running time: seconds from an environment variable, or a default.
pub fn budget(variable: &str, default_seconds: u64) -> Duration {
    let seconds = std::env::var(variable).ok().and_then(|s| s.parse().ok()).unwrap_or(default_seconds);
    Duration::from_secs(seconds)
}
