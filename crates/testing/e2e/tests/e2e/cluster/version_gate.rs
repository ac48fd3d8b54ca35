//! Tests that a cluster writes the formats of this release only once all its nodes run it, and that a rolling
//! upgrade begins only after the previous one is complete.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::ports::ARCHIVED_PORTS;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{expect_sql_error, rows, verify_findings};
use std::process::Command;

/// Statements that need a catalog format or a message that the last release lacks.
const NEW_STATEMENTS: [&str; 12] = [
    "ALTER TABLE parent ATTACH PARTITION reordered FOR VALUES IN (1)",
    "SELECT pg_current_snapshot()",
    "ALTER ROLE ALL SET atoll.blocking_ddl = 'warn'",
    "ALTER ROLE ALL SET log_connections = on",
    "ALTER ROLE atoll SET atoll.cpu_share = 50",
    "CREATE FUNCTION stale() RETURNS int SET atoll.max_staleness = '1s' RETURN 1",
    "ALTER CLUSTER SET split_threshold = off",
    "ALTER CLUSTER SET host_rules = 'host all all all trust'",
    "CREATE TABLE prices (id int PRIMARY KEY) WITH (replication = 'global')",
    "CREATE TABLE logins (created timestamptz PRIMARY KEY) WITH (ttl_column = 'created')",
    "CREATE EXTENSION cube",
    "CREATE EXTENSION pg_cron",
];

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_withholds_new_formats_until_it_is_complete() -> TestResult {
    const TABLES: &str = "
        CREATE TABLE docs (id int PRIMARY KEY, code int UNIQUE, views int, body text) WITH (fragments = 6);
        CREATE TABLE parent (id int, a int) PARTITION BY LIST (id);
        CREATE TABLE reordered (a int, id int);
        CREATE TABLE t (id int PRIMARY KEY)";
    const BODY: &str = "repeat('x', 50000)";
    let insert_docs = |ids: &str| format!("INSERT INTO docs SELECT g, -g, 1, {BODY} FROM generate_series({ids}) g");
    let intact = format!("SELECT sum(views) FROM docs WHERE body = {BODY}");
    let mut cluster = Cluster::start_earlier(3);
    cluster.connect()?.query(TABLES)?;
    cluster.connect()?.query(&insert_docs("1, 5"))?;
    cluster.connect()?.query("SELECT pg_create_logical_replication_slot('s', 'test_decoding')")?;
    cluster.node(3).connect()?.query("INSERT INTO t VALUES (1)")?;
    for id in 1..=2 {
        cluster.stop(id)?;
        cluster.upgrade(id)?;
    }

    let client = &mut cluster.node(1).connect()?;
    for sql in NEW_STATEMENTS {
        let (sqlstate, message) = expect_sql_error(client, sql);
        assert!(sqlstate == "0A000" && message.contains("until the upgrade"), "{sql}: {sqlstate} {message}");
    }

    // Each release reads what the other one writes.
    client.query(&insert_docs("6, 10"))?;
    client.query("UPDATE docs SET views = views + 1; INSERT INTO t VALUES (2)")?;
    client.query("CREATE INDEX ON docs (views)")?;
    let earlier = &mut cluster.node(3).connect()?;
    assert_eq!(rows(earlier, &intact), ["20"]);
    assert_eq!(rows(earlier, "UPDATE docs SET views = views + 1 WHERE code = -7 RETURNING id"), ["7"]);
    assert_eq!(rows(client, &intact), ["21"]);

    // The last release can still open a directory that this one has used.
    cluster.stop(2)?;
    cluster.set_earlier_version(2, true);
    cluster.restart(2)?;
    assert_eq!(rows(&mut cluster.node(2).connect()?, "INSERT INTO t VALUES (3) RETURNING id"), ["3"]);

    for id in 2..=3 {
        cluster.stop(id)?;
        cluster.upgrade(id)?;
    }
    for id in 1..=2 {
        cluster.wait_for_log_line(id, &["all nodes are upgraded"])?;
    }
    cluster.wait_for_default_groups()?;
    let client = &mut cluster.node(1).connect()?;
    for sql in NEW_STATEMENTS {
        client.query(sql)?;
    }
    client.query("INSERT INTO t VALUES (4)")?;
    let changes = "SELECT right(data, 1) FROM pg_logical_slot_get_changes('s', NULL, NULL) WHERE data ~ 'public.t:'";
    assert_eq!(rows(client, changes), ["1", "2", "3", "4"]);
    assert_eq!(rows(client, &intact), ["21"]);
    assert_eq!(verify_findings(client, "VERIFY TABLE docs"), [""; 0]);
    assert_eq!(rows(client, "SELECT detail FROM atoll.damage"), [""; 0]);

    cluster.stop(2)?;
    cluster.set_earlier_version(2, true);
    cluster.launch(2)?;
    assert!(!cluster.wait_for_exit(2)?, "the last release should no longer open the directory");
    Ok(())
}

