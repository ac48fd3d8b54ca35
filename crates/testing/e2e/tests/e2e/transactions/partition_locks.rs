//! Tests which writers wait for a transaction that has truncated or attached a partition.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::thread::{self, JoinHandle};

const TABLE: &str = "
    CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (100);
    CREATE TABLE rest PARTITION OF t DEFAULT;
    CREATE INDEX ON t (n);
    INSERT INTO t VALUES (1, 0), (2, 0), (100, 0), (101, 0)";
const ALL_ROWS: &str = "SELECT id, n FROM t ORDER BY id";

/// Connects with a lock timeout, so that a statement which should not wait fails.
fn impatient(server: &dyn Server) -> Client {
    let mut client = connect(server);
    run(&mut client, "SET lock_timeout = '5s'");
    client
}

/// Runs `work` in a new session, and returns once that session waits for another.
fn start_waiting<T: Send + 'static>(
    server: &dyn Server,
    work: impl FnOnce(&mut Client) -> T + Send + 'static,
) -> JoinHandle<T> {
    let mut client = connect(server);
    let pid = rows(&mut client, "SELECT pg_backend_pid()").concat();
    let handle = thread::spawn(move || work(&mut client));
    await_query_result(&mut connect(server), &format!("SELECT pg_blocking_pids({pid}) <> '{{}}'"), &["t"]);
    handle
}

fn finish<T>(handle: JoinHandle<T>) -> T {
    handle.join().expect("the waiting statement should succeed")
}

fn check_truncation(first: &dyn Server, second: &dyn Server) {
    let loader = &mut impatient(first);
    let early = &mut impatient(second);
    let repeatable = &mut impatient(second);
    let writer = &mut impatient(second);
    run(loader, TABLE);
    run(early, "BEGIN; UPDATE t SET n = 1 WHERE id = 100");
    run(repeatable, "BEGIN ISOLATION LEVEL REPEATABLE READ; INSERT INTO t VALUES (102, 0)");
    run(loader, "BEGIN; TRUNCATE low; INSERT INTO t VALUES (2, 5), (3, 5)");
    run(writer, "UPDATE t SET n = 2 WHERE id = 101");
    run(writer, "INSERT INTO t VALUES (103, 0) ON CONFLICT DO NOTHING");
    assert_eq!(rows(writer, "SELECT count(*) FROM t"), ["5"]);

    let waiting = [
        "INSERT INTO t VALUES (1, 7), (104, 7)",
        "UPDATE t SET n = n + 1 WHERE id = 2",
        "INSERT INTO t VALUES (3, 0) ON CONFLICT (id) DO UPDATE SET n = t.n + 1",
        "UPDATE t SET id = 4 WHERE id = 103",
    ]
    .map(|sql| start_waiting(second, move |client| run(client, sql)));
    let copy = start_waiting(second, |client| client.copy_in("COPY t FROM STDIN", b"5\t8\n").is_ok());
    run(loader, "COMMIT");
    waiting.into_iter().for_each(finish);
    assert!(finish(copy));
    run(early, "UPDATE t SET n = n + 1 WHERE id = 100; COMMIT");
    run(repeatable, "UPDATE t SET n = 3 WHERE id = 102; SAVEPOINT s");
    assert_eq!(expect_sql_error(repeatable, "INSERT INTO t VALUES (6, 0)").0, "40001");
    run(repeatable, "ROLLBACK TO s; COMMIT");
    assert_eq!(rows(writer, ALL_ROWS), ["1,7", "2,6", "3,6", "4,0", "5,8", "100,2", "101,2", "102,3", "104,7"]);

    // TRUNCATE waits for earlier writers and locks, and meanwhile stops no writer.
    for earlier in
        ["DELETE FROM t WHERE id = 1", "SELECT FROM t WHERE id = 1 FOR UPDATE", "LOCK t IN ROW EXCLUSIVE MODE"]
    {
        run(writer, "INSERT INTO t VALUES (1, 0) ON CONFLICT DO NOTHING");
        run(early, "BEGIN");
        run(early, earlier);
        let truncation = start_waiting(first, |client| run(client, "TRUNCATE low"));
        run(writer, "INSERT INTO t VALUES (7, 0)");
        run(early, "COMMIT");
        finish(truncation);
        assert_eq!(rows(writer, "SELECT count(*) FROM low"), ["0"], "{earlier}");
    }
    assert_eq!(verify_findings(writer, "VERIFY TABLE t"), Vec::<String>::new());
}

#[test]
fn truncate_blocks_only_the_writers_of_its_partition() {
    let atoll = Atoll::start();
    check_truncation(&atoll, &atoll);
}

#[test]
fn truncate_blocks_only_the_writers_of_its_partition_on_other_nodes() {
    let cluster = Cluster::start(3);
    check_truncation(cluster.node(1), cluster.node(2));
}

fn check_large_attachment(first: &dyn Server, second: &dyn Server) {
    let operator = &mut impatient(first);
    let writer = &mut impatient(second);
    run(operator, TABLE);
    run(operator, "CREATE TABLE new (id int PRIMARY KEY, n int); CREATE INDEX own ON new (n, id)");
    run(operator, "INSERT INTO new SELECT g, g FROM generate_series(1000, 40999) g");
    let attach = "BEGIN; ALTER TABLE t ATTACH PARTITION new FOR VALUES FROM (1000) TO (50000)";

    run(operator, attach);
    run(writer, "INSERT INTO t VALUES (45000, 0)");
    assert_eq!(expect_sql_error(operator, "COMMIT").0, "23514");
    run(writer, "DELETE FROM t WHERE id = 45000");

    run(operator, attach);
    run(writer, "UPDATE t SET n = -1 WHERE id < 1000");
    run(operator, "COMMIT");
    run(writer, "INSERT INTO t VALUES (3, -1), (102, -1), (45000, -1)");
    assert_eq!(rows(writer, "SELECT count(*) FROM t WHERE n = -1"), ["7"]);
    assert_eq!(rows(writer, "SELECT tableoid::regclass FROM t WHERE n = 40999"), ["new"]);
    assert_eq!(verify_findings(writer, "VERIFY TABLE t"), Vec::<String>::new());
}

#[test]
fn large_attach_locks_its_table_only_at_the_commit() {
    let atoll = Atoll::start();
    check_large_attachment(&atoll, &atoll);
}

#[test]
fn large_attach_locks_its_table_on_other_nodes_only_at_the_commit() {
    let cluster = Cluster::start(3);
    check_large_attachment(cluster.node(1), cluster.node(2));
}
