//! Tests the limits of `leaders_follow_clients`. The simulation of distant nodes tests the handovers themselves.

use super::TestResult;
use super::spreading::write_cpu_counters;
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster, Node};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::thread;
use std::time::{Duration, Instant};

/// Longer than the time in which a group follows its clients.
const FOLLOW_TIME: Duration = Duration::from_secs(25);

#[test]
#[ignore = "long tier: a group follows its clients only after 15 seconds"]
fn group_follows_its_clients_unless_their_node_is_saturated_or_an_operator_decides() -> TestResult {
    let machines = tempfile::tempdir()?;
    let root = |id: usize| machines.path().join(id.to_string());
    let settings = |node: &Node| vec![("ATOLL_TEST_CPU_ROOT", root(node.id).display().to_string())];
    let cluster = Cluster::start_with(3, &settings);
    let client = &mut connect(cluster.node(1));
    run(client, "ALTER CLUSTER RESET leaders_follow_clients");
    run(client, "ALTER CLUSTER SET spread_threshold = off");
    run(client, "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0)");
    let started = Instant::now();
    // Updates the table at a node until `leader` has led for `duration`. The second node uses `percent` of its CPU.
    let work = |node: usize, percent: u64, leader: &str, duration: Duration| -> TestResult {
        let client = &mut connect(cluster.node(node));
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        let mut leads_since = None;
        loop {
            // The clocks of these machines run ten times as fast.
            for (id, percent) in [(1, 10), (2, percent), (3, 10)] {
                write_cpu_counters(&root(id), (started.elapsed() * 10).as_secs(), percent)?;
            }
            run(client, "UPDATE t SET n = n + 1 WHERE id = 1");
            if rows(client, "SELECT leader FROM atoll.groups WHERE name = 'default_1'") != [leader] {
                assert!(leads_since.is_none() && Instant::now() < deadline, "{leader} does not lead");
            } else if leads_since.get_or_insert_with(Instant::now).elapsed() >= duration {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(100));
        }
    };
    work(2, 10, "node2", Duration::ZERO)?;
    work(2, 100, "main", FOLLOW_TIME)?;
    work(3, 100, "node3", Duration::ZERO)?;

    let head = ["POST /elect-leader", "Content-Type: application/json"];
    let body = br#"{"group": "default_1", "policy": "member:main"}"#;
    cluster.eventually("the election succeeds", |_| {
        Ok(atoll_e2e::http::request(cluster.node(1).http_address(), &head, body)?.status == 200)
    })?;
    work(3, 100, "main", FOLLOW_TIME)
}
