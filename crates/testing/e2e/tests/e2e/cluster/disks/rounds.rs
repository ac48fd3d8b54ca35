//! Randomized rounds in which disks are lost or restored and fragments are split, while clients write and read.
//!
//! `ATOLL_DISK_ROUNDS` sets the number of rounds. `ATOLL_CLUSTER_SEED` reproduces the random choices.

use super::{TABLES, TestResult, create_table, wait_until_rebuilt};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::connect;
use atoll_e2e::wire::Client;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Inserts rows through random nodes, and checks each read against the inserts that were acknowledged before it.
/// Returns the acknowledged keys.
fn write_and_read(table: &str, nodes: &[SocketAddr], seed: u64, stop: &AtomicBool) -> Result<BTreeSet<u32>, String> {
    let mut rng = Rng::new(seed);
    let mut acknowledged = BTreeSet::new();
    let mut id = 0;
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(50));
        let node = *rng.pick(nodes);
        let Ok(mut client) = Client::connect(node, "atoll", "atoll") else { continue };
        id += 1;
        if client.query(&format!("INSERT INTO {table} VALUES ({id}, 1)")).is_ok() {
            acknowledged.insert(id);
        }
        if let Ok(missing) = missing_keys(&mut client, table, &acknowledged)
            && !missing.is_empty()
        {
            return Err(format!("{table} at {node} is missing rows {missing:?}"));
        }
    }
    Ok(acknowledged)
}

fn missing_keys(
    client: &mut Client,
    table: &str,
    expected: &BTreeSet<u32>,
) -> Result<Vec<u32>, atoll_e2e::wire::Error> {
    let reply = client.query(&format!("SELECT id FROM {table}"))?;
    let actual: BTreeSet<u32> = reply.rows.iter().filter_map(|row| row[0].as_ref()?.parse().ok()).collect();
    Ok(expected.difference(&actual).copied().collect())
}

fn run_rounds(cluster: &mut Cluster, rng: &mut Rng) -> TestResult {
    let mut backups = [None, None, None];
    for round in 0..env_number("ATOLL_DISK_ROUNDS").unwrap_or(4) {
        let id = 1 + rng.below(3);
        if backups[id - 1].is_none() || rng.chance(30) {
            cluster.kill(id);
            backups[id - 1] = Some(cluster.copy_disk(id)?);
            cluster.restart(id)?;
            wait_until_rebuilt(cluster)?;
        }
        if round % 2 == 1 {
            for (table, _) in TABLES {
                let split = format!("SPLIT FRAGMENT {table}_{}", round / 2 % 3);
                cluster.eventually(&split, |client| client.query(&split).map(|_| true))?;
            }
        }
        let backup = backups[id - 1].as_ref().filter(|_| rng.chance(50));
        println!("round {round}: node {id} gets {} disk", if backup.is_some() { "a restored" } else { "an empty" });
        cluster.kill(id);
        cluster.replace_disk(id, backup)?;
        std::thread::sleep(Duration::from_millis(rng.below(2000) as u64));
        cluster.restart(id)?;
        wait_until_rebuilt(cluster)?;
    }
    Ok(())
}

#[test]
#[ignore = "long tier: repeats the faults of the other disk tests at random"]
fn reads_see_every_acknowledged_row_across_disk_losses() -> TestResult {
    let seed = env_number("ATOLL_CLUSTER_SEED").unwrap_or_else(Rng::fresh_seed);
    println!("ATOLL_CLUSTER_SEED={seed}");
    let mut cluster = Cluster::start_unreplicated(3);
    TABLES.iter().for_each(|(table, options)| create_table(&mut connect(&cluster), table, options));
    let nodes: Vec<SocketAddr> = (1..=3).map(|id| cluster.node(id).address()).collect();
    let nodes = &nodes;
    let stop = &AtomicBool::new(false);
    let (rounds_result, client_results) = std::thread::scope(|scope| {
        let clients = TABLES.map(|(table, _)| scope.spawn(move || write_and_read(table, nodes, seed, stop)));
        let rounds_result = run_rounds(&mut cluster, &mut Rng::new(seed));
        stop.store(true, Ordering::Relaxed);
        (rounds_result, clients.map(|client| client.join().expect("client thread should not panic")))
    });
    rounds_result?;
    for ((table, _), acknowledged) in TABLES.iter().zip(client_results) {
        let acknowledged = acknowledged.map_err(|error| format!("{error}\n{}", cluster.logs()))?;
        println!("{table}: {} rows acknowledged", acknowledged.len());
        assert!(!acknowledged.is_empty(), "{table}");
        for id in 1..=3 {
            assert_eq!(
                missing_keys(&mut connect(cluster.node(id)), table, &acknowledged)?,
                [0; 0],
                "{table} at node {id}"
            );
        }
    }
    Ok(())
}