/// A leader of this release builds a large commit early. Its followers of the last release apply it from its parts.
#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_replicates_large_commits_between_releases() -> TestResult {
    let mut cluster = Cluster::start_earlier(3);
    cluster.connect()?.query("CREATE TABLE earlier (id int PRIMARY KEY) TABLESPACE default_1")?;
    cluster.connect()?.query("CREATE TABLE later (id int PRIMARY KEY) TABLESPACE default_3")?;
    cluster.stop(3)?;
    cluster.upgrade(3)?;
    cluster.wait_for_default_groups()?;
    let load = |table: &str, first: u32| format!("INSERT INTO {table} SELECT {first} + generate_series(0, 24999);");
    cluster.node(3).connect()?.query(&load("later", 0))?;
    cluster.node(1).connect()?.query(&(load("later", 25_000) + &load("earlier", 0)))?;
    cluster.node(3).connect()?.query(&(load("later", 50_000) + &load("earlier", 25_000)))?;

    cluster.kill(3);
    cluster.set_earlier_version(3, true);
    cluster.restart(3)?;
    cluster.wait_for_default_groups()?;
    let client = &mut cluster.node(2).connect()?;
    for (table, count) in [("earlier", "50000"), ("later", "75000")] {
        assert_eq!(rows(client, &format!("SELECT count(*) FROM {table}")), [count]);
        assert_eq!(verify_findings(client, &format!("VERIFY TABLE {table}")), [""; 0]);
    }
    Ok(())
}

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_gives_a_witness_no_site() -> TestResult {
    let region = |name: &str| ("ATOLL_REGION", name.to_owned());
    let mut cluster = Cluster::unstarted(2)?;
    cluster.set_earlier_version(1, true);
    cluster.restart(1)?;
    cluster.set_settings(2, vec![region("tiebreak"), ("ATOLL_WITNESS", "true".to_owned())]);
    cluster.launch(2)?;
    cluster.wait_for_log_line(2, &["waiting for the upgrade"])?;

    cluster.stop(1)?;
    cluster.set_settings(1, vec![region("europe")]);
    cluster.upgrade(1)?;
    let regions = "SELECT string_agg(region, ' ' ORDER BY node) FROM atoll.nodes";
    cluster.eventually("the witness serves, and the regions are recorded", |_| {
        Ok(cluster.node(2).connect()?.query(regions)?.scalar() == Some("europe tiebreak"))
    })?;
    assert_eq!(rows(&mut cluster.connect()?, "SELECT DISTINCT node FROM atoll.sites WHERE node IS NOT NULL"), ["1"]);
    Ok(())
}

/// Starts some nodes, and waits until all of them serve.
fn start_nodes(cluster: &mut Cluster, ids: &[usize], is_earlier: bool) -> TestResult {
    for id in ids {
        cluster.set_earlier_version(*id, is_earlier);
        cluster.launch(*id)?;
    }
    for node in ids.iter().map(|id| cluster.node(*id)) {
        cluster.eventually("the node serves", |_| node.connect()?.query("TABLE accounts").map(|_| true))?;
    }
    Ok(())
}

/// The cluster is that of release 0.4.0. Its upgrade to 0.5.0 cannot complete, because node 3 is down.
#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_is_refused_until_the_previous_one_is_complete() -> TestResult {
    let directory = tempfile::tempdir()?;
    let archive = atoll_e2e::repository().join("tests/releases/3787b99/nodes.tgz");
    assert!(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(directory.path()).status()?.success());
    let mut cluster = Cluster::archived(directory.path(), ARCHIVED_PORTS)?;
    start_nodes(&mut cluster, &[1, 2], true)?;

    cluster.stop(1)?;
    cluster.set_earlier_version(1, false);
    cluster.launch(1)?;
    assert!(!cluster.wait_for_exit(1)?);
    cluster.wait_for_log_line(1, &["node 2 runs release 0.5.0, but the cluster has not completed its upgrade"])?;
    cluster.wait_for_log_line(1, &["stop all nodes and then start them on this release"])?;

    // The last release can still open the directory.
    start_nodes(&mut cluster, &[1], true)?;
    cluster.node(1).connect()?.query("UPDATE accounts SET balance = 7 WHERE id = 1")?;

    // Once all nodes are stopped, a majority suffices. The last member must then be upgraded too.
    (1..=2).try_for_each(|id| cluster.stop(id))?;
    start_nodes(&mut cluster, &[1, 2], false)?;
    // Release 0.5.0 allows this only once its upgrade is complete.
    cluster.node(1).connect()?.query("CREATE PUBLICATION upgraded")?;
    cluster.set_earlier_version(3, true);
    cluster.launch(3)?;
    cluster.wait_for_log_line(1, &["node 3 runs an earlier release, and must be upgraded"])?;
    cluster.kill(3);
    start_nodes(&mut cluster, &[3], false)?;
    assert_eq!(rows(&mut cluster.node(3).connect()?, "SELECT balance FROM accounts WHERE id = 1"), ["7.00"]);
    Ok(())
}
