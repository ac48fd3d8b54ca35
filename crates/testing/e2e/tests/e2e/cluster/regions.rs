//! Tests that a cluster keeps its roles in the primary region, and survives the loss of any region.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::regions::{self, WITNESS};
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, format_row, rows, run};
use std::io;

/// The regions of the coordinator, Raft's leader, the holder of the timestamps, and the default groups' leaders.
const ROLES: &str = "
    SELECT DISTINCT region FROM atoll.nodes
    WHERE is_coordinator OR is_leader OR holds_timestamp_lease
       OR node IN (SELECT s.node FROM atoll.groups g JOIN atoll.sites s ON s.name = leader
                   WHERE g.name LIKE 'default%')";

/// Repeats a statement on one node until it returns these rows. It may fail meanwhile.
fn await_rows(cluster: &Cluster, id: usize, sql: &str, expected: &[&str]) -> io::Result<()> {
    cluster.eventually(&format!("node {id} returns {expected:?} for {sql}"), |_| {
        let reply = cluster.node(id).connect()?.query(sql)?;
        Ok(Vec::from_iter(reply.rows.iter().map(|row| format_row(row))) == expected)
    })
}

fn await_roles(cluster: &Cluster, id: usize, region: &str) -> io::Result<()> {
    await_rows(cluster, id, ROLES, &[region])?;
    await_rows(cluster, id, "SELECT region FROM atoll.nodes WHERE holds_timestamp_lease", &[region])
}

/// Inserts a row through one node, however often the statement must be repeated.
fn insert(cluster: &Cluster, id: usize, key: u32) -> io::Result<()> {
    await_rows(cluster, id, &format!("INSERT INTO t VALUES ({key}) ON CONFLICT DO NOTHING"), &[])
}

#[test]
fn roles_leave_a_primary_region_that_is_cut_off_and_return_to_it() -> TestResult {
    let (cluster, mut distance) = regions::start(&["america", "europe", "asia"]);
    distance.set_round_trip_ms(20);
    await_rows(&cluster, 1, "ALTER CLUSTER SET primary_region = 'Europe'", &[])?;
    await_roles(&cluster, 2, "europe")?;
    await_rows(&cluster, 1, "CREATE TABLE IF NOT EXISTS t (id int PRIMARY KEY)", &[])?;
    insert(&cluster, 2, 1)?;

    distance.cut("europe");
    insert(&cluster, 1, 2)?;
    insert(&cluster, 3, 3)?;
    await_rows(&cluster, 1, "SELECT region <> 'europe' FROM atoll.nodes WHERE is_coordinator", &["t"])?;

    distance.heal();
    await_rows(&cluster, 2, "SELECT id FROM t ORDER BY id", &["1", "2", "3"])?;
    await_roles(&cluster, 2, "europe")?;
    let pairs = "SELECT region, is_primary, nodes, voters, to_region, round_trip_us > 0 FROM atoll.regions
                 WHERE to_region = 'asia' ORDER BY region";
    await_rows(&cluster, 1, pairs, &["america,f,1,1,asia,t", "asia,f,1,1,asia,-", "europe,t,1,1,asia,t"])?;
    Ok(())
}

#[test]
fn witness_stores_nothing_and_keeps_the_majority_of_two_regions() -> TestResult {
    let (mut cluster, _distance) = regions::start(&["east", "west", WITNESS]);
    let voters = "SELECT region FROM atoll.nodes WHERE is_voter ORDER BY node";
    await_rows(&cluster, 1, voters, &["east", "west", "witness"])?;
    let client = &mut connect(cluster.node(3));
    assert_eq!(rows(client, "SELECT DISTINCT node FROM atoll.sites WHERE node IS NOT NULL ORDER BY 1"), ["1", "2"]);
    assert_eq!(expect_sql_error(client, "CREATE SITE s ENGINE embedded OPTIONS (node '3')").0, "55000");
    assert_eq!(expect_sql_error(client, "ALTER CLUSTER SET primary_region = 'witness'").0, "42704");
    await_rows(&cluster, 3, "CREATE TABLE IF NOT EXISTS t (id int PRIMARY KEY) WITH (region = 'west')", &[])?;
    insert(&cluster, 3, 1)?;

    cluster.kill(1);
    await_rows(&cluster, 2, "SELECT region FROM atoll.nodes WHERE is_coordinator", &["west"])?;
    insert(&cluster, 2, 2)?;
    await_rows(&cluster, 3, "SELECT id FROM t ORDER BY id", &["1", "2"])?;
    Ok(())
}

