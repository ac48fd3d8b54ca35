//! Tests of what replication slots deliver and keep on a standalone server.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

fn create_slot(client: &mut Client, name: &str) {
    run(client, &format!("SELECT pg_create_logical_replication_slot('{name}', 'test_decoding')"));
}

/// Consumes the changes of the slot `s`.
fn changes(client: &mut Client) -> Vec<String> {
    let data = "regexp_replace(data, '^table public.|\\[[a-z]+\\]', '', 'g')";
    let source = "pg_logical_slot_get_changes('s', NULL, NULL, 'include-xids', '0')";
    rows(client, &format!("SELECT {data} FROM {source} WHERE data NOT IN ('BEGIN', 'COMMIT')"))
}

#[test]
fn slot_reports_the_changes_of_statements_and_none_of_maintenance() {
    let mut atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (fragments = 4)");
    run(client, "CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id)");
    run(client, "CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10)");
    run(client, "CREATE TABLE high (id int PRIMARY KEY); CREATE TEMP TABLE scratch (id int)");
    run(client, "INSERT INTO t VALUES (1, 1); INSERT INTO parts VALUES (1); INSERT INTO high VALUES (11)");
    // The slot would wait for its own transaction.
    run(client, "BEGIN; SELECT pg_logical_emit_message(true, 'prefix', 'content')");
    assert_eq!(expect_sql_error(client, "SELECT pg_create_logical_replication_slot('s', 'pgoutput')").0, "25001");
    run(client, "ROLLBACK");
    create_slot(client, "s");
    for sql in [
        "ALTER TABLE t ALTER n TYPE bigint",
        "CREATE INDEX ON t ((id + 1))",
        "CREATE INDEX CONCURRENTLY ON t ((id + 2))",
        "ALTER TABLE t SET (fragments = 2)",
        "ALTER TABLE parts ATTACH PARTITION high FOR VALUES FROM (10) TO (20)",
        "ALTER TABLE parts DETACH PARTITION high",
        "DROP TABLE low",
        "INSERT INTO scratch VALUES (1)",
        "CREATE MATERIALIZED VIEW summary AS SELECT * FROM high; REFRESH MATERIALIZED VIEW summary",
        "BEGIN; INSERT INTO t VALUES (9, 9); ROLLBACK",
    ] {
        run(client, sql);
        assert_eq!(changes(client), [""; 0], "{sql}");
    }

    run(client, "BEGIN; UPDATE t SET id = 2; ALTER TABLE t ALTER n TYPE text; UPDATE t SET n = 'a'; COMMIT");
    run(client, "BEGIN; CREATE TABLE brief (id int); INSERT INTO brief VALUES (1); DROP TABLE brief; COMMIT");
    run(client, "BEGIN; INSERT INTO t VALUES (4, 'late'); PREPARE TRANSACTION 'p'");
    run(client, "INSERT INTO t VALUES (3, 'early')");
    run(client, "COMMIT PREPARED 'p'");
    run(client, "TRUNCATE t RESTART IDENTITY CASCADE");
    let peek = "SELECT * FROM pg_logical_slot_peek_changes('s', NULL, NULL)";
    let before = rows(client, peek);
    atoll.kill();
    atoll.restart().expect("server should start");
    let client = &mut connect(&atoll);
    assert_eq!(rows(client, peek), before);
    let expected = [
        "t: UPDATE: old-key: id:1 new-tuple: id:2 n:1",
        "t: UPDATE: id:2 n:'a'",
        "brief: INSERT: id:1",
        "t: INSERT: id:3 n:'early'",
        "t: INSERT: id:4 n:'late'",
        "t: TRUNCATE: restart_seqs cascade",
    ];
    assert_eq!(changes(client), expected);
}

#[test]
fn slot_and_archive_share_the_log_and_outlast_each_other() {
    let atoll = Atoll::start();
    let directory = tempfile::tempdir().expect("should create a directory");
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, body text)");
    create_slot(client, "s");
    run(client, "INSERT INTO t VALUES (1, 'a')");
    run(client, &format!("CREATE REPOSITORY vault OPTIONS (url '{}', log 'on')", directory.path().display()));
    await_query_result(client, "SELECT count(*) FROM atoll.backups WHERE restorable_until IS NOT NULL", &["1"]);
    run(client, "INSERT INTO t VALUES (2, 'b'); UPDATE t SET id = 3 WHERE id = 1");
    run(client, "SELECT pg_logical_emit_message(true, 'prefix', 'content')");
    let time = rows(client, "SELECT clock_timestamp()").concat();
    await_query_result(client, &format!("SELECT archived_until >= '{time}' FROM atoll.change_log"), &["t"]);
    let target = Atoll::start();
    let restored = &mut connect(&target);
    run(restored, &format!("RESTORE FROM '{}' AS OF '{time}'", directory.path().display()));
    assert_eq!(rows(restored, "SELECT * FROM t ORDER BY id"), ["2,b", "3,a"]);
    assert_eq!(rows(restored, "SELECT name FROM atoll.tables"), ["t"]);
    run(client, "ALTER REPOSITORY vault OPTIONS (SET log 'off')");
    run(client, "DELETE FROM t WHERE id = 2");
    let expected = [
        "t: INSERT: id:1 body:'a'",
        "t: INSERT: id:2 body:'b'",
        "t: UPDATE: old-key: id:1 new-tuple: id:3 body:'a'",
        "message: transactional: 1 prefix: prefix, sz: 7 content:content",
        "t: DELETE: id:2",
    ];
    assert_eq!(changes(client), expected);
}

#[test]
fn slot_outlasts_one_transaction_beyond_its_limit() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (body text)");
    run(client, "ALTER CLUSTER SET slot_disk_limit = '1MB'");
    create_slot(client, "forgotten");
    let small = "INSERT INTO t VALUES (repeat('x', 600000))";
    run(client, small);
    create_slot(client, "s");
    run(client, "INSERT INTO t SELECT repeat('x', 10000) FROM generate_series(1, 300)");
    run(client, small);
    await_query_result(client, "SELECT slot_name FROM pg_replication_slots WHERE wal_status = 'lost'", &["forgotten"]);
    assert_eq!(changes(client).len(), 301);
}

#[test]
fn only_the_slot_that_exceeds_the_limit_is_invalidated() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE TABLE t (body text)");
    run(client, "ALTER CLUSTER SET slot_disk_limit = '1MB'");
    create_slot(client, "forgotten");
    create_slot(client, "s");
    for _ in 0..3 {
        run(client, "INSERT INTO t VALUES (repeat('x', 400000))");
        assert_eq!(changes(client).len(), 1);
    }
    let totals = "SELECT slot_name, total_txns, total_bytes / 100000 FROM pg_stat_replication_slots ORDER BY 1";
    assert_eq!(rows(client, totals), ["forgotten,0,0", "s,3,12"]);
    let lost = "SELECT slot_name FROM pg_replication_slots WHERE wal_status = 'lost'";
    await_query_result(client, lost, &["forgotten"]);
    let peek = "SELECT * FROM pg_logical_slot_peek_changes('forgotten', NULL, NULL)";
    assert_eq!(expect_sql_error(client, peek).0, "55000");
    await_query_result(client, "SELECT count(*) FROM atoll.change_stream", &["1"]);
    assert_eq!(atoll.metric("atoll_replication_slots_invalidated"), 1.0);
    run(client, "INSERT INTO t VALUES ('a')");
    assert_eq!(changes(client), ["t: INSERT: body:'a'"]);
    run(client, "SELECT pg_drop_replication_slot('s')");
    await_query_result(client, "SELECT name FROM atoll.tables", &["t"]);
}
