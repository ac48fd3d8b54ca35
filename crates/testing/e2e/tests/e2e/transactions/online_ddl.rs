//! Tests of DDL that runs alongside other transactions: concurrent index builds, validation and temporary tables.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::{io, thread};

/// A function that waits for advisory lock 1 if its argument is 7.
const GATE: &str = "CREATE FUNCTION gate(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN \
                    IF n = 7 THEN PERFORM pg_advisory_lock(2), pg_advisory_lock(1), pg_advisory_unlock_all(); END IF; \
                    RETURN n; END $$";
const IS_VALID: &str = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'i'::regclass";

fn create_table(client: &mut Client, placement: &str, count: u32) {
    println!("table with {placement}");
    run(client, "DROP TABLE IF EXISTS t");
    run(client, &format!("CREATE TABLE t (id int PRIMARY KEY, n int, v int) WITH ({placement})"));
    run(client, &format!("INSERT INTO t SELECT n, n, 0 FROM generate_series(1, {count}) n"));
}

/// Runs `sql` until it reaches the [`GATE`], calls `meanwhile`, and lets it finish.
fn while_paused(server: &dyn Server, sql: &str, meanwhile: impl FnOnce()) {
    let mut keeper = connect(server);
    let mut client = connect(server);
    run(&mut keeper, "SELECT pg_advisory_lock(1)");
    thread::scope(|scope| {
        scope.spawn(|| run(&mut client, sql));
        await_query_result(&mut keeper, "SELECT pg_try_advisory_xact_lock(2)", &["f"]);
        meanwhile();
        run(&mut keeper, "SELECT pg_advisory_unlock(1)");
    });
}

fn check_index(client: &mut Client) {
    assert_eq!(rows(client, IS_VALID), ["t"]);
    let query = |key: &str| format!("SELECT id, v FROM t WHERE {key} BETWEEN -99999 AND 99999 ORDER BY id");
    assert_eq!(rows(client, &query("n")), rows(client, &query("n + 0")));
}

fn builds_under_writes(first: &dyn Server, second: &dyn Server, placement: &str) {
    let mut builder = connect(first);
    let mut writer = connect(second);
    let mut rng = Rng::new(1);
    create_table(&mut builder, placement, 300);
    run(&mut builder, "INSERT INTO t SELECT n, 1 FROM generate_series(301, 303) n");
    let create = "CREATE UNIQUE INDEX CONCURRENTLY i ON t (n) INCLUDE (v)";
    assert_eq!(expect_sql_error(&mut builder, create).0, "23505");
    assert_eq!(rows(&mut writer, IS_VALID), ["f"]);
    assert_eq!(rows(&mut writer, "SELECT count(*) FROM t WHERE n = 1"), ["4"]);
    assert_eq!(expect_sql_error(&mut writer, "CREATE TABLE c (n int REFERENCES t (n))").0, "42830");
    run(&mut builder, "DELETE FROM t WHERE id > 300");
    let mut fresh = 1000;
    for sql in ["REINDEX INDEX CONCURRENTLY i", create, "CREATE INDEX CONCURRENTLY i ON t (n)"] {
        thread::scope(|scope| {
            let build = scope.spawn(|| run(&mut builder, sql));
            while !build.is_finished() {
                fresh += 1;
                let changes = ["UPDATE t SET n = #", "UPDATE t SET v = #", "UPDATE t SET id = -#", "DELETE FROM t"];
                let change = rng.pick(&changes).replace('#', &fresh.to_string());
                run(&mut writer, &format!("{change} WHERE id = {}", rng.below(300)));
                run(&mut writer, &format!("INSERT INTO t VALUES ({fresh}, -{fresh}, 0)"));
            }
        });
        check_index(&mut writer);
        run(&mut builder, "DROP INDEX i");
    }
}

