//! Node 3 is paused, then killed, and restarts while node 2 is down. Node 3 must fetch the writes that it missed from
//! the nodes that are available.

use super::scenarios::{PhaseSync, Scenario, run_scenarios};
use super::{NODES, SharedCluster};
use crate::leaderless::{NO_ROWS, THREE_REPLICAS, tombstones_sql};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::sql_helpers::{rows, run};

const NODE_3_PAUSED: &str = "node 3 is paused";
const NODE_3_DOWN: &str = "node 3 is down";
const NODE_2_DOWN_NODE_3_UP: &str = "node 2 is down and node 3 is back";
const ALL_NODES_UP: &str = "all nodes are up";

const SCENARIOS: &[Scenario] = &[
    ("a commit without acknowledgements", commit_without_quorum),
    ("stand-ins", stand_ins),
    ("catching up", catching_up),
];

#[test]
fn replica_catches_up_after_downtime() {
    let cluster = SharedCluster::new(Cluster::start_unreplicated(NODES.len()));
    let kill_node_3 = || {
        cluster.kill(3);
        cluster.await_node_marked_down(3);
    };
    let replace_node_2_with_node_3 = || {
        cluster.kill(2);
        cluster.restart(3);
        cluster.await_node_marked_down(2);
    };
    let restart_node_2 = || {
        cluster.restart(2);
        cluster.await_full_connectivity();
    };
    let pause = || cluster.signal(3, "-STOP");
    run_scenarios(
        &cluster,
        SCENARIOS,
        &[
            (NODE_3_PAUSED, &pause),
            (NODE_3_DOWN, &kill_node_3),
            (NODE_2_DOWN_NODE_3_UP, &replace_node_2_with_node_3),
            (ALL_NODES_UP, &restart_node_2),
        ],
    );
}

fn commit_without_quorum(cluster: &SharedCluster, phases: &PhaseSync) {
    cluster.run(1, &format!("CREATE TABLE late (id int PRIMARY KEY) WITH ({THREE_REPLICAS}, write_quorum = 3)"));
    cluster.run(1, "INSERT INTO late VALUES (1)");
    let mut client = cluster.session(1);

    phases.wait_for(NODE_3_PAUSED);
    let error =
        client.query("INSERT INTO late VALUES (2)").expect_err("two replicas should not satisfy the write quorum");
    println!("{error} {}", client.detail_and_hint());
    // The commit fails with 40003 (outcome unknown), or with 08006 if the paused node is detected before the commit, as
    // can happen on a slow machine. Either error is valid, but it must match the final outcome.
    let is_written = error.sqlstate() == Some("40003");
    assert!(is_written || error.sqlstate() == Some("08006"), "{error}");
    assert!(!is_written || client.detail_and_hint().contains("node3"), "{}", client.detail_and_hint());

    [NODE_3_DOWN, NODE_2_DOWN_NODE_3_UP, ALL_NODES_UP].into_iter().for_each(|phase| phases.wait_for(phase));
    cluster.assert_converges_to("late", "SELECT count(*) FROM late", &[if is_written { "2" } else { "1" }]);
}

