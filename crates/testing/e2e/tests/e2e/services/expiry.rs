//! Tests of rows that expire by a column.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};

#[test]
fn expired_rows_are_deleted_with_any_key_and_type() {
    let server = Atoll::start();
    let mut client = connect(&server);
    let tables = [
        ("numbered", "timestamptz", ", PRIMARY KEY (id)"),
        ("composite", "timestamp", ", PRIMARY KEY (name, id)"),
        ("\"No \"\"key\"", "date", ""),
    ];
    for (table, ty, key) in tables {
        run(
            &mut client,
            &format!(
                "CREATE TABLE {table} (id int, name text, \"At\" {ty} {key})
                     WITH (fragments = 2, ttl_column = '\"At\"', ttl_interval = '1 year');
                 INSERT INTO {table} SELECT n, 'old ' || n, now() - interval '368 days' FROM generate_series(1, 1200) n;
                 INSERT INTO {table} VALUES (-1, 'kept', now() - interval '362 days'), (-2, 'kept', NULL),
                     (-3, 'kept', 'infinity'), (-4, 'old', '-infinity')"
            ),
        );
    }
    for (table, ..) in tables {
        await_query_result(&mut client, &format!("SELECT name, count(*) FROM {table} GROUP BY 1"), &["kept,3"]);
    }
}

