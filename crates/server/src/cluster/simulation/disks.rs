//! Simulates losing one disk at a time, or restoring it from a backup, before and after fragment splits. Clients use
//! one table of each replication kind, and the network fails occasionally.
//!
//! Invariant under test: a read returns every row that was acknowledged before it began, or fails.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use atoll_sim::Rng;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::child::explore;
use super::client::{Client, number};
use super::fixture::{Cluster, RECOVERY_TIMEOUT, random_latency};
use super::node::{self, NODES};
use super::world::{Link, World};

const TABLES: [(&str, &str); 4] = [
    ("catching_up", "replicas = 2, replication = 'all', on_replica_down = 'catch_up'"),
    ("refusing", "replicas = 2, replication = 'all'"),
    ("by_quorum", "replicas = 3, replication = 'quorum'"),
    ("leaderless", "replicas = 3, replication = 'leaderless', write_quorum = 2, read_quorum = 2"),
];

const NOT_SERVING: &str = "SELECT (SELECT count(*) FROM atoll.replicas WHERE state <> 'serving')
    + (SELECT count(*) FROM atoll.group_members WHERE role NOT IN ('leader', 'follower'))
    + (SELECT count(*) FROM atoll.leaderless_copies WHERE role <> 'natural' OR NOT reachable)";

/// The clients' observations. They are kept outside the nodes, so they survive node crashes.
#[derive(Default)]
struct Observations {
    last_id: i64,
    acknowledged: BTreeMap<&'static str, BTreeSet<i64>>,
    /// A stack of statements for node 1 to run.
    pending: Vec<String>,
    /// The nodes that have read every table and seen all replicas serving since they last started.
    healthy_nodes: BTreeSet<u16>,
    last_error: String,
}

type Shared = Arc<Mutex<Observations>>;

async fn run_client(node: u16, mut client: Client, observations: &Shared) {
    client.wait_for_sites().await;
    loop {
        sleep(Duration::from_millis(300)).await;
        match step(node, &mut client, observations).await {
            Ok(0) => drop(observations.lock().healthy_nodes.insert(node)),
            Ok(not_serving) => observations.lock().last_error = format!("{not_serving} replicas are not serving"),
            Err(error) => observations.lock().last_error = format!("node {node}: {error}"),
        }
    }
}

/// Writes and reads every table, and returns the number of replicas that are not serving.
async fn step(node: u16, client: &mut Client, observations: &Shared) -> atoll_model::Result<i64> {
    let next = || observations.lock().pending.last().cloned().filter(|_| node == 1);
    while let Some(sql) = next() {
        client.query(&sql).await?;
        observations.lock().pending.pop();
    }
    let mut outcome = Ok(());
    for (table, _) in TABLES {
        outcome =
            outcome.and(write(table, client, observations).await).and(read(node, table, client, observations).await);
    }
    outcome?;
    client.number(NOT_SERVING).await
}

async fn write(table: &'static str, client: &mut Client, observations: &Shared) -> atoll_model::Result<()> {
    let id = {
        let mut observations = observations.lock();
        observations.last_id += 1;
        observations.last_id
    };
    client.query(&format!("INSERT INTO {table} VALUES ({id})")).await?;
    observations.lock().acknowledged.entry(table).or_default().insert(id);
    Ok(())
}

async fn read(node: u16, table: &str, client: &mut Client, observations: &Shared) -> atoll_model::Result<()> {
    let expected = observations.lock().acknowledged.get(table).cloned().unwrap_or_default();
    let present = client.query(&format!("SELECT id FROM {table}")).await?.iter().filter_map(number).collect();
    let missing: Vec<_> = expected.difference(&present).collect();
    assert!(missing.is_empty(), "{table} at node {node} lacks the rows {missing:?}");
    Ok(())
}

