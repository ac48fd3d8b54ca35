//! Tests the probe for load balancers and rolling updates.

use super::TestResult;
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster};
use atoll_e2e::http;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::time::{Duration, Instant};

const PROBE: &str = "/ready?require=majority";

fn await_ready(cluster: &Cluster, node: usize, path: &str) {
    let started = Instant::now();
    while !matches!(cluster.node(node).get(path), Ok((200, _))) {
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "{:?}", cluster.node(node).get(path));
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn standalone_server_is_its_own_majority() -> TestResult {
    let atoll = Atoll::start();
    for (path, status) in [(PROBE, 200), ("/ready?other=1", 200), ("/ready?require=most", 400)] {
        assert_eq!(http::request(atoll.http_address(), &[&format!("GET {path}")], b"")?.status, status, "{path}");
    }
    Ok(())
}

#[test]
fn probe_fails_without_a_majority() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    (1..=3).for_each(|node| await_ready(&cluster, node, PROBE));
    run(&mut connect(cluster.node(1)), "CREATE TABLE t (id int PRIMARY KEY)");
    run(&mut connect(cluster.node(1)), "INSERT INTO t VALUES (1)");
    // Minority mode requires the shared catalog lock, which a node reacquires shortly after a catalog change.
    std::thread::sleep(Duration::from_secs(3));
    (2..=3).for_each(|node| cluster.kill(node));
    cluster.wait_for_log_line(1, &["no majority is reachable"])?;
    await_ready(&cluster, 1, "/ready");
    let (status, body) = cluster.node(1).get(PROBE)?;
    assert!(status == 503 && body.contains("majority") && body.contains("57P03"), "{status} {body}");
    cluster.restart(2)?;
    (1..=2).for_each(|node| await_ready(&cluster, node, PROBE));
    Ok(())
}

#[test]
fn probe_waits_for_the_replicas_of_a_restarted_node() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = connect(cluster.node(1));
    let tables =
        [("a", "'all', on_replica_down = 'catch_up'"), ("l", "'leaderless', write_quorum = 2, read_quorum = 1")];
    for (table, mode) in tables {
        let options = format!("fragments = 2, replicas = 3, replication = {mode}");
        run(&mut client, &format!("CREATE TABLE {table} (id int PRIMARY KEY) PARTITION BY HASH (id) WITH ({options})"));
    }
    for (count, loses_disk) in [(2000, false), (4000, true)] {
        cluster.stop(3)?;
        for (table, _) in tables {
            let sql = format!("INSERT INTO {table} SELECT generate_series({count} - 1999, {count})");
            cluster.eventually("the rows are inserted", |_| client.query(&sql).map(|_| true))?;
        }
        if loses_disk {
            cluster.replace_disk(3, None)?;
        }
        cluster.launch(3)?;
        await_ready(&cluster, 3, PROBE);
        let mut local = connect(cluster.node(3));
        assert_eq!(rows(&mut local, "SELECT DISTINCT state FROM atoll.replicas"), ["serving"]);
        assert_eq!(rows(&mut local, "SELECT count(*) FROM l"), [count.to_string()]);
    }
    Ok(())
}
