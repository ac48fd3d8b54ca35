//! Runs nodes in a simulated network and in virtual time (`turmoil`), with faults generated from a seed. Covers the
//! whole program except its client listeners.
//!
//! Invariant: a test program and a seed determine a run, down to the bytes and the time of each message ([`child`]).

mod child;
mod client;
mod console;
mod costs;
mod determinism;
mod disks;
mod distance;
mod entries;
mod idle;
mod lost_calls;
mod lost_commits;
mod node;
mod prepared;
mod recorder;
mod round_trips;
mod scale;
mod tails;
mod traffic;
mod transfers;

use std::fmt::Debug;
use std::ops::AddAssign;
use std::time::Duration;

use atoll_sim::{Campaign, Rng};
use node::{NODES, name};
use serde::Serialize;
use serde::de::DeserializeOwned;
use turmoil::{Builder, Sim};

/// The timeout for the cluster to become healthy, at the start and at the end.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FaultKind {
    /// The node's process is killed.
    Kill,
    /// Messages between the node and its peer are dropped.
    Partition,
    /// Messages from the node to its peer are dropped.
    OneWayPartition,
    /// Messages between the node and its peer are held back until the fault ends.
    Hold,
}

impl FaultKind {
    const ALL: [FaultKind; 4] = [FaultKind::Hold, FaultKind::Kill, FaultKind::OneWayPartition, FaultKind::Partition];

    fn random(rng: &mut Rng) -> FaultKind {
        match rng.below(4) {
            0 | 1 => FaultKind::Kill,
            2 if rng.chance(300) => FaultKind::OneWayPartition,
            2 => FaultKind::Partition,
            _ => FaultKind::Hold,
        }
    }
}

/// A fault in progress.
struct Fault {
    kind: FaultKind,
    node: u16,
    peer: u16,
}

impl Fault {
    /// Begins a fault at a random node.
    fn begin(sim: &mut Sim<'_>, kind: FaultKind, rng: &mut Rng) -> Fault {
        let node = rng.between(1, u64::from(NODES)) as u16;
        let peer = (node + rng.below(usize::from(NODES) - 1) as u16) % NODES + 1;
        tracing::info!(?kind, node, peer, "fault begins");
        match kind {
            FaultKind::Kill => sim.crash(name(node)),
            FaultKind::Partition => sim.partition(name(node), name(peer)),
            FaultKind::OneWayPartition => sim.partition_oneway(name(node), name(peer)),
            FaultKind::Hold => sim.hold(name(node), name(peer)),
        }
        Fault { kind, node, peer }
    }

    fn end(self, sim: &mut Sim<'_>) {
        let Fault { kind, node, peer } = self;
        tracing::info!(?kind, node, peer, "fault ends");
        match kind {
            FaultKind::Kill => sim.bounce(name(node)),
            FaultKind::Partition | FaultKind::OneWayPartition => sim.repair(name(node), name(peer)),
            FaultKind::Hold => sim.release(name(node), name(peer)),
        }
    }
}

fn network<'a>(seed: u64, rng: &mut Rng) -> Sim<'a> {
    Builder::new()
        .rng_seed(seed)
        .simulation_duration(Duration::from_secs(600))
        .min_message_latency(Duration::from_micros(200))
        .max_message_latency(Duration::from_millis(rng.between(1, 10)))
        .build()
}

/// Advances virtual time by one step.
fn tick(sim: &mut Sim<'_>) -> Result<(), String> {
    let before = sim.elapsed();
    sim.step().map_err(|error| format!("a node exited: {error}"))?;
    // Sleeping takes no real time. It lets the stores' threads run, and advances the system clocks like tokio's.
    std::thread::sleep(sim.elapsed() - before);
    Ok(())
}

/// Runs the calling test's regression seeds, and then one fixed seed or random ones for `ATOLL_SIM_SECONDS`. Returns
/// the sum of the results.
fn explore<T>(simulation: child::Simulation<T>) -> Result<T, String>
where
    T: Default + AddAssign + Debug + Serialize + DeserializeOwned,
{
    let test = child::test_name();
    let regressions = include_str!("regressions.txt");
    let campaign = Campaign { package: "atoll-server", target: "--lib", test: &test, regressions, seconds: 0 };
    Ok(atoll_sim::explore(campaign, |_| true, |run| child::run(run, simulation))?.total)
}
