//! Loses the leader, or its responses, at each stage of a statement that it runs and commits for another node.
//!
//! Invariants under test: the statement takes effect at most once. It has if it succeeds, and has not if it fails with
//! a determinate error.

use std::time::Duration;

use atoll_sim::{Run, Trace};

use super::child;
use super::client::number;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::{Link, World};

const LATENCY: Duration = Duration::from_millis(40);

/// The times of the fault, which fall on the request, the replication, its acknowledgement and the response.
const DELAYS_MS: [u64; 4] = [20, 60, 100, 140];

/// The duration of a partition. Its connections time out meanwhile.
const PARTITION_TIME: Duration = Duration::from_secs(4);

const INCREMENT: &str = "UPDATE counter SET n = n + 1 WHERE id = 1 RETURNING n";

#[derive(Clone, Copy, Debug)]
enum Loss {
    Leader,
    Responses,
}

fn check(console: &mut Console, loss: Loss, delay: Duration) -> Result<(), String> {
    let leader = console.leader_of(1, "counter")?;
    let caller = leader % NODES + 1;
    // The first run sends definitions.
    let before = console.query(caller, INCREMENT)?.first().and_then(number).ok_or("the row is missing")?;
    console.submit(caller, INCREMENT.to_owned());
    console.cluster.run_for(delay);
    let result = match loss {
        Loss::Leader => {
            console.cluster.kill(leader);
            let result = console.finish();
            console.cluster.start_node(leader);
            result
        }
        Loss::Responses => {
            console.cluster.world.set_link(leader, caller, Link::Cut);
            console.cluster.run_for(PARTITION_TIME);
            console.cluster.world.set_link(leader, caller, Link::Open);
            console.finish()
        }
    };
    console.await_default_groups(caller)?;
    console.await_number(caller, "SELECT count(*) FROM counter", 1)?;
    let after = console.query(caller, "SELECT n FROM counter")?.first().and_then(number).ok_or("the row is missing")?;
    let increments = match &result {
        Ok(_) => 1..=1,
        Err(error) if error.contains("the result of the statement was lost") => 1..=1,
        Err(error) if error.ends_with("(40003)") || error.ends_with("(08007)") => 0..=1,
        Err(_) => 0..=0,
    };
    tracing::info!(?loss, ?delay, ?result, before, after, "statement has ended");
    assert!(increments.contains(&(after - before)), "{loss:?} after {delay:?}: {before} became {after}, {result:?}");
    Ok(())
}

fn simulate(seed: u64) -> Result<(), String> {
    let console = &mut Console::start(World::new(seed, fixed_latency(LATENCY)), NODES)?;
    console.query(1, "ALTER CLUSTER SET leaders_follow_clients = off")?;
    console.query(1, "CREATE TABLE counter (id int PRIMARY KEY, n bigint)")?;
    console.query(1, "INSERT INTO counter VALUES (1, 0)")?;
    for delay in DELAYS_MS.map(Duration::from_millis) {
        check(console, Loss::Leader, delay)?;
        check(console, Loss::Responses, delay)?;
    }
    Ok(())
}

#[test]
fn statement_that_its_leader_commits_runs_at_most_once() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Printed }, simulate)
}