#[test]
fn the_owner_deletes_and_cascades_triggers_and_slots_see_it() {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(
        &mut client,
        "CREATE ROLE ann; GRANT CREATE ON SCHEMA public TO ann; SET ROLE ann;
         CREATE TABLE t (id int PRIMARY KEY, ends timestamptz);
         CREATE TABLE child (id int PRIMARY KEY REFERENCES t ON DELETE CASCADE);
         CREATE TABLE pin (id int PRIMARY KEY REFERENCES t);
         CREATE TABLE seen (id int, who text);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO seen VALUES (OLD.id, session_user); RETURN OLD; END';
         CREATE TRIGGER note AFTER DELETE ON t FOR EACH ROW EXECUTE FUNCTION note();
         INSERT INTO t SELECT n, now() - interval '1 h' FROM generate_series(1, 20) n;
         INSERT INTO child VALUES (3); INSERT INTO pin VALUES (7); RESET ROLE",
    );
    run(&mut client, "SELECT pg_create_logical_replication_slot('changes', 'test_decoding')");
    run(&mut client, "ALTER TABLE t SET (ttl_column = 'ends')");

    // A row that cannot be deleted keeps no other row, and its error is shown.
    await_query_result(&mut client, "SELECT id FROM t", &["7"]);
    let failing = "SELECT object FROM atoll.jobs WHERE kind = 'expiry' AND last_error LIKE '%foreign key%'";
    await_query_result(&mut client, failing, &["t"]);
    assert_eq!(
        rows(&mut client, "SELECT who, count(*), (SELECT count(*) FROM child) FROM seen GROUP BY 1"),
        ["ann,19,0"]
    );
    let logged =
        "SELECT count(*) FROM pg_logical_slot_peek_changes('changes', NULL, NULL) WHERE data LIKE '%.t: DELETE%'";
    await_query_result(&mut client, logged, &["19"]);

    run(&mut client, "ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY");
    await_query_result(&mut client, "SELECT object FROM atoll.jobs WHERE last_error LIKE '%row-level%'", &["t"]);
    run(&mut client, "DELETE FROM pin; ALTER TABLE t NO FORCE ROW LEVEL SECURITY");
    await_query_result(&mut client, "SELECT last_error IS NULL FROM atoll.jobs WHERE kind = 'expiry'", &["t"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["0"]);
}

#[test]
fn a_row_that_is_extended_after_the_search_is_kept() {
    let server = Atoll::start();
    let mut client = connect(&server);
    let mut writer = connect(&server);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, ends timestamptz) WITH (ttl_column = 'ends')");
    run(&mut client, "INSERT INTO t VALUES (0, 'infinity')");
    // The job may delete a row before the writer has locked it.
    for id in 1.. {
        run(&mut client, &format!("INSERT INTO t VALUES ({id}, '2000-01-01')"));
        run(&mut writer, "BEGIN");
        if !rows(&mut writer, &format!("UPDATE t SET ends = 'infinity' WHERE id = {id} RETURNING 1")).is_empty() {
            break;
        }
        run(&mut writer, "COMMIT");
    }
    let deleting = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'DELETE FROM%' AND state = 'active'";
    await_query_result(&mut client, deleting, &["1"]);
    run(&mut writer, "COMMIT");
    run(&mut client, "INSERT INTO t VALUES (-1, '2000-01-01')");
    await_query_result(&mut client, "SELECT count(*) FROM t WHERE id = -1", &["0"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["2"]);
}

#[test]
fn an_index_replaces_the_scan() {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(
        &mut client,
        "CREATE TABLE t (id int PRIMARY KEY, ends timestamptz); CREATE INDEX ON t (ends);
         INSERT INTO t SELECT n, now() + (n - 600) * interval '1 day' FROM generate_series(1, 1000) n",
    );
    run(&mut client, "ALTER TABLE t SET (ttl_column = 'ends')");
    let counters = "SELECT n_tup_del, seq_tup_read, idx_scan > 0 FROM pg_stat_user_tables WHERE relname = 't'";
    await_query_result(&mut client, counters, &["600,0,t"]);
}

#[test]
fn the_options_follow_their_column() {
    let server = Atoll::start();
    let mut client = connect(&server);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, a timestamp, b date)");
    for (statement, sqlstate) in [
        ("ALTER TABLE t SET (ttl_column = 'nosuch')", "42703"),
        ("ALTER TABLE t SET (ttl_column = 'id')", "42804"),
        ("ALTER TABLE t SET (ttl_interval = '1 day')", "22023"),
        ("ALTER TABLE t SET (ttl_column = 'a', ttl_interval = '-1 day')", "22023"),
        ("CREATE TEMPORARY TABLE x (a date) WITH (ttl_column = 'a')", "0A000"),
        ("CREATE TABLE x (a date PRIMARY KEY) WITH (ttl_column = 'a', replication = 'leaderless')", "0A000"),
        ("CREATE MATERIALIZED VIEW x WITH (ttl_column = 'a') AS SELECT a FROM t", "0A000"),
    ] {
        assert_eq!(expect_sql_error(&mut client, statement).0, sqlstate, "{statement}");
    }
    run(&mut client, "ALTER TABLE t SET (ttl_interval = '1 mon 2 h', ttl_column = 'a')");
    assert_eq!(expect_sql_error(&mut client, "ALTER TABLE t ALTER a TYPE text").0, "42804");
    run(
        &mut client,
        "ALTER TABLE t RENAME a TO c; ALTER TABLE t RENAME b TO a; ALTER TABLE t ALTER c TYPE timestamptz",
    );
    let definition = rows(&mut client, "SHOW CREATE TABLE t").concat();
    assert!(definition.contains("ttl_column = 'c', ttl_interval = '1 mon 2 h'"), "{definition}");
    run(&mut client, "INSERT INTO t (id, c, a) VALUES (1, '2000-01-01', NULL), (2, NULL, '2000-01-01')");
    await_query_result(&mut client, "SELECT id FROM t", &["2"]);

    // A restored copy must keep the rows that have expired since its backup.
    let repository = tempfile::tempdir().expect("should create a directory");
    run(&mut client, &format!("BACKUP TO '{}'", repository.path().display()));
    run(&mut client, &format!("RESTORE TABLE t AS old FROM '{}'", repository.path().display()));
    assert!(!rows(&mut client, "SHOW CREATE TABLE old").concat().contains("ttl_"));

    run(&mut client, "ALTER TABLE t DROP c");
    assert!(!rows(&mut client, "SHOW CREATE TABLE t").concat().contains("ttl_"));
    await_query_result(&mut client, "SELECT count(*) FROM atoll.jobs WHERE kind = 'expiry'", &["0"]);
}
