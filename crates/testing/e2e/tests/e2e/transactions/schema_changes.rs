//! Tests of the schema changes that are prepared while writers continue. The sessions treat every table as large.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::{Client, Error, Protocol, Reply};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

/// A function that waits for advisory lock 1 if its argument is 7.
pub(crate) const GATE: &str = "CREATE FUNCTION gate(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN \
                    IF n = 7 THEN PERFORM pg_advisory_lock(2), pg_advisory_lock(1), pg_advisory_unlock_all(); END IF; \
                    RETURN n; END $$";

const TABLES: &str = "DROP TABLE IF EXISTS t, p; CREATE TABLE p (id int PRIMARY KEY); \
                      INSERT INTO p SELECT generate_series(0, 9); \
                      CREATE TABLE t (id int PRIMARY KEY, n int, v int, s text, r int4range); \
                      INSERT INTO t SELECT n, n, n % 9, 's' || n, int4range(n, n + 1) FROM generate_series(1, 200) n";

/// Has a part of each kind, and reaches the [`GATE`] when the others are complete.
const CHANGE: &str = "ALTER TABLE t ADD CONSTRAINT u UNIQUE (n), ALTER s SET NOT NULL, \
                      ADD CONSTRAINT f FOREIGN KEY (v) REFERENCES p ON DELETE CASCADE, \
                      ADD CONSTRAINT c CHECK (gate(n) > -9)";

/// The writes that [`CHANGE`] forbids, with their errors.
const VIOLATIONS: [(&str, &str); 4] = [
    ("INSERT INTO t VALUES (1001, 1, 1, '')", "23505"),
    ("INSERT INTO t VALUES (1002, 1002, 1, NULL)", "23502"),
    ("INSERT INTO t VALUES (1003, 1003, 99, '')", "23503"),
    ("INSERT INTO t VALUES (1004, -99, 1, '')", "23514"),
];

/// Describes the current schema without object IDs.
const DEFINITIONS: &str = "\
    SELECT format('%s %s %s %s', conrelid::regclass, conname, pg_get_constraintdef(oid), convalidated) \
        FROM pg_constraint WHERE connamespace = 'public'::regnamespace \
    UNION ALL SELECT format('%s %s', pg_get_indexdef(indexrelid), indisvalid) FROM pg_index \
        JOIN pg_class ON oid = indrelid WHERE relnamespace = 'public'::regnamespace \
    UNION ALL SELECT format('%s %s %s %s', relname, relhasindex, relchecks, relhastriggers) FROM pg_class \
        WHERE relnamespace = 'public'::regnamespace \
    UNION ALL SELECT format('%s %s %s', table_name, column_name, is_nullable) FROM information_schema.columns \
        WHERE table_schema = 'public' \
    UNION ALL SELECT count(*)::text FROM pg_depend UNION ALL SELECT count(*)::text FROM pg_trigger ORDER BY 1";

/// Opens a session whose DDL fails unless it is prepared.
pub(crate) fn connect_online(server: &dyn Server) -> Client {
    let mut client = connect(server);
    run(&mut client, "SET atoll.online_ddl_threshold = 0; SET atoll.blocking_ddl = error");
    client
}

/// Runs `sql` until it reaches the [`GATE`], calls `meanwhile`, and lets it finish.
pub(crate) fn while_paused(
    server: &dyn Server,
    client: &mut Client,
    sql: &str,
    meanwhile: impl FnOnce(),
) -> Result<Reply, Error> {
    let mut keeper = connect(server);
    run(&mut keeper, "SELECT pg_advisory_lock(1)");
    thread::scope(|scope| {
        let statement = scope.spawn(|| client.query(sql));
        await_query_result(&mut keeper, "SELECT pg_try_advisory_xact_lock(2)", &["f"]);
        meanwhile();
        drop(keeper);
        statement.join().expect("the client does not panic")
    })
}

pub(super) fn sqlstate(result: Result<Reply, Error>) -> Option<String> {
    result.err().map(|error| error.sqlstate().unwrap_or("lost").to_owned())
}

/// Returns true if no part of [`CHANGE`] restricts writes.
fn admits_violations(client: &mut Client) -> bool {
    VIOLATIONS.iter().all(|(write, _)| {
        let result = client.query(&format!("BEGIN; {write}"));
        run(client, "ROLLBACK");
        result.is_ok()
    })
}

fn await_cleanup(client: &mut Client) {
    let started_at = Instant::now();
    while !admits_violations(client) {
        assert!(started_at.elapsed() < Duration::from_secs(60), "the hidden parts remain");
        thread::sleep(Duration::from_millis(50));
    }
}