#[test]
#[ignore = "long tier: waits for minority mode in five nodes"]
fn region_of_several_nodes_serves_leaderless_tables_while_it_is_cut_off() -> TestResult {
    let (cluster, mut distance) = regions::start(&["a", "b", "b", "c", "c"]);
    let client = &mut connect(cluster.node(1));
    let options =
        "replication = 'leaderless', sites = 'main, node4, node5', replicas = 3, write_quorum = 1, read_quorum = 1";
    run(client, &format!("CREATE TABLE t (id int PRIMARY KEY) WITH ({options})"));
    await_rows(&cluster, 1, "SELECT count(*) FROM atoll.nodes WHERE is_voter", &["5"])?;
    await_rows(&cluster, 4, "SELECT count(*) FROM t", &["0"])?;
    // A node that is cut off during a change of the catalog, such as one of the allocator, never enters the mode.
    for attempt in 1.. {
        let offsets = [4, 5].map(|id| (id, cluster.node(id).log_output().len()));
        let have_logged =
            |text: &str| offsets.iter().all(|(id, start)| cluster.node(*id).log_output()[*start..].contains(text));
        distance.cut("c");
        let has_decided = |(id, start): &(usize, usize)| {
            let log = cluster.node(*id).log_output();
            ["no majority is reachable", "could not enter minority mode"]
                .iter()
                .any(|text| log[*start..].contains(text))
        };
        cluster.eventually("the nodes have noticed the cut", |_| Ok(offsets.iter().all(has_decided)))?;
        if have_logged("no majority is reachable") {
            break;
        }
        assert!(attempt < 3, "{}", cluster.node(4).log_output());
        distance.heal();
        [4, 5].into_iter().try_for_each(|id| await_rows(&cluster, id, "SELECT txid_current() > 0", &["t"]))?;
    }
    for id in [4, 5] {
        await_rows(&cluster, id, &format!("INSERT INTO t VALUES ({id})"), &[])?;
    }
    distance.heal();
    await_rows(&cluster, 1, "SELECT id FROM t ORDER BY id", &["4", "5"])?;
    Ok(())
}

#[test]
fn existing_node_gets_and_loses_a_region_with_a_restart() -> TestResult {
    let mut cluster = Cluster::start(1);
    let client = &mut connect(cluster.node(1));
    run(client, "CREATE TABLE visits (id int PRIMARY KEY, region text DEFAULT gateway_region())");
    run(client, "INSERT INTO visits VALUES (1)");
    assert_eq!(rows(client, "SELECT count(*) FROM atoll.regions"), ["0"]);
    assert_eq!(expect_sql_error(client, "ALTER CLUSTER SET primary_region = 'north'").0, "42704");
    assert_eq!(expect_sql_error(client, "ALTER CLUSTER SET primary_region = 'far north'").0, "22023");

    for (key, settings, expected) in [(2, vec![("ATOLL_REGION", "north".to_owned())], "north"), (3, vec![], "-")] {
        cluster.stop(1)?;
        cluster.set_settings(1, settings);
        cluster.restart(1)?;
        let client = &mut connect(cluster.node(1));
        await_query_result(client, "SELECT region FROM atoll.nodes", &[expected]);
        run(client, &format!("INSERT INTO visits VALUES ({key})"));
    }
    assert_eq!(rows(&mut connect(cluster.node(1)), "SELECT * FROM visits ORDER BY id"), ["1,-", "2,north", "3,-"]);
    Ok(())
}

#[test]
#[ignore = "long tier: six nodes"]
fn voters_and_default_groups_survive_a_region_with_most_of_the_nodes() -> TestResult {
    let (mut cluster, _distance) = regions::start(&["a", "a", "a", "a", "b", "c"]);
    await_rows(&cluster, 1, "SELECT region FROM atoll.nodes WHERE is_voter ORDER BY 1", &["a", "b", "c"])?;
    let members = "SELECT DISTINCT string_agg(n.region, '' ORDER BY n.region) FROM atoll.group_members m
                   JOIN atoll.sites s ON s.name = m.member JOIN atoll.nodes n ON n.node = s.node
                   WHERE group_name LIKE 'default%' GROUP BY group_name";
    await_rows(&cluster, 1, members, &["abc"])?;
    cluster.wait_for_default_groups()?;
    await_rows(&cluster, 1, "CREATE TABLE IF NOT EXISTS t (id int PRIMARY KEY) WITH (fragments = 6)", &[])?;
    await_rows(&cluster, 1, "INSERT INTO t SELECT generate_series(1, 50) ON CONFLICT DO NOTHING", &[])?;
    (1..=4).for_each(|id| cluster.kill(id));
    insert(&cluster, 5, 51)?;
    await_rows(&cluster, 6, "SELECT count(*) FROM t", &["51"])?;
    Ok(())
}
