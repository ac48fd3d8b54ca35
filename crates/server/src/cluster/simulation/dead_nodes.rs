//! Replaces and removes nodes that have died for good.
//!
//! Invariant under test: nothing waits forever for such a node, whatever was in progress when it died.

use std::time::Duration;

use atoll_sim::{Run, Trace};

use super::child;
use super::client::number;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::{NODES, NodeOptions};
use super::world::{Link, World, region_name};

const RUN: Run = Run { seed: 1, trace: Trace::Off };
const DEAD: u16 = 4;

fn world(seed: u64) -> World {
    World::new(seed, fixed_latency(Duration::from_millis(1)))
}

fn kill(console: &mut Console, node: u16) -> Result<(), String> {
    console.cluster.kill(node);
    console.await_number(1, &format!("SELECT count(*) FROM atoll.nodes WHERE node = {node} AND state <> 'alive'"), 1)
}

/// Creates a table with two rows and an invalid index.
fn fail_a_build(console: &mut Console, layout: &str) -> Result<(), String> {
    console.query(1, &format!("CREATE TABLE t (id int PRIMARY KEY, u int) {layout}"))?;
    console.query(1, "INSERT INTO t VALUES (1, 0), (2, 0)")?;
    let duplicate = console.query(1, "CREATE UNIQUE INDEX CONCURRENTLY t_u ON t (u)").expect_err("a duplicate");
    assert!(duplicate.ends_with("(23505)"), "{duplicate}");
    Ok(())
}

/// Starts a statement that copies a table to a node, and kills that node during the copy.
fn kill_during_a_copy(seed: u64, statement: &str) -> Result<Console, String> {
    let mut console = Console::start(world(seed), DEAD)?;
    let options = "fragments = 1, sites = 'main, node2, node3', replicas = 3, replication = 'all'";
    let layout = format!("PARTITION BY HASH (id) WITH ({options})");
    console.query(1, &format!("CREATE TABLE t (id int PRIMARY KEY, filler text) {layout}"))?;
    console.query(1, "INSERT INTO t SELECT id, repeat(md5(id::text), 100) FROM generate_series(1, 2000) id")?;
    console.query(1, "ALTER CLUSTER SET copy_rate_limit = '1MB'")?;
    console.submit(2, statement.to_owned());
    console.cluster.run_for(Duration::from_secs(2));
    console.cluster.kill(DEAD);
    Ok(console)
}

#[test]
fn node_that_died_before_the_others_restarted_can_be_removed() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::start(world(seed), DEAD)?;
        console.query(1, "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 4)")?;
        console.query(1, "INSERT INTO t SELECT generate_series(1, 20)")?;
        // No failure detector has then ever heard of the node.
        (1..=DEAD).for_each(|node| console.cluster.kill(node));
        (1..DEAD).for_each(|node| console.cluster.start_node(node));
        console.await_number(1, "SELECT node FROM atoll.nodes WHERE state = 'down'", DEAD.into())?;
        console.query(1, &format!("REMOVE NODE {DEAD}"))?;
        console.await_number(1, "SELECT count(*) FROM atoll.nodes", 3)?;
        console.await_number(1, "SELECT count(*) FROM t", 20)
    })
}

#[test]
fn decided_commit_ends_once_its_participant_is_removed() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::start(World::new(seed, fixed_latency(Duration::from_millis(3))), DEAD)?;
        let options = "sites = 'node2, node3, node4', replication = 'all'";
        console.query(1, &format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({options})"))?;
        console.submit(1, "INSERT INTO t VALUES (1)".to_owned());
        console.await_prepared(DEAD)?;
        console.cluster.world.set_link(1, DEAD, Link::Held);
        console.cluster.run_for(Duration::from_millis(100));
        console.cluster.kill(DEAD);
        console.finish()?;
        let unapplied = "SELECT count(*) FROM atoll.transactions WHERE state = 'committed'";
        console.await_number(1, unapplied, 1)?;
        console.query(1, &format!("REMOVE NODE {DEAD}"))?;
        console.await_number(1, unapplied, 0)?;
        console.await_number(1, "SELECT count(*) FROM t", 1)
    })
}

