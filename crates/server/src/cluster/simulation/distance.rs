//! Runs three nodes that are 150 ms apart, with up to 50 ms of jitter in each round trip.
//!
//! Invariants under test: without a fault, no statement fails and no role moves. A node that was cut off causes no
//! election when it returns. The others take over from a node that fails. The groups follow their clients.

use std::time::Duration;

use atoll_model::Row;

use super::child::explore;
use super::console::Console;
use super::node::NODES;
use super::world::{Latency, Link, World};

const LATENCY: Latency = Latency { min: Duration::from_millis(75), max: Duration::from_millis(100) };

/// The longest time from the loss of a node until all rows can be written again.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Time for a node that was cut off to cause an election, if it does.
const RETURN_TIME: Duration = Duration::from_secs(3);

const ROWS: u16 = 30;

/// The coordinator, with its epoch, and the Raft leader.
const CLUSTER_ROLES: &str = "SELECT max(node) FILTER (WHERE is_coordinator), max(epoch) FILTER (WHERE is_coordinator), \
                             max(node) FILTER (WHERE is_leader) FROM atoll.nodes";

/// A new driver changes a group's epoch, and a new leader its elections.
const GROUP_ROLES: &str = "SELECT leader, epoch, elections FROM atoll.groups ORDER BY name";

/// Writes to every group.
const UPDATE_ALL: &str = "WITH changed AS (UPDATE t SET n = n + 1 RETURNING id) SELECT count(*) FROM changed";

fn roles(console: &mut Console) -> Result<Vec<Row>, String> {
    Ok([console.query(2, CLUSTER_ROLES)?, console.query(2, GROUP_ROLES)?].concat())
}

fn keeps_its_leaders(console: &mut Console) -> Result<(), String> {
    let before = roles(console)?;
    for id in 1..=ROWS {
        console.submit(id % NODES + 1, format!("UPDATE t SET n = n + 1 WHERE id = {id}"));
    }
    console.finish()?;
    console.query(3, "CREATE TABLE before_faults (id int PRIMARY KEY)")?;
    console.cluster.run_for(Duration::from_secs(5));
    assert_eq!(roles(console)?, before);
    Ok(())
}

fn ignores_a_returning_node(console: &mut Console) -> Result<(), String> {
    let before = console.query(2, CLUSTER_ROLES)?;
    for peer in [1, 2] {
        console.cluster.set_links(3, peer, Link::Held);
    }
    console.cluster.run_for(Duration::from_secs(4));
    for peer in [1, 2] {
        console.cluster.set_links(3, peer, Link::Open);
    }
    console.cluster.run_for(RETURN_TIME);
    console.await_default_groups(2)?;
    assert_eq!(console.query(2, CLUSTER_ROLES)?, before);
    Ok(())
}

/// The first node is the coordinator and the Raft leader, and leads a group.
fn fails_over(console: &mut Console) -> Result<(), String> {
    console.await_number(2, "SELECT node FROM atoll.nodes WHERE is_coordinator AND is_leader", 1)?;
    console.cluster.kill(1);
    let crashed_at = console.cluster.elapsed();
    console.await_number(2, UPDATE_ALL, ROWS.into())?;
    let outage = console.cluster.elapsed() - crashed_at;
    tracing::info!(?outage, "all rows are writable again");
    assert!(outage <= FAILOVER_TIMEOUT, "the failover took {outage:?}");
    console.query(3, "CREATE TABLE after_failover (id int PRIMARY KEY)")?;
    console.cluster.start_node(1);
    console.await_default_groups(2)?;
    console.await_number(1, "SELECT count(*) FROM t WHERE n >= 2 AND n = (SELECT max(n) FROM t)", ROWS.into())
}

/// No statement fails during the handovers.
fn follows_its_clients(console: &mut Console, statements: &[String]) -> Result<(), String> {
    console.query(2, "ALTER CLUSTER RESET leaders_follow_clients")?;
    let deadline = console.cluster.elapsed() + Duration::from_secs(60);
    while !console.query(2, "SELECT 1 FROM atoll.groups WHERE leader IS DISTINCT FROM 'node2'")?.is_empty() {
        assert!(console.cluster.elapsed() < deadline, "{:?}", console.query(2, GROUP_ROLES));
        for sql in statements {
            console.submit(2, sql.clone());
        }
        console.finish()?;
    }
    let before = console.query(2, GROUP_ROLES)?;
    console.cluster.run_for(Duration::from_secs(3));
    assert_eq!(console.query(2, GROUP_ROLES)?, before);
    console.query(2, "ALTER CLUSTER SET leaders_follow_clients = off")?;
    console.await_default_groups(2)
}

fn simulate(seed: u64) -> Result<u64, String> {
    let console = &mut Console::start(World::new(seed, LATENCY), NODES)?;
    console.query(1, "ALTER CLUSTER SET leaders_follow_clients = off")?;
    console.query(1, "CREATE TABLE t (id int PRIMARY KEY, n int) WITH (fragments = 3)")?;
    console.query(1, &format!("INSERT INTO t SELECT generate_series(1, {ROWS}), 0"))?;
    keeps_its_leaders(console)?;
    ignores_a_returning_node(console)?;
    fails_over(console)?;
    let mut statements = vec![UPDATE_ALL.to_owned()];
    statements.extend((1..=ROWS).map(|id| format!("SELECT n FROM t WHERE id = {id}")));
    follows_its_clients(console, &statements)?;
    // Follower reads attract the leaders too, because each waits for a round trip.
    console.query(2, "SET atoll.local_reads = on")?;
    follows_its_clients(console, &vec!["SELECT n FROM t WHERE n >= 0".to_owned(); 10])?;
    Ok(console.cluster.elapsed().as_secs())
}

#[test]
fn distant_nodes_keep_their_leaders_fail_over_and_follow_clients() -> Result<(), String> {
    explore(simulate).map(drop)
}
