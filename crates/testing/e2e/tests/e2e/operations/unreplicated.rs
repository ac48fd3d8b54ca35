//! Tests that creating a table with a single replica raises a NOTICE in a cluster, but not on a standalone server.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{await_query_result, connect, run};

#[test]
fn cluster_raises_notice_for_unreplicated_table() {
    let cluster = Cluster::start_unreplicated(3);
    let mut client = connect(cluster.node(1));
    await_query_result(&mut client, "SELECT count(DISTINCT node) FROM atoll.sites", &["3"]);
    let unreplicated = Some("table \"t\" is not replicated");
    for (sql, expected) in [
        ("CREATE TABLE t (id int PRIMARY KEY)", unreplicated),
        ("CREATE TABLE t AS SELECT 1 AS id", unreplicated),
        ("CREATE TABLE t (id int PRIMARY KEY) WITH (replicas = 2, replication = 'all')", None),
        ("CREATE TABLE t (id int PRIMARY KEY) WITH (replicas = 3, replication = 'quorum')", None),
    ] {
        run(&mut client, sql);
        assert_eq!(client.notices(), expected.as_slice(), "{sql}");
        run(&mut client, "DROP TABLE t");
    }
}

#[test]
fn standalone_server_raises_no_notice() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY)");
    assert!(client.notices().is_empty());
}
