//! Tests of widened integers and of columns that are filled while writers continue.

use super::schema_changes::{GATE, connect_online, sqlstate, while_paused};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::{io, thread};

const TABLE: &str = "DROP TABLE IF EXISTS t; CREATE TABLE t (id int PRIMARY KEY, n text NOT NULL UNIQUE, v int); \
                     INSERT INTO t SELECT i, i, i FROM generate_series(1, 200) i";

/// Reaches the [`GATE`] in the backfill.
const CHANGE: &str = "ALTER TABLE t ALTER n TYPE int USING n::int + 0 * gate(v), \
                      ADD token uuid NOT NULL DEFAULT gen_random_uuid() UNIQUE";

const COLUMNS: &str = "SELECT attname::text || ' ' || atttypid::regtype FROM pg_attribute \
                       WHERE attrelid = 't'::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum";
const OLD_COLUMNS: [&str; 3] = ["id integer", "n text", "v integer"];

fn assert_verified(client: &mut Client) {
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), [""; 0]);
}

/// The paused backfill holds the locks of its chunk, so the writes go to new rows.
fn concurrent_writes_are_converted(first: &dyn Server, second: &dyn Server) -> io::Result<()> {
    let mut other = connect(second);
    let mut reader = connect(second);
    let directory = tempfile::tempdir()?;
    let location = format!("'{}'", directory.path().display());
    run(&mut other, TABLE);
    run(&mut reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM pg_class LIMIT 1");
    let result = while_paused(first, &mut connect_online(first), CHANGE, || {
        run(&mut other, "INSERT INTO t VALUES (0, '1000', 0), (300, '1001', 0), (301, 'no number', 0)");
        run(&mut other, "UPDATE t SET n = '1002' WHERE id = 301; UPDATE t SET id = -1 WHERE id = 300");
        assert_eq!(rows(&mut other, COLUMNS), OLD_COLUMNS);
        assert_eq!(rows(&mut other, "SELECT * FROM t WHERE id = 0"), ["0,1000,0"]);
        run(&mut other, &format!("BACKUP TO {location}"));
    });
    assert_eq!(sqlstate(result), None);
    assert_eq!(
        rows(&mut other, "SELECT id, n FROM t WHERE n > 199 ORDER BY n"),
        ["200,200", "0,1000", "-1,1001", "301,1002"]
    );
    assert_eq!(rows(&mut other, "SELECT count(DISTINCT token) FROM t"), ["203"]);
    assert_verified(&mut other);

    // An earlier snapshot must not show the new columns without their values.
    match reader.query("SELECT 1 / (count(n) - 200) FROM t") {
        Err(error) => assert!(matches!(error.sqlstate(), Some("22012" | "40001")), "{error}"),
        Ok(_) => panic!("the snapshot has lost values"),
    }
    drop(reader);
    run(&mut other, "DROP TABLE t");
    run(&mut other, &format!("RESTORE TABLE t FROM {location}"));
    assert_eq!(rows(&mut other, COLUMNS), OLD_COLUMNS);
    run(&mut connect_online(first), CHANGE);
    assert_verified(&mut other);
    Ok(())
}

fn failures_leave_the_old_table(first: &dyn Server, second: &dyn Server) {
    let mut client = connect_online(first);
    let mut other = connect(second);
    run(&mut other, TABLE);
    let process = rows(&mut client, "SELECT pg_backend_pid()").concat();
    let cancel = format!("SELECT pg_cancel_backend({process})");
    let is_active = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {process} AND state = 'active'");
    let result = while_paused(first, &mut client, CHANGE, || {
        run(&mut other, &cancel);
        await_query_result(&mut other, &is_active, &["0"]);
    });
    assert_eq!(sqlstate(result).as_deref(), Some("57014"));
    run(&mut client, "SELECT pg_advisory_unlock_all()");

    // A row that does not convert fails the statement, and not its writer.
    for (value, expected) in [("no number", "22P02"), ("0200", "23505")] {
        let insert = format!("INSERT INTO t VALUES (0, '{value}', 0)");
        let result = while_paused(first, &mut client, CHANGE, || run(&mut other, &insert));
        assert_eq!(sqlstate(result).as_deref(), Some(expected));
        run(&mut other, "DELETE FROM t WHERE id = 0");
    }
    assert_eq!(rows(&mut other, COLUMNS), OLD_COLUMNS);
    assert_verified(&mut other);
}

/// The last constraint reaches the [`GATE`] once the columns are filled and indexed.
fn constant_columns_cover_concurrent_rows(first: &dyn Server, second: &dyn Server) {
    let mut other = connect(second);
    for (default, expected) in [("NULL", "0"), ("5", "200")] {
        run(&mut other, TABLE);
        let change = format!("ALTER TABLE t ADD c int DEFAULT {default}, ADD UNIQUE (c, v), ADD CHECK (gate(v) > -9)");
        let result = while_paused(first, &mut connect_online(first), &change, || {
            run(&mut other, "INSERT INTO t VALUES (0, '0', 0); DELETE FROM t WHERE id = 1");
            run(&mut other, "UPDATE t SET v = -2 WHERE id = 2; UPDATE t SET id = -3 WHERE id = 3");
        });
        assert_eq!(sqlstate(result), None);
        assert_eq!(rows(&mut other, "SELECT count(c) FROM t"), [expected]);
        assert_verified(&mut other);
    }
    assert_eq!(rows(&mut other, "SELECT id FROM t WHERE c = 5 AND v < 4 ORDER BY v"), ["2", "0", "-3"]);
}

/// Only the row of a concurrent writer gets another value, and thereby loses its child.
fn changed_referenced_value_is_validated(server: &dyn Server) {
    let mut other = connect(server);
    let mut client = connect_online(server);
    run(&mut other, &format!("{TABLE}; CREATE TABLE child (n text REFERENCES t (n))"));
    run(&mut client, "RESET atoll.blocking_ddl");
    let change = "ALTER TABLE t ALTER n TYPE varchar(3), ADD CHECK (gate(v) > -9)";
    let result = while_paused(server, &mut client, change, || {
        run(&mut other, "INSERT INTO t VALUES (0, 'new ', 0); INSERT INTO child VALUES ('new ')");
    });
    assert_eq!(sqlstate(result).as_deref(), Some("23503"));
    run(&mut other, "DELETE FROM child; DELETE FROM t WHERE id = 0");
    run(&mut connect_online(server), change);
    run(&mut other, "DROP TABLE child");
}

fn replaced_function_fails_the_statement(server: &dyn Server) {
    let mut other = connect(server);
    let define = |body: &str| format!("CREATE OR REPLACE FUNCTION scaled(int) RETURNS int LANGUAGE sql RETURN {body}");
    run(&mut other, &format!("{TABLE}; {}", define("$1 * 10")));
    let change = "ALTER TABLE t ALTER n TYPE int USING scaled(v), ADD CHECK (gate(v) > -9)";
    let result = while_paused(server, &mut connect_online(server), change, || {
        run(&mut other, &define("-$1"));
        run(&mut other, "INSERT INTO t VALUES (0, '0', 1)");
    });
    assert_eq!(sqlstate(result).as_deref(), Some("40001"));
    assert_eq!(rows(&mut other, COLUMNS), OLD_COLUMNS);
}

/// Widens a key whose sequence is exhausted.
fn widening_keeps_rows(first: &dyn Server, second: &dyn Server) -> io::Result<()> {
    let mut client = connect_online(first);
    let mut other = connect(second);
    let directory = tempfile::tempdir()?;
    let location = format!("'{}'", directory.path().display());
    run(
        &mut other,
        "DROP TABLE IF EXISTS t; \
         CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY (START 2147483348) PRIMARY KEY, \
                         n smallint UNIQUE, v int); \
         INSERT INTO t (n, v) SELECT 32467 + i, i FROM generate_series(1, 300) i",
    );
    assert_eq!(expect_sql_error(&mut other, "INSERT INTO t DEFAULT VALUES").0, "2200H");
    run(&mut client, "ALTER TABLE t ALTER id TYPE bigint, ALTER n TYPE int, ALTER v TYPE bigint");
    run(&mut other, "INSERT INTO t (n, v) VALUES (32768, 1::bigint << 40)");
    assert_eq!(expect_sql_error(&mut other, "INSERT INTO t (n) VALUES (32767)").0, "23505");
    run(&mut other, &format!("BACKUP TO {location}"));
    run(&mut other, &format!("RESTORE TABLE t AS copy FROM {location}"));
    for table in ["t", "copy"] {
        let last = ["2147483646,32766", "2147483647,32767", "2147483648,32768"];
        for condition in ["id > 2147483645", "n >= 32766", "v > 298"] {
            assert_eq!(rows(&mut other, &format!("SELECT id, n FROM {table} WHERE {condition} ORDER BY id")), last);
        }
        assert_eq!(rows(&mut other, &format!("SELECT count(*), sum(v) FROM {table}")), ["301,1099511672926"]);
    }
    run(&mut other, "DROP TABLE copy");
    assert_verified(&mut other);
    Ok(())
}

#[test]
fn works_in_a_standalone_server() -> io::Result<()> {
    let mut atoll = Atoll::start_with_tiny_segments();
    run(&mut connect(&atoll), GATE);
    widening_keeps_rows(&atoll, &atoll)?;
    concurrent_writes_are_converted(&atoll, &atoll)?;
    failures_leave_the_old_table(&atoll, &atoll);

    let mut keeper = connect(&atoll);
    let mut client = connect_online(&atoll);
    run(&mut keeper, "SELECT pg_advisory_lock(1)");
    let statement = thread::spawn(move || client.query(CHANGE));
    await_query_result(&mut keeper, "SELECT pg_try_advisory_xact_lock(2)", &["f"]);
    atoll.kill();
    assert!(statement.join().expect("the client does not panic").is_err());
    atoll.restart()?;
    let mut client = connect_online(&atoll);
    assert_eq!(rows(&mut client, COLUMNS), OLD_COLUMNS);
    run(&mut client, CHANGE);
    assert_eq!(rows(&mut client, "SELECT sum(n), count(token) FROM t"), ["20100,200"]);
    assert_verified(&mut client);
    Ok(())
}

#[test]
fn dependents_stay_right_during_a_fill() {
    let atoll = Atoll::start();
    run(&mut connect(&atoll), GATE);
    replaced_function_fails_the_statement(&atoll);
    constant_columns_cover_concurrent_rows(&atoll, &atoll);
    changed_referenced_value_is_validated(&atoll);
}

#[test]
fn works_across_nodes() -> io::Result<()> {
    let cluster = Cluster::start(3);
    run(&mut connect(cluster.node(1)), GATE);
    failures_leave_the_old_table(cluster.node(2), cluster.node(3));
    cluster.set_default_layout("spread");
    constant_columns_cover_concurrent_rows(cluster.node(2), cluster.node(3));
    widening_keeps_rows(cluster.node(2), cluster.node(3))?;
    concurrent_writes_are_converted(cluster.node(2), cluster.node(3))
}
