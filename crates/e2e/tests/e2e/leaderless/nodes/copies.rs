//! Tests for newly created replicas, and for a replica that has lost its own writes.

use super::workers::Adder;
use super::{Bed, NODES, is_between_terms};
use crate::leaderless::{NOTHING, THREE, tombstones};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::workload::{Load, Worker};
use std::io;
use std::process::Command;

#[test]
fn a_copy_moves_while_it_is_written() {
    let bed = Bed::of(Cluster::start(NODES.len()));
    let options = "sites = 'main, node2', replication = 'leaderless', conflict = 'crdt'";
    bed.run(1, &format!("CREATE TABLE sums (id int PRIMARY KEY, n counter, note text) WITH ({options})"));
    bed.run(1, "CREATE INDEX ON sums (note)");
    bed.run(2, "INSERT INTO sums SELECT g, 0, 'note ' || g FROM generate_series(0, 2999) g");
    bed.run(2, "DELETE FROM sums WHERE id >= 2000");
    let once = "SET atoll.request_id = 'once'; UPDATE sums SET n = n + 1 WHERE id = 1000";
    bed.run(2, once);
    bed.settle("sums");

    let mut adders = NODES.map(Adder::new);
    let workers = adders.iter_mut().map(|adder| adder as &mut dyn Worker).collect();
    let mut wrong = Load::during(workers, &|at| bed.connect(NODES[at]), |load| {
        // The second move returns a replica to a site that had one before and has already contributed to the counters.
        for (from, to) in [("node2", "node3"), ("main", "node2")] {
            let sql = format!("MOVE FRAGMENT sums FROM {from} TO {to}");
            // Retry until the old replica has been removed.
            bed.attempt(1, &sql, |error| error.sqlstate() == Some("55000")).1.expect("MOVE FRAGMENT should succeed");
            load.goes_on();
        }
    });
    bed.settle("sums");
    wrong.extend(Adder::audit(&bed, &adders));
    assert_eq!(wrong, NOTHING);
    let copies = "SELECT site, role FROM atoll.leaderless_copies ORDER BY 1";
    bed.shows(&[1], copies, &["node2,natural", "node3,natural"]);
    bed.ends_with("sums", "SELECT count(*) FROM sums", &["2000"]);
    bed.ends_with("sums", "SELECT id, n FROM sums WHERE note = 'note 1000'", &["1000,1"]);
    assert_eq!(bed.refused(3, once), "23505");
    // Purging tombstones does not wait for removed replicas.
    bed.run(3, "DELETE FROM sums WHERE id >= 1000");
    bed.settle("sums");
    bed.shows(&[1], &tombstones("sums"), &NOTHING);
}

#[test]
fn fragments_are_split_and_merged_while_they_are_written() {
    let bed = Bed::of(Cluster::start(NODES.len()));
    let options = "fragments = 2, replicas = 2, replication = 'leaderless', conflict = 'crdt'";
    bed.run(1, &format!("CREATE TABLE sums (id int PRIMARY KEY, n counter, note text) WITH ({options})"));
    bed.run(1, "CREATE INDEX ON sums (note)");
    bed.run(2, "INSERT INTO sums SELECT g, 0, 'note ' || g FROM generate_series(0, 1999) g");
    bed.settle("sums");
    bed.run(3, "UPDATE sums SET n = n + 5 WHERE id >= 1000; DELETE FROM sums WHERE id >= 1500");
    bed.settle("sums");

    let mut adders = NODES.map(Adder::new);
    let workers = adders.iter_mut().map(|adder| adder as &mut dyn Worker).collect();
    let mut wrong = Load::during(workers, &|at| bed.connect(NODES[at]), |load| {
        for sql in ["SPLIT FRAGMENT sums_0", "SPLIT FRAGMENT sums_1", "MERGE FRAGMENTS sums_0, sums_2"] {
            bed.run(2, sql);
            load.goes_on();
        }
    });
    bed.settle("sums");
    wrong.extend(Adder::audit(&bed, &adders));
    assert_eq!(wrong, NOTHING);
    bed.shows(&[1], "SELECT count(*) FROM atoll.fragments WHERE table_name = 'sums'", &["3"]);
    // Earlier increments still count after repartitioning, and a delete resets them.
    bed.run(1, "UPDATE sums SET n = n + 1 WHERE id = 1000; DELETE FROM sums WHERE id = 1001; INSERT INTO sums VALUES (1001, 1)");
    bed.ends_with("sums", "SELECT count(*), sum(n) FROM sums WHERE id >= 1000", &["500,2497"]);
    bed.ends_with("sums", "SELECT id, n FROM sums WHERE note = 'note 1000'", &["1000,6"]);
}

