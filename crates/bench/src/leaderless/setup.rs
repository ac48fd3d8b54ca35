//! The settings and helpers that the benchmarks of leaderless tables share.

use std::time::{Duration, Instant};

use crate::error::BenchError;
use crate::local_cluster::{check_count, retry_until_ok};
use crate::servers::Server;

/// The options for an unfragmented table with a replica on each node.
pub(super) const REPLICA_OPTIONS: &str = "sites = 'main, node2, node3'";

/// The initial number of rows in a table. Keys start at 0.
pub(super) const ROWS: i32 = 10_000;

pub(super) const NO_GARAGE: &str = "Garage was not found. Install it, or specify its path with --garage.";

/// Waits until all replicas of all tables are up to date, so that one measurement does not affect the next. Returns the
/// time that this took.
pub(super) async fn wait_for_catch_up(node: &Server) -> Result<Duration, BenchError> {
    let started_at = Instant::now();
    let lagging_sql = "SELECT count(*) FROM atoll.leaderless_copies WHERE NOT (reachable AND in_sync)";
    retry_until_ok(async || check_count(node, lagging_sql, 0).await).await?;
    retry_until_ok(async || check_count(node, "SELECT count(*) FROM atoll.replicas WHERE state <> 'serving'", 0).await)
        .await?;
    Ok(started_at.elapsed())
}

/// Returns `length` random letters and digits, which compress poorly.
pub(super) fn random_text(length: usize) -> String {
    use rand::distr::{Alphanumeric, SampleString as _};
    Alphanumeric.sample_string(&mut rand::rng(), length)
}