fn run_until_healthy(cluster: &mut Cluster, observations: &Shared) -> Result<(), String> {
    observations.lock().healthy_nodes.clear();
    let outcome = cluster.run_until("all replicas serve", RECOVERY_TIMEOUT, || {
        let observations = observations.lock();
        observations.pending.is_empty() && observations.healthy_nodes.len() == usize::from(NODES)
    });
    outcome.map_err(|error| format!("{error}: {}", observations.lock().last_error))
}

/// Kills a random node, or disturbs one of its links, for a while.
fn run_with_fault(cluster: &mut Cluster, rng: &mut Rng) {
    let node = rng.between(1, u64::from(NODES)) as u16;
    let peer = (node + rng.below(usize::from(NODES) - 1) as u16) % NODES + 1;
    let duration = Duration::from_millis(rng.between(50, 4000));
    if rng.chance(500) {
        cluster.kill(node);
        cluster.run_for(duration);
        cluster.start_node(node);
        return;
    }
    let (outbound, inbound) = [(Link::Cut, Link::Cut), (Link::Cut, Link::Open), (Link::Held, Link::Held)][rng.below(3)];
    tracing::info!(node, peer, ?outbound, ?inbound, ?duration, "link fails");
    cluster.world.set_link(node, peer, outbound);
    cluster.world.set_link(peer, node, inbound);
    cluster.run_for(duration);
    cluster.set_links(node, peer, Link::Open);
}

/// Replaces the directory `to` with a copy of `from`. If `from` is `None`, only removes `to`.
pub fn replace(to: &Path, from: Option<&Path>) -> Result<(), String> {
    if to.exists() {
        std::fs::remove_dir_all(to).map_err(|error| error.to_string())?;
    }
    let Some(from) = from else { return Ok(()) };
    let status = Command::new("cp").arg("-a").args([from, to]).status().map_err(|error| error.to_string())?;
    if status.success() { Ok(()) } else { Err(format!("cp: {status}")) }
}

/// Runs one simulation and returns the number of acknowledged rows.
fn simulate(seed: u64) -> Result<usize, String> {
    let mut rng = Rng::new(seed);
    let observations = Shared::default();
    let shared = observations.clone();
    let world = World::new(seed, random_latency(&mut rng));
    let mut cluster =
        Cluster::start(world, NODES, async move |handle| run_client(handle.node, handle.client(), &shared).await);
    let create = |(table, options)| {
        format!("CREATE TABLE {table} (id bigint PRIMARY KEY) PARTITION BY HASH (id) WITH (fragments = 3, {options})")
    };
    observations.lock().pending.extend(TABLES.map(create));
    run_until_healthy(&mut cluster, &observations)?;

    let restored_round = rng.below(2);
    for round in 0..2 {
        let victim = rng.between(1, u64::from(NODES)) as u16;
        let disk = node::directory(victim);
        let backup = Path::new("backup");
        let is_restored = round == restored_round;
        if is_restored {
            cluster.kill(victim);
            replace(backup, Some(&disk))?;
            cluster.start_node(victim);
            run_until_healthy(&mut cluster, &observations)?;
        }
        if round > 0 {
            observations.lock().pending.extend(TABLES.map(|(table, _)| format!("SPLIT FRAGMENT {table}_0")));
            run_until_healthy(&mut cluster, &observations)?;
        }
        tracing::info!(victim, is_restored, "replacing a disk");
        cluster.kill(victim);
        replace(&disk, is_restored.then_some(backup))?;
        cluster.run_for(Duration::from_millis(rng.between(0, 3000)));
        cluster.start_node(victim);
        // Delay the network fault. If the node that founded the cluster restarts with an empty disk, its peers must
        // contact it first, or it would found a new cluster.
        cluster.run_for(Duration::from_secs(1));
        run_with_fault(&mut cluster, &mut rng);
        run_until_healthy(&mut cluster, &observations)?;
    }
    let rows = observations.lock().acknowledged.values().map(BTreeSet::len).sum();
    Ok(rows)
}

#[test]
fn lost_and_restored_disks_lose_no_rows() -> Result<(), String> {
    assert!(explore(simulate)? > 0);
    Ok(())
}