fn check_enforced(client: &mut Client) {
    for (write, expected) in VIOLATIONS {
        assert_eq!(expect_sql_error(client, write).0, expected, "{write}");
    }
}

/// Returns the error of each statement, or else the definitions that it leaves.
fn outcomes(admin: &mut Client, client: &mut Client, statements: &[&str]) -> Vec<Vec<String>> {
    run(admin, TABLES);
    run(
        admin,
        "DROP TABLE IF EXISTS parts; CREATE TABLE parts (id int PRIMARY KEY, n int) PARTITION BY RANGE (id); \
         CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10); \
         CREATE TABLE high PARTITION OF parts FOR VALUES FROM (10) TO (99); \
         INSERT INTO parts SELECT n, n FROM generate_series(0, 9) n; INSERT INTO parts VALUES (10, 50), (11, 50)",
    );
    let outcome = |sql: &&str| match client.query(sql) {
        Ok(_) => rows(client, DEFINITIONS),
        Err(error) => vec![format!("{error} {:?}", client.constraint())],
    };
    let all = statements.iter().map(outcome).collect();
    run(admin, "DROP TABLE parts");
    all
}

#[test]
fn results_equal_those_of_the_blocking_path() {
    let statements = [
        "CREATE INDEX ON t (v)",
        "CREATE INDEX ON t (v)",
        "CREATE INDEX IF NOT EXISTS t_v_idx ON t (n)",
        "CREATE INDEX t_v_idx ON t (n)",
        "CREATE UNIQUE INDEX dup ON t ((n / 200)) WHERE n IN (1, 2)",
        "CREATE INDEX ON t ((1 / (n - 100)))",
        "CREATE UNIQUE INDEX ON t (lower(s)) INCLUDE (v) WHERE n > 5",
        "CREATE INDEX ON t (s COLLATE \"en-x-icu\")",
        "CREATE INDEX ON t USING gist (r)",
        "ALTER TABLE t ADD UNIQUE (n), ADD UNIQUE NULLS NOT DISTINCT (s), ADD CHECK (n > 0), ALTER v SET NOT NULL",
        "ALTER TABLE t DROP CONSTRAINT t_n_key, ADD CONSTRAINT t_n_key UNIQUE (n, v)",
        "ALTER TABLE t DROP CONSTRAINT t_n_key, ADD CONSTRAINT t_n_key UNIQUE (v)",
        "ALTER TABLE t DROP CONSTRAINT t_n_check, ADD CONSTRAINT t_n_check CHECK (n > 1)",
        "ALTER TABLE t DROP CONSTRAINT t_n_check, ADD CONSTRAINT t_n_check CHECK (n > -1)",
        "ALTER TABLE t ADD UNIQUE (n) DEFERRABLE INITIALLY DEFERRED",
        "ALTER TABLE t ADD UNIQUE (v) DEFERRABLE INITIALLY DEFERRED",
        "ALTER TABLE t ADD EXCLUDE USING gist (r WITH &&)",
        "ALTER TABLE t ADD EXCLUDE USING gist (int4range(n, n + 2) WITH &&)",
        "ALTER TABLE t ADD FOREIGN KEY (n) REFERENCES p",
        "ALTER TABLE t ADD FOREIGN KEY (v) REFERENCES p ON DELETE CASCADE DEFERRABLE, ADD FOREIGN KEY (n) REFERENCES t",
        "ALTER TABLE t ADD CONSTRAINT late CHECK (n < 100) NOT VALID",
        "ALTER TABLE t VALIDATE CONSTRAINT late",
        "ALTER TABLE t ADD CONSTRAINT k CHECK (r IS NOT NULL) NOT VALID, VALIDATE CONSTRAINT k",
        "ALTER TABLE t ADD extra int, ALTER r SET NOT NULL",
        "ALTER TABLE t ALTER extra SET NOT NULL",
        "ALTER TABLE t ADD a int REFERENCES p, ADD b int NOT NULL DEFAULT 1 CHECK (b > 0), ADD CHECK (v < 9)",
        "ALTER TABLE t ADD d int DEFAULT 0 CHECK (d > 0)",
        "REINDEX TABLE t",
        "ALTER TABLE parts ADD UNIQUE (id, n), ALTER n SET NOT NULL, ADD CHECK (n < 99)",
        "ALTER TABLE parts ADD FOREIGN KEY (n) REFERENCES p",
        "ALTER TABLE low ADD FOREIGN KEY (n) REFERENCES p, ADD CHECK (n < 10), ADD UNIQUE (n)",
        "ALTER TABLE high ADD CHECK (n < 10)",
        "CREATE INDEX ON high (n)",
    ];
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    let expected = outcomes(&mut admin, &mut connect(&atoll), &statements);
    let found = outcomes(&mut admin, &mut connect_online(&atoll), &statements);
    for ((sql, found), expected) in statements.iter().zip(found).zip(expected) {
        assert_eq!(found, expected, "{sql}");
    }
    assert_eq!(verify_findings(&mut admin, "VERIFY TABLE t"), [""; 0]);
}

