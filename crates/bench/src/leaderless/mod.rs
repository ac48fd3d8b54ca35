//! Benchmarks of leaderless tables: write latency, YCSB workloads, and catch-up after a replica's outage.
//!
//! Invariant: all processes run on this machine, and each flushes its commits to the same disk.

mod garage;
mod k2v;
mod outage;
mod setup;
mod store;
mod writes;
mod ycsb;

use std::path::Path;
use std::time::Duration;

use super::pgbench::Options;
use super::report::Table;
use crate::error::BenchError;

/// Runs the benchmarks. `garage` is the path of the Garage executable.
pub async fn run(options: &Options<'_>, garage: &Path, outage_seconds: u32) -> Result<Vec<Table>, BenchError> {
    let garage = garage::Program::find(garage)?;
    let duration = Duration::from_secs(options.base_seconds.into()) / 10;
    Ok(vec![
        writes::run(garage.as_ref(), options.rule, duration, options.memory).await?,
        ycsb::run(options.rule, duration, options.memory).await?,
        outage::run(garage.as_ref(), Duration::from_secs(outage_seconds.into()), options.memory).await?,
    ])
}
