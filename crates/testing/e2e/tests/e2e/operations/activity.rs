//! Tests for observing and cancelling other connections' statements, and for statement statistics.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, rows, run};
use std::time::{Duration, Instant};

/// Checks that one connection can find another's statement in `pg_stat_activity` and cancel it.
fn assert_cancels_other_backend(server: &dyn Server) {
    let mut client = server.connect().expect("should connect");
    let sleeper = std::thread::scope(|scope| {
        let sleeper = scope.spawn(|| {
            let mut other = server.connect().expect("should connect");
            let sleep_result = other.query("SELECT 'far away', pg_sleep(600)").map(|_| ());
            // The connection remains usable.
            (sleep_result, other.query("SELECT 1").map(|reply| reply.rows.len()))
        });
        let deadline = Instant::now() + Duration::from_secs(60);
        let cancel_sql = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity \
                     WHERE state = 'active' AND query LIKE '%far away%' AND pid <> pg_backend_pid()";
        while client.query(cancel_sql).expect("query should succeed").rows.is_empty() {
            assert!(Instant::now() < deadline, "statement did not appear in pg_stat_activity");
            std::thread::sleep(Duration::from_millis(20));
        }
        sleeper.join().expect("thread should not panic")
    });
    let (sleep_result, follow_up) = sleeper;
    assert_eq!(sleep_result.expect_err("statement should be cancelled").sqlstate(), Some("57014"));
    assert_eq!(follow_up.expect("connection should remain usable"), 1);
}

#[test]
fn cancels_other_backend_on_postgres() {
    assert_cancels_other_backend(&PostgreSql::start());
}

#[test]
fn cancels_other_backend_and_hides_statement_text_on_atoll() {
    let server = Atoll::start();
    assert_cancels_other_backend(&server);

    // An unprivileged role cannot see the text of other users' statements.
    let mut client = server.connect().expect("should connect");
    client.query("CREATE ROLE ann LOGIN").expect("CREATE ROLE should succeed");
    client.query("SET ROLE ann").expect("SET ROLE should succeed");
    let texts = "SELECT DISTINCT query FROM atoll.statements WHERE user_name = 'atoll'";
    assert_eq!(rows(&mut client, texts), ["<insufficient privilege>"]);
}

#[test]
fn statistics_count_statements_and_replica_accesses() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE SITE other");
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (fragments = 4, sites = 'main, other')");
    run(&mut client, "INSERT INTO t SELECT i, i FROM generate_series(1, 5000) g(i)");
    // The second iteration checks that a statement that was already bound is counted again after the statistics are
    // reset.
    for _ in 0..2 {
        run(&mut client, "SELECT pg_stat_statements_reset()");
        run(&mut client, "SELECT n FROM t WHERE id = 1; SELECT n FROM t WHERE id = 2; SELECT id FROM t WHERE n = 3");
        let statistics_sql =
            "SELECT query, calls, fragments, sites, advice FROM atoll.statements WHERE fragments > 0 ORDER BY 1";
        let expected =
            ["SELECT id FROM t WHERE n = $1,1,4,2,CREATE INDEX ON t (n)", "SELECT n FROM t WHERE id = $1,2,2,2,-"];
        assert_eq!(rows(&mut client, statistics_sql), expected);
        assert_eq!(rows(&mut client, "SELECT sum(reads), sum(writes) FROM atoll.replica_uses"), ["6,0"]);
    }
    run(&mut client, "DELETE FROM t WHERE id = 9");
    let written_fragments_sql =
        "SELECT name FROM atoll.fragments JOIN atoll.replica_uses USING (fragment_id) WHERE writes > 0";
    assert_eq!(rows(&mut client, written_fragments_sql), rows(&mut client, "SELECT atoll.locate('t', 9)"));
    assert!(client.query("SELECT nobody FROM t").is_err());
    assert_eq!(rows(&mut client, "SELECT sum(statements), sum(failed) FROM atoll.history"), ["9,1"]);
    let columns_sql = "SELECT column_name FROM information_schema.tables NATURAL JOIN information_schema.columns \
                  WHERE table_schema = 'atoll' AND table_name = 'site_states' ORDER BY ordinal_position";
    assert_eq!(rows(&mut client, columns_sql), ["site", "state"]);
}

#[test]
fn history_counts_each_failed_command_and_commit_once() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, parent int REFERENCES t DEFERRABLE INITIALLY DEFERRED)");
    let failing = [
        "DO $$BEGIN RAISE 'no'; END$$",
        "INSERT INTO t VALUES (1, 1), (1, 1)",
        "INSERT INTO t VALUES (1, 2)",
        "BEGIN; INSERT INTO t VALUES (1, 2); COMMIT",
    ];
    for (count, sql) in (1..).zip(failing) {
        assert!(client.query(sql).is_err(), "{sql}");
        assert_eq!(rows(&mut client, "SELECT sum(failed) FROM atoll.history"), [format!("{count}")], "{sql}");
    }
}
