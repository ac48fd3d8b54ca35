//! The simulated world: machines with their own threads, clocks and disks, and the network between them. The C files
//! form a preloaded library, which schedules all threads in virtual time. One thread controls the world, and the
//! machines run while it is in [`World::run_for`].
//!
//! Invariant: a process that has ended never runs again, not even a destructor. The controlling thread must therefore
//! not wait for it, or take a lock that one of its threads may hold.

mod disk;
mod disk_tests;
mod library;
mod network;
mod socket;
mod streams;
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use atoll_sim::Rng;
pub use disk::{DiskFaults, has_failed_reads, has_failed_writes};
use library::{Command, NO_MACHINE, call, nanoseconds};
pub use library::{compile as compile_library, now};
use network::Network;
pub use network::{Distance, Latency, Link, Received, region_name};
use parking_lot::Mutex;
use streams::network;
pub use streams::{address, sockets};
use tokio::runtime;

/// The stack size of a machine's first thread. Planning recurses deeply.
const STACK_BYTES: usize = 64 << 20;

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The nodes whose program has returned, and whose process the controlling thread has yet to end.
static EXITING_NODES: Mutex<Vec<u16>> = Mutex::new(Vec::new());

/// Returns the node on whose machine the calling thread runs.
pub fn current_node() -> Option<u16> {
    let machine = call(Command::CurrentMachine, NO_MACHINE, &[]) as u16;
    (machine != NO_MACHINE).then_some(machine)
}

/// Makes [`World::run_for`] return as soon as the calling thread blocks.
pub fn interrupt() {
    IS_INTERRUPTED.store(true, Ordering::Relaxed);
    library::advance_alarm(now());
}

/// The controls of the world. Nodes are numbered from 1.
pub struct World {
    created_at: Duration,
    running_nodes: BTreeSet<u16>,
}

impl World {
    /// Creates the world, of which a simulation has only one.
    pub fn new(seed: u64, latency: Latency) -> World {
        // The scenario's generator starts from the seed itself, and must not draw the same numbers.
        streams::install(Network::new(Rng::new(!seed), latency));
        World { created_at: now(), running_nodes: BTreeSet::new() }
    }

    /// Returns the true time since the world was created.
    pub fn elapsed(&self) -> Duration {
        now() - self.created_at
    }

    /// Lets the machines run for a time, or until one of them calls [`interrupt`].
    pub fn run_for(&mut self, time: Duration) {
        let end = now().saturating_add(time);
        while !IS_INTERRUPTED.swap(false, Ordering::Relaxed) && now() < end {
            let next_arrival = network().deliver();
            let alarm = next_arrival.map_or(end, |arrival| arrival.min(end));
            call(Command::AwaitAlarm, NO_MACHINE, &[nanoseconds(alarm)]);
            let exiting_nodes = std::mem::take(&mut *EXITING_NODES.lock());
            for node in exiting_nodes {
                tracing::info!(node, "process exits");
                self.end_process(node);
            }
        }
    }

    /// Starts a process, which runs `program` in its own runtime. When that returns, the process ends as if killed.
    pub fn start<F: Future<Output = ()> + 'static>(&mut self, node: u16, program: impl FnOnce() -> F + Send + 'static) {
        let was_down = self.running_nodes.insert(node);
        assert!(was_down && node != NO_MACHINE, "node {node} cannot start");
        tracing::info!(node, "process starts");
        network().power_on(node);
        let main = move || {
            let runtime = runtime::Builder::new_current_thread().enable_time().build();
            let runtime = runtime.expect("a runtime without I/O should start");
            runtime.block_on(async { Box::pin(program()).await });
            EXITING_NODES.lock().push(node);
            library::advance_alarm(now());
            loop {
                thread::park();
            }
        };
        // A thread starts on the machine of the thread that creates it.
        call(Command::EnterMachine, node, &[]);
        let spawned = thread::Builder::new().name(format!("node{node}")).stack_size(STACK_BYTES).spawn(main);
        call(Command::EnterMachine, NO_MACHINE, &[]);
        spawned.expect("the machine's thread should start");
    }

    /// Returns true if the node has a process, even a paused one.
    pub fn is_running(&self, node: u16) -> bool {
        self.running_nodes.contains(&node)
    }

    /// Ends the node's process, if any, like SIGKILL. Its connections close, and what it has written to files survives.
    pub fn kill(&mut self, node: u16) {
        if self.is_running(node) {
            tracing::info!(node, "process is killed");
            self.end_process(node);
        }
    }

    /// Like [`World::kill`], but unflushed writes are lost or torn, and the machine is silent until its next start.
    pub fn power_off(&mut self, node: u16) {
        self.kill(node);
        tracing::info!(node, "machine loses power");
        network().power_off(node);
        call(Command::LosePower, node, &[]);
    }

    /// Stops the node's process, if any, like SIGSTOP. Its clocks go on, and its kernel still accepts connections.
    pub fn pause(&mut self, node: u16) {
        call(Command::SetPaused, node, &[self.is_running(node).into()]);
    }

    pub fn resume(&mut self, node: u16) {
        call(Command::SetPaused, node, &[false.into()]);
    }

    /// Makes the machine's monotonic clock and wall clock run faster, or slower if the number is negative.
    pub fn set_clock_drift(&mut self, node: u16, parts_per_million: i64) {
        call(Command::SetClockDrift, node, &[parts_per_million]);
    }

    pub fn step_wall_clock(&mut self, node: u16, micros: i64) {
        call(Command::StepWallClock, node, &[micros]);
    }

    /// Sets the paths between regions. Without any, all nodes are close to each other.
    pub fn set_distance(&mut self, distance: Option<Distance>) {
        network().set_distance(distance);
    }

    /// Changes one direction of the link between two nodes.
    pub fn set_link(&mut self, from: u16, to: u16, link: Link) {
        network().set_link(from, to, link);
    }

    /// Breaks the connections between two nodes. What is in flight is lost.
    pub fn reset_connections(&mut self, a: u16, b: u16) {
        network().reset_connections(a, b);
    }

    /// Sets the faults of the machine's disk, which outlast its processes.
    pub fn set_disk(&mut self, node: u16, faults: DiskFaults) {
        let DiskFaults { flush_latency, errors_per_mille, fails_reads, is_full } = faults;
        let arguments = [nanoseconds(flush_latency), errors_per_mille.into(), fails_reads.into(), is_full.into()];
        call(Command::SetDiskFaults, node, &arguments);
    }

    /// Returns what each node has received since the previous call.
    pub fn take_traffic(&mut self) -> BTreeMap<u16, Received> {
        network().take_traffic()
    }

    fn end_process(&mut self, node: u16) {
        self.running_nodes.remove(&node);
        network().close_all(node);
        call(Command::EndProcess, node, &[]);
    }
}
