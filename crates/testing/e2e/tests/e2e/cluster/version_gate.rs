//! Tests that a cluster writes the formats of this release only once all its nodes run it, and that a rolling
//! upgrade begins only after the previous one is complete.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::ports::ARCHIVED_PORTS;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{await_query_result, expect_sql_error, rows, verify_findings};
use std::process::Command;

/// The last release would take the hash for the password.
const STORE_MD5_HASH: &str = "CREATE ROLE hashed LOGIN PASSWORD 'md50123456789abcdef0123456789abcdef'";

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_withholds_new_formats_until_it_is_complete() -> TestResult {
    let mut cluster = Cluster::start_earlier(3);
    cluster.connect()?.query("CREATE ROLE earlier LOGIN; CREATE TABLE t (id int PRIMARY KEY)")?;
    let body = "repeat('x', 50000)";
    let insert_docs = |ids: &str| format!("INSERT INTO docs SELECT g, 1, {body} FROM generate_series({ids}) g");
    cluster.connect()?.query("CREATE TABLE docs (id int PRIMARY KEY, views int, body text) WITH (fragments = 6)")?;
    cluster.connect()?.query(&insert_docs("1, 5"))?;
    for id in 1..=2 {
        cluster.stop(id)?;
        cluster.upgrade(id)?;
    }
    let client = &mut cluster.node(1).connect()?;
    assert_eq!(expect_sql_error(client, STORE_MD5_HASH).0, "0A000");
    assert_eq!(expect_sql_error(client, "SELECT pg_create_logical_replication_slot('s', 'pgoutput')").0, "0A000");
    client.query("CREATE ROLE meanwhile; ALTER ROLE earlier RENAME TO renamed; INSERT INTO t VALUES (1)")?;
    let roles = "SELECT rolname FROM pg_roles WHERE rolname IN ('earlier', 'meanwhile', 'renamed') ORDER BY 1";
    assert_eq!(rows(&mut cluster.node(3).connect()?, roles), ["meanwhile", "renamed"]);
    let names =
        "CREATE TABLE names (name text COLLATE \"en-x-icu\" PRIMARY KEY); INSERT INTO names VALUES ('B'), ('a')";
    let outdated = "SELECT name, reason FROM atoll.outdated_indexes";
    client.query(names)?;
    client.query("REINDEX TABLE names")?;
    assert_eq!(rows(client, outdated), ["names_pkey,byte order"]);

    let global = "SELECT name, state FROM atoll.global_indexes";
    let make_global = "ALTER INDEX codes_code_key SET (global = true)";
    client.query("CREATE TABLE codes (id int PRIMARY KEY, code int UNIQUE) WITH (fragments = 6)")?;
    client.query("INSERT INTO codes SELECT g, -g FROM generate_series(1, 20) g")?;
    assert_eq!(rows(client, global), [""; 0]);
    assert_eq!(expect_sql_error(client, make_global).0, "0A000");

    // Node 3 could not read a value that is stored apart from its row.
    let intact = format!("SELECT sum(views) FROM docs WHERE body = {body}");
    client.query(&insert_docs("6, 10"))?;
    client.query("UPDATE docs SET views = views + 1")?;
    assert_eq!(rows(&mut cluster.node(3).connect()?, &intact), ["20"]);

    // The last release can still open a directory that this one has used.
    cluster.stop(2)?;
    cluster.set_earlier_version(2, true);
    cluster.restart(2)?;
    assert_eq!(rows(&mut cluster.node(2).connect()?, "INSERT INTO t VALUES (2) RETURNING id"), ["2"]);

    for id in 2..=3 {
        cluster.stop(id)?;
        cluster.upgrade(id)?;
    }
    cluster.wait_for_log_line(1, &["all nodes are upgraded"])?;
    cluster.wait_for_default_groups()?;
    let client = &mut cluster.node(1).connect()?;
    client.query(STORE_MD5_HASH)?;
    assert_eq!(rows(client, "SELECT id FROM t ORDER BY id"), ["1", "2"]);
    client.query("UPDATE docs SET views = views + 1; UPDATE docs SET views = views + 1")?;
    assert_eq!(rows(client, &intact), ["40"]);
    assert_eq!(verify_findings(client, "VERIFY TABLE docs"), [""; 0]);
    client.query("REINDEX TABLE names")?;
    assert_eq!(rows(client, outdated), [""; 0]);
    assert_eq!(rows(client, "SELECT min(name) FROM names"), ["a"]);
    assert_eq!(rows(client, global), [""; 0]);
    client.query(make_global)?;
    await_query_result(client, global, &["codes_code_key,ready"]);
    assert_eq!(rows(client, "SELECT id FROM codes WHERE code = -7"), ["7"]);
    assert_eq!(rows(client, "SELECT detail FROM atoll.damage"), [""; 0]);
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

/// The cluster is that of release 0.3.0. Its upgrade to 0.4.0 cannot complete, because node 3 is down.
#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_is_refused_until_the_previous_one_is_complete() -> TestResult {
    let directory = tempfile::tempdir()?;
    let archive = atoll_e2e::repository().join("tests/releases/e23eae3/nodes.tgz");
    assert!(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(directory.path()).status()?.success());
    let mut cluster = Cluster::archived(directory.path(), ARCHIVED_PORTS)?;
    start_nodes(&mut cluster, &[1, 2], true)?;
    assert_eq!(expect_sql_error(&mut cluster.node(1).connect()?, "SELECT pg_export_snapshot()").0, "0A000");

    cluster.stop(1)?;
    cluster.set_earlier_version(1, false);
    cluster.launch(1)?;
    assert!(!cluster.wait_for_exit(1)?);
    cluster.wait_for_log_line(1, &["node 2 runs release 0.4.0, but the cluster has not completed its upgrade"])?;
    cluster.wait_for_log_line(1, &["stop all nodes and then start them on this release"])?;

    // The last release can still open the directory.
    start_nodes(&mut cluster, &[1], true)?;
    cluster.node(1).connect()?.query("UPDATE accounts SET balance = 7 WHERE id = 1")?;

    // Once all nodes are stopped, a majority suffices. The last member must then be upgraded too.
    (1..=2).try_for_each(|id| cluster.stop(id))?;
    start_nodes(&mut cluster, &[1, 2], false)?;
    cluster.node(1).connect()?.query(STORE_MD5_HASH)?;
    cluster.set_earlier_version(3, true);
    cluster.launch(3)?;
    cluster.wait_for_log_line(1, &["node 3 runs an earlier release, and must be upgraded"])?;
    cluster.kill(3);
    start_nodes(&mut cluster, &[3], false)?;
    assert_eq!(rows(&mut cluster.node(3).connect()?, "SELECT balance FROM accounts WHERE id = 1"), ["7.00"]);
    Ok(())
}
