//! Replica group benchmarks: write cost, write downtime after a leader crash, and the gain from Cabinet quorums, which
//! give faster members more weight.
//!
//! Invariant: all processes run on this machine, and every member flushes its commits to the same disk.

mod cabinet;
mod default_tables;
mod etcd;
mod failover;
mod writes;

use std::path::Path;

use super::BenchError;
use super::local_cluster::{NODE_SITES, WAIT_TIMEOUT, check_count, query_values, retry_until_ok, start_cluster};
use super::pgbench::Options;
use super::report::Table;
use super::servers::Server;

/// Rows per table.
const ROWS: i32 = 10_000;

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

/// Creates and fills a key-value table. The last argument is the suffix of its CREATE TABLE statement.
async fn create_table(atoll: &Server, name: &str, placement: &str) -> Result<(), BenchError> {
    query_values(atoll, &format!("CREATE TABLE {name} (id int PRIMARY KEY, value text) {placement}")).await?;
    query_values(atoll, &format!("INSERT INTO {name} SELECT g, '' FROM generate_series(0, {}) g", ROWS - 1))
        .await
        .map(drop)
}

/// Creates a replica group, and a table of the same name in it.
async fn create_group(atoll: &Server, name: &str, members: &str, extra_options: &str) -> Result<(), BenchError> {
    query_values(atoll, &format!("CREATE SITE {name} ENGINE quorum OPTIONS (members '{members}'{extra_options})"))
        .await?;
    create_table(atoll, name, &format!("TABLESPACE {name}")).await
}
