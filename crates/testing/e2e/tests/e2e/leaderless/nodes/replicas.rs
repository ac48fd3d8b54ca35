//! Tests for newly created replicas, and for a replica that has lost its own writes.

use super::workers::Incrementer;
use super::{NODES, SharedCluster, is_failover_error};
use crate::leaderless::{NO_ROWS, THREE_REPLICAS, tombstones_sql};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::workload::{Worker, Workload};
use std::io;
use std::process::Command;

#[test]
fn moves_replica_during_writes() {
    let cluster = SharedCluster::new(Cluster::start_unreplicated(NODES.len()));
    let options = "sites = 'main, node2', replication = 'leaderless', conflict = 'crdt'";
    cluster.run(1, &format!("CREATE TABLE sums (id int PRIMARY KEY, n counter, note text) WITH ({options})"));
    cluster.run(1, "CREATE INDEX ON sums (note)");
    cluster.run(2, "INSERT INTO sums SELECT g, 0, 'note ' || g FROM generate_series(0, 2999) g");
    cluster.run(2, "DELETE FROM sums WHERE id >= 2000");
    let request_sql = "SET atoll.request_id = 'once'; UPDATE sums SET n = n + 1 WHERE id = 1000";
    cluster.run(2, request_sql);
    cluster.await_convergence("sums");

    let mut adders = NODES.map(Incrementer::new);
    let workers = adders.iter_mut().map(|adder| adder as &mut dyn Worker).collect();
    let mut violations = Workload::run_during(workers, &|node_index| cluster.connect(NODES[node_index]), |workload| {
        // The second move returns a replica to a site that had one before and has already contributed to the counters.
        for (from, to) in [("node2", "node3"), ("main", "node2")] {
            let sql = format!("MOVE FRAGMENT sums FROM {from} TO {to}");
            // Retry until the old replica has been removed.
            cluster
                .run_with_retry(1, &sql, |error| error.sqlstate() == Some("55000"))
                .1
                .expect("MOVE FRAGMENT should succeed");
            workload.wait_for_progress();
        }
    });
    cluster.await_convergence("sums");
    violations.extend(Incrementer::audit(&cluster, &adders));
    assert_eq!(violations, NO_ROWS);
    let replicas_sql = "SELECT site, role FROM atoll.leaderless_copies ORDER BY 1";
    cluster.await_rows(&[1], replicas_sql, &["node2,natural", "node3,natural"]);
    cluster.assert_converges_to("sums", "SELECT count(*) FROM sums", &["2000"]);
    cluster.assert_converges_to("sums", "SELECT id, n FROM sums WHERE note = 'note 1000'", &["1000,1"]);
    assert_eq!(cluster.error_sqlstate(3, request_sql), "23505");
    // Purging tombstones does not wait for removed replicas.
    cluster.run(3, "DELETE FROM sums WHERE id >= 1000");
    cluster.await_convergence("sums");
    cluster.await_rows(&[1], &tombstones_sql("sums"), &NO_ROWS);
}

#[test]
fn splits_and_merges_fragments_during_writes() {
    let cluster = SharedCluster::new(Cluster::start_unreplicated(NODES.len()));
    let options = "fragments = 2, replicas = 2, replication = 'leaderless', conflict = 'crdt'";
    cluster.run(1, &format!("CREATE TABLE sums (id int PRIMARY KEY, n counter, note text) WITH ({options})"));
    cluster.run(1, "CREATE INDEX ON sums (note)");
    cluster.run(2, "INSERT INTO sums SELECT g, 0, 'note ' || g FROM generate_series(0, 1999) g");
    cluster.await_convergence("sums");
    cluster.run(3, "UPDATE sums SET n = n + 5 WHERE id >= 1000; DELETE FROM sums WHERE id >= 1500");
    cluster.await_convergence("sums");

    let mut adders = NODES.map(Incrementer::new);
    let workers = adders.iter_mut().map(|adder| adder as &mut dyn Worker).collect();
    let mut violations = Workload::run_during(workers, &|node_index| cluster.connect(NODES[node_index]), |workload| {
        for sql in ["SPLIT FRAGMENT sums_0", "SPLIT FRAGMENT sums_1", "MERGE FRAGMENTS sums_0, sums_2"] {
            cluster.run(2, sql);
            workload.wait_for_progress();
        }
    });
    cluster.await_convergence("sums");
    violations.extend(Incrementer::audit(&cluster, &adders));
    assert_eq!(violations, NO_ROWS);
    cluster.await_rows(&[1], "SELECT count(*) FROM atoll.fragments WHERE table_name = 'sums'", &["3"]);
    // Earlier increments still count after repartitioning, and a delete resets them.
    cluster.run(1, "UPDATE sums SET n = n + 1 WHERE id = 1000; DELETE FROM sums WHERE id = 1001; INSERT INTO sums VALUES (1001, 1)");
    cluster.assert_converges_to("sums", "SELECT count(*), sum(n) FROM sums WHERE id >= 1000", &["500,2497"]);
    cluster.assert_converges_to("sums", "SELECT id, n FROM sums WHERE note = 'note 1000'", &["1000,6"]);
}

