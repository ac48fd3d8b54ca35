//! Updates and deletes that are large enough to bypass the journal, or to limit their restarts.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::thread;
use std::time::{Duration, Instant};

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

/// Updates a whole table. Up to `rounds` times, it must wait for a new row, to which another transaction does `change`.
/// Returns the number of rows that the table then has with each number of updates.
fn update_beside_changes(server: &dyn Server, rounds: usize, change: &str) -> Vec<String> {
    let admin = &mut connect(server);
    run(admin, "DROP TABLE IF EXISTS jobs; CREATE TABLE jobs (id int PRIMARY KEY, updates int DEFAULT 0)");
    run(admin, "INSERT INTO jobs SELECT generate_series(1, 10000)");
    let mut updater = connect(server);
    let updater_pid = rows(&mut updater, "SELECT pg_backend_pid()").remove(0);
    let begin_change = |id: usize| {
        let mut changer = connect(server);
        run(&mut changer, &format!("INSERT INTO jobs VALUES ({id})"));
        run(&mut changer, &format!("BEGIN; {change} WHERE id = {id}"));
        changer
    };
    let mut changer = begin_change(20_000);
    let update = thread::spawn(move || run(&mut updater, "UPDATE jobs SET updates = updates + 1"));
    for round in 1..=rounds {
        let pid = rows(&mut changer, "SELECT pg_backend_pid()").remove(0);
        let is_blocked = format!("SELECT 1 WHERE {pid} = ANY (pg_blocking_pids({updater_pid}))");
        let started_at = Instant::now();
        while !update.is_finished() && rows(admin, &is_blocked).is_empty() {
            assert!(started_at.elapsed() < Duration::from_secs(120), "the update should wait in round {round}");
            thread::sleep(Duration::from_millis(20));
        }
        if update.is_finished() || round == rounds {
            break;
        }
        let next = begin_change(20_000 + round);
        run(&mut changer, "COMMIT");
        changer = next;
    }
    run(&mut changer, "COMMIT");
    update.join().expect("the update should succeed");
    rows(admin, "SELECT updates, count(*) FROM jobs GROUP BY 1 ORDER BY 1")
}

fn update_beside_disappearing_rows(server: &dyn Server) {
    assert_eq!(update_beside_changes(server, 20, "DELETE FROM jobs"), ["1,10000"]);
    assert_eq!(update_beside_changes(server, 4, "UPDATE jobs SET id = id + 10000"), ["1,10004"]);
}

#[test]
fn large_update_skips_deleted_rows_and_follows_moved_ones() {
    update_beside_disappearing_rows(&Atoll::start());
}

#[test]
fn large_update_skips_deleted_rows_and_follows_moved_ones_in_a_cluster() {
    let cluster = Cluster::start(3);
    update_beside_disappearing_rows(cluster.node(2));
}
