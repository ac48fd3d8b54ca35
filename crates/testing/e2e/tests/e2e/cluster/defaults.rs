//! Tests of cluster settings, and of the tables that a cluster replicates by default.

use super::TestResult;
use crate::transactions::isolation;
use atoll_e2e::cluster::{Cluster, DEFAULT_LAYOUTS};
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const DEFAULT_GROUPS: [&str; 3] = ["default_1", "default_2", "default_3"];

fn sites_of(client: &mut Client, table: &str) -> Vec<String> {
    rows(client, &format!("SELECT DISTINCT site FROM atoll.replicas WHERE table_name = '{table}' ORDER BY 1"))
}

#[test]
fn tables_created_on_one_node_survive_its_loss_after_others_have_joined() -> TestResult {
    let mut cluster = Cluster::start(1);
    let client = &mut connect(cluster.node(1));
    run(client, "ALTER CLUSTER SET auto_rebalance = off");
    run(
        client,
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 100);
         CREATE MATERIALIZED VIEW total AS SELECT sum(id) FROM t; CREATE TOPIC events (n int) WITH (fragments = 1)",
    );
    run(client, "CREATE CONSUMER copier ON events AS INSERT INTO t SELECT n FROM events");
    assert_eq!(rows(client, "SELECT DISTINCT site FROM atoll.replicas"), ["default_1"]);
    cluster.add()?;
    cluster.add()?;
    cluster.wait_for_default_groups()?;

    cluster.kill(1);
    cluster.eventually("the view is readable", |client| Ok(client.query("TABLE total")?.scalar() == Some("5050")))?;
    cluster
        .eventually("the topic is writable", |client| client.query("INSERT INTO events VALUES (101)").map(|_| true))?;
    cluster.eventually("the event is consumed", |client| {
        Ok(client.query("SELECT sum(id) FROM t")?.scalar() == Some("5151"))
    })?;
    Ok(())
}

#[test]
fn existing_cluster_adopts_the_default_only_on_request() -> TestResult {
    let cluster = Cluster::start_unreplicated(3);
    let client = &mut connect(cluster.node(2));
    run(client, "CREATE TABLE old WITH (fragments = 3) AS SELECT generate_series(1, 100) AS id");
    let changed = "SELECT name, value FROM atoll.cluster_settings WHERE value <> default_value ORDER BY name";
    assert_eq!(
        rows(client, changed),
        [
            "auto_rebalance,off",
            "default_layout,spread",
            "default_replication,none",
            "leaders_follow_clients,off",
            "replace_after,off",
            "spread_threshold,256MB"
        ]
    );
    assert_eq!(expect_sql_error(client, "ALTER TABLE old SET (replication = 'default')").0, "55000");
    assert_eq!(expect_sql_error(client, "ALTER CLUSTER SET default_replicas = 2").0, "22023");
    assert_eq!(expect_sql_error(client, "ALTER CLUSTER RESET colour").0, "42704");
    run(client, "CREATE ROLE ann; SET ROLE ann");
    assert_eq!(expect_sql_error(client, "ALTER CLUSTER RESET ALL").0, "42501");
    run(client, "RESET ROLE");

    run(client, "ALTER CLUSTER RESET ALL");
    run(client, "ALTER CLUSTER SET replace_after TO '2 hours'");
    assert_eq!(rows(&mut connect(cluster.node(3)), changed), ["replace_after,2h"]);
    cluster.wait_for_default_groups()?;
    run(client, "CREATE TABLE new (id int); CREATE TABLE single (id int) WITH (replicas = 1)");
    assert_eq!(sites_of(client, "new"), ["default_1"]);
    for unreplicated in ["old", "single"] {
        assert_eq!(sites_of(client, unreplicated), ["main", "node2", "node3"]);
    }
    run(client, "ALTER TABLE old SET (replication = 'default')");
    assert_eq!(sites_of(client, "old"), DEFAULT_GROUPS);
    assert_eq!(rows(client, "SELECT sum(id) FROM old"), ["5050"]);

    run(client, "CREATE TEMP TABLE scratch (id int) WITH (fragments = 2)");
    assert_eq!(rows(client, "SELECT replication FROM atoll.tables WHERE name LIKE '%scratch'"), ["all"]);
    assert_eq!(rows(client, "SELECT count(*) FROM atoll.definitions WHERE statement LIKE '%default\\_%'"), ["0"]);

    let directory = tempfile::tempdir()?;
    run(client, &format!("BACKUP TO '{}'", directory.path().display()));
    let standalone = Atoll::start();
    let client = &mut connect(&standalone);
    run(client, &format!("RESTORE FROM '{}'", directory.path().display()));
    run(client, "CREATE TABLE later AS TABLE old");
    assert_eq!(rows(client, "SELECT sum(id) FROM later"), ["5050"]);
    Ok(())
}

#[test]
fn default_tables_isolate_transactions() {
    let cluster = Cluster::start(3);
    for layout in DEFAULT_LAYOUTS {
        cluster.set_default_layout(layout);
        isolation::check_default_tables(&cluster);
    }
}