#[test]
fn a_node_is_lost_for_good() {
    // Skip the single-node tables, which would prevent the node's removal.
    let bed = Bed(Cluster::start(NODES.len()).into());
    let options = "sites = 'node2, node3', replication = 'leaderless', conflict = 'crdt'";
    bed.run(1, &format!("CREATE TABLE t (id int PRIMARY KEY, n counter) WITH ({options})"));
    bed.run(3, "INSERT INTO t SELECT g, 1 FROM generate_series(1, 100) g");
    bed.settle("t");
    bed.kill(3);
    bed.shows(&[1], "SELECT node FROM atoll.nodes WHERE state <> 'alive'", &["3"]);
    bed.run(2, "DELETE FROM t WHERE id > 90");
    bed.run(1, "REMOVE NODE 3");
    bed.shows(&[1], "SELECT site FROM atoll.leaderless_copies ORDER BY 1", &["main", "node2"]);
    bed.run(1, "UPDATE t SET n = n + 1");
    bed.settle("t");
    bed.shows(&[1, 2], "SELECT count(*), sum(n) FROM t", &["90,180"]);
    bed.shows(&[1], &tombstones("t"), &NOTHING);
}

#[test]
fn removing_a_node_that_has_just_died_does_not_hang() {
    let bed = Bed(Cluster::start(NODES.len()).into());
    bed.run(1, "CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 'node2, node3', replication = 'leaderless')");
    bed.run(3, "INSERT INTO t SELECT g FROM generate_series(1, 10) g");
    bed.settle("t");
    bed.kill(3);
    // The statement succeeds only if the node has already been detected as down.
    if let Err(error) = bed.attempt(1, "REMOVE NODE 3", is_between_terms).1 {
        assert_eq!(error.sqlstate(), Some("55000"), "{error}");
        bed.shows(&[1], "SELECT node FROM atoll.nodes WHERE state = 'down'", &["3"]);
        bed.run(1, "REMOVE NODE 3");
    }
    bed.shows(&[1], "SELECT site FROM atoll.leaderless_copies ORDER BY 1", &["main", "node2"]);
    bed.shows(&[1, 2], "SELECT count(*) FROM t", &["10"]);
}

#[test]
fn a_node_comes_back_from_an_old_backup() -> io::Result<()> {
    const ALL: &str = "SELECT * FROM t ORDER BY id";
    let bed = Bed::of(Cluster::start(NODES.len()));
    let data = bed.cluster().node(3).data();
    let backup = data.with_file_name("backup");
    bed.run(1, &format!("CREATE TABLE t (id int PRIMARY KEY, n counter) WITH ({THREE}, conflict = 'crdt')"));
    bed.run(3, "INSERT INTO t VALUES (1, 1), (2, 1), (3, 1)");
    bed.settle("t");
    bed.kill(3);
    assert!(Command::new("cp").arg("-a").args([&data, &backup]).status()?.success());
    bed.restart(3);

    bed.run(3, "UPDATE t SET n = n + 10 WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (4, 10)");
    bed.run(1, "DELETE FROM t WHERE id = 3");
    bed.ends_with("t", ALL, &["1,11", "4,10"]);
    // No tombstone remains to show the restored replica that its rows were deleted.
    bed.shows(&[1], &tombstones("t"), &NOTHING);
    bed.kill(3);
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&backup, &data)?;
    bed.restart(3);

    // Write as early as possible. The node's counter contribution is stale, and one write advances its position past
    // the writes that it has lost.
    bed.run(3, "UPDATE t SET n = n + 100 WHERE id = 1; INSERT INTO t VALUES (5, 100)");
    // If the node accepted the write before it detected the restore, the write is discarded and listed in
    // `atoll.lost_updates`.
    bed.shows(&NODES, "SELECT id FROM t WHERE id < 5 ORDER BY id", &["1", "4"]);
    bed.settle("t");
    let lost = bed.run(1, "SELECT key ->> 'id', site FROM atoll.lost_updates ORDER BY 1");
    if lost.is_empty() {
        bed.ends_with("t", ALL, &["1,111", "4,10", "5,100"]);
    } else {
        assert_eq!(lost, ["1,node3", "5,node3"]);
        bed.ends_with("t", ALL, &["1,11", "4,10"]);
    }
    bed.run(3, "UPDATE t SET n = n + 1 WHERE id = 4");
    bed.ends_with("t", "SELECT n FROM t WHERE id = 4", &["11"]);
    Ok(())
}
