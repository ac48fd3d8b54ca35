//! Restarts all nodes, and writes to a global table as soon as each of them serves.
//!
//! Invariant under test: the copies keep serving, although the new term begins with its coordinator alone.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_model::probes::{self, Probe};
use atoll_sim::{Run, Trace};

use super::child;
use super::console::Console;
use super::fixture::fixed_latency;
use super::node::NODES;
use super::world::World;

static IS_MARKED_STALE: AtomicBool = AtomicBool::new(false);

struct StaleCopies;

impl Probe for StaleCopies {
    fn reach(&self, branch: &'static str) {
        if branch == "replicas: the replicas of a site are marked stale" {
            IS_MARKED_STALE.store(true, Ordering::Relaxed);
        }
    }

    fn delay(&self, _: &'static str) -> Option<Duration> {
        None
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

fn simulate(seed: u64) -> Result<(), String> {
    probes::install(Box::new(StaleCopies));
    let mut console = Console::start(World::new(seed, fixed_latency(Duration::from_millis(20))), NODES)?;
    console.query(1, "CREATE TABLE prices (id int PRIMARY KEY) WITH (replication = 'global')")?;

    (1..=NODES).for_each(|node| console.cluster.kill(node));
    for node in 1..=NODES {
        console.cluster.start_node(node);
        console.submit(node, format!("INSERT INTO prices VALUES ({node})"));
    }
    console.finish()?;
    assert!(!IS_MARKED_STALE.load(Ordering::Relaxed), "a copy was marked stale");
    console.await_number(1, "SELECT count(*) FROM prices", NODES.into())
}

#[test]
fn restart_of_all_nodes_leaves_no_copy_stale() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulate)
}
