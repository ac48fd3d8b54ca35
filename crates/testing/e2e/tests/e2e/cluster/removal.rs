//! Tests that `REMOVE NODE` needs no retry if the node crashed too recently to be reported as down, and that it
//! leaves no site behind.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows};
use atoll_e2e::wire::{Client, Error};
use std::thread;

fn remove_after_crash(on_replica_down: &str) -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    let mut client = cluster.node(1).connect()?;
    let options = format!("fragments = 3, replicas = 2, replication = 'all', on_replica_down = '{on_replica_down}'");
    client.query(&format!("CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY HASH (id) WITH ({options})"))?;
    client.query("INSERT INTO t SELECT g, 0 FROM generate_series(1, 100) g")?;
    // A failover would interrupt the statement, so the coordinator stays up.
    let follower = client.query("SELECT max(node) FROM atoll.nodes WHERE NOT is_coordinator")?;
    let follower: usize = follower.scalar().ok_or("there is no follower")?.parse()?;
    cluster.kill(follower);
    if on_replica_down == "catch_up" {
        cluster.eventually("a write has marked the replicas stale", |client| {
            client.query("UPDATE t SET n = 1").map(|_| true)
        })?;
    }
    client.query(&format!("REMOVE NODE {follower}"))?;
    let serving = "SELECT count(*) FROM atoll.replicas WHERE table_name = 't' AND state = 'serving'";
    assert_eq!(client.query(serving)?.scalar(), Some("6"));
    assert_eq!(client.query("SELECT sum(id) FROM t")?.scalar(), Some("5050"));
    cluster.eventually("the node is no longer listed", |client| {
        Ok(client.query("SELECT count(*) FROM atoll.nodes")?.scalar() == Some("2"))
    })?;
    Ok(())
}

#[test]
fn removes_crashed_node_whose_replicas_are_stale() -> TestResult {
    remove_after_crash("catch_up")
}

#[test]
fn removes_crashed_node_whose_replicas_are_still_serving() -> TestResult {
    remove_after_crash("refuse")
}

#[test]
fn removal_waits_for_a_schema_change() -> TestResult {
    let cluster = Cluster::start_unreplicated(3);
    let mut admin = connect(cluster.node(1));
    let leaving = rows(&mut admin, "SELECT max(node) FROM atoll.nodes WHERE NOT is_coordinator").remove(0);
    let mut migration = connect(cluster.node(1));
    migration.query("BEGIN; CREATE SITE extra ENGINE embedded")?;
    thread::scope(|scope| {
        // Automatic changes of the catalog wait for two seconds.
        let rollback = scope.spawn(|| migration.query("SELECT pg_sleep(3); ROLLBACK"));
        admin.query(&format!("REMOVE NODE {leaving}"))?;
        rollback.join().map_err(|_| "the migration has panicked")??;
        Ok(())
    })
}

/// Competes for the catalog lock until `node` has no sites, and then gives it one. Fails once the node is removed.
fn replace_last_site(client: &mut Client, node: usize) -> Result<(), Error> {
    loop {
        client.query(&format!("BEGIN; CREATE SITE late ENGINE embedded OPTIONS (node '{node}')"))?;
        if client.query(&format!("SELECT count(*) FROM atoll.sites WHERE node = {node}"))?.scalar() == Some("1") {
            return client.query("COMMIT").map(drop);
        }
        client.query("ROLLBACK")?;
    }
}

#[test]
fn site_that_is_created_during_a_removal_does_not_outlive_its_node() -> TestResult {
    let cluster = Cluster::start_unreplicated(3);
    let coordinator = cluster.coordinator()?;
    let leaving = coordinator % 3 + 1;
    let mut rival = connect(cluster.node(coordinator));
    let rival = thread::spawn(move || replace_last_site(&mut rival, leaving).is_ok());
    let admin = &mut connect(cluster.node(coordinator));
    // The rival can make the statement time out.
    while let Err(error) = admin.query(&format!("REMOVE NODE {leaving}")) {
        assert!(matches!(&error, Error::Sql { sqlstate, .. } if sqlstate == "55P03"), "{error}");
    }
    rival.join().expect("the rival should not panic");
    await_query_result(admin, "SELECT count(*) FROM atoll.nodes", &["2"]);
    assert_eq!(rows(admin, &format!("SELECT name FROM atoll.sites WHERE node = {leaving}")), [""; 0]);
    Ok(())
}