fn parts_are_enforced_and_hidden(first: &dyn Server, second: &dyn Server) -> io::Result<()> {
    let mut other = connect(second);
    let mut waiter = connect(second);
    let directory = tempfile::tempdir()?;
    let location = format!("'{}'", directory.path().display());
    run(&mut other, TABLES);
    let definitions = rows(&mut other, DEFINITIONS);
    let created = rows(&mut other, "SHOW CREATE TABLE t");
    let result = while_paused(first, &mut connect_online(first), CHANGE, || {
        run(&mut other, "INSERT INTO t VALUES (0, 0, 0, ''); UPDATE t SET n = 300 WHERE id = 200");
        check_enforced(&mut other);
        // A cascade could not be undone.
        assert_eq!(expect_sql_error(&mut other, "DELETE FROM p WHERE id = 1").0, "23503");
        assert_eq!(rows(&mut other, DEFINITIONS), definitions);
        assert_eq!(rows(&mut other, "SHOW CREATE TABLE t"), created);
        assert_eq!(rows(&mut other, "SELECT count(*) FROM atoll.indexes WHERE name = 'u'"), ["0"]);
        assert_eq!(expect_sql_error(&mut other, "DROP INDEX u").0, "42704");
        run(&mut other, &format!("BACKUP TO {location}"));
        for copy in ["CREATE TABLE copy (LIKE t INCLUDING ALL)", &format!("RESTORE TABLE t AS copy FROM {location}")] {
            run(&mut other, copy);
            run(&mut other, "INSERT INTO copy VALUES (1001, -99, 99, NULL), (1002, -99, 99, NULL)");
            run(&mut other, "DROP TABLE copy");
        }
        run(&mut waiter, "SET lock_timeout = '100ms'");
        for sql in ["ALTER TABLE t DROP n", "TRUNCATE t", "DROP TABLE t", "CREATE INDEX CONCURRENTLY ON t (v)"] {
            assert_eq!(expect_sql_error(&mut waiter, sql).0, "55P03", "{sql}");
        }
    });
    assert_eq!(sqlstate(result), None);
    check_enforced(&mut other);
    run(&mut other, "DELETE FROM p WHERE id = 1");
    assert_eq!(rows(&mut other, "SELECT count(*) FROM t WHERE v = 1"), ["0"]);
    assert_eq!(rows(&mut other, "SELECT id FROM t WHERE n IN (0, 200, 300) ORDER BY 1"), ["0", "200"]);
    Ok(())
}

fn failures_leave_nothing(first: &dyn Server, second: &dyn Server) {
    let mut client = connect_online(first);
    let mut other = connect(second);
    run(&mut other, TABLES);
    let definitions = rows(&mut other, DEFINITIONS);

    run(&mut other, "UPDATE t SET n = -10 WHERE id = 200");
    assert_eq!(expect_sql_error(&mut client, CHANGE).0, "23514");
    assert!(admits_violations(&mut other));
    run(&mut other, "UPDATE t SET n = 200 WHERE id = 200");

    let process = rows(&mut client, "SELECT pg_backend_pid()").concat();
    let is_active = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {process} AND state = 'active'");
    for (signal, expected) in [("cancel", "57014"), ("terminate", "57P01")] {
        let result = while_paused(first, &mut client, CHANGE, || {
            run(&mut other, &format!("SELECT pg_{signal}_backend({process})"));
            await_query_result(&mut other, &is_active, &["0"]);
        });
        assert_eq!(sqlstate(result).as_deref(), Some(expected));
        if signal == "cancel" {
            assert!(admits_violations(&mut other));
            run(&mut client, "SELECT pg_advisory_unlock_all()");
        }
    }
    await_cleanup(&mut other);
    assert_eq!(rows(&mut other, DEFINITIONS), definitions);
}

