//! Fixed schedules of concurrent writes and interrupted commits. PostgreSQL validates their expectations.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error, Reply};
use std::time::Duration;

/// Enough keys to be in several replica groups.
const KEYS: [u32; 4] = [5, 12, 13, 14];

/// Runs each statement on each row, after another transaction has changed all rows since the snapshot.
fn assert_stale_writes_fail(server: &dyn Server, placement: &str, statements: &[&str]) {
    let a = &mut connect(server);
    let b = &mut connect(server);
    run(a, &format!("CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE, n int) {placement}"));
    run(a, &format!("INSERT INTO t SELECT id, id, 0 FROM unnest(ARRAY{KEYS:?}) id"));
    for statement in statements {
        for key in KEYS {
            run(a, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT n FROM t WHERE id = 5");
            run(b, "UPDATE t SET n = n + 1");
            let sql = statement.replace(":k", &key.to_string());
            assert_eq!(expect_sql_error(a, &sql).0, "40001", "{sql}");
            // Without a concurrent change the statement succeeds, also on the transaction's own version.
            run(a, &format!("ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE t; {sql}; {sql}; ROLLBACK"));
        }
    }
    run(a, "DROP TABLE t");
}

const UPSERTS: &[&str] = &[
    "INSERT INTO t VALUES (:k, :k, 0) ON CONFLICT (id) DO UPDATE SET n = 0",
    "INSERT INTO t VALUES (:k, :k, 0) ON CONFLICT (id) DO UPDATE SET n = 0 WHERE false",
    "INSERT INTO t VALUES (:k, :k, 0) ON CONFLICT (code) DO UPDATE SET n = 0",
    "INSERT INTO t VALUES (:k, :k, 0) ON CONFLICT DO NOTHING",
];

const WRITES_BY_KEY: &[&str] = &[
    "UPDATE t SET n = n + 1 WHERE id = :k",
    "UPDATE t SET n = 0 WHERE id = :k RETURNING n",
    "DELETE FROM t WHERE id = :k",
    "SELECT n FROM t WHERE id = :k FOR UPDATE",
    "MERGE INTO t USING (VALUES (:k)) s (k) ON id = k WHEN MATCHED THEN UPDATE SET n = 0",
];

/// Runs COMMIT while sending cancel requests.
fn cancel_commit(client: &mut Client) -> Result<Reply, Error> {
    let requests: Vec<_> = (0..2000).filter_map(|_| client.cancel_handle()).collect();
    std::thread::scope(|scope| {
        let commit = scope.spawn(|| client.query("COMMIT"));
        for cancel in requests.into_iter().take_while(|_| !commit.is_finished()) {
            cancel().expect("should send the cancel request");
            std::thread::sleep(Duration::from_millis(5));
        }
        commit.join().expect("client should not panic")
    })
}

fn interrupted_commit_reports_its_outcome(server: &dyn Server) {
    let observer = &mut connect(server);
    run(observer, "CREATE TABLE loaded (round int, id int, PRIMARY KEY (round, id))");
    for round in 0..4 {
        let client = &mut connect(server);
        run(client, &format!("BEGIN; INSERT INTO loaded SELECT {round}, generate_series(1, 3000)"));
        let result = match round % 2 {
            0 => client.query("SET LOCAL statement_timeout = '2ms'; COMMIT"),
            _ => cancel_commit(client),
        };
        assert!(result.as_ref().err().is_none_or(|error| error.sqlstate() == Some("57014")), "{result:?}");
        // A late cancel request can fail this too, but the locks are released either way.
        let _ = client.query("ROLLBACK");
        // The insert waits for a commit that is still running.
        let inserted =
            rows(observer, &format!("INSERT INTO loaded VALUES ({round}, 1) ON CONFLICT DO NOTHING RETURNING 1"));
        assert_eq!(inserted.is_empty(), result.is_ok(), "round {round}: {result:?}");
    }
}

fn deferred_trigger_can_be_cancelled(server: &dyn Server) {
    let client = &mut connect(server);
    run(
        client,
        "CREATE TABLE slow (id int);
         CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(20); RETURN NULL; END';
         CREATE CONSTRAINT TRIGGER stall AFTER INSERT ON slow INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION stall()",
    );
    run(client, "BEGIN; INSERT INTO slow VALUES (1)");
    assert_eq!(cancel_commit(client).expect_err("COMMIT should be cancelled").sqlstate(), Some("57014"));
    assert_eq!(rows(&mut connect(server), "SELECT count(*) FROM slow"), ["0"]);
    if server.user() == "atoll" {
        // In PostgreSQL, a request that arrives while COMMIT is parsed leaves the block open.
        assert_eq!(client.transaction_status(), 'I');
    }
}

fn all_schedules(server: &dyn Server) {
    assert_stale_writes_fail(server, "", WRITES_BY_KEY);
    assert_stale_writes_fail(server, "", UPSERTS);
    interrupted_commit_reports_its_outcome(server);
    deferred_trigger_can_be_cancelled(server);
}

#[test]
fn postgres() {
    all_schedules(&PostgreSql::start());
}

#[test]
fn three_nodes() {
    all_schedules(&Cluster::start(3));
}

#[test]
fn three_nodes_with_spread_tables() {
    all_schedules(&Cluster::start_spread(3));
}

#[test]
fn standalone_stale_writes() {
    assert_stale_writes_fail(&Atoll::start(), "", &[WRITES_BY_KEY, UPSERTS].concat());
}

/// The new row would hide the snapshot's row in the key's index, but not in the other indexes.
fn assert_freed_keys_are_refused(server: &dyn Server) {
    let a = &mut connect(server);
    let b = &mut connect(server);
    run(a, "CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE); INSERT INTO t VALUES (2, 2)");
    for sql in [
        "INSERT INTO t VALUES (1, 7)",
        "INSERT INTO t VALUES (7, 1)",
        "INSERT INTO t VALUES (1, 7) ON CONFLICT DO NOTHING",
        "INSERT INTO t SELECT n, n + 5000 FROM generate_series(-1000, 1) n",
        "UPDATE t SET id = 1 WHERE id = 2",
    ] {
        run(b, "INSERT INTO t VALUES (1, 1)");
        run(a, "BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE t");
        run(b, "DELETE FROM t WHERE id = 1");
        // An insert can be postponed until the next read.
        assert_eq!(expect_sql_error(a, &format!("{sql}; TABLE t")).0, "40001", "{sql}");
        run(a, &format!("ROLLBACK; BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE t; {sql}; TABLE t; ROLLBACK"));
    }
    run(a, "BEGIN ISOLATION LEVEL REPEATABLE READ; DELETE FROM t; INSERT INTO t VALUES (2, 2); COMMIT");
}

#[test]
fn freed_keys_are_refused() {
    assert_freed_keys_are_refused(&Atoll::start());
    assert_freed_keys_are_refused(&Cluster::start(3));
}

#[test]
fn standalone_interrupted_commits() {
    let server = Atoll::start();
    interrupted_commit_reports_its_outcome(&server);
    deferred_trigger_can_be_cancelled(&server);
}

#[test]
fn stale_writes_at_external_databases() {
    let server = Atoll::start();
    let postgres = PostgreSql::start_with(&["max_prepared_transactions=10"]);
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    let client = &mut connect(&server);
    let url = mariadb.fresh_database().expect("should create a database");
    run(client, &format!("CREATE SITE p ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(client, &format!("CREATE SITE m ENGINE mysql OPTIONS (url '{url}')"));
    for placement in ["WITH (sites = 'm')", "WITH (fragments = 4, sites = 'p, m')"] {
        assert_stale_writes_fail(&server, placement, &[WRITES_BY_KEY, UPSERTS].concat());
    }
}
