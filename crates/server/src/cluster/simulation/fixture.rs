//! The cluster of a simulation with a fixed scenario.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_sim::Rng;
use parking_lot::Mutex;

use super::node::{self, NODES, NodeHandle, NodeOptions};
use super::world::{Latency, Link, World};

/// The timeout for a cluster to become healthy.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The time between two checks of a condition.
const STEP: Duration = Duration::from_millis(1);

/// The time after which a node that has exited by itself is started again.
const RESTART_DELAY: Duration = Duration::from_millis(200);

pub fn fixed_latency(time: Duration) -> Latency {
    Latency { min: time, max: time }
}

/// Draws the latency of a local network.
pub fn random_latency(rng: &mut Rng) -> Latency {
    Latency { min: Duration::from_micros(200), max: Duration::from_millis(rng.between(1, 10)) }
}

/// Starts a process of a node, with its clients.
type Launcher = Box<dyn Fn(&mut World, u16)>;

pub struct Cluster {
    pub world: World,
    launcher: Launcher,
    /// The nodes that should be running, with the last time at which each was.
    seen_running_at: BTreeMap<u16, Duration>,
}

impl Cluster {
    /// Starts the nodes. Each process of a node runs `clients` once it is up.
    pub fn start(world: World, size: u16, clients: impl AsyncFn(NodeHandle) + Send + Sync + 'static) -> Cluster {
        Cluster::start_with(world, size, NodeOptions::member, clients)
    }

    /// Like [`Cluster::start`], with other options for each node.
    pub fn start_with(
        world: World,
        size: u16,
        options: fn(u16) -> NodeOptions,
        clients: impl AsyncFn(NodeHandle) + Send + Sync + 'static,
    ) -> Cluster {
        let clients = Arc::new(clients);
        let launcher: Launcher = Box::new(move |world, node| {
            let clients = clients.clone();
            node::start(world, node, options(node), move |handle| async move { clients(handle).await });
        });
        let mut cluster = Cluster { world, launcher, seen_running_at: BTreeMap::new() };
        for node in 1..=size {
            cluster.start_node(node);
        }
        cluster
    }

    pub fn elapsed(&self) -> Duration {
        self.world.elapsed()
    }

    /// Kills a node. It stays down until [`Cluster::start_node`].
    pub fn kill(&mut self, node: u16) {
        self.seen_running_at.remove(&node);
        self.world.kill(node);
    }

    pub fn start_node(&mut self, node: u16) {
        self.seen_running_at.insert(node, self.elapsed());
        (self.launcher)(&mut self.world, node);
    }

    /// Changes both directions of the link between two nodes.
    pub fn set_links(&mut self, a: u16, b: u16, link: Link) {
        self.world.set_link(a, b, link);
        self.world.set_link(b, a, link);
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.elapsed() + time;
        while self.elapsed() < end {
            self.step();
        }
    }

    /// Advances virtual time until `is_done` holds. The error names the goal.
    pub fn run_until(&mut self, goal: &str, timeout: Duration, is_done: impl Fn() -> bool) -> Result<(), String> {
        let deadline = self.elapsed() + timeout;
        while !is_done() {
            if self.elapsed() > deadline {
                return Err(format!("timed out waiting until {goal}"));
            }
            self.step();
        }
        Ok(())
    }

    /// Advances virtual time by one step. Like a service manager, restarts the nodes that have exited.
    fn step(&mut self) {
        self.world.run_for(STEP);
        let now = self.elapsed();
        for (node, seen_at) in &mut self.seen_running_at {
            if self.world.is_running(*node) {
                *seen_at = now;
            } else if now - *seen_at >= RESTART_DELAY {
                *seen_at = now;
                (self.launcher)(&mut self.world, *node);
            }
        }
    }
}

/// Runs `script` on the first node of a cluster without faults, and returns its result.
pub fn run_on_first_node<T: Send + 'static>(
    world: World,
    script: impl AsyncFn(NodeHandle) -> atoll_model::Result<T> + Send + Sync + 'static,
) -> Result<T, String> {
    let result = Arc::new(Mutex::new(None));
    let slot = result.clone();
    let mut cluster = Cluster::start(world, NODES, async move |handle| {
        if handle.node == 1 {
            let outcome = script(handle).await;
            *slot.lock() = Some(outcome.map_err(|error| error.to_string()));
        }
    });
    cluster.run_until("the script has ended", 2 * RECOVERY_TIMEOUT, || result.lock().is_some())?;
    result.lock().take().expect("the script has ended")
}
