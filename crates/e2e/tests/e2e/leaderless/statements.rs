//! Tests that a transaction behaves normally on its own replica, and that the other replicas converge.

use super::{Alone, NOTHING, THREE, tombstones, until};
use atoll_e2e::asking::{connect, refused, rows, run};

#[test]
fn the_example_of_the_documentation() {
    let page = std::fs::read_to_string(atoll_e2e::repository().join("docs/leaderless.md"))
        .expect("docs/leaderless.md should be readable");
    let example = page
        .split("```sql")
        .nth(1)
        .and_then(|rest| rest.split("```").next())
        .expect("page should contain an SQL example");
    let mut alone = Alone::start();
    alone.run(example);
    assert_eq!(alone.rows("SELECT * FROM carts"), ["ann,tea,1"]);
    assert_eq!(alone.rows("SELECT replication FROM atoll.tables"), ["leaderless"]);
    alone.settle("carts");
    let copies = "SELECT site, role, count(DISTINCT fragment) FROM atoll.leaderless_copies GROUP BY 1, 2 ORDER BY 1";
    assert_eq!(alone.rows(copies), ["main,natural,16", "node2,natural,16", "node3,natural,16"]);
}

#[test]
fn transactions_are_atomic_with_other_tables() {
    let mut alone = Alone::start();
    alone.run(&format!("CREATE TABLE t (id int PRIMARY KEY, n counter) WITH ({THREE}, conflict = 'crdt')"));
    alone.run("CREATE TABLE plain (id int PRIMARY KEY)");
    alone.run("INSERT INTO t VALUES (1, 1), (2, 2)");
    assert_eq!(alone.refused("INSERT INTO t VALUES (3, 0), (1, 0)"), "23505");
    assert_eq!(alone.refused("UPDATE t SET n = n + 100; INSERT INTO plain VALUES (1), (1)"), "23505");

    alone.run("BEGIN; INSERT INTO plain VALUES (1); UPDATE t SET n = n + 10 WHERE id = 1; SAVEPOINT s");
    alone.run("UPDATE t SET n = n + 100; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (3, 3)");
    assert_eq!(alone.rows("SELECT * FROM t ORDER BY id"), ["1,111", "3,3"]);
    alone.run("ROLLBACK TO s; INSERT INTO t VALUES (4, 4), (5, 5); DELETE FROM t WHERE id = 5");
    let mut other = connect(&alone.atoll);
    assert_eq!(rows(&mut other, "SELECT count(*) FROM t WHERE id > 2 OR n > 2"), ["0"]);
    alone.run("COMMIT");

    alone.settle("t");
    assert_eq!(rows(&mut other, "SELECT * FROM t ORDER BY id"), ["1,11", "2,2", "4,4"]);
    assert_eq!(rows(&mut other, "SELECT * FROM plain"), ["1"]);
    assert_eq!(alone.rows("SELECT * FROM atoll.lost_updates"), NOTHING);
}

#[test]
fn a_request_counts_once() {
    const ADD: &str = "UPDATE t SET n = n + 1";
    let mut alone = Alone::start();
    for table in ["t", "u"] {
        let options = format!("{THREE}, conflict = 'crdt', write_quorum = 3");
        alone.run(&format!("CREATE TABLE {table} (id int PRIMARY KEY, n counter) WITH ({options})"));
        alone.run(&format!("INSERT INTO {table} VALUES (1, 0)"));
    }
    alone.run("SET atoll.request_id = 'order-17'");
    // A rolled-back write does not consume the request ID. All statements of one transaction share it.
    alone.run(&format!("BEGIN; {ADD}; ROLLBACK"));
    alone.run(&format!("BEGIN; SAVEPOINT s; {ADD}; ROLLBACK TO s; {ADD}; {ADD}; COMMIT"));
    assert_eq!(alone.refused(ADD), "23505");
    assert_eq!(alone.client.constraint(), Some("atoll_request_id"));
    assert_eq!(alone.rows("SELECT n FROM t"), ["2"]);
    // Request IDs are tracked per table.
    alone.run("UPDATE u SET n = n + 1");
    alone.run("RESET atoll.request_id");
    alone.run(ADD);
    alone.run(ADD);

    alone.settle("t");
    alone.atoll.kill();
    alone.atoll.restart().expect("server should restart");
    let mut client = connect(&alone.atoll);
    run(&mut client, "SET atoll.request_id = 'order-17'");
    assert_eq!(refused(&mut client, ADD).0, "23505");
    run(&mut client, "SET atoll.request_id = 'order-18'");
    assert_eq!(rows(&mut client, &format!("{ADD} RETURNING n")), ["5"]);
}

