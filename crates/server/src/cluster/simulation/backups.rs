//! Backups and slots that read the replicas of other nodes.

use std::time::Duration;

use atoll_ports::change_log::Stamp;
use atoll_ports::cluster::Cluster as _;
use atoll_sim::{Run, Trace};
use parking_lot::Mutex;

use super::child;
use super::console::Console;
use super::fixture::{Cluster, RECOVERY_TIMEOUT, fixed_latency, run_on_first_node};
use super::node::NODES;
use super::world::{Link, World};

/// Returns the number of restored rows.
fn back_up_remote_leaderless_table(seed: u64) -> Result<i64, String> {
    let directory = std::path::absolute("repository").map_err(|error| error.to_string())?;
    let world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    run_on_first_node(world, async move |handle| {
        let mut client = handle.client();
        client.set_up_default_groups().await?;
        let layout = "replication = 'leaderless', sites = 'node2, node3', replicas = 2, write_quorum = 2";
        client.query(&format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({layout})")).await?;
        client.query("INSERT INTO t VALUES (1), (2)").await?;
        client.query(&format!("BACKUP TO '{}'", directory.display())).await?;
        client.query(&format!("RESTORE TABLE t AS restored FROM '{}'", directory.display())).await?;
        client.number("SELECT count(*) FROM restored").await
    })
}

#[test]
fn backup_reads_a_leaderless_table_that_only_other_nodes_store() -> Result<(), String> {
    assert_eq!(child::run(Run { seed: 1, trace: Trace::Printed }, back_up_remote_leaderless_table)?, 2);
    Ok(())
}

/// Returns the number of messages of a slot. The merger seals all outboxes at once, so it sends several commits to one
/// node in the same microsecond.
fn merge_groups_of_one_host(seed: u64) -> Result<i64, String> {
    let world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    run_on_first_node(world, async move |handle| {
        let mut client = handle.client();
        client.set_up_default_groups().await?;
        // The first member of a group leads it. At least one of the two hosts is not the coordinator.
        let hosts = [("a", [2, 3, 1]), ("b", [2, 3, 1]), ("c", [3, 2, 1]), ("d", [3, 2, 1])];
        for (name, nodes) in hosts {
            for node in nodes {
                client.query(&format!("CREATE SITE {name}{node} ENGINE embedded OPTIONS (node '{node}')")).await?;
            }
            let members = nodes.map(|node| format!("{name}{node}")).join(", ");
            client.query(&format!("CREATE SITE group_{name} ENGINE quorum OPTIONS (members '{members}')")).await?;
            client.query(&format!("CREATE TABLE {name} (id int PRIMARY KEY) WITH (sites = 'group_{name}')")).await?;
        }
        client.query("SELECT pg_create_logical_replication_slot('s', 'test_decoding')").await?;
        // The groups move to the nodes of their leaders.
        tokio::time::sleep(Duration::from_secs(5)).await;
        client.query(&hosts.map(|(name, _)| format!("INSERT INTO {name} VALUES (1)")).join("; ")).await?;
        client.number("SELECT count(*) FROM pg_logical_slot_peek_changes('s', NULL, NULL)").await
    })
}

#[test]
fn simultaneous_commits_to_groups_of_one_host_are_distinct() -> Result<(), String> {
    assert_eq!(child::run(Run { seed: 1, trace: Trace::Printed }, merge_groups_of_one_host)?, 6);
    Ok(())
}

fn fence_creator_of_slot(seed: u64) -> Result<(), String> {
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), NODES)?;
    console.query(2, "CREATE TABLE t (id int PRIMARY KEY)")?;
    console.query(2, "BEGIN; INSERT INTO t VALUES (1)")?;
    // This waits for the open transaction.
    console.submit(1, "SELECT lsn::text FROM pg_create_logical_replication_slot('s', 'test_decoding')".to_owned());
    console.cluster.run_for(Duration::from_secs(1));
    // The partition outlasts the node's lease, but not its connections.
    for link in [Link::Held, Link::Open] {
        console.cluster.set_links(1, 2, link);
        console.cluster.set_links(1, 3, link);
        console.cluster.run_for(Duration::from_secs(3));
    }
    // The statement has started again in the node's next incarnation.
    console.query(2, "ROLLBACK")?;
    console.await_number(1, "SELECT count(*) FROM pg_replication_slots", 1)
}

#[test]
fn creation_of_slot_finishes_after_its_node_was_fenced() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Printed }, fence_creator_of_slot)
}

/// Returns the SQLSTATE with which each node reports a catalog that the archive's log lacks.
fn read_missing_catalog(seed: u64) -> Result<Vec<String>, String> {
    static SQLSTATES: Mutex<Vec<String>> = Mutex::new(vec![]);
    let directory = std::path::absolute("repository").map_err(|error| error.to_string())?;
    let create = format!("CREATE REPOSITORY r OPTIONS (url '{}', log 'on')", directory.display());
    let world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    let mut cluster = Cluster::start(world, NODES, async move |handle| {
        let mut client = handle.client();
        client.wait_for_sites().await;
        if handle.node == 1 {
            client.query(&create).await.expect("the cluster has no faults");
        }
        let node = handle.process.upgrade().and_then(|process| process.current()).expect("the node has started");
        let status = loop {
            match node.change_log().status().await {
                Ok(Some(status)) => break status,
                _ => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        };
        let error = node.change_log().catalog(&status, Stamp::default()).await.err();
        SQLSTATES.lock().push(error.map(|error| error.sqlstate().to_string()).unwrap_or_default());
    });
    cluster.run_until("all nodes have read", RECOVERY_TIMEOUT, || SQLSTATES.lock().len() == usize::from(NODES))?;
    Ok(std::mem::take(&mut *SQLSTATES.lock()))
}

/// A coordinator deletes the catalogs that it has archived, so no other node can rely on finding them.
#[test]
fn only_the_coordinator_reports_a_missing_catalog_as_damage() -> Result<(), String> {
    let mut sqlstates = child::run(Run { seed: 1, trace: Trace::Printed }, read_missing_catalog)?;
    sqlstates.sort();
    assert_eq!(sqlstates, ["57R01", "57R01", "XX001"]);
    Ok(())
}
