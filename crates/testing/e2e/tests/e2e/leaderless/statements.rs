//! Tests that a transaction behaves normally on its own replica, and that the other replicas converge.

use super::{NO_ROWS, Standalone, THREE_REPLICAS, poll_until_eq, tombstones_sql};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};

#[test]
fn documentation_example_works() {
    let page = std::fs::read_to_string(atoll_e2e::repository().join("docs/concepts/leaderless.md"))
        .expect("docs/concepts/leaderless.md should be readable");
    let example = page
        .split("```sql")
        .nth(1)
        .and_then(|rest| rest.split("```").next())
        .expect("page should contain an SQL example");
    let mut server = Standalone::start();
    server.run(example);
    assert_eq!(server.rows("SELECT * FROM carts"), ["ann,tea,1"]);
    assert_eq!(server.rows("SELECT replication FROM atoll.tables"), ["leaderless"]);
    server.await_convergence("carts");
    let replicas_sql =
        "SELECT site, role, count(DISTINCT fragment) FROM atoll.leaderless_copies GROUP BY 1, 2 ORDER BY 1";
    assert_eq!(server.rows(replicas_sql), ["main,natural,16", "node2,natural,16", "node3,natural,16"]);
}

#[test]
fn transactions_are_atomic_with_other_tables() {
    let mut server = Standalone::start();
    server.run(&format!("CREATE TABLE t (id int PRIMARY KEY, n counter) WITH ({THREE_REPLICAS}, conflict = 'crdt')"));
    server.run("CREATE TABLE plain (id int PRIMARY KEY)");
    server.run("INSERT INTO t VALUES (1, 1), (2, 2)");
    assert_eq!(server.error_sqlstate("INSERT INTO t VALUES (3, 0), (1, 0)"), "23505");
    assert_eq!(server.error_sqlstate("UPDATE t SET n = n + 100; INSERT INTO plain VALUES (1), (1)"), "23505");

    server.run("BEGIN; INSERT INTO plain VALUES (1); UPDATE t SET n = n + 10 WHERE id = 1; SAVEPOINT s");
    server.run("UPDATE t SET n = n + 100; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (3, 3)");
    assert_eq!(server.rows("SELECT * FROM t ORDER BY id"), ["1,111", "3,3"]);
    server.run("ROLLBACK TO s; INSERT INTO t VALUES (4, 4), (5, 5); DELETE FROM t WHERE id = 5");
    let mut other = connect(&server.atoll);
    assert_eq!(rows(&mut other, "SELECT count(*) FROM t WHERE id > 2 OR n > 2"), ["0"]);
    server.run("COMMIT");

    server.await_convergence("t");
    assert_eq!(rows(&mut other, "SELECT * FROM t ORDER BY id"), ["1,11", "2,2", "4,4"]);
    assert_eq!(rows(&mut other, "SELECT * FROM plain"), ["1"]);
    assert_eq!(server.rows("SELECT * FROM atoll.lost_updates"), NO_ROWS);
}

#[test]
fn request_takes_effect_once() {
    const INCREMENT_SQL: &str = "UPDATE t SET n = n + 1";
    let mut server = Standalone::start();
    for table in ["t", "u"] {
        let options = format!("{THREE_REPLICAS}, conflict = 'crdt', write_quorum = 3");
        server.run(&format!("CREATE TABLE {table} (id int PRIMARY KEY, n counter) WITH ({options})"));
        server.run(&format!("INSERT INTO {table} VALUES (1, 0)"));
    }
    server.run("SET atoll.request_id = 'order-17'");
    // A rolled-back write does not consume the request ID. All statements of one transaction share it.
    server.run(&format!("BEGIN; {INCREMENT_SQL}; ROLLBACK"));
    server
        .run(&format!("BEGIN; SAVEPOINT s; {INCREMENT_SQL}; ROLLBACK TO s; {INCREMENT_SQL}; {INCREMENT_SQL}; COMMIT"));
    assert_eq!(server.error_sqlstate(INCREMENT_SQL), "23505");
    assert_eq!(server.client.constraint(), Some("atoll_request_id"));
    assert_eq!(server.rows("SELECT n FROM t"), ["2"]);
    // Request IDs are tracked per table.
    server.run("UPDATE u SET n = n + 1");
    server.run("RESET atoll.request_id");
    server.run(INCREMENT_SQL);
    server.run(INCREMENT_SQL);

    server.await_convergence("t");
    server.atoll.kill();
    server.atoll.restart().expect("server should restart");
    let mut client = connect(&server.atoll);
    run(&mut client, "SET atoll.request_id = 'order-17'");
    assert_eq!(expect_sql_error(&mut client, INCREMENT_SQL).0, "23505");
    run(&mut client, "SET atoll.request_id = 'order-18'");
    assert_eq!(rows(&mut client, &format!("{INCREMENT_SQL} RETURNING n")), ["5"]);
}