fn stand_ins(cluster: &SharedCluster, phases: &PhaseSync) {
    const SELECT_ALL_SQL: &str = "SELECT * FROM sloppy ORDER BY id";
    const REPLICA_ROLES_SQL: &str =
        "SELECT site, role FROM atoll.leaderless_copies WHERE table_name = 'sloppy' ORDER BY 1";
    for (table, is_sloppy) in [("sloppy", true), ("exact", false)] {
        let options = "sites = 'node2, node3', replication = 'leaderless', conflict = 'crdt', write_quorum = 2";
        cluster.run(
            1,
            &format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, n counter) WITH ({options}, sloppy_quorum = {is_sloppy})"
            ),
        );
        // Write through a node that has no replica.
        let (mut client, _) = cluster.run_once(1, &format!("INSERT INTO {table} VALUES (1, 1), (2, 2), (3, 3)"));
        assert_eq!(rows(&mut client, "SHOW atoll.last_write"), ["natural=2 hinted=0"]);
    }

    phases.wait_for(NODE_3_PAUSED);
    phases.wait_for(NODE_3_DOWN);
    cluster.await_rows(
        &[2],
        "SELECT site FROM atoll.leaderless_copies WHERE table_name = 'exact' AND NOT reachable",
        &["node3"],
    );
    assert_eq!(cluster.error_sqlstate(2, "DELETE FROM exact"), "08006");
    for (id, sql) in [
        (2, "UPDATE sloppy SET n = n + 10 WHERE id = 1"),
        (1, "DELETE FROM sloppy WHERE id = 2"),
        (2, "INSERT INTO sloppy VALUES (4, 4)"),
    ] {
        assert_eq!(rows(&mut cluster.run_once(id, sql).0, "SHOW atoll.last_write"), ["natural=1 hinted=1"], "{sql}");
    }
    cluster.await_rows(&[1, 2], REPLICA_ROLES_SQL, &["main,stand-in", "node2,natural", "node3,natural"]);
    // Node 1 holds a stand-in replica: a temporary one that accepts writes in place of the unreachable replica. Reads
    // do not use it, because it may lack the unchanged row.
    assert_eq!(cluster.run(1, SELECT_ALL_SQL), ["1,11", "3,3", "4,4"]);

    phases.wait_for(NODE_2_DOWN_NODE_3_UP);
    // Of the running nodes, only node 1's stand-in replica received these writes.
    cluster.await_rows(&[3, 1], SELECT_ALL_SQL, &["1,11", "3,3", "4,4"]);

    phases.wait_for(ALL_NODES_UP);
    cluster.await_rows(&[1], REPLICA_ROLES_SQL, &["node2,natural", "node3,natural"]);
    cluster.await_rows(&[1], &tombstones_sql("sloppy"), &NO_ROWS);
    cluster.assert_converges_to("sloppy", SELECT_ALL_SQL, &["1,11", "3,3", "4,4"]);
    cluster.assert_converges_to("exact", "SELECT count(*) FROM exact", &["3"]);
}

fn catching_up(cluster: &SharedCluster, phases: &PhaseSync) {
    const SUM_SQL: &str = "SELECT count(*), sum(n) FROM stock";
    cluster.run(
        1,
        &format!("CREATE TABLE stock (id int PRIMARY KEY, n counter) WITH ({THREE_REPLICAS}, conflict = 'crdt')"),
    );
    cluster.run(3, "INSERT INTO stock SELECT g, 1 FROM generate_series(1, 100) g");
    cluster.await_rows(&NODES, SUM_SQL, &["100,100"]);

    phases.wait_for(NODE_3_PAUSED);
    phases.wait_for(NODE_3_DOWN);
    let mut client = cluster.session(2);
    for _ in 0..20 {
        run(&mut client, "UPDATE stock SET n = n + 1 WHERE id <= 10");
    }
    run(&mut client, "DELETE FROM stock WHERE id > 95");
    cluster.await_rows(&[1], SUM_SQL, &["95,295"]);
    let replicas = "FROM atoll.leaderless_copies WHERE table_name = 'stock'";
    cluster.await_rows(
        &[1],
        &format!("SELECT site {replicas} AND reachable AND in_sync ORDER BY 1"),
        &["main", "node2"],
    );

    phases.wait_for(NODE_2_DOWN_NODE_3_UP);
    cluster.await_rows(&[3], SUM_SQL, &["95,295"]);
    // Each changed row is transferred once, in its latest state.
    cluster.await_rows(
        &[3],
        &format!("SELECT received_rows, received_bytes > 0 {replicas} AND site = 'node3'"),
        &["15,t"],
    );
    // Node 3's contribution to the counter continues from its value before the crash.
    cluster.run(3, "UPDATE stock SET n = n + 1");

    phases.wait_for(ALL_NODES_UP);
    cluster.assert_converges_to("stock", SUM_SQL, &["95,390"]);
    cluster.await_rows(&[2], &format!("SELECT count(DISTINCT clock::text) {replicas}"), &["1"]);
    cluster.await_rows(&[2], &tombstones_sql("stock"), &NO_ROWS);
}
