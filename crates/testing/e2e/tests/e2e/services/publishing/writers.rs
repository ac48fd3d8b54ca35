//! Changes of publications while other sessions write.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

/// Consumes the slot's changes. Returns B and C for the ends of a transaction, and the last digit of each new row.
fn changes(client: &mut Client) -> String {
    let source = "pg_logical_slot_get_binary_changes('s', NULL, NULL, 'proto_version', '1', 'publication_names', 'p')";
    let letter = "chr(get_byte(data, CASE get_byte(data, 0) WHEN ascii('I') THEN length(data) - 1 ELSE 0 END))";
    rows(client, &format!("SELECT {letter} FROM {source} WHERE get_byte(data, 0) <> ascii('R')")).concat()
}

/// Connects a session in which any lasting wait for a lock is an error.
fn connect_writer(server: &dyn Server) -> Client {
    let mut client = connect(server);
    run(&mut client, "SET lock_timeout = '30s'");
    client
}

fn check_writers_continue(ddl_node: &dyn Server, writer_node: &dyn Server) {
    let mut admin = connect(ddl_node);
    let [mut early, mut late, mut reader] = [(); 3].map(|()| connect_writer(writer_node));
    run(&mut admin, "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY)");
    run(&mut admin, "CREATE TABLE keyless (id int); INSERT INTO keyless VALUES (0)");

    // Without a slot, the statement waits for no writer.
    run(&mut early, "BEGIN; INSERT INTO a VALUES (0)");
    run(&mut admin, "SET lock_timeout = '30s'; CREATE PUBLICATION p FOR ALL TABLES");
    run(&mut admin, "DROP PUBLICATION p");
    run(&mut early, "COMMIT");

    run(&mut admin, "RESET lock_timeout");
    run(&mut admin, "SELECT pg_create_logical_replication_slot('s', 'pgoutput')");
    let blockers = format!("SELECT pg_blocking_pids({})", rows(&mut admin, "SELECT pg_backend_pid()").concat());
    let expected = format!("{{{}}}", rows(&mut early, "SELECT pg_backend_pid()").concat());
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM a");
    run(&mut early, "BEGIN; INSERT INTO b VALUES (1)");
    // A scoped thread would keep a failed test waiting for `early`.
    let creation = std::thread::spawn(move || {
        run(&mut admin, "CREATE PUBLICATION p FOR ALL TABLES");
        admin
    });
    await_query_result(&mut late, &blockers, &[expected.as_str()]);
    run(&mut early, "INSERT INTO a VALUES (2)");
    run(&mut late, "BEGIN; INSERT INTO b VALUES (3); INSERT INTO a VALUES (4)");
    run(&mut early, "COMMIT");
    let mut admin = creation.join().expect("the publication should be created");

    // These transactions began before the publication, and are sent whole.
    run(&mut late, "INSERT INTO b VALUES (5); COMMIT");
    run(&mut reader, "INSERT INTO a VALUES (6); SAVEPOINT s");
    assert_eq!(expect_sql_error(&mut reader, "DELETE FROM keyless").0, "55000");
    run(&mut reader, "ROLLBACK TO s");
    run(&mut reader, "COMMIT");
    assert_eq!(changes(&mut admin), "B345CB6C");

    run(&mut late, "BEGIN; INSERT INTO a VALUES (7)");
    run(&mut admin, "SET lock_timeout = '30s'; DROP PUBLICATION p");
    run(&mut late, "INSERT INTO a VALUES (8); COMMIT");
    run(&mut admin, "CREATE PUBLICATION p");
    assert_eq!(changes(&mut admin), "");
}

#[test]
fn new_publication_stops_no_writer_and_gets_whole_transactions() {
    let atoll = Atoll::start();
    check_writers_continue(&atoll, &atoll);
}

#[test]
fn new_publication_stops_no_writer_on_another_node() {
    let cluster = Cluster::start(3);
    check_writers_continue(cluster.node(1), cluster.node(2));
}
