//! Checks that an error of the disk does not halt a node for good if it comes late in the node's start.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_sim::{Run, Trace};
use parking_lot::Mutex;

use super::child;
use super::fixture::{RECOVERY_TIMEOUT, fixed_latency};
use super::node::{self, NODES, NodeOptions};
use super::world::{DiskFaults, World};

const VICTIM: u16 = 2;
const SECOND: Duration = Duration::from_secs(1);

/// The nodes that have accepted a client.
type Serving = Arc<Mutex<BTreeSet<u16>>>;

fn start(world: &mut World, node: u16, serving: &Serving) {
    let mut options = NodeOptions::member(node);
    // A full disk then rejects even the essential writes.
    options.store.disk_reserve = 4 << 30;
    let serving = serving.clone();
    node::start(world, node, options, move |handle| async move {
        handle.client().wait_for_sites().await;
        serving.lock().insert(node);
    });
}

/// Starts the nodes that are down, like a service manager, until all serve or the time is over.
fn supervise(world: &mut World, serving: &Serving, time: Duration) -> bool {
    let deadline = world.elapsed() + time;
    while serving.lock().len() < usize::from(NODES) {
        if world.elapsed() >= deadline {
            return false;
        }
        for node in 1..=NODES {
            if !world.is_running(node) {
                start(world, node, serving);
            }
        }
        world.run_for(SECOND / 4);
    }
    true
}

fn simulate(seed: u64) -> Result<(), String> {
    let mut world = World::new(seed, fixed_latency(Duration::from_millis(1)));
    assert!(supervise(&mut world, &Serving::default(), RECOVERY_TIMEOUT), "the cluster has not formed");
    (1..=NODES).for_each(|node| world.kill(node));

    // Alone, the node counts as started, and waits for its peers to check its store.
    let serving = Serving::default();
    start(&mut world, VICTIM, &serving);
    world.run_for(2 * SECOND);
    world.set_disk(VICTIM, DiskFaults { is_full: true, ..DiskFaults::default() });
    assert!(!supervise(&mut world, &serving, 3 * SECOND), "the node has started on a full disk");

    world.set_disk(VICTIM, DiskFaults::default());
    assert!(supervise(&mut world, &serving, RECOVERY_TIMEOUT), "only {:?} serve", serving.lock());
    Ok(())
}

#[test]
fn node_starts_again_after_its_disk_was_full_while_it_waited() -> Result<(), String> {
    child::run(Run { seed: 1, trace: Trace::Off }, simulate)
}
