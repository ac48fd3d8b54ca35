//! Tests that the clients of default tables do not notice orderly restarts. `ATOLL_RESTARTS` sets their number.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::rng::Rng;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{await_query_result, rows};
use atoll_e2e::wire::{Client, Error};
use std::sync::atomic::{AtomicBool, Ordering};

/// Runs transactions like pgbench's, single writes and scans. Returns the number of rounds.
fn run_workload(mut client: Client, seed: u64, stop: &AtomicBool) -> Result<usize, String> {
    let mut rng = Rng::new(seed);
    let mut rounds = 0;
    while !stop.load(Ordering::Relaxed) {
        let account = rng.below(100);
        let branch = rng.below(2);
        let mut query = |sql: &str| client.query(sql).map_err(|error| format!("{sql}: {error}"));
        query("BEGIN")?;
        query(&format!("UPDATE accounts SET n = n + 1 WHERE id = {account}"))?;
        query(&format!("SELECT n FROM accounts WHERE id = {account}"))?;
        query(&format!("UPDATE branches SET n = n + 1 WHERE id = {branch}"))?;
        query("INSERT INTO history (n) VALUES (1)")?;
        query("COMMIT")?;
        query(&format!("UPDATE counters SET n = n + 1 WHERE id = {account}"))?;
        let difference = query("SELECT (SELECT sum(n) FROM accounts) - (SELECT sum(n) FROM branches)")?;
        assert_eq!(difference.scalar(), Some("0"));
        rounds += 1;
    }
    Ok(rounds)
}

#[test]
fn rolling_restart_causes_no_error_on_other_nodes() -> TestResult {
    check_rolling_restart(Cluster::start(3))
}

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_causes_no_error_on_other_nodes() -> TestResult {
    check_rolling_restart(Cluster::start_earlier(3))
}

fn check_rolling_restart(mut cluster: Cluster) -> TestResult {
    let mut client = cluster.connect()?;
    client.query("CREATE TABLE history (id serial PRIMARY KEY, n int)")?;
    for (table, layout) in [("accounts", "WITH (fragments = 12)"), ("branches", ""), ("counters", "")] {
        client.query(&format!("CREATE TABLE {table} (id int PRIMARY KEY, n int) {layout}"))?;
        client.query(&format!("INSERT INTO {table} SELECT generate_series(0, 99), 0"))?;
    }
    let restarts = std::env::var("ATOLL_RESTARTS").ok().and_then(|count| count.parse().ok()).unwrap_or(3);
    let mut rounds = 0;
    for id in (1..=3).cycle().take(restarts) {
        let others = (1..=3).filter(|other| *other != id).map(|other| cluster.node(other).connect());
        let clients = others.collect::<Result<Vec<_>, _>>()?;
        let stop = &AtomicBool::new(false);
        std::thread::scope(|scope| -> TestResult {
            let spawn = |(client, seed)| scope.spawn(move || run_workload(client, seed, stop));
            let workers: Vec<_> = clients.into_iter().zip(1..).map(spawn).collect();
            let restarted =
                cluster.stop(id).and_then(|()| cluster.upgrade(id)).and_then(|()| cluster.wait_for_default_groups());
            stop.store(true, Ordering::Relaxed);
            for worker in workers {
                let outcome = worker.join().expect("client should not panic");
                rounds += outcome.unwrap_or_else(|error| panic!("while node {id} restarted: {error}"));
            }
            Ok(restarted?)
        })?;
    }
    for table in ["accounts", "branches", "counters", "history"] {
        assert_eq!(rows(&mut cluster.connect()?, &format!("SELECT sum(n) FROM {table}")), [rounds.to_string()]);
    }
    Ok(())
}

#[test]
fn stopping_node_fails_readiness_and_lets_transactions_finish() -> TestResult {
    let mut cluster = Cluster::start_with(1, &|_| vec![("ATOLL_SHUTDOWN_GRACE", "120s".to_owned())]);
    let mut idle = cluster.connect()?;
    let mut busy = cluster.connect()?;
    busy.query("CREATE TABLE t (id int PRIMARY KEY)")?;
    busy.query("BEGIN; INSERT INTO t VALUES (1)")?;
    cluster.signal(1, "-TERM")?;
    assert_eq!(idle.await_notification().expect_err("session should end").sqlstate(), Some("57P01"));
    assert_eq!((cluster.node(1).get("/ready")?.0, cluster.node(1).get("/health")?.0), (503, 200));
    busy.copy_in("COPY t FROM STDIN", b"2\n")?;
    busy.query("COMMIT")?;
    assert_eq!(busy.await_notification().expect_err("session should end").sqlstate(), Some("57P01"));
    assert!(cluster.wait_for_exit(1)?);
    cluster.restart(1)?;
    assert_eq!(rows(&mut cluster.connect()?, "SELECT id FROM t ORDER BY id"), ["1", "2"]);
    Ok(())
}

/// A deferred trigger holds each statement between its writes and its commit, while a node with its writes is killed.
#[test]
fn statement_is_repeated_after_a_failed_commit_if_its_count_is_the_same() -> TestResult {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.node(1).connect()?;
    for sql in [
        "CREATE TABLE source (id int PRIMARY KEY) TABLESPACE default_1",
        "CREATE TABLE near (id int PRIMARY KEY) TABLESPACE default_1",
        "CREATE TABLE far (id int PRIMARY KEY) TABLESPACE default_3",
        "CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN INSERT INTO near VALUES (NEW.id); PERFORM FROM source WHERE id = 1 FOR UPDATE; RETURN NULL; END $$",
        "CREATE CONSTRAINT TRIGGER pause AFTER INSERT ON far INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause()",
        "INSERT INTO source VALUES (1)",
        "BEGIN; SELECT FROM source FOR UPDATE; INSERT INTO source VALUES (2)",
    ] {
        client.query(sql)?;
    }
    let start = |sql: &'static str| -> Result<_, Error> {
        let mut writer = cluster.node(1).connect()?;
        writer.query("SET lock_timeout = 0")?;
        Ok(std::thread::spawn(move || writer.query(sql)))
    };
    let writers = [start("INSERT INTO far VALUES (0)")?, start("INSERT INTO far SELECT id FROM source")?];
    let mut observer = cluster.node(1).connect()?;
    let blocked = "SELECT count(*) FROM pg_stat_activity WHERE cardinality(pg_blocking_pids(pid)) > 0";
    await_query_result(&mut observer, blocked, &["2"]);
    cluster.kill(3);
    await_query_result(&mut observer, "SELECT leader <> 'node3' FROM atoll.groups WHERE name = 'default_3'", &["t"]);
    client.query("COMMIT")?;
    let [same, different] = writers.map(|writer| writer.join().expect("client should not panic"));
    assert_eq!(same?.tag, "INSERT 0 1");
    let error = different.expect_err("the repetition has two rows instead of one");
    assert!(matches!(error.sqlstate(), Some("40001" | "08006")), "{error}");
    assert_eq!(rows(&mut client, "SELECT id FROM far UNION ALL SELECT id FROM near"), ["0", "0"]);
    Ok(())
}