#[test]
fn invalid_index_of_a_global_table_does_not_keep_a_dead_region() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::launch(world(seed), NODES, |node| {
            let mut options = NodeOptions::member(node);
            options.config.region = Some(region_name(node, NODES));
            options
        })?;
        // Each node is a member of three default groups, and of the group of its region.
        let members = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')";
        console.await_number(1, members, (4 * NODES).into())?;
        fail_a_build(console, "WITH (replication = 'global')")?;
        kill(console, NODES)?;
        console.query(1, "INSERT INTO t VALUES (3, 1)")?;
        console.query(1, &format!("REMOVE NODE {NODES}"))?;
        console.query(1, "DROP INDEX t_u")?;
        console.await_number(1, "SELECT count(*) FROM t", 3)
    })
}

#[test]
fn planned_copy_of_a_global_table_does_not_keep_a_dead_region() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::launch(world(seed), 5, |node| {
            let mut options = NodeOptions::member(node);
            options.config.region = Some(region_name(node, 3));
            options
        })?;
        let members = "SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')";
        console.await_number(1, members, 24)?;
        fail_a_build(console, "WITH (replication = 'global')")?;
        // The second region gets a new group on node 2. The invalid index keeps the table out of it.
        kill(console, 5)?;
        console.query(1, "REMOVE NODE 5")?;
        console.await_number(
            1,
            "SELECT count(*) FROM atoll.groups WHERE name LIKE 'region2%' AND leader IS NOT NULL",
            1,
        )?;
        kill(console, 2)?;
        console.query(1, "DROP INDEX t_u")?;
        console.await_number(1, "SELECT count(*) FROM atoll.layout_changes WHERE last_error LIKE '%region2%'", 1)?;
        console.query(1, "REMOVE NODE 2")?;
        console.await_number(1, "SELECT count(*) FROM t", 2)
    })
}

#[test]
fn two_lost_replicas_of_a_table_with_an_invalid_index_are_rebuilt() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::start(world(seed), 5)?;
        let options = "fragments = 5, replicas = 3, replication = 'all', on_replica_down = 'catch_up'";
        fail_a_build(console, &format!("PARTITION BY HASH (id) WITH ({options})"))?;
        let lost = "SELECT fragment FROM atoll.replicas WHERE table_name = 't' AND site IN ('node4', 'node5')";
        assert!(!console.query(1, &format!("{lost} GROUP BY 1 HAVING count(*) = 2"))?.is_empty());
        kill(console, 4)?;
        kill(console, 5)?;
        console.query(1, "INSERT INTO t SELECT id, id FROM generate_series(3, 20) id")?;
        console.query(1, "ALTER CLUSTER SET replace_after = '10s'")?;
        console.await_number(1, &format!("SELECT count(*) FROM ({lost}) lost"), 0)?;
        console.query(1, "DROP INDEX t_u")?;
        console.await_number(1, "SELECT count(*) FROM t", 20)
    })
}

#[test]
fn drain_ends_once_its_target_is_lost() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut kill_during_a_copy(seed, "DRAIN NODE 3")?;
        console.submit(1, "ALTER CLUSTER SET replace_after = '10s'".to_owned());
        let error = console.finish().expect_err("the node has died");
        assert!(error.ends_with("was cancelled (55000)"), "{error}");
        console.await_number(1, "SELECT count(*) FROM atoll.replicas WHERE table_name = 't'", 3)
    })
}

#[test]
fn removal_of_a_dead_node_cancels_the_replica_that_it_was_getting() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console =
            &mut kill_during_a_copy(seed, "ALTER TABLE t SET (sites = 'main, node2, node3, node4', replicas = 4)")?;
        console.cluster.run_for(Duration::from_secs(10));
        console.submit(1, format!("REMOVE NODE {DEAD}"));
        let error = console.finish().expect_err("the node has died");
        assert!(error.starts_with("ALTER TABLE") && error.ends_with("was aborted (55000)"), "{error}");
        console.await_number(1, "SELECT count(*) FROM atoll.replicas WHERE table_name = 't'", 3)
    })
}