fn works_in_blocks(first: &dyn Server, second: &dyn Server) {
    let mut client = connect_online(first);
    let mut other = connect(second);
    run(&mut other, TABLES);
    let definitions = rows(&mut other, DEFINITIONS);

    // The block has read the table, and has written to another.
    let block = format!("BEGIN; CREATE TABLE versions AS SELECT count(*) FROM t; {CHANGE}");
    let result = while_paused(first, &mut client, &block, || run(&mut other, "UPDATE t SET s = 'x' WHERE id = 1"));
    assert_eq!(sqlstate(result), None);
    assert_eq!(rows(&mut other, DEFINITIONS), definitions);
    run(&mut client, "ROLLBACK");
    assert!(admits_violations(&mut other));

    let violations = VIOLATIONS.map(|(write, _)| write).join("; ");
    let handled = format!("DO $do$ BEGIN {CHANGE}; RAISE 'undo'; EXCEPTION WHEN raise_exception THEN NULL; END $do$");
    for undone in [format!("SAVEPOINT s; {CHANGE}; ROLLBACK TO s"), handled] {
        run(&mut client, &format!("BEGIN; {undone}; {violations}; COMMIT"));
        run(&mut other, "DELETE FROM t WHERE id > 1000");
        assert_eq!(rows(&mut other, DEFINITIONS), definitions);
    }
    run(&mut client, "BEGIN; SAVEPOINT s");
    assert_eq!(expect_sql_error(&mut client, "ALTER TABLE t ADD UNIQUE (n), ADD CHECK (n < 0)").0, "23514");
    run(&mut client, "ROLLBACK TO s");
    assert!(admits_violations(&mut other));
    assert!(client.run(CHANGE, Protocol::Extended).is_ok());
    run(&mut client, "COMMIT");
    check_enforced(&mut other);
    run(&mut client, "BEGIN ISOLATION LEVEL SERIALIZABLE; CREATE INDEX ON t (s); COMMIT");

    // A writer of the table waits for the block, whose side transaction waits for that writer.
    run(&mut client, "CREATE TABLE locked AS SELECT 1 AS n");
    run(&mut client, "BEGIN; UPDATE locked SET n = 2");
    run(&mut other, "BEGIN; UPDATE t SET s = 'y' WHERE id = 1");
    let mut results = thread::scope(|scope| {
        let writer = scope.spawn(|| other.query("UPDATE locked SET n = 3; ROLLBACK"));
        [sqlstate(client.query("CREATE INDEX ON t (v); ROLLBACK")), sqlstate(writer.join().expect("no panic"))]
    });
    results.sort();
    assert_eq!(results, [None, Some("40P01".to_owned())]);
}

/// Changes the table in each way while another node writes to it.
fn writers_continue(first: &dyn Server, second: &dyn Server) {
    let mut client = connect_online(first);
    let mut writer = connect(second);
    let mut rng = Rng::new(1);
    run(&mut writer, TABLES);
    let has_ended = AtomicBool::new(false);
    let results = thread::scope(|scope| {
        let changes = scope.spawn(|| {
            let statements = ["CREATE INDEX ON t (v)", CHANGE, "CREATE INDEX ON t (lower(s))", "REINDEX TABLE t"];
            let results = statements.map(|sql| sqlstate(client.query(sql)));
            has_ended.store(true, Ordering::Relaxed);
            results
        });
        let mut fresh = 2000;
        while !has_ended.load(Ordering::Relaxed) {
            fresh += 1;
            let writes = ["UPDATE t SET n = #", "UPDATE t SET s = '#'", "UPDATE t SET id = #", "DELETE FROM t"];
            let write = rng.pick(&writes).replace('#', &fresh.to_string());
            run(&mut writer, &format!("{write} WHERE id = {}", 8 + rng.below(200)));
            run(&mut writer, &format!("INSERT INTO t VALUES (-{fresh}, {fresh} * 1000, 1, '')"));
        }
        changes.join().expect("the client does not panic")
    });
    assert_eq!(results, [None, None, None, None]);
    check_enforced(&mut writer);
    assert_eq!(verify_findings(&mut writer, "VERIFY TABLE t"), [""; 0]);
}