/// Above READ COMMITTED, a validation must tell the writes of others from those of its own transaction.
fn validates_all_rows(server: &dyn Server, placement: &str, earlier: &[&str]) {
    let mut client = connect(server);
    let mut writer = connect(server);
    create_table(&mut client, placement, 9);
    for earlier in earlier {
        let begin = format!("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT * FROM t; {earlier}");
        let add = "ALTER TABLE t ADD CHECK (n > 0)";
        run(&mut client, &format!("{begin}; {add}; ROLLBACK"));
        for write in ["INSERT INTO t VALUES (0, 0)", "UPDATE t SET n = 0 WHERE id = 9"] {
            run(&mut client, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT * FROM t");
            run(&mut writer, write);
            run(&mut client, earlier);
            assert_eq!(expect_sql_error(&mut client, add).0, "40001", "{earlier}; {write}");
            run(&mut client, "ROLLBACK");
            run(&mut writer, "DELETE FROM t WHERE id = 0; UPDATE t SET n = id");
        }
    }
}

#[test]
fn works_on_every_engine() -> io::Result<()> {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut mariadb = MariaDb::start(&[])?;
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(&mut client, &format!("CREATE SITE my ENGINE mysql OPTIONS (url '{}')", mariadb.fresh_database()?));
    run(&mut client, "CREATE SITE m1; CREATE SITE m2; CREATE SITE m3");
    run(&mut client, "CREATE SITE members ENGINE quorum OPTIONS (members 'm1, m2, m3')");
    let own_writes = "DELETE FROM t WHERE id = 1; UPDATE t SET v = 1 WHERE id = 2; INSERT INTO t VALUES (20, 20)";
    let earlier = ["SELECT 1", own_writes, "ALTER TABLE t ADD extra int"];
    for site in ["main", "pg", "my", "members"] {
        let placement = format!("sites = '{site}', fragments = 2");
        builds_under_writes(&atoll, &atoll, &placement);
        // MySQL cannot alter a table that the transaction has read.
        validates_all_rows(&atoll, &placement, &earlier[..if site == "my" { 2 } else { 3 }]);
    }

    // A failed build can be completed after the table has moved to an external database.
    run(&mut client, "CREATE TABLE moved (id int PRIMARY KEY, n int, s text) WITH (sites = 'main')");
    run(&mut client, "INSERT INTO moved VALUES (1, 1, 'a'), (2, 0, 'a')");
    assert_eq!(expect_sql_error(&mut client, "CREATE INDEX CONCURRENTLY by_s ON moved (s) WHERE 1 / n > 0").0, "22012");
    run(&mut client, "ALTER TABLE moved SET (sites = 'pg')");
    assert_eq!(expect_sql_error(&mut client, "REINDEX INDEX CONCURRENTLY by_s").0, "22012");
    run(&mut client, "DELETE FROM moved WHERE id = 2");
    run(&mut client, "REINDEX INDEX CONCURRENTLY by_s");
    run(&mut client, "SET enable_seqscan = off");
    assert_eq!(rows(&mut client, "SELECT id FROM moved WHERE s = 'a' AND 1 / n > 0"), ["1"]);
    Ok(())
}

fn blocks_no_writer(first: &dyn Server, second: &dyn Server) {
    let mut writer = connect(second);
    let mut idle = connect(second);
    create_table(&mut writer, "fragments = 1", 1100);
    run(&mut writer, GATE);
    while_paused(first, "CREATE INDEX CONCURRENTLY i ON t (gate(n))", || {
        // This row moves to a key that the build has passed.
        run(&mut writer, "UPDATE t SET id = 0 WHERE id = 1100; INSERT INTO t VALUES (-1, -1)");
        run(&mut writer, "CREATE TABLE other ()");
        assert_eq!(rows(&mut writer, IS_VALID), ["f"]);
    });
    assert_eq!(rows(&mut writer, "SELECT id FROM t WHERE gate(n) IN (-1, 1, 1100) ORDER BY 1"), ["-1", "0", "1"]);
    run(&mut writer, "ALTER TABLE t ADD CONSTRAINT c CHECK (gate(n) > -9) NOT VALID");
    let validate = "ALTER TABLE t VALIDATE CONSTRAINT c";
    for sql in ["REINDEX TABLE CONCURRENTLY t", &format!("BEGIN; {validate}; ROLLBACK"), validate] {
        while_paused(first, sql, || run(&mut writer, "UPDATE t SET n = n + 1 WHERE id = 1050"));
    }

    // A build that has waited for an idle writer leaves no request that blocks the others.
    run(&mut idle, "BEGIN; DELETE FROM t WHERE id = 1");
    let mut builder = connect(first);
    run(&mut builder, "SET lock_timeout = '200ms'");
    assert_eq!(expect_sql_error(&mut builder, "CREATE INDEX CONCURRENTLY ON t (v)").0, "55P03");
    run(&mut writer, "DELETE FROM t WHERE id = 2");
    run(&mut idle, "COMMIT");
}

/// A rewrite runs between two transactions of a build, and builds the index under another ID.
fn rewrite_completes_a_build(server: &dyn Server) {
    let mut rewriter = connect(server);
    let mut observer = connect(server);
    create_table(&mut rewriter, "fragments = 1", 1100);
    let waiters = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    for build in ["CREATE INDEX CONCURRENTLY i ON t (gate(n))", "REINDEX INDEX CONCURRENTLY i"] {
        thread::scope(|scope| {
            let rewriter = &mut rewriter;
            while_paused(server, build, || {
                scope.spawn(move || run(rewriter, "ALTER TABLE t ALTER v TYPE int USING v + 1"));
                await_query_result(&mut observer, waiters, &["2"]);
            });
        });
        assert_eq!(rows(&mut observer, IS_VALID), ["t"]);
        assert_eq!(rows(&mut observer, "SELECT id FROM t WHERE gate(n) IN (1, 1100) ORDER BY 1"), ["1", "1100"]);
    }
}

fn temporary_tables_block_no_ddl(first: &dyn Server, second: &dyn Server) {
    let mut client = connect(first);
    let mut other = connect(second);
    run(&mut other, "CREATE ROLE app; CREATE TYPE mood AS ENUM ('ok'); CREATE TABLE p (n int); GRANT ALL ON p TO app");
    run(&mut client, "SET ROLE app");
    run(&mut client, "BEGIN; CREATE TEMP TABLE a (id serial PRIMARY KEY); INSERT INTO a DEFAULT VALUES; SAVEPOINT s");
    run(&mut client, "CREATE TEMP TABLE b AS SELECT 1 n; CREATE INDEX ON b (n)");
    for n in 0..9 {
        run(&mut other, &format!("ALTER TABLE p ADD c{n} int; CREATE TEMP TABLE a{n} ()"));
    }
    assert_eq!(rows(&mut client, "INSERT INTO p (c8) SELECT id + n FROM a, b RETURNING c8"), ["2"]);
    run(&mut client, "ROLLBACK TO s; INSERT INTO a DEFAULT VALUES; INSERT INTO p SELECT id FROM a");
    thread::scope(|scope| {
        scope.spawn(|| run(&mut other, "ALTER TABLE p ADD last int"));
        await_query_result(&mut connect(second), "SELECT count(*) > 0 FROM atoll.waits", &["t"]);
        run(&mut client, "COMMIT");
    });
    assert_eq!(rows(&mut client, "SELECT n FROM p JOIN a ON n = id WHERE last IS NULL ORDER BY 1"), ["1", "2"]);
    assert_eq!(expect_sql_error(&mut client, "TABLE b").0, "42P01");
    assert_eq!(rows(&mut client, "SELECT tablename FROM pg_tables WHERE tableowner = 'app'"), ["a"]);

    run(&mut client, "CREATE TEMP TABLE c AS SELECT 'ok'::mood");
    assert_eq!(expect_sql_error(&mut other, "DROP TYPE mood").0, "2BP01");
}

#[test]
fn works_in_a_standalone_server() {
    let atoll = Atoll::start();
    blocks_no_writer(&atoll, &atoll);
    rewrite_completes_a_build(&atoll);
    temporary_tables_block_no_ddl(&atoll, &atoll);
}

#[test]
fn works_across_nodes() {
    let cluster = Cluster::start(3);
    builds_under_writes(cluster.node(2), cluster.node(3), "fragments = 3, replicas = 2");
    blocks_no_writer(cluster.node(2), cluster.node(3));
    temporary_tables_block_no_ddl(cluster.node(2), cluster.node(3));
}

#[test]
fn failed_build_resumes_after_a_crash() -> io::Result<()> {
    let mut atoll = Atoll::start();
    let mut client = connect(&atoll);
    create_table(&mut client, "fragments = 1", 1100);
    for (name, key) in [("i", "(n + 0 / (n - 1100))"), ("j", "(1 / (n - 1100))")] {
        assert_eq!(expect_sql_error(&mut client, &format!("CREATE INDEX CONCURRENTLY {name} ON t ({key})")).0, "22012");
    }
    atoll.kill();
    atoll.restart()?;
    let mut client = connect(&atoll);
    run(&mut client, "DELETE FROM t WHERE n IN (1, 1100); REINDEX INDEX j");
    run(&mut client, "REINDEX INDEX CONCURRENTLY i");
    assert_eq!(
        rows(&mut client, "SELECT id FROM t WHERE n + 0 / (n - 1100) IN (1, 2, 1099) ORDER BY 1"),
        ["2", "1099"]
    );
    assert_eq!(rows(&mut client, "SELECT bool_and(indisvalid) FROM pg_index"), ["t"]);
    Ok(())
}
