//! Tests that a cluster replaces lost replicas and uses new nodes without a command, and that the statements which move
//! data work on default tables.
//!
//! `ATOLL_HEALING_SECONDS` makes the first test replace further nodes for that long.

use super::TestResult;
use super::workload::run_with_fault;
use atoll_e2e::bank::{self, Teller};
use atoll_e2e::budget;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{await_query_result, rows, run};
use std::io;
use std::time::{Duration, Instant};

const CLIENTS: i64 = 2;
const MEMBERS: &str = "atoll.group_members m JOIN atoll.sites s ON s.name = m.member";
const IS_REPLICATED: &str = "SELECT count(*) = 0 FROM atoll.under_replicated";

/// Waits until a query returns true.
fn wait_until(cluster: &Cluster, sql: &str) -> io::Result<()> {
    cluster.eventually(sql, |client| {
        let is_true = client.query(sql)?.scalar() == Some("t");
        if !is_true {
            // Frequent queries would take CPU time from the repairs.
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(is_true)
    })
}

/// Repeats a statement until it succeeds.
fn retry(cluster: &Cluster, sql: &str) -> io::Result<()> {
    cluster.eventually(sql, |client| client.query(sql).map(|_| true))
}

#[test]
fn replaces_destroyed_node_and_survives_next_loss() -> TestResult {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.connect()?;
    let tables = [
        // The bank's other tables stay together.
        "ALTER TABLE accounts SET (fragments = 12)",
        "CREATE TABLE probe (id int PRIMARY KEY, n bigint) WITH (fragments = 1)",
        "INSERT INTO probe VALUES (1, 0)",
        "CREATE TABLE pairs (id int PRIMARY KEY) WITH (fragments = 3, replicas = 2, replication = 'all')",
        "INSERT INTO pairs SELECT generate_series(1, 100)",
        "CREATE TABLE pinned (id int PRIMARY KEY) WITH (sites = 'main, node3', replication = 'all')",
    ];
    for sql in bank::setup(false, CLIENTS).iter().map(String::as_str).chain(tables) {
        run(&mut client, sql);
    }
    let mut tellers: Vec<Teller> = (0..CLIENTS).map(|n| Teller::new(n, 11)).collect();
    let started = Instant::now();
    loop {
        replace_newest_node(&mut cluster, &mut tellers)?;
        if started.elapsed() > budget("ATOLL_HEALING_SECONDS", 0) {
            break;
        }
    }
    let mut client = cluster.node(1).connect()?;
    let pinned_sites = rows(&mut client, "SELECT site FROM atoll.replicas WHERE table_name = 'pinned' ORDER BY 1");
    assert_eq!(pinned_sites, ["main", "node3"]);
    assert!(cluster.node(1).get("/metrics")?.1.contains("atoll_table_under_replicated_fragments{table=\"pinned\"} 1"));

    cluster.kill(1);
    retry(&cluster, "UPDATE accounts SET balance = balance")?;
    wait_until(&cluster, "SELECT sum(id) = 5050 FROM pairs")?;
    let mut violations = vec![];
    cluster.eventually("the bank is audited", |client| {
        violations = bank::audit(client, &tellers)?;
        Ok(true)
    })?;
    assert!(violations.is_empty(), "{}\n{}", violations.join("\n"), cluster.logs());
    assert!(tellers.iter().any(|teller| teller.acknowledged() > 0));
    Ok(())
}

/// Kills a node under load, starts a new one, and waits under load until nothing depends on the old one.
fn replace_newest_node(cluster: &mut Cluster, tellers: &mut [Teller]) -> TestResult {
    let victim = cluster.size();
    retry(cluster, "ALTER CLUSTER SET replace_after = '3s'")?;
    run_with_fault(cluster, tellers, || cluster.signal(victim, "-KILL"))?;
    cluster.kill(victim);
    cluster.replace_disk(victim, None)?;
    let degraded = "table_name = 'accounts' AND available = 2 AND desired = 3";
    wait_until(cluster, &format!("SELECT count(*) > 0 FROM atoll.under_replicated WHERE {degraded}"))?;
    cluster.add()?;
    let cluster = &*cluster;
    run_with_fault(cluster, tellers, || {
        wait_until(cluster, &format!("SELECT count(*) = 0 FROM {MEMBERS} WHERE s.node = {victim}"))?;
        wait_until(cluster, &format!("{IS_REPLICATED} WHERE table_name <> 'pinned'"))?;
        wait_until(cluster, "SELECT count(*) = 3 AND bool_and(state = 'alive') FROM atoll.nodes WHERE is_voter")
    })?;
    Ok(())
}

#[test]
fn move_of_leader_waits_for_schema_change() -> TestResult {
    let cluster = Cluster::start(3);
    let mut client = cluster.node(2).connect()?;
    let mut holder = cluster.node(2).connect()?;
    let mut mover = cluster.node(2).connect()?;
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY HASH (id) WITH (fragments = 4)");
    wait_until(&cluster, IS_REPLICATED)?;
    let group = "SELECT site FROM atoll.replicas WHERE fragment = 't_0'";
    let members = format!("SELECT member FROM atoll.group_members WHERE group_name = ({group})");
    let member = rows(&mut client, &members).remove(0);

    run(&mut holder, "BEGIN; CREATE TABLE pending (id int)");
    std::thread::scope(|scope| {
        scope.spawn(|| run(&mut mover, &format!("MOVE FRAGMENT t_0 TO {member}")));
        // One attempt to lock the catalog lasts two seconds.
        let retrying = "SELECT count(*) FROM pg_stat_activity \
                        WHERE state = 'active' AND query LIKE 'MOVE%' AND query_start < now() - interval '3 s'";
        await_query_result(&mut client, retrying, &["1"]);
        run(&mut holder, "ROLLBACK");
    });
    Ok(())
}

#[test]
fn new_node_receives_share_and_can_be_removed() -> TestResult {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.node(2).connect()?;
    for sql in [
        "CREATE TABLE t (id int PRIMARY KEY, k int NOT NULL) PARTITION BY HASH (k) WITH (fragments = 4)",
        "CREATE TABLE child (id int PRIMARY KEY, parent int) WITH (colocate_with = 't', colocate_on = 'parent')",
        "INSERT INTO t SELECT g, g FROM generate_series(1, 100) g",
        "INSERT INTO child SELECT id, id FROM t",
    ] {
        run(&mut client, sql);
    }
    cluster.add()?;
    wait_until(&cluster, "SELECT count(DISTINCT site) = 4 FROM atoll.replicas WHERE table_name = 'child'")?;
    wait_until(&cluster, &format!("SELECT count(*) = 3 FROM {MEMBERS} WHERE s.node = 4"))?;

    // A move to a node that is not a member copies the rows to that node's group.
    let group = "SELECT site FROM atoll.replicas WHERE fragment = 't_0'";
    let members = format!("SELECT member FROM atoll.group_members WHERE group_name = ({group})");
    let outsider = format!("FROM atoll.sites WHERE engine = 'embedded' AND name NOT IN ({members})");
    let site = rows(&mut client, &format!("SELECT name {outsider}")).remove(0);
    let node = rows(&mut client, &format!("SELECT node {outsider}")).remove(0);
    run(&mut client, &format!("MOVE FRAGMENT t_0 TO {site}"));
    assert_eq!(rows(&mut client, group), [format!("default_{node}")]);
    // A move to a member changes the leader.
    let member = rows(&mut client, &format!("{members} AND member <> '{site}'")).remove(0);
    run(&mut client, &format!("MOVE FRAGMENT t_0 TO {member}"));
    wait_until(&cluster, &format!("SELECT leader = '{member}' FROM atoll.groups WHERE name = 'default_{node}'"))?;

    run(&mut client, "REMOVE NODE 4");
    cluster.kill(4);
    wait_until(&cluster, "SELECT count(*) = 3 FROM atoll.groups")?;
    run(&mut client, "DRAIN NODE 3");
    assert_eq!(rows(&mut client, &format!("SELECT DISTINCT s.node FROM {MEMBERS} ORDER BY 1")), ["1", "2"]);
    assert_eq!(rows(&mut client, "SELECT count(*) FROM atoll.under_replicated WHERE table_name = 't'"), ["4"]);
    run(&mut client, "REBALANCE");
    wait_until(&cluster, IS_REPLICATED)?;
    wait_until(&cluster, "SELECT sum(k) = 5050 FROM t JOIN child ON parent = t.id")?;
    Ok(())
}

#[test]
fn purge_gives_up_on_a_removed_node() -> TestResult {
    let mut cluster = Cluster::start_unreplicated(3);
    cluster.node(1).connect()?.query("CREATE TABLE t (id int PRIMARY KEY) WITH (sites = 'node3')")?;
    cluster.stop(3)?;
    let failing = "SELECT 1 FROM atoll.jobs WHERE kind = 'purge' AND failures > 0";
    for (sql, expected) in [("DROP TABLE IF EXISTS t", 1), ("REMOVE NODE 3", 0)] {
        cluster.eventually(sql, |client| client.query(sql).map(|_| true))?;
        cluster.eventually("the job reports its state", |client| Ok(client.query(failing)?.rows.len() == expected))?;
    }
    Ok(())
}