#[test]
fn works_in_a_standalone_server() -> io::Result<()> {
    let mut atoll = Atoll::start();
    run(&mut connect(&atoll), GATE);
    parts_are_enforced_and_hidden(&atoll, &atoll)?;
    failures_leave_nothing(&atoll, &atoll);
    works_in_blocks(&atoll, &atoll);
    writers_continue(&atoll, &atoll);

    run(&mut connect(&atoll), TABLES);
    let mut keeper = connect(&atoll);
    let mut client = connect_online(&atoll);
    run(&mut keeper, "SELECT pg_advisory_lock(1)");
    let statement = thread::spawn(move || client.query(CHANGE));
    await_query_result(&mut keeper, "SELECT pg_try_advisory_xact_lock(2)", &["f"]);
    atoll.kill();
    assert!(statement.join().expect("the client does not panic").is_err());
    atoll.restart()?;
    // The statement can run again at once, with the same names.
    run(&mut connect_online(&atoll), CHANGE);
    check_enforced(&mut connect(&atoll));
    Ok(())
}

#[test]
fn works_across_nodes() -> io::Result<()> {
    let cluster = Cluster::start(3);
    run(&mut connect(cluster.node(1)), GATE);
    parts_are_enforced_and_hidden(cluster.node(2), cluster.node(3))?;
    failures_leave_nothing(cluster.node(2), cluster.node(3));
    works_in_blocks(cluster.node(2), cluster.node(3));
    cluster.set_default_layout("spread");
    writers_continue(cluster.node(2), cluster.node(3));
    Ok(())
}

#[test]
fn crash_of_the_owner_leaves_nothing() -> io::Result<()> {
    let mut cluster = Cluster::start(3);
    cluster.wait_for_default_groups()?;
    let owner = cluster.coordinator()?;
    let survivor = owner % 3 + 1;
    let mut keeper = connect(cluster.node(survivor));
    run(&mut keeper, &format!("{GATE}; {TABLES}"));
    let definitions = rows(&mut keeper, DEFINITIONS);
    run(&mut keeper, "SELECT pg_advisory_lock(1)");
    let mut client = connect_online(cluster.node(owner));
    let statement = thread::spawn(move || client.query(CHANGE));
    await_query_result(&mut keeper, "SELECT pg_try_advisory_xact_lock(2)", &["f"]);
    cluster.kill(owner);
    assert!(statement.join().expect("the client does not panic").is_err());
    drop(keeper);
    let mut other = connect(cluster.node(survivor));
    await_cleanup(&mut other);
    assert_eq!(rows(&mut other, DEFINITIONS), definitions);
    run(&mut connect_online(cluster.node(survivor)), CHANGE);
    check_enforced(&mut other);
    Ok(())
}

#[test]
fn blocking_statement_warns_first_or_fails() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, TABLES);
    let block = "BEGIN; UPDATE t SET v = 1 WHERE id = 1; CREATE INDEX ON t (n)";
    run(&mut client, block);
    assert_eq!(client.notices(), [""; 0]);
    run(&mut client, "ROLLBACK");
    run(&mut client, "SET atoll.online_ddl_threshold = 200");

    // The warning arrives while the statement still waits for a writer.
    let mut writer = connect(&atoll);
    run(&mut writer, "BEGIN; DELETE FROM t WHERE id = 2");
    assert!(client.set_timeout(Duration::from_secs(1)).is_ok());
    assert_eq!(sqlstate(client.query(block)).as_deref(), Some("lost"));
    assert_eq!(client.notices(), ["statement blocks writes to large table \"t\""]);
    drop((client, writer));

    let mut client = connect_online(&atoll);
    let error = expect_sql_error(&mut client, block);
    assert_eq!(error, ("55000".to_owned(), "statement would block writes to large table \"t\"".to_owned()));
    run(&mut client, "ROLLBACK");
    assert_eq!(expect_sql_error(&mut client, "ALTER TABLE p ADD extra int; CREATE INDEX ON t (n)").0, "55000");
    run(&mut client, "BEGIN; CREATE TABLE own AS TABLE t; CREATE INDEX ON own (n); COMMIT");
}

