//! Tests that nodes which are starved of processor time, or whose stores are busy, keep their roles and transactions.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::disk::SlowDisks;
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;
use std::thread;
use std::time::Duration;

const NODES: [usize; 3] = [1, 2, 3];
const COORDINATOR: &str = "SELECT node, epoch FROM atoll.nodes WHERE is_coordinator";

/// Returns a client of each node, with an open transaction that has written to all groups.
fn begin_transactions(cluster: &Cluster) -> [Client; 3] {
    run(&mut connect(cluster), "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 3)");
    NODES.map(|node| {
        let mut client = connect(cluster.node(node));
        run(&mut client, &format!("BEGIN; INSERT INTO t SELECT {node} * 100 + g FROM generate_series(1, 20) g"));
        client
    })
}

fn commit_transactions(clients: &mut [Client; 3]) {
    clients.iter_mut().for_each(|client| run(client, "COMMIT"));
    assert_eq!(rows(&mut clients[0], "SELECT count(*) FROM t"), ["60"]);
}

#[test]
fn stalls_of_all_nodes_move_no_role_and_end_no_transaction() -> TestResult {
    let disks = SlowDisks::new()?;
    let cluster = Cluster::start_with(3, &|node| disks.settings(node.id));
    let mut clients = begin_transactions(&cluster);
    let coordinator = rows(&mut connect(&cluster), COORDINATOR);
    for node in NODES {
        // One node stalls during a flush, which must not count as slow.
        disks.set_delay(node, Duration::from_secs(600))?;
        thread::sleep(Duration::from_millis(300));
        cluster.signal_together(&NODES, "-STOP")?;
        disks.set_delay(node, Duration::ZERO)?;
        thread::sleep(Duration::from_secs(2));
        cluster.signal_together(&NODES, "-CONT")?;
        // A node that has lost its lease would leave the term within this time.
        thread::sleep(Duration::from_millis(1500));
    }
    commit_transactions(&mut clients);
    assert_eq!(rows(&mut clients[0], COORDINATOR), coordinator, "{}", cluster.logs());
    Ok(())
}

/// Flushes that hang on all nodes stand for large commits, which the stores of all members write at the same time.
#[test]
fn busy_stores_delay_statements_without_failing_them() -> TestResult {
    let disks = SlowDisks::new()?;
    let cluster = Cluster::start_with(3, &|node| disks.settings(node.id));
    let mut clients = begin_transactions(&cluster);
    let coordinator = rows(&mut connect(&cluster), COORDINATOR);
    let mut reader = connect(&cluster);
    NODES.iter().try_for_each(|node| disks.set_delay(*node, Duration::from_secs(600)))?;

    // The coordinator's lease can now be regained only without a flush.
    cluster.signal_together(&NODES, "-STOP")?;
    thread::sleep(Duration::from_secs(2));
    cluster.signal_together(&NODES, "-CONT")?;
    // The timestamp servers use up their reserves, and the read then waits for longer than one request for a timestamp.
    thread::sleep(Duration::from_secs(3));
    let read = thread::spawn(move || reader.query("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM t"));
    thread::sleep(Duration::from_secs(6));
    NODES.iter().try_for_each(|node| disks.set_delay(*node, Duration::ZERO))?;

    assert_eq!(read.join().map_err(|_| "the reader panicked")??.scalar(), Some("0"));
    commit_transactions(&mut clients);
    assert_eq!(rows(&mut clients[0], COORDINATOR), coordinator, "{}", cluster.logs());
    Ok(())
}