#[test]
fn rejects_request_id_for_non_leaderless_table() {
    let mut server = Standalone::start();
    server.run(&format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({THREE_REPLICAS})"));
    server.run("CREATE TABLE plain (id int PRIMARY KEY, n int); INSERT INTO plain VALUES (1, 0)");
    server.run("SET atoll.request_id = 'order-17'");
    for sql in [
        "UPDATE plain SET n = n + 1 WHERE id = 1",
        "UPDATE plain SET n = n + 1",
        "INSERT INTO plain VALUES (2, 0)",
        "DELETE FROM plain",
        "INSERT INTO t VALUES (1); INSERT INTO plain VALUES (2, 0)",
    ] {
        assert_eq!(server.error_sqlstate(sql), "0A000", "{sql}");
    }
    server.run("INSERT INTO t SELECT id FROM plain");
    server.run("RESET atoll.request_id");
    assert_eq!(server.rows("UPDATE plain SET n = n + 1 RETURNING n"), ["1"]);
}

#[test]
fn request_may_write_temporary_tables() {
    const REQUEST_SQL: &str = "BEGIN; INSERT INTO staged VALUES (2); UPDATE t SET n = n + (TABLE staged); COMMIT";
    let mut server = Standalone::start();
    let options = format!("{THREE_REPLICAS}, conflict = 'crdt', write_quorum = 3");
    server.run(&format!("CREATE TABLE t (id int PRIMARY KEY, n counter) WITH ({options})"));
    server.run("INSERT INTO t VALUES (1, 0)");
    server.run("CREATE TEMPORARY TABLE staged (n int) ON COMMIT DELETE ROWS");
    // The commit empties the temporary table, even if the transaction has not used it.
    server.run("SET atoll.request_id = 'order-17'");
    server.run("UPDATE t SET n = n + 1");
    server.run("SET atoll.request_id = 'order-18'");
    server.run(REQUEST_SQL);
    assert_eq!(server.error_sqlstate(REQUEST_SQL), "23505");
    server.run("ROLLBACK");
    assert_eq!(server.rows("SELECT n, (SELECT count(*) FROM staged) FROM t"), ["3,0"]);
}

#[test]
fn commit_reports_number_of_replicas_written() {
    let mut server = Standalone::start();
    server.run(&format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({THREE_REPLICAS}, write_quorum = 3)"));
    server.run("INSERT INTO t VALUES (1)");
    assert_eq!(server.client.notices(), NO_ROWS);
    assert_eq!(server.rows("SHOW atoll.last_write"), ["natural=3 hinted=0"]);
    server.run("SET atoll.report_writes = on");
    server.run("BEGIN; INSERT INTO t VALUES (2)");
    assert_eq!(server.client.notices(), NO_ROWS);
    for sql in ["COMMIT", "DELETE FROM t WHERE id = 1"] {
        server.run(sql);
        let notices = server.client.notices();
        assert!(matches!(notices, [notice] if notice.contains("natural=3 hinted=0")), "{sql}: {notices:?}");
    }
    server.run("SELECT * FROM t");
    assert_eq!(server.client.notices(), NO_ROWS);
}

#[test]
fn bulk_load_reaches_all_replicas_after_crash() {
    const ROWS: usize = 20_000;
    let mut server = Standalone::start();
    server.run(&format!("CREATE TABLE t (id int PRIMARY KEY, body text) WITH ({THREE_REPLICAS})"));
    // One commit of several megabytes, which does not fit in a single message.
    let data: String = (0..ROWS).map(|id| format!("{id}\t{id:0250}\n")).collect();
    server.client.copy_in("COPY t FROM STDIN", data.as_bytes()).expect("COPY should succeed");
    server.run("DELETE FROM t WHERE id % 10 = 0");
    server.atoll.kill();
    server.atoll.restart().expect("server should restart");
    server.client = connect(&server.atoll);
    server.await_convergence("t");
    assert_eq!(server.rows("SELECT count(*) FROM t WHERE body::int = id"), [(ROWS / 10 * 9).to_string()]);
    poll_until_eq("tombstones", NO_ROWS, || server.rows(&tombstones_sql("t")));
}

#[test]
fn schema_changes_while_rows_replicate() {
    let mut server = Standalone::start();
    server.run(&format!("CREATE TABLE t (id int PRIMARY KEY, a text, b text) WITH ({THREE_REPLICAS})"));
    for sql in [
        "INSERT INTO t SELECT g, 'a' || g, 'b' FROM generate_series(1, 500) g",
        "ALTER TABLE t ADD COLUMN c int DEFAULT 7",
        "UPDATE t SET c = 8, b = 'c' WHERE id <= 100",
        "ALTER TABLE t DROP COLUMN b",
        "UPDATE t SET a = 'same' WHERE id <= 50",
        "CREATE INDEX ON t (a)",
        "ALTER TABLE t RENAME COLUMN c TO d",
        "ALTER TABLE t SET (write_quorum = 3, read_quorum = 2, topology = 'ring', sloppy_quorum = true)",
        "DELETE FROM t WHERE id <= 10",
    ] {
        server.run(sql);
    }
    assert_eq!(server.rows("SHOW atoll.last_write"), ["natural=3 hinted=0"]);
    server.await_convergence("t");
    assert_eq!(server.rows("SELECT count(*), sum(d) FROM t WHERE a = 'same'"), ["40,320"]);
    assert_eq!(server.rows("SELECT * FROM t WHERE id = 500"), ["500,a500,7"]);

    server.run("ALTER TABLE t SET (write_quorum = 1)");
    server.run("UPDATE t SET d = 0");
    server.run("TRUNCATE t");
    server.run("INSERT INTO t VALUES (20, 'anew', 1)");
    server.await_convergence("t");
    assert_eq!(server.rows("SELECT * FROM t"), ["20,anew,1"]);
    server.run("DROP TABLE t");
    assert_eq!(server.rows("SELECT table_name FROM atoll.leaderless_copies"), NO_ROWS);
}