#[test]
fn large_change_after_ddl_warns_once_or_fails() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE small (n int)");
    run(&mut client, "INSERT INTO t SELECT generate_series(1, 2000); SET atoll.online_ddl_threshold = 2000");
    let alter = "BEGIN; ALTER TABLE t ADD cents bigint";
    for _ in 0..2 {
        run(&mut client, &format!("{alter}; UPDATE t SET cents = id; UPDATE t SET n = id"));
        assert_eq!(client.notices(), ["statement blocks writes to large table \"t\""]);
        run(&mut client, "SET atoll.blocking_ddl = error");
        assert_eq!(expect_sql_error(&mut client, "DELETE FROM t").0, "55000");
        run(&mut client, "ROLLBACK");
    }

    run(&mut client, "SET atoll.blocking_ddl = error");
    for change in [
        "UPDATE t SET cents = id",
        "INSERT INTO small SELECT id FROM t",
        "MERGE INTO t USING generate_series(1, 2000) i ON id = i WHEN MATCHED THEN UPDATE SET cents = i",
        "WITH gone AS (DELETE FROM t RETURNING id) SELECT count(*) FROM gone",
        "DO $$ BEGIN UPDATE t SET cents = id; END $$",
    ] {
        assert_eq!(expect_sql_error(&mut client, &format!("{alter}; {change}")).0, "55000", "{change}");
        run(&mut client, "ROLLBACK");
    }
    for block in [
        "ALTER TABLE t ADD cents bigint; UPDATE t SET cents = id WHERE id < 2000",
        "ALTER TABLE small ADD m int; UPDATE t SET n = id",
        "CREATE TABLE own AS TABLE t; ALTER TABLE own ADD m int; UPDATE own SET m = id",
        "LOCK TABLE t; UPDATE t SET n = id",
    ] {
        run(&mut client, &format!("BEGIN; {block}; ROLLBACK"));
    }
}

#[test]
fn many_small_changes_after_ddl_warn_once_or_fail() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE copied (n int)");
    run(&mut client, "INSERT INTO t SELECT generate_series(1, 2100); SET atoll.online_ddl_threshold = 1000");
    let alter = "ALTER TABLE t ADD cents bigint";
    let batches = "UPDATE t SET n = 1 WHERE id <= 300; ".repeat(7);
    let repeat = |change: &str| format!("DO $$ BEGIN FOR i IN 1..2100 LOOP {change}; END LOOP; END $$");
    for changes in [batches, repeat("UPDATE t SET n = i WHERE id = i"), repeat("INSERT INTO copied VALUES (i)")] {
        run(&mut client, "SET atoll.blocking_ddl = warn");
        run(&mut client, &format!("BEGIN; {alter}; {changes}; ROLLBACK"));
        assert_eq!(client.notices(), ["statement blocks writes to large table \"t\""], "{changes}");
        run(&mut client, "SET atoll.blocking_ddl = error");
        assert_eq!(expect_sql_error(&mut client, &format!("BEGIN; {alter}; {changes}")).0, "55000", "{changes}");
        run(&mut client, "ROLLBACK");
        // The rows before the DDL do not count.
        run(&mut client, &format!("BEGIN; {changes}; {alter}; UPDATE t SET n = 2 WHERE id < 1000; ROLLBACK"));
    }
}

#[test]
fn widening_does_not_rewrite_many_rows_under_the_lock() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, many int, few int, minor smallint, UNIQUE (id, minor))");
    run(&mut client, "CREATE INDEX ON t (many); CREATE INDEX ON t (few)");
    run(
        &mut client,
        "INSERT INTO t SELECT i, 2147483647, CASE WHEN i > 1 THEN 2147483647 END, -32768 \
         FROM generate_series(1, 1000) i",
    );
    run(&mut client, "SET atoll.online_ddl_threshold = 1000; SET atoll.blocking_ddl = error");
    // Nothing can be prepared once the block has written to the table or altered it.
    for earlier in ["UPDATE t SET few = NULL WHERE id = 1", "ALTER TABLE t ADD extra int"] {
        run(&mut client, &format!("BEGIN; {earlier}; ALTER TABLE t ALTER few TYPE bigint"));
        assert_eq!(expect_sql_error(&mut client, "ALTER TABLE t ALTER many TYPE bigint").0, "55000");
        run(&mut client, "ROLLBACK");
        let block = format!("BEGIN; {earlier}; ALTER TABLE t ALTER many TYPE bigint");
        assert_eq!(expect_sql_error(&mut client, &block).0, "55000");
        run(&mut client, "ROLLBACK");
    }

    run(
        &mut client,
        "CREATE FUNCTION tell() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE NOTICE 'converted'; END $$; \
         CREATE EVENT TRIGGER tell ON table_rewrite EXECUTE FUNCTION tell()",
    );
    for (column, expected) in [("few", &[][..]), ("many", &["converted"][..]), ("minor", &["converted"][..])] {
        run(&mut client, &format!("ALTER TABLE t ALTER {column} TYPE bigint"));
        assert_eq!(client.notices(), expected, "{column}");
    }
    let count = "SELECT count(*), count(few) FROM t WHERE many = 2147483647 AND minor = -32768";
    assert_eq!(rows(&mut client, count), ["1000,999"]);
    assert_eq!(verify_findings(&mut client, "VERIFY TABLE t"), [""; 0]);
}

