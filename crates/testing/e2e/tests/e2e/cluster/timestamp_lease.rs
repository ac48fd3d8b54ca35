//! Tests the lease on the timestamps, and commits that are acknowledged before their groups have applied them.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::Client;
use std::io;

const HOLDS_LEASE: &str = "SELECT holds_timestamp_lease FROM atoll.nodes WHERE is_this";
const SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT n FROM t; COMMIT";

/// Repeats a transaction until a node has the lease.
fn lease_to(cluster: &Cluster, holder: usize, client: &mut Client, transaction: &str) -> io::Result<()> {
    let mut observer = connect(cluster.node(holder));
    cluster.eventually(&format!("node {holder} has the lease"), |_| {
        for _ in 0..10 {
            client.query(transaction)?;
        }
        Ok(observer.query(HOLDS_LEASE)?.scalar() == Some("t"))
    })
}

fn timestamp(cluster: &Cluster, node: usize) -> Result<u64, Box<dyn std::error::Error>> {
    let (status, body) = cluster.node(node).get("/timestamp")?;
    assert_eq!(status, 200, "{body}");
    let response: serde_json::Value = serde_json::from_str(&body)?;
    Ok(response["timestamps"][0].as_u64().ok_or(body)?)
}

#[test]
fn lease_follows_the_requests_and_keeps_timestamps_in_order() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut first = connect(cluster.node(1));
    run(&mut first, "CREATE SITE g ENGINE quorum OPTIONS (members 'node2, node3, main')");
    run(&mut first, "CREATE TABLE t (id int PRIMARY KEY, n int) TABLESPACE g; INSERT INTO t VALUES (1, 0)");
    let mut issued = vec![];

    // A group's leader takes the timestamps of its commits, wherever their sessions are.
    lease_to(&cluster, 2, &mut first, "BEGIN; UPDATE t SET n = n + 1 WHERE id = 1; COMMIT")?;
    for node in [2, 1, 2, 3, 2] {
        issued.push(timestamp(&cluster, node)?);
    }

    lease_to(&cluster, 3, &mut connect(cluster.node(3)), SNAPSHOT)?;
    issued.push(timestamp(&cluster, 3)?);
    cluster.signal(3, "-STOP")?;
    let during_pause = timestamp(&cluster, 1);
    cluster.signal(3, "-CONT")?;
    issued.push(during_pause?);
    issued.push(timestamp(&cluster, 3)?);

    lease_to(&cluster, 1, &mut first, SNAPSHOT)?;
    issued.push(timestamp(&cluster, 1)?);
    cluster.kill(1);
    issued.push(timestamp(&cluster, 2)?);
    assert!(issued.is_sorted_by(|a, b| a < b), "{issued:?}");
    Ok(())
}

#[test]
fn acknowledged_commit_in_several_groups_is_visible_and_holds_no_locks() -> TestResult {
    let cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let mut clients = [1, 2, 3].map(|node| connect(cluster.node(node)));
    run(&mut clients[0], "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (fragments = 6)");
    run(&mut clients[0], "INSERT INTO t SELECT g, 0 FROM generate_series(1, 12) g");
    let commit = "BEGIN; SELECT FROM t WHERE id > 6 FOR UPDATE; UPDATE t SET n = n + 1 WHERE id <= 6; COMMIT";
    // Each check returns the number of commits so far.
    let checks = [
        ("BEGIN", "SELECT n FROM t WHERE id = 1"),
        ("BEGIN", "SELECT min(n) FROM t WHERE id <= 6"),
        ("BEGIN; SELECT FROM t WHERE id = 7 FOR UPDATE NOWAIT", "SELECT n FROM t WHERE id = 2 FOR UPDATE NOWAIT"),
        ("BEGIN", "SELECT max(n) * count(*) / 12 FROM (SELECT n FROM t FOR UPDATE SKIP LOCKED) s"),
        ("BEGIN; LOCK t NOWAIT", "SELECT n FROM t WHERE id = 3"),
        ("BEGIN ISOLATION LEVEL REPEATABLE READ", "UPDATE t SET n = n WHERE id = 4 RETURNING n"),
        ("BEGIN ISOLATION LEVEL SERIALIZABLE", "UPDATE t SET n = n WHERE id = 5 RETURNING n"),
    ];
    for (round, (begin, check)) in checks.iter().cycle().take(9 * checks.len()).enumerate() {
        run(&mut clients[round % 3], commit);
        let next = &mut clients[round / 3 % 3];
        run(next, begin);
        assert_eq!(rows(next, check), [(round + 1).to_string()], "{begin}; {check}");
        run(next, "COMMIT");
    }
    Ok(())
}