#[test]
fn replica_that_has_replaced_another_is_rebuilt_after_its_change_is_cancelled() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::start(world(seed), DEAD)?;
        let options = "sites = 'node2, node3', replicas = 2, replication = 'all'";
        console.query(
            1,
            &format!("CREATE TABLE t (id int PRIMARY KEY, filler text) PARTITION BY RANGE (id) WITH ({options})"),
        )?;
        console.query(1, "CREATE TABLE small PARTITION OF t FOR VALUES FROM (0) TO (1)")?;
        console.query(1, "CREATE TABLE large PARTITION OF t FOR VALUES FROM (1) TO (MAXVALUE)")?;
        console.query(1, "INSERT INTO t SELECT id, repeat(md5(id::text), 100) FROM generate_series(0, 2000) id")?;
        console.query(1, "ALTER CLUSTER SET copy_rate_limit = '1MB'")?;
        console.submit(2, "ALTER TABLE t SET (sites = 'node2, node4')".to_owned());
        console.cluster.run_for(Duration::from_secs(3));
        console.cluster.kill(DEAD);
        console.cluster.run_for(Duration::from_secs(10));
        console.submit(1, format!("REMOVE NODE {DEAD}"));
        let error = console.finish().expect_err("the node has died");
        assert!(error.starts_with("ALTER TABLE") && error.ends_with("(55000)"), "{error}");
        let replicas = console.query(1, "SELECT fragment, site FROM atoll.replicas WHERE table_name = 't'")?;
        assert_eq!(replicas.len(), 4, "{replicas:?}");
        Ok(())
    })
}

#[test]
fn repair_does_not_copy_from_a_second_lost_node() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::start(world(seed), 5)?;
        let layout = "PARTITION BY HASH (id) WITH (fragments = 5, replicas = 3, replication = 'all')";
        console.query(1, &format!("CREATE TABLE t (id int PRIMARY KEY) {layout}"))?;
        console.query(1, "INSERT INTO t SELECT generate_series(1, 20)")?;
        kill(console, 4)?;
        kill(console, 5)?;
        console.query(1, "ALTER CLUSTER SET replace_after = '10s'")?;
        let lost = "SELECT count(*) FROM atoll.replicas WHERE table_name = 't' AND site IN ('node4', 'node5')";
        console.await_number(1, lost, 0)?;
        console.await_number(1, "WITH changed AS (UPDATE t SET id = id RETURNING 1) SELECT count(*) FROM changed", 20)
    })
}

#[test]
fn split_ends_once_its_source_is_lost() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::start(world(seed), DEAD)?;
        let layout = "PARTITION BY HASH (id) WITH (fragments = 1, replicas = 3, replication = 'all')";
        console.query(1, &format!("CREATE TABLE t (id int PRIMARY KEY, filler text) {layout}"))?;
        console.query(1, "INSERT INTO t SELECT id, repeat(md5(id::text), 100) FROM generate_series(1, 2000) id")?;
        let replicas = "atoll.replicas r JOIN atoll.sites s ON s.name = r.site WHERE r.table_name = 't'";
        let rows = console.query(1, &format!("SELECT max(s.node)::bigint FROM {replicas}"))?;
        let victim = rows.first().and_then(number).ok_or("the table has no replica")?;
        console.query(1, "ALTER CLUSTER SET copy_rate_limit = '1MB'")?;
        console.submit(2, "SPLIT FRAGMENT t_0".to_owned());
        console.cluster.run_for(Duration::from_secs(2));
        console.cluster.kill(victim as u16);
        console.submit(1, "ALTER CLUSTER SET replace_after = '10s'".to_owned());
        let error = console.finish().expect_err("the node has died");
        assert!(error.starts_with("SPLIT") && error.ends_with("(55000)"), "{error}");
        console.await_number(1, &format!("SELECT count(*) FROM {replicas} AND s.node = {victim}"), 0)?;
        console.await_number(1, "SELECT count(*) FROM t", 2000)
    })
}

#[test]
fn drain_does_not_wait_for_another_dead_replica_of_a_leaderless_table() -> Result<(), String> {
    child::run(RUN, |seed| {
        let console = &mut Console::start(world(seed), 5)?;
        let options = "sites = 'node2, node3, node4', replication = 'leaderless'";
        console.query(1, &format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({options})"))?;
        console.query(2, "INSERT INTO t SELECT generate_series(1, 20)")?;
        console.cluster.kill(DEAD);
        console.await_number(1, "SELECT node FROM atoll.nodes WHERE state = 'down'", DEAD.into())?;
        let error = console.query(1, "DRAIN NODE 3").expect_err("a replica is down");
        assert!(error.ends_with("node 4 is down (55000)"), "{error}");
        console.query(1, &format!("REMOVE NODE {DEAD}"))?;
        console.query(1, "DRAIN NODE 3")?;
        console.await_number(1, "SELECT count(*) FROM t", 20)
    })
}