/// Side transactions would compute other values for each of these conversions.
#[test]
fn conversions_see_the_changes_of_their_block() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "SET atoll.online_ddl_threshold = 0; CREATE TABLE m (n int); CREATE TYPE e AS ENUM ('x')");
    run(&mut client, "CREATE FUNCTION f(bigint) RETURNS int IMMUTABLE RETURN 1");
    run(&mut client, "CREATE FUNCTION is_listed(v int) RETURNS bool STABLE RETURN v IN (TABLE m)");
    run(&mut client, "CREATE DOMAIN listed AS int CHECK (is_listed(VALUE))");
    run(&mut client, "CREATE FUNCTION total() RETURNS bigint IMMUTABLE LANGUAGE sql AS 'SELECT count(*) FROM m'");
    let overload = "CREATE FUNCTION f(int) RETURNS int IMMUTABLE RETURN 2";
    let mut check = |value: &str, change: &str, conversion: &str, expected: &str| {
        run(&mut client, &format!("DROP TABLE IF EXISTS t; CREATE TABLE t AS SELECT {value} AS v"));
        run(&mut client, &format!("BEGIN; {change}; ALTER TABLE t ALTER v TYPE {conversion}"));
        assert_eq!(rows(&mut client, "TABLE t"), [expected], "{conversion}");
        run(&mut client, "ROLLBACK");
    };
    check("'m'::regclass", "SELECT 1", "text", "m");
    check("'x'::e", "ALTER TYPE e RENAME VALUE 'x' TO 'y'", "text", "y");
    check("ROW(1)::m", "ALTER TABLE m RENAME n TO k", "jsonb USING to_jsonb(v)", r#"{"k": 1}"#);
    check("lo_from_bytea(0, 'a')", "SELECT lo_put(v, 0, 'b') FROM t", "bytea USING lo_get(v)", r"\x62");
    check("1", overload, "int USING f(v)", "2");
    check("1", "INSERT INTO m VALUES (1)", "listed", "1");
    check("1", "INSERT INTO m VALUES (1)", "bigint USING v + total()", "2");
    // This comes last, because a user-defined cast affects every expression.
    run(&mut client, "CREATE FUNCTION to_e(v int) RETURNS e STABLE RETURN (SELECT 'x'::e FROM m WHERE n = v)");
    run(&mut client, "CREATE CAST (int AS e) WITH FUNCTION to_e(int) AS ASSIGNMENT");
    run(&mut client, "INSERT INTO m VALUES (1); ALTER TABLE t ALTER v TYPE e");
    assert_eq!(rows(&mut client, "TABLE t"), ["x"]);
}