#[test]
fn removes_permanently_failed_node() {
    // Bypass `SharedCluster::new`, because the single-node tables that it creates would prevent the node's removal.
    let cluster = SharedCluster(Cluster::start_unreplicated(NODES.len()).into());
    let options = "sites = 'node2, node3', replication = 'leaderless', conflict = 'crdt'";
    cluster.run(1, &format!("CREATE TABLE t (id int PRIMARY KEY, n counter) WITH ({options})"));
    cluster.run(3, "INSERT INTO t SELECT g, 1 FROM generate_series(1, 100) g");
    cluster.await_convergence("t");
    cluster.kill(3);
    cluster.await_rows(&[1], "SELECT node FROM atoll.nodes WHERE state <> 'alive'", &["3"]);
    cluster.run(2, "DELETE FROM t WHERE id > 90");
    cluster.run(1, "REMOVE NODE 3");
    cluster.await_rows(&[1], "SELECT site FROM atoll.leaderless_copies ORDER BY 1", &["main", "node2"]);
    cluster.run(1, "UPDATE t SET n = n + 1");
    cluster.await_convergence("t");
    cluster.await_rows(&[1, 2], "SELECT count(*), sum(n) FROM t", &["90,180"]);
    cluster.await_rows(&[1], &tombstones_sql("t"), &NO_ROWS);
}

#[test]
fn removing_node_right_after_crash_does_not_hang() {
    let cluster = SharedCluster(Cluster::start_unreplicated(NODES.len()).into());
    cluster.run(1, "CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 'node2, node3', replication = 'leaderless')");
    cluster.run(3, "INSERT INTO t SELECT g FROM generate_series(1, 10) g");
    cluster.await_convergence("t");
    cluster.kill(3);
    // The statement succeeds only if the node has already been detected as down.
    if let Err(error) = cluster.run_with_retry(1, "REMOVE NODE 3", is_failover_error).1 {
        assert_eq!(error.sqlstate(), Some("55000"), "{error}");
        cluster.await_rows(&[1], "SELECT node FROM atoll.nodes WHERE state = 'down'", &["3"]);
        cluster.run(1, "REMOVE NODE 3");
    }
    cluster.await_rows(&[1], "SELECT site FROM atoll.leaderless_copies ORDER BY 1", &["main", "node2"]);
    cluster.await_rows(&[1, 2], "SELECT count(*) FROM t", &["10"]);
}

#[test]
fn node_recovers_from_old_backup() -> io::Result<()> {
    const SELECT_ALL_SQL: &str = "SELECT * FROM t ORDER BY id";
    let cluster = SharedCluster::new(Cluster::start_unreplicated(NODES.len()));
    let data = cluster.cluster().node(3).data();
    let backup = data.with_file_name("backup");
    cluster
        .run(1, &format!("CREATE TABLE t (id int PRIMARY KEY, n counter) WITH ({THREE_REPLICAS}, conflict = 'crdt')"));
    cluster.run(3, "INSERT INTO t VALUES (1, 1), (2, 1), (3, 1)");
    cluster.await_convergence("t");
    cluster.kill(3);
    assert!(Command::new("cp").arg("-a").args([&data, &backup]).status()?.success());
    cluster.restart(3);

    cluster.run(3, "UPDATE t SET n = n + 10 WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (4, 10)");
    cluster.run(1, "DELETE FROM t WHERE id = 3");
    cluster.assert_converges_to("t", SELECT_ALL_SQL, &["1,11", "4,10"]);
    // No tombstone remains to show the restored replica that its rows were deleted.
    cluster.await_rows(&[1], &tombstones_sql("t"), &NO_ROWS);
    cluster.kill(3);
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&backup, &data)?;
    cluster.restart(3);

    // Write as early as possible. The node's counter contribution is stale, and a single write moves its sequence
    // number past those of the writes that it has lost.
    cluster.run(3, "UPDATE t SET n = n + 100 WHERE id = 1; INSERT INTO t VALUES (5, 100)");
    // If the node accepted the write before it detected the restore, the write is discarded and listed in
    // `atoll.lost_updates`.
    cluster.await_rows(&NODES, "SELECT id FROM t WHERE id < 5 ORDER BY id", &["1", "4"]);
    cluster.await_convergence("t");
    let lost_updates = cluster.run(1, "SELECT key ->> 'id', site FROM atoll.lost_updates ORDER BY 1");
    if lost_updates.is_empty() {
        cluster.assert_converges_to("t", SELECT_ALL_SQL, &["1,111", "4,10", "5,100"]);
    } else {
        assert_eq!(lost_updates, ["1,node3", "5,node3"]);
        cluster.assert_converges_to("t", SELECT_ALL_SQL, &["1,11", "4,10"]);
    }
    cluster.run(3, "UPDATE t SET n = n + 1 WHERE id = 4");
    cluster.assert_converges_to("t", "SELECT n FROM t WHERE id = 4", &["11"]);
    Ok(())
}
