//! Tests reads that wait for the outcome of another transaction's commit.
//!
//! The commit stays undecided because a deferred trigger delays its prepare at PostgreSQL.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::PostgreSql;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::thread;

/// The node that stores `local`, and that leads the group of `replicated`.
const DATA_NODE: usize = 2;

const SCAN: &str = "SELECT sum(n) FROM replicated";
const IN_SNAPSHOT: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT n FROM local WHERE id = 1";

/// The node of a client, its statement, and the site at which that waits.
const READS: [(usize, &str, &str); 6] = [
    (DATA_NODE, "SELECT n FROM replicated WHERE id = 1", "g"),
    (3, "SELECT n FROM replicated WHERE id = 1", "g"),
    (DATA_NODE, SCAN, "g"),
    (3, "DECLARE c CURSOR WITH HOLD FOR SELECT n FROM replicated ORDER BY n", "g"),
    (DATA_NODE, IN_SNAPSHOT, "node 2"),
    (3, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT sum(n) FROM local", "node 2"),
];

/// Creates the tables. The prepare of a change to `outside` waits for an advisory lock at PostgreSQL.
fn create_tables(client: &mut Client, postgres: &PostgreSql) {
    run(client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(client, "CREATE SITE g ENGINE quorum OPTIONS (members 'node2, node3, main')");
    for (table, site) in [("replicated", "g"), ("local", "node2"), ("outside", "pg")] {
        run(client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int) TABLESPACE {site}"));
        run(client, &format!("INSERT INTO {table} VALUES (1, 0)"));
    }
    let mut direct = connect(postgres);
    let table = rows(&mut direct, "SELECT oid::regclass FROM pg_class WHERE relname ~ '^f[0-9]+$'").concat();
    run(
        &mut direct,
        &format!(
            "CREATE FUNCTION public.delay() RETURNS trigger LANGUAGE plpgsql
               AS $$ BEGIN PERFORM pg_advisory_lock(7), pg_advisory_unlock(7); RETURN NULL; END $$;
             CREATE CONSTRAINT TRIGGER delay AFTER UPDATE ON {table} INITIALLY DEFERRED
               FOR EACH ROW EXECUTE FUNCTION public.delay()"
        ),
    );
}

#[test]
fn read_behind_an_undecided_commit_shows_its_wait_and_can_be_stopped() -> TestResult {
    let cluster = Cluster::start_unreplicated(3);
    let postgres = PostgreSql::start_with(&["max_prepared_transactions=16"]);
    let mut observer = connect(cluster.node(1));
    let mut direct = connect(&postgres);
    create_tables(&mut observer, &postgres);
    for (node, read, site) in READS {
        run(&mut direct, "SELECT pg_advisory_lock(7)");
        let mut writer = connect(cluster.node(1));
        run(&mut writer, "BEGIN; UPDATE replicated SET n = n + 1; UPDATE local SET n = n + 1");
        run(&mut writer, "UPDATE outside SET n = n + 1");
        let commit = thread::spawn(move || writer.query("COMMIT"));
        let mut reader = connect(cluster.node(node));
        let pid = rows(&mut reader, "SELECT pg_backend_pid()").concat();

        // The read succeeds until the transaction is prepared at its site.
        let waiting = thread::spawn(move || {
            loop {
                let result = reader.query(read);
                run(&mut reader, "ROLLBACK; CLOSE ALL");
                if let Err(error) = result {
                    return (reader, error);
                }
            }
        });
        let wait = format!(
            "SELECT a.wait_event_type, a.wait_event, s.wait_event, array_to_string(s.wait_sites, '+')
             FROM pg_stat_activity a JOIN atoll.sessions s USING (pid) WHERE pid = {pid}"
        );
        await_query_result(&mut observer, &wait, &[&format!("IPC,CommitOutcome,CommitOutcome,{site}")]);
        run(&mut observer, &format!("SELECT pg_cancel_backend({pid})"));
        let (mut reader, error) = waiting.join().map_err(|_| "the reader panicked")?;
        assert_eq!(error.sqlstate(), Some("57014"), "{read}: {error}");
        await_query_result(&mut observer, &wait, &["Client,ClientRead,ClientRead,"]);

        run(&mut reader, "SET statement_timeout = '100ms'");
        assert_eq!(expect_sql_error(&mut reader, read).0, "57014", "{read}");

        run(&mut direct, "SELECT pg_advisory_unlock(7)");
        commit.join().map_err(|_| "the writer panicked")??;
    }
    assert_eq!(rows(&mut observer, SCAN), [READS.len().to_string()]);
    Ok(())
}