#[test]
fn preparation_needs_the_privileges_of_the_statement() {
    let atoll = Atoll::start();
    let mut admin = connect(&atoll);
    run(&mut admin, &format!("{TABLES}; CREATE ROLE app; GRANT ALL ON t TO app"));
    run(&mut admin, "REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    let mut client = connect_online(&atoll);
    run(&mut client, "SET ROLE app");
    assert_eq!(expect_sql_error(&mut client, "ALTER TABLE t ADD CHECK (n > 0)").0, "42501");
    run(&mut admin, "ALTER TABLE t OWNER TO app");
    for sql in ["CREATE INDEX ON t (n)", "ALTER TABLE t ADD FOREIGN KEY (v) REFERENCES p"] {
        assert_eq!(expect_sql_error(&mut client, sql).0, "42501", "{sql}");
    }
    run(&mut admin, "GRANT REFERENCES ON p TO app; GRANT CREATE ON SCHEMA public TO app");
    run(&mut client, "ALTER TABLE t ADD FOREIGN KEY (v) REFERENCES p, ADD UNIQUE (n), ADD CHECK (n > 0)");
}

#[test]
fn write_after_a_dropped_column_excludes_the_readers() {
    let atoll = Atoll::start();
    let mut reader = connect(&atoll);
    let mut owner = connect(&atoll);
    run(&mut owner, "CREATE TABLE t (id int PRIMARY KEY, a int, b int, v int); INSERT INTO t VALUES (1, 1, 1, 1)");
    run(&mut owner, "SET lock_timeout = '200ms'");
    run(&mut reader, "SET lock_timeout = '200ms'");
    run(&mut reader, "BEGIN; SELECT * FROM t");
    run(&mut owner, "BEGIN; UPDATE t SET v = 2; ALTER TABLE t DROP a; COMMIT");

    // Between this commit and the arrival of its catalog, a reader would find the new row without `b`.
    run(&mut owner, "BEGIN; ALTER TABLE t DROP b");
    assert_eq!(expect_sql_error(&mut owner, "UPDATE t SET v = 3").0, "55P03");
    run(&mut owner, "ROLLBACK");
    run(&mut reader, "COMMIT");
    run(&mut owner, "BEGIN; ALTER TABLE t DROP b; UPDATE t SET v = 3");
    assert_eq!(expect_sql_error(&mut reader, "SELECT * FROM t").0, "55P03");
    run(&mut owner, "COMMIT");
    assert_eq!(rows(&mut reader, "SELECT * FROM t"), ["1,3"]);
}

#[test]
fn query_reads_no_row_that_was_written_without_its_column() {
    let atoll = Atoll::start();
    let mut reader = connect(&atoll);
    let mut owner = connect(&atoll);
    run(&mut owner, "CREATE TABLE t (id int PRIMARY KEY, a int, b int, v int); INSERT INTO t VALUES (1, 1, 1, 1)");
    let mut sum_while_dropped = |reader: &mut Client, column: &str| {
        let sum = format!("SELECT sum({column}) FROM t WHERE id > length(x::text)");
        run(&mut owner, "SELECT pg_advisory_lock(1)");
        thread::scope(|scope| {
            scope.spawn(|| {
                await_query_result(&mut owner, "SELECT count(*) FROM pg_locks WHERE NOT granted", &["1"]);
                run(&mut owner, &format!("ALTER TABLE t DROP {column}"));
                run(&mut owner, "UPDATE t SET v = v + 1");
                run(&mut owner, "SELECT pg_advisory_unlock(1)");
            });
            let result = reader.query(&format!("SELECT 1 / coalesce(({sum}), 0) FROM pg_advisory_xact_lock(1) x"));
            result.err().map(|error| error.sqlstate().unwrap_or_default().to_owned())
        })
    };
    // The first read takes the snapshot, so the query starts again with the new definition. NULL would cause 22012.
    assert_eq!(sum_while_dropped(&mut reader, "a").as_deref(), Some("42703"));
    // A later statement of a transaction takes its snapshot when it begins.
    run(&mut reader, "BEGIN; SELECT count(*) FROM t");
    assert_eq!(sum_while_dropped(&mut reader, "b"), None);
}

/// A branch on another node takes the snapshot of a statement only with its first request.
#[test]
fn query_on_three_nodes_reads_no_row_that_was_written_without_its_column() {
    let cluster = Cluster::start(3);
    let mut owner = connect(cluster.node(3));
    run(&mut owner, "CREATE TABLE t (id int PRIMARY KEY, a int, b int, c int, d int, v int)");
    run(&mut owner, "INSERT INTO t VALUES (1, 1, 1, 1, 1, 1)");
    // At least one of the two nodes does not host the table. Each runs a scan and a lookup.
    for (node, column, comparison) in [(1, "a", ">="), (1, "b", "="), (2, "c", ">="), (2, "d", "=")] {
        let mut reader = connect(cluster.node(node));
        run(&mut reader, "SET atoll.relay = off");
        run(&mut reader, "BEGIN; SELECT count(*) FROM t");
        run(&mut owner, "SELECT pg_advisory_lock(1)");
        let value = format!("SELECT {column} FROM t WHERE id {comparison} 1 + length(x::text)");
        let sql = format!("SELECT coalesce(({value}), 0) FROM pg_advisory_xact_lock(1) x");
        let result = thread::scope(|scope| {
            let query = scope.spawn(|| reader.query(&sql));
            await_query_result(&mut owner, "SELECT count(*) FROM pg_locks WHERE NOT granted", &["1"]);
            run(&mut owner, &format!("ALTER TABLE t DROP {column}"));
            run(&mut owner, "UPDATE t SET v = v + 1");
            run(&mut owner, "SELECT pg_advisory_unlock(1)");
            query.join().expect("the reader does not panic")
        });
        match result {
            Ok(reply) => assert_eq!(reply.scalar(), Some("1"), "{sql}"),
            // A query that starts again finds the column missing.
            Err(error) => assert!(matches!(error.sqlstate(), Some("40001" | "42703")), "{sql}: {error}"),
        }
        run(&mut reader, "ROLLBACK");
    }
}
