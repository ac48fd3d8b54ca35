//! Runs a node in each of three regions that are 200 ms apart, and lose one packet in a hundred.
//!
//! Invariants under test: lost packets move no role and fail no statement. A commit on a region's own rows takes no
//! round trip in the primary region, and one elsewhere. When any region is cut off, the others commit again within
//! [`FAILOVER_TIMEOUT`]. The roles return to the primary region afterwards. A region that stays cut off can be given
//! up, which loses only the rows that it alone stores.

use std::time::Duration;

use super::child::explore;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::{NODES, NodeOptions};
use super::world::{Distance, Link, World, region_name};

const ROUND_TRIP: Duration = Duration::from_millis(200);
const DISTANCE: Distance = Distance { regions: NODES, round_trip: ROUND_TRIP, losses_per_mille: 0 };

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The node of the primary region. It is not the founder, so all roles must move to it.
const PRIMARY: u16 = 2;

const ROLES: &str = "SELECT node, epoch, is_leader FROM atoll.nodes WHERE is_coordinator";

fn await_roles_in_primary_region(console: &mut Console) -> Result<(), String> {
    let roles = "SELECT node FROM atoll.nodes WHERE is_coordinator AND is_leader AND holds_timestamp_lease";
    console.await_number(PRIMARY, roles, PRIMARY.into())?;
    let leaders = format!("SELECT count(*) FROM atoll.groups WHERE name LIKE 'default%' AND leader = 'node{PRIMARY}'");
    console.await_number(PRIMARY, &leaders, NODES.into())
}

fn update(node: u16) -> String {
    format!("WITH changed AS (UPDATE t{node} SET n = n + 1 RETURNING id) SELECT count(*) FROM changed")
}

fn commits_take_at_most_one_round_trip(console: &mut Console) -> Result<(), String> {
    for node in 1..=NODES {
        let statement = format!("UPDATE t{node} SET n = n + 1 WHERE id = 1");
        console.query(node, &statement)?;
        // This recalls the node's lock on the table, which it must take again by itself.
        console.query(node % NODES + 1, &format!("ALTER TABLE t{node} ADD COLUMN note text"))?;
        console.cluster.run_for(Duration::from_secs(3));
        let started_at = console.cluster.elapsed();
        console.query(node, &statement)?;
        let time = console.cluster.elapsed() - started_at;
        let trips = u32::from(node != PRIMARY);
        assert!(time < ROUND_TRIP * trips + ROUND_TRIP / 2, "a commit on node {node} took {time:?}");
    }
    Ok(())
}

fn keeps_its_roles_despite_lost_packets(console: &mut Console) -> Result<(), String> {
    let before = console.query(PRIMARY, ROLES)?;
    console.cluster.world.set_distance(Some(Distance { losses_per_mille: 10, ..DISTANCE }));
    for _ in 0..30 {
        (1..=NODES).for_each(|node| console.submit(node, update(node)));
        console.finish()?;
        console.cluster.run_for(Duration::from_millis(500));
    }
    console.cluster.world.set_distance(Some(DISTANCE));
    assert_eq!(console.query(PRIMARY, ROLES)?, before);
    Ok(())
}

fn survives_a_cut(console: &mut Console, lost: u16) -> Result<(), String> {
    let others: Vec<u16> = (1..=NODES).filter(|node| *node != lost).collect();
    others.iter().for_each(|node| console.cluster.set_links(lost, *node, Link::Cut));
    let cut_at = console.cluster.elapsed();
    // Let the leases of the lost region expire, so that an early commit proves nothing.
    console.cluster.run_for(Duration::from_secs(3));
    others.iter().try_for_each(|node| console.await_number(*node, &update(*node), 1))?;
    let outage = console.cluster.elapsed() - cut_at;
    assert!(outage <= FAILOVER_TIMEOUT, "the others committed {outage:?} after node {lost} was cut off");
    console.await_number(
        others[0],
        "WITH changed AS (UPDATE plain SET n = n + 1 RETURNING id) SELECT count(*) FROM changed",
        1,
    )?;
    others.iter().for_each(|node| console.cluster.set_links(lost, *node, Link::Open));
    console.await_number(lost, &update(lost), 1)?;
    await_roles_in_primary_region(console)
}

fn gives_up_a_region(console: &mut Console, lost: u16) -> Result<(), String> {
    let region = region_name(lost, NODES);
    console.query(PRIMARY, &format!("CREATE TABLE safe (id int) WITH (region = '{region}', survive = 'region')"))?;
    console.query(PRIMARY, "INSERT INTO safe VALUES (1)")?;
    (1..=NODES).filter(|node| *node != lost).for_each(|node| console.cluster.set_links(lost, node, Link::Cut));
    console.await_number(PRIMARY, "SELECT count(*) FROM atoll.nodes WHERE state = 'down'", 1)?;
    console.query(PRIMARY, &format!("ACCEPT DATA LOSS IN REGION {region}"))?;
    console.await_number(PRIMARY, &format!("SELECT count(*) FROM t{lost}"), 0)?;
    console.await_number(PRIMARY, "SELECT count(*) FROM safe", 1)?;
    console.await_number(PRIMARY, &update(PRIMARY), 1)
}

fn simulate(seed: u64) -> Result<u64, String> {
    let mut world = World::new(seed, fixed_latency(Duration::from_micros(200)));
    world.set_distance(Some(DISTANCE));
    let console = &mut Console::launch(world, NODES, |node| {
        let mut options = NodeOptions::member(node);
        options.config.region = Some(region_name(node, NODES));
        options
    })?;
    console.query(1, &format!("ALTER CLUSTER SET primary_region = '{}'", region_name(PRIMARY, NODES)))?;
    await_roles_in_primary_region(console)?;
    console.query(1, "CREATE TABLE plain (id int PRIMARY KEY, n int); INSERT INTO plain VALUES (1, 0)")?;
    for node in 1..=NODES {
        let region = region_name(node, NODES);
        console.query(node, &format!("CREATE TABLE t{node} (id int PRIMARY KEY, n int) WITH (region = '{region}')"))?;
        console.query(node, &format!("INSERT INTO t{node} VALUES (1, 0)"))?;
    }
    commits_take_at_most_one_round_trip(console)?;
    keeps_its_roles_despite_lost_packets(console)?;
    survives_a_cut(console, 3)?;
    survives_a_cut(console, PRIMARY)?;
    gives_up_a_region(console, 3)?;
    Ok(console.cluster.elapsed().as_secs())
}

#[test]
fn regions_commit_locally_despite_lost_packets_and_a_lost_region() -> Result<(), String> {
    explore(simulate).map(drop)
}
