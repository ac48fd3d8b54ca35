//! Replica groups: what a write costs, for how long a crash of the leader stops writes, and what Cabinet saves.
//!
//! Invariant: all processes run on this machine, and every member flushes its commits to the same disk.

mod cabinet;
mod etcd;
mod failover;
mod writes;

use std::path::Path;

use super::BenchError;
use super::pgbench::Options;
use super::report::Table;
use super::servers::Server;
use super::three::{NODE_SITES, PATIENCE, ask, counts, nodes, until};

/// Of each table.
const ROWS: i32 = 10_000;

/// Runs it. `etcd`: the program.
pub async fn run(options: &Options<'_>, etcd: &Path) -> Result<Vec<Table>, BenchError> {
    Ok(vec![writes::run(options, etcd).await?, failover::run(options).await?, cabinet::run(options).await?])
}

/// Makes and fills a table of keys and values. `place`: the end of its definition.
async fn create_table(atoll: &Server, name: &str, place: &str) -> Result<(), BenchError> {
    ask(atoll, &format!("CREATE TABLE {name} (id int PRIMARY KEY, value text) {place}")).await?;
    ask(atoll, &format!("INSERT INTO {name} SELECT g, '' FROM generate_series(0, {}) g", ROWS - 1)).await.map(drop)
}

/// Makes a group, and a table of the same name there.
async fn create_group(atoll: &Server, name: &str, members: &str, more: &str) -> Result<(), BenchError> {
    ask(atoll, &format!("CREATE SITE {name} ENGINE quorum OPTIONS (members '{members}'{more})")).await?;
    create_table(atoll, name, &format!("TABLESPACE {name}")).await
}
