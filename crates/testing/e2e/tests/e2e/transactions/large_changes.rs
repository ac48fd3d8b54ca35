//! Updates and deletes that are large enough to bypass the journal.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};

/// Reads the rows, and then some of them through the index.
const SUMMARY: &str = "SELECT count(*), sum(v), (SELECT count(*) FROM items WHERE v BETWEEN -5 AND 5) FROM items";
const BEFORE: &str = "24000,288012000,5";
const AFTER: &str = "3000,-4501500,5";

/// Changes a table on one server, under a snapshot on the other.
fn change_under_a_snapshot(writer: &dyn Server, reader: &dyn Server) {
    let writer = &mut connect(writer);
    run(writer, "CREATE TABLE items (id int PRIMARY KEY, v int); CREATE INDEX ON items (v)");
    run(writer, "INSERT INTO items SELECT i, i FROM generate_series(1, 24000) i");
    let reader = &mut connect(reader);
    run(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ");
    assert_eq!(rows(reader, SUMMARY), [BEFORE]);
    run(writer, "UPDATE items SET v = -v");
    run(writer, "DELETE FROM items WHERE id > 3000");
    assert_eq!(rows(reader, SUMMARY), [BEFORE]);
    run(reader, "COMMIT");
    assert_eq!(rows(reader, SUMMARY), [AFTER]);
}

#[test]
fn large_changes_keep_snapshots_and_survive_a_crash() {
    let mut server = Atoll::start();
    change_under_a_snapshot(&server, &server);
    server.kill();
    server.restart().expect("the server should restart");
    assert_eq!(rows(&mut connect(&server), SUMMARY), [AFTER]);
}

#[test]
fn large_changes_keep_snapshots_in_a_cluster() {
    let cluster = Cluster::start(3);
    change_under_a_snapshot(cluster.node(1), cluster.node(2));
}
