//! Tests of replication slots in a cluster with an external database, or with a node that has the only replica.

use super::TestResult;
use atoll_e2e::bank::{is_interrupted, is_transient};
use atoll_e2e::cluster::{CLUSTER_TIMEOUT, Cluster};
use atoll_e2e::server::{PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::time::Instant;

const LOST_SLOTS: &str = "SELECT slot_name, wal_status = 'lost' FROM pg_replication_slots";

/// Runs a statement that can be repeated.
fn retry(node: &dyn Server, sql: &str) {
    let started = Instant::now();
    loop {
        match node.connect().and_then(|mut client| client.query(sql)) {
            Ok(_) => return,
            Err(error) => {
                let is_passing = |state: &str| is_transient(state) || is_interrupted(state);
                assert!(
                    error.sqlstate().is_none_or(is_passing) && started.elapsed() < CLUSTER_TIMEOUT,
                    "{sql}: {error}"
                );
            }
        }
        atoll_e2e::pause_polling(started);
    }
}

#[test]
fn snapshot_of_a_slot_covers_groups_and_an_external_database() {
    let cluster = Cluster::start(3);
    let postgres = PostgreSql::start();
    let node = cluster.node(2);
    let client = &mut connect(node);
    run(client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(client, "CREATE TABLE inside (id int PRIMARY KEY)");
    run(client, "CREATE TABLE outside (id int PRIMARY KEY) WITH (sites = 'pg')");
    run(client, "INSERT INTO inside VALUES (1); INSERT INTO outside VALUES (1)");

    let connected = Client::connect_for_replication(node.address(), node.user(), node.database());
    let reader = &mut connected.expect("should connect");
    let started = Instant::now();
    for attempt in 0.. {
        run(reader, "BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ");
        let create = format!("CREATE_REPLICATION_SLOT s{attempt} LOGICAL test_decoding (SNAPSHOT 'use')");
        let Err(error) = reader.query(&create) else { break };
        // On a busy machine, the snapshots can take longer than commits may be paused.
        assert!(error.sqlstate() == Some("55P03") && started.elapsed() < CLUSTER_TIMEOUT, "{error}");
        run(reader, "ROLLBACK");
    }
    run(client, "INSERT INTO inside VALUES (2); INSERT INTO outside VALUES (2)");
    assert_eq!(rows(reader, "SELECT id FROM inside"), ["1"]);
    assert_eq!(rows(reader, "SELECT id FROM outside"), ["1"]);
}

/// Creates a table that only one node stores, and the slot `kept`. Returns that node, and a client of another.
fn depend_on_one_node(cluster: &Cluster) -> Result<(usize, Client), Box<dyn std::error::Error>> {
    let victim = 1 + cluster.coordinator()? % 3;
    let mut client = connect(cluster.node(1 + victim % 3));
    let sites = format!("SELECT name FROM atoll.sites WHERE node = {victim} AND engine = 'embedded'");
    let site = rows(&mut client, &sites).concat();
    run(&mut client, &format!("CREATE TABLE fragile (id int PRIMARY KEY) WITH (sites = '{site}')"));
    run(&mut client, "SELECT pg_create_logical_replication_slot('kept', 'test_decoding')");
    Ok((victim, client))
}

#[test]
#[ignore = "long tier: waits for the removal of a node"]
fn slots_of_a_failed_node_are_released_and_lost_changes_invalidate_them() -> TestResult {
    let mut cluster = Cluster::start(3);
    let (victim, mut client) = depend_on_one_node(&cluster)?;
    let holder = &mut connect(cluster.node(victim));
    run(holder, "SELECT pg_create_logical_replication_slot('brief', 'test_decoding', true)");
    assert_eq!(expect_sql_error(&mut client, "SELECT pg_drop_replication_slot('brief')").0, "55006");
    run(&mut client, "INSERT INTO fragile VALUES (1)");
    cluster.kill(victim);
    await_query_result(&mut client, LOST_SLOTS, &["kept,f"]);
    cluster.restart_empty(victim)?;
    await_query_result(&mut client, LOST_SLOTS, &["kept,t"]);
    Ok(())
}

#[test]
#[ignore = "long tier: waits for the check of the backlog"]
fn changes_that_cannot_be_merged_count_toward_the_limit() -> TestResult {
    let mut cluster = Cluster::start(3);
    let (victim, mut client) = depend_on_one_node(&cluster)?;
    run(&mut client, "CREATE TABLE t (body text)");
    run(&mut client, "ALTER CLUSTER SET slot_disk_limit = '1MB'");
    cluster.kill(victim);
    retry(cluster.node(1 + victim % 3), "INSERT INTO t VALUES (repeat('x', 2000000))");
    await_query_result(&mut client, LOST_SLOTS, &["kept,t"]);
    Ok(())
}
