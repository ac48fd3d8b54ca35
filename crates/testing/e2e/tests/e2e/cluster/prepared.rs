//! Tests for the transactions that clients prepare.

use super::TestResult;
use crate::recovery::salvage;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use std::time::Duration;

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
        let gid = if sqlstate == "42710" { "a" } else { "c" };
        assert_eq!(
            expect_sql_error(client, &format!("BEGIN; {work}; PREPARE TRANSACTION '{gid}'")).0,
            sqlstate,
            "{work}"
        );
    }
    assert_eq!(rows(client, SUM), ["0"]);
}

fn finish(server: &dyn Server) {
    let client = &mut connect(server);
    assert_eq!(rows(client, SUM), ["0"]);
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
    let (_, _, report) = salvage::salvage(&server.data());
    assert!(report.contains("is left out"), "{report}");
    server.restart()?;
    finish(&server);
    Ok(())
}

#[test]
fn prepared_transactions_survive_loss_of_their_node() -> TestResult {
    let mut cluster = Cluster::start_spread(3);
    prepare(cluster.node(2));
    cluster.kill(2);
    let write = "UPDATE t SET n = 0 WHERE id BETWEEN 21 AND 30";
    cluster.eventually("the groups have leaders", |client| client.query(write).map(|_| true))?;
    finish(cluster.node(3));
    Ok(())
}

#[test]
fn prepared_transactions_move_to_the_end_of_the_log() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let client = &mut connect(cluster.node(1));
    run(client, "CREATE SITE g ENGINE quorum OPTIONS (members 'main, node2, node3', max_log '1MB')");
    run(client, "CREATE TABLE t (id int PRIMARY KEY, body text) TABLESPACE g; INSERT INTO t VALUES (0, '')");
    run(client, "BEGIN; INSERT INTO t VALUES (1, 'x'); PREPARE TRANSACTION 'small'");
    run(client, "BEGIN; INSERT INTO t SELECT generate_series(2, 16), repeat('x', 100000); PREPARE TRANSACTION 'parts'");
    cluster.eventually("both are logged again twice", |client| {
        client.query("UPDATE t SET body = repeat(md5(random()::text), 15000) WHERE id = 0")?;
        let logs: String = (1..=3).map(|id| cluster.node(id).log_output()).collect();
        Ok(logs.matches("logged a prepared transaction again").count() >= 4)
    })?;
    run(client, "COMMIT PREPARED 'small'");
    (1..=3).for_each(|id| cluster.kill(id));
    (2..=3).try_for_each(|id| cluster.launch(id))?;
    cluster.eventually("the group has a leader", |client| client.query("DELETE FROM t WHERE id = 0").map(|_| true))?;
    let client = &mut connect(cluster.node(2));
    assert_eq!(rows(client, "SELECT id FROM t"), ["1"]);
    run(client, "COMMIT PREPARED 'parts'");
    assert_eq!(rows(client, "SELECT count(*), sum(length(reverse(body))) FROM t"), ["16,1500001"]);
    Ok(())
}

/// Each client commits to its own rows in all groups, so that the crash finds the clients at different steps.
#[test]
fn commit_prepared_is_atomic_across_a_crash() -> TestResult {
    const CLIENTS: usize = 12;
    const TORN: &str = "SELECT id / 20 FROM t GROUP BY 1 HAVING min(n) <> max(n)";
    let mut cluster = Cluster::start_spread(3);
    let reader = &mut connect(cluster.node(3));
    run(reader, "CREATE TABLE t (id int PRIMARY KEY, n int)");
    run(reader, &format!("INSERT INTO t SELECT generate_series(0, {CLIENTS} * 20 - 1), 0"));

    // Of two concurrent commands, exactly one ends the transaction.
    run(reader, "BEGIN; UPDATE t SET n = 10; PREPARE TRANSACTION 'race'");
    let other = &mut connect(cluster.node(2));
    let has_committed = std::thread::scope(|scope| {
        let rollback = scope.spawn(|| other.query("ROLLBACK PREPARED 'race'").is_ok());
        let has_committed = reader.query("COMMIT PREPARED 'race'").is_ok();
        assert_eq!(rollback.join().ok(), Some(!has_committed));
        has_committed
    });
    assert_eq!(rows(reader, "SELECT DISTINCT n FROM t"), [if has_committed { "10" } else { "0" }]);

    let mut clients: Vec<_> = (0..CLIENTS).map(|_| connect(cluster.node(2))).collect();
    for (i, client) in clients.iter_mut().enumerate() {
        run(client, &format!("BEGIN; UPDATE t SET n = 1 WHERE id / 20 = {i}; PREPARE TRANSACTION '{i}'"));
    }
    std::thread::scope(|scope| {
        let mut commits = vec![];
        for (i, client) in clients.iter_mut().enumerate() {
            commits.push(scope.spawn(move || client.query(&format!("COMMIT PREPARED '{i}'")).is_ok()));
            if commits[0].is_finished() {
                break;
            }
            std::thread::sleep(Duration::from_millis(4));
        }
        cluster.kill(2);
    });
    cluster.eventually("reads no longer wait", |client| {
        assert!(client.query(TORN)?.rows.is_empty());
        Ok(true)
    })?;
    cluster.eventually("all have committed", |client| {
        for gid in client.query(PREPARED)?.rows.into_iter().flatten().flatten() {
            client.query(&format!("COMMIT PREPARED '{gid}'"))?;
        }
        Ok(client.query("SELECT count(*) FROM t WHERE n <> 1")?.scalar() == Some("0"))
    })?;
    Ok(())
}
