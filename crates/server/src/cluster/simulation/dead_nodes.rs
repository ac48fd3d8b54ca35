//! Restarts all nodes but one that has died, so that no failure detector has ever heard of it.
//!
//! Invariant under test: the node counts as down, and can be removed.

use std::time::Duration;

use atoll_sim::{Run, Trace};

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::world::World;

const DEAD: u16 = 4;

fn simulate(seed: u64) -> Result<(), String> {
    let console = &mut Console::start(World::new(seed, fixed_latency(Duration::from_millis(1))), DEAD)?;
    console.query(1, "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 4)")?;
    console.query(1, "INSERT INTO t SELECT generate_series(1, 20)")?;
    (1..=DEAD).for_each(|node| console.cluster.kill(node));
    (1..DEAD).for_each(|node| console.cluster.start_node(node));
    console.await_number(1, "SELECT node FROM atoll.nodes WHERE state = 'down'", DEAD.into())?;
    console.query(1, &format!("REMOVE NODE {DEAD}"))?;
    console.await_number(1, "SELECT count(*) FROM atoll.nodes", 3)?;
    console.await_number(1, "SELECT count(*) FROM t", 20)
}

#[test]
fn node_that_died_before_the_others_restarted_can_be_removed() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulate)
}
