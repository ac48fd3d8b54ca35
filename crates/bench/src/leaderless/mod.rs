//! Leaderless tables: what a write costs, what YCSB's workloads get, and how a copy catches up that was away.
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

use super::pgbench::Options;
use super::report::Table;
use super::servers::Server;
use super::three::{counts, until};
use super::{BenchError, wrong};

/// The options of a table in one piece, with a copy at each node.
const COPIES: &str = "sites = 'main, node2, node3'";
/// So many rows a table begins with, numbered from 0.
const ROWS: i32 = 10_000;
const NO_GARAGE: &str = "Garage was not found: install it, or name the program with --garage.";

/// Runs it. `garage`: the program.
pub async fn run(options: &Options<'_>, garage: &Path, outage_seconds: u32) -> Result<Vec<Table>, BenchError> {
    let garage = garage::Program::find(garage)?;
    let span = Duration::from_secs(options.seconds.into()) / 10;
    Ok(vec![
        writes::run(garage.as_ref(), options.rounds, span, options.memory).await?,
        ycsb::run(options.rounds, span, options.memory).await?,
        outage::run(garage.as_ref(), Duration::from_secs(outage_seconds.into()), options.memory).await?,
    ])
}

async fn connect(node: &Server) -> Result<tokio_postgres::Client, BenchError> {
    let (client, connection) = tokio_postgres::connect(&node.url("atoll"), NoTls).await.map_err(refusal)?;
    tokio::spawn(connection);
    Ok(client)
}

/// With the server's words, which the error's own text leaves out.
fn refusal(error: tokio_postgres::Error) -> BenchError {
    error.as_db_error().map_or_else(|| wrong(&error), wrong)
}

/// Waits until every copy of every table has all there is, so that one measurement's work is not left to the next. How long that took.
async fn catch_up(node: &Server) -> Result<Duration, BenchError> {
    let began = Instant::now();
    let behind = "SELECT count(*) FROM atoll.leaderless_copies WHERE NOT (reachable AND in_sync)";
    until(async || counts(node, behind, 0).await).await?;
    until(async || counts(node, "SELECT count(*) FROM atoll.replicas WHERE state <> 'serving'", 0).await).await?;
    Ok(began.elapsed())
}

/// So many letters and digits, which nothing compresses much.
fn random_text(length: usize) -> String {
    use rand::distr::{Alphanumeric, SampleString as _};
    Alphanumeric.sample_string(&mut rand::rng(), length)
}
