//! Benchmarks of leaderless tables: write latency, YCSB workloads, and catch-up after a replica's outage.
//!
//! Invariant: all processes run on this machine, and each flushes its commits to the same disk.

mod garage;
mod k2v;
mod outage;
mod store;
mod writes;
mod ycsb;

use std::path::Path;
use std::time::{Duration, Instant};

use tokio_postgres::NoTls;

use super::local_cluster::{check_count, retry_until_ok};
use super::pgbench::Options;
use super::report::Table;
use super::servers::Server;
use super::{BenchError, unexpected};

/// The options for an unfragmented table with a replica on each node.
const REPLICA_OPTIONS: &str = "sites = 'main, node2, node3'";
/// The initial number of rows in a table. Keys start at 0.
const ROWS: i32 = 10_000;
const NO_GARAGE: &str = "Garage was not found. Install it, or specify its path with --garage.";

/// Runs the benchmarks. `garage` is the path of the Garage executable.
pub async fn run(options: &Options<'_>, garage: &Path, outage_seconds: u32) -> Result<Vec<Table>, BenchError> {
    let garage = garage::Program::find(garage)?;
    let duration = Duration::from_secs(options.seconds.into()) / 10;
    Ok(vec![
        writes::run(garage.as_ref(), options.rounds, duration, options.memory).await?,
        ycsb::run(options.rounds, duration, options.memory).await?,
        outage::run(garage.as_ref(), Duration::from_secs(outage_seconds.into()), options.memory).await?,
    ])
}

async fn connect(node: &Server) -> Result<tokio_postgres::Client, BenchError> {
    let (client, connection) = tokio_postgres::connect(&node.url("atoll"), NoTls).await.map_err(client_error)?;
    tokio::spawn(connection);
    Ok(client)
}

/// Converts a client error, including the server's message, which its `Display` omits.
fn client_error(error: tokio_postgres::Error) -> BenchError {
    error.as_db_error().map_or_else(|| unexpected(&error), unexpected)
}

/// Waits until all replicas of all tables are up to date, so that one measurement does not affect the next. Returns the
/// time that this took.
async fn wait_for_catch_up(node: &Server) -> Result<Duration, BenchError> {
    let started_at = Instant::now();
    let lagging_sql = "SELECT count(*) FROM atoll.leaderless_copies WHERE NOT (reachable AND in_sync)";
    retry_until_ok(async || check_count(node, lagging_sql, 0).await).await?;
    retry_until_ok(async || check_count(node, "SELECT count(*) FROM atoll.replicas WHERE state <> 'serving'", 0).await)
        .await?;
    Ok(started_at.elapsed())
}

/// Returns `length` random letters and digits, which compress poorly.
fn random_text(length: usize) -> String {
    use rand::distr::{Alphanumeric, SampleString as _};
    Alphanumeric.sample_string(&mut rand::rng(), length)
}
