//! Tests for the transactions that clients prepare.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};

const SUM: &str = "SELECT sum(n) FROM t";
const PREPARED: &str = "SELECT gid FROM pg_prepared_xacts ORDER BY gid";

fn prepare(server: &dyn Server) {
    let client = &mut connect(server);
    run(client, "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE ROLE ann");
    run(client, "INSERT INTO t SELECT i, 0 FROM generate_series(1, 30) i");
    run(client, "BEGIN; UPDATE t SET n = 1 WHERE id <= 20; PREPARE TRANSACTION 'a'");
    run(client, "BEGIN; INSERT INTO t VALUES (31, 100); PREPARE TRANSACTION 'b'");
    for (work, sqlstate) in [
        ("UPDATE t SET n = 5 WHERE id = 30", "42710"),
        ("NOTIFY c", "0A000"),
        ("CREATE TABLE u (id int)", "0A000"),
        ("SELECT pg_advisory_xact_lock(1)", "0A000"),
        ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "0A000"),
    ] {
        assert_eq!(expect_sql_error(client, &format!("BEGIN; {work}; PREPARE TRANSACTION 'a'")).0, sqlstate, "{work}");
    }
    assert_eq!(rows(client, SUM), ["0"]);
}

fn finish(server: &dyn Server) {
    let client = &mut connect(server);
    await_query_result(client, SUM, &["0"]);
    assert_eq!(rows(client, PREPARED), ["a", "b"]);
    run(client, "UPDATE t SET n = 1 WHERE id = 30");
    run(client, "SET lock_timeout = '100ms'");
    for blocked in ["DELETE FROM t WHERE id = 1", "INSERT INTO t VALUES (31, 0)", "TRUNCATE t", "DROP TABLE t"] {
        assert_eq!(expect_sql_error(client, blocked).0, "55P03", "{blocked}");
    }
    run(client, "RESET lock_timeout; SET ROLE ann");
    assert_eq!(expect_sql_error(client, "COMMIT PREPARED 'a'").0, "42501");
    run(client, "RESET ROLE");
    run(client, "COMMIT PREPARED 'a'");
    run(client, "ROLLBACK PREPARED 'b'");
    assert_eq!(expect_sql_error(client, "COMMIT PREPARED 'b'").0, "42704");
    run(client, "INSERT INTO t VALUES (31, 0)");
    assert_eq!(rows(client, SUM), ["21"]);
    assert!(rows(client, PREPARED).is_empty());
    run(client, "DROP TABLE t");
}

#[test]
fn prepared_transactions_survive_crash_of_standalone_server() -> TestResult {
    let mut server = Atoll::start();
    prepare(&server);
    server.kill();
    server.restart()?;
    finish(&server);
    Ok(())
}

#[test]
fn prepared_transactions_survive_loss_of_their_node() {
    let mut cluster = Cluster::start_spread(3);
    prepare(cluster.node(2));
    cluster.kill(2);
    finish(cluster.node(3));
}
