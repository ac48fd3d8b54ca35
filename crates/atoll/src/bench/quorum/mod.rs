//! Replica groups: what a write costs, for how long a crash of the leader stops writes, and what Cabinet saves.
//!
//! Invariant: all processes run on this machine, and every member flushes its commits to the same disk.

mod cabinet;
mod etcd;
mod failover;
mod writes;

use std::path::Path;
use std::time::{Duration, Instant};

use super::pgbench::Options;
use super::report::Table;
use super::servers::Server;
use super::{BenchError, wrong};
use crate::free_port::free_port;

/// How long servers may take for what they do by themselves.
const PATIENCE: Duration = Duration::from_secs(60);
/// The sites of three nodes.
const NODE_SITES: [&str; 3] = ["main", "node2", "node3"];
/// Of each table.
const ROWS: i32 = 10_000;

/// Runs it. `etcd`: the program.
pub async fn run(options: &Options<'_>, etcd: &Path) -> Result<Vec<Table>, BenchError> {
    Ok(vec![writes::run(options, etcd).await?, failover::run(options).await?, cabinet::run(options).await?])
}

/// Tries until it succeeds.
async fn until<T>(mut attempt: impl AsyncFnMut() -> Result<T, BenchError>) -> Result<T, BenchError> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(_) if began.elapsed() < PATIENCE => tokio::time::sleep(Duration::from_millis(50)).await,
            outcome => return outcome,
        }
    }
}

/// The first value of each row of an answer.
async fn ask(server: &Server, sql: &str) -> Result<Vec<String>, BenchError> {
    let mut client = server.target.connect().await?;
    let rows = client.query(sql).await?.rows;
    client.close().await;
    Ok(rows.iter().map(|row| row.get(0).unwrap_or_default().into_owned()).collect())
}

/// Fails unless a query counts so many.
async fn counts(server: &Server, sql: &str, expected: usize) -> Result<(), BenchError> {
    let found = ask(server, sql).await?.concat();
    if found == expected.to_string() { Ok(()) } else { Err(wrong(format!("{sql}: {found}, not {expected}"))) }
}

/// Starts a cluster of three.
async fn nodes() -> Result<Vec<Server>, BenchError> {
    let (mut nodes, first) = (vec![], format!("127.0.0.1:{}", free_port()?));
    for id in 1..=NODE_SITES.len() {
        let (number, own) = (id.to_string(), format!("127.0.0.1:{}", free_port()?));
        let place: &[&str] = if id == 1 { &[&first] } else { &[&own, "--join", &first] };
        nodes.push(Server::atoll_with(&[&["--node-id", &number, "--cluster-addr"], place].concat()).await?);
    }
    for node in &nodes {
        until(async || counts(node, "SELECT count(*) FROM atoll.sites", NODE_SITES.len()).await).await?;
    }
    Ok(nodes)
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
