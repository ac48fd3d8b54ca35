//! Starts a local three-node cluster, and provides helpers to query and wait for servers.

use std::time::{Duration, Instant};

use atoll_cli::free_port::free_port;

use super::http::Http;
use super::servers::{BASELINE_VERSION, Server};
use crate::error::{BenchError, unexpected};

/// Timeout for the servers' background work, such as joining or failover.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The site names of the three nodes.
pub const NODE_SITES: [&str; 3] = ["main", "node2", "node3"];
/// The metric that counts the requests between nodes.
pub const REQUESTS: &str = "atoll_cluster_requests_total";

/// Retries `attempt` until it succeeds or the timeout expires.
pub async fn retry_until_ok<T>(mut attempt: impl AsyncFnMut() -> Result<T, BenchError>) -> Result<T, BenchError> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(_) if started.elapsed() < WAIT_TIMEOUT => tokio::time::sleep(Duration::from_millis(50)).await,
            outcome => return outcome,
        }
    }
}

/// Runs a query and returns the first value of each row.
pub async fn query_values(server: &Server, sql: &str) -> Result<Vec<String>, BenchError> {
    let mut client = server.target.connect().await?;
    let rows = client.query(sql).await?.rows;
    client.close().await;
    Ok(rows.iter().map(|row| row.get(0).unwrap_or_default().into_owned()).collect())
}

/// Names the version and the buffers of a PostgreSQL server, with a warning if it is not the baseline's version.
pub async fn describe_postgres(server: &Server) -> Result<String, BenchError> {
    let version = query_values(server, "SHOW server_version").await?.concat();
    let buffers = query_values(server, "SHOW shared_buffers").await?.concat();
    let description = format!("PostgreSQL {version} with `shared_buffers = {buffers}`");
    if version.starts_with(&BASELINE_VERSION.to_string()) {
        return Ok(description);
    }
    Ok(format!("{description} (**not the baseline**, which is version {BASELINE_VERSION})"))
}

/// Fails unless a query returns the count `expected`.
pub async fn check_count(server: &Server, sql: &str, expected: usize) -> Result<(), BenchError> {
    let actual = query_values(server, sql).await?.concat();
    if actual == expected.to_string() {
        Ok(())
    } else {
        Err(unexpected(format!("{sql}: expected {expected}, found {actual}")))
    }
}

/// Returns the sum of each metric over all nodes and labels.
pub async fn sum_metrics<const N: usize>(nodes: &[Server], names: [&str; N]) -> Result<[f64; N], BenchError> {
    let mut totals = [0.0; N];
    for node in nodes {
        let body = Http::connect(node.http_port).await?.get("/metrics").await?;
        let text = String::from_utf8_lossy(&body);
        for (total, name) in totals.iter_mut().zip(names) {
            let samples = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
            *total += samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>();
        }
    }
    Ok(totals)
}

/// Starts a cluster of three nodes, which share `memory` bytes. A table without options has one replica.
pub async fn start_cluster(memory: u64) -> Result<Vec<Server>, BenchError> {
    let nodes = start_nodes(memory, "none").await?;
    for node in &nodes {
        retry_until_ok(async || check_count(node, "SELECT count(*) FROM atoll.sites", NODE_SITES.len()).await).await?;
    }
    Ok(nodes)
}

/// Like [`start_cluster`], with the default of three replicas. Each node keeps leading its own group.
pub async fn start_default_cluster(memory: u64) -> Result<Vec<Server>, BenchError> {
    let nodes = start_nodes(memory, "quorum").await?;
    wait_for_default_groups(&nodes).await?;
    let_leaders_follow_clients(&nodes[0], false).await?;
    Ok(nodes)
}

/// Like [`start_default_cluster`], but a table without options is spread over all groups.
pub async fn start_spread_cluster(memory: u64) -> Result<Vec<Server>, BenchError> {
    let nodes = start_default_cluster(memory).await?;
    spread_new_tables(&nodes[0]).await?;
    Ok(nodes)
}

/// Makes a cluster spread each new table over all groups, regardless of its size.
pub async fn spread_new_tables(node: &Server) -> Result<(), BenchError> {
    query_values(node, "ALTER CLUSTER SET default_layout = 'spread'").await.map(drop)
}

/// Sets `leaders_follow_clients`. With it, the node to which a benchmark connects soon leads all groups.
pub async fn let_leaders_follow_clients(node: &Server, follow: bool) -> Result<(), BenchError> {
    query_values(node, &format!("ALTER CLUSTER SET leaders_follow_clients = {follow}")).await.map(drop)
}

/// Waits until each node leads a default group, and all members have caught up.
pub async fn wait_for_default_groups(nodes: &[Server]) -> Result<(), BenchError> {
    let members = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower') AND lag = 0";
    let leaders = "SELECT count(DISTINCT leader) FROM atoll.groups WHERE seal_quorum = 2";
    for node in nodes {
        retry_until_ok(async || check_count(node, members, 3 * nodes.len()).await).await?;
        retry_until_ok(async || check_count(node, leaders, nodes.len()).await).await?;
    }
    Ok(())
}

async fn start_nodes(memory: u64, replication: &str) -> Result<Vec<Server>, BenchError> {
    let mut nodes = vec![];
    let first = format!("127.0.0.1:{}", free_port()?);
    let share = (memory / NODE_SITES.len() as u64).to_string();
    for id in 1..=NODE_SITES.len() {
        let number = id.to_string();
        let own_address = format!("127.0.0.1:{}", free_port()?);
        let address_flags: &[&str] = if id == 1 { &[&first] } else { &[&own_address, "--join", &first] };
        let flags: &[&str] = &["--limits-total-memory", &share, "--node-id", &number, "--cluster-addr"];
        nodes
            .push(Server::atoll_with(&[flags, address_flags, &["--default-replication", replication]].concat()).await?);
    }
    Ok(nodes)
}
