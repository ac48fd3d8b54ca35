//! Replica group benchmarks: write cost, write downtime after a leader crash, and the gain from Cabinet quorums, which
//! give faster members more weight.
//!
//! Invariant: all processes run on this machine, and every member flushes its commits to the same disk.

mod cabinet;
mod default_tables;
mod etcd;
mod failover;
mod setup;
mod writes;

use std::path::Path;

use super::local_cluster::{NODE_SITES, WAIT_TIMEOUT, check_count, query_values, retry_until_ok, start_cluster};
use super::pgbench::Options;
use super::report::Table;
use crate::error::BenchError;

/// Runs the replica group benchmarks. `etcd` is the path of the etcd binary.
pub async fn run(options: &Options<'_>, etcd: &Path) -> Result<Vec<Table>, BenchError> {
    Ok(vec![
        writes::run(options, etcd).await?,
        default_tables::pgbench(options).await?,
        default_tables::pauses(options).await?,
        failover::run(options).await?,
        cabinet::run(options).await?,
    ])
}