#[test]
fn a_table_that_keeps_no_request_ids_takes_no_write_with_one() {
    let mut alone = Alone::start();
    alone.run(&format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({THREE})"));
    alone.run("CREATE TABLE plain (id int PRIMARY KEY, n int); INSERT INTO plain VALUES (1, 0)");
    alone.run("SET atoll.request_id = 'order-17'");
    for sql in [
        "UPDATE plain SET n = n + 1 WHERE id = 1",
        "UPDATE plain SET n = n + 1",
        "INSERT INTO plain VALUES (2, 0)",
        "DELETE FROM plain",
        "INSERT INTO t VALUES (1); INSERT INTO plain VALUES (2, 0)",
    ] {
        assert_eq!(alone.refused(sql), "0A000", "{sql}");
    }
    alone.run("INSERT INTO t SELECT id FROM plain");
    alone.run("RESET atoll.request_id");
    assert_eq!(alone.rows("UPDATE plain SET n = n + 1 RETURNING n"), ["1"]);
}

#[test]
fn a_commit_tells_how_many_copies_have_it() {
    let mut alone = Alone::start();
    alone.run(&format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({THREE}, write_quorum = 3)"));
    alone.run("INSERT INTO t VALUES (1)");
    assert_eq!(alone.client.notices(), NOTHING);
    assert_eq!(alone.rows("SHOW atoll.last_write"), ["natural=3 hinted=0"]);
    alone.run("SET atoll.report_writes = on");
    alone.run("BEGIN; INSERT INTO t VALUES (2)");
    assert_eq!(alone.client.notices(), NOTHING);
    for sql in ["COMMIT", "DELETE FROM t WHERE id = 1"] {
        alone.run(sql);
        let notices = alone.client.notices();
        assert!(matches!(notices, [notice] if notice.contains("natural=3 hinted=0")), "{sql}: {notices:?}");
    }
    alone.run("SELECT * FROM t");
    assert_eq!(alone.client.notices(), NOTHING);
}

#[test]
fn a_load_reaches_all_copies_through_a_crash() {
    const ROWS: usize = 20_000;
    let mut alone = Alone::start();
    alone.run(&format!("CREATE TABLE t (id int PRIMARY KEY, body text) WITH ({THREE})"));
    // One commit of several megabytes, which does not fit in a single message.
    let data: String = (0..ROWS).map(|id| format!("{id}\t{id:0250}\n")).collect();
    alone.client.copy_in("COPY t FROM STDIN", data.as_bytes()).expect("COPY should succeed");
    alone.run("DELETE FROM t WHERE id % 10 = 0");
    alone.atoll.kill();
    alone.atoll.restart().expect("server should restart");
    alone.client = connect(&alone.atoll);
    alone.settle("t");
    assert_eq!(alone.rows("SELECT count(*) FROM t WHERE body::int = id"), [(ROWS / 10 * 9).to_string()]);
    until("tombstones", NOTHING, || alone.rows(&tombstones("t")));
}

#[test]
fn definitions_change_with_rows_on_their_way() {
    let mut alone = Alone::start();
    alone.run(&format!("CREATE TABLE t (id int PRIMARY KEY, a text, b text) WITH ({THREE})"));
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
        alone.run(sql);
    }
    assert_eq!(alone.rows("SHOW atoll.last_write"), ["natural=3 hinted=0"]);
    alone.settle("t");
    assert_eq!(alone.rows("SELECT count(*), sum(d) FROM t WHERE a = 'same'"), ["40,320"]);
    assert_eq!(alone.rows("SELECT * FROM t WHERE id = 500"), ["500,a500,7"]);

    alone.run("ALTER TABLE t SET (write_quorum = 1)");
    alone.run("UPDATE t SET d = 0");
    alone.run("TRUNCATE t");
    alone.run("INSERT INTO t VALUES (20, 'anew', 1)");
    alone.settle("t");
    assert_eq!(alone.rows("SELECT * FROM t"), ["20,anew,1"]);
    alone.run("DROP TABLE t");
    assert_eq!(alone.rows("SELECT table_name FROM atoll.leaderless_copies"), NOTHING);
}
