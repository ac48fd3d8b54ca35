//! The kinds of faults, and the conditions that each one causes while it lasts.
//!
//! Invariant: every fault is one that Atoll must survive, with no more help than `operator` gives. None destroys
//! flushed data.

use std::time::Duration;

use atoll_sim::Rng;

use super::draw::{millis_between, one_of, scaled_between};
use crate::cluster::simulation::world::{DiskFaults, Link};

/// Leases assume that the rate of each clock is within 1% of real time.
const MAX_DRIFT_PER_MILLION: u64 = 9_900;
const MAX_CLOCK_STEP: Duration = Duration::from_secs(2 * 3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    Kill,
    PowerLoss,
    /// Several nodes lose power at the same instant.
    Blackout,
    Shutdown,
    Pause,
    /// The nodes form two sides. The victims are on the same one.
    Partition,
    /// The victims cannot reach some of the others, nor they them.
    Cut,
    OneWayCut,
    HeldMessages,
    SlowLinks,
    RefusedConnections,
    ResetConnections,
    SlowDisk,
    FailingDisk,
    /// Some reads fail, so the node takes its store for damaged, and rebuilds it if it may.
    UnreadableDisk,
    FullDisk,
    ClockStep,
    ClockDrift,
}

/// One part of a fault.
#[derive(Clone, Copy, Debug)]
pub enum Condition {
    /// The node's process is stopped in this way, and is not started again.
    Down(u16, Stop),
    Paused(u16),
    Link {
        from: u16,
        to: u16,
        state: Link,
    },
    /// The connections between two nodes are reset once.
    Reset(u16, u16),
    Disk(u16, DiskFaults),
    /// The node's wall clock jumps by this many microseconds, and back when the fault ends.
    ClockOffset(u16, i64),
    /// The node's clocks run faster by this many parts per million.
    Drift(u16, i64),
}

#[derive(Clone, Copy, Debug)]
pub enum Stop {
    Kill,
    PowerLoss,
    Shutdown,
}

impl FaultKind {
    pub const ALL: [FaultKind; 18] = [
        FaultKind::Kill,
        FaultKind::PowerLoss,
        FaultKind::Blackout,
        FaultKind::Shutdown,
        FaultKind::Pause,
        FaultKind::Partition,
        FaultKind::Cut,
        FaultKind::OneWayCut,
        FaultKind::HeldMessages,
        FaultKind::SlowLinks,
        FaultKind::RefusedConnections,
        FaultKind::ResetConnections,
        FaultKind::SlowDisk,
        FaultKind::FailingDisk,
        FaultKind::UnreadableDisk,
        FaultKind::FullDisk,
        FaultKind::ClockStep,
        FaultKind::ClockDrift,
    ];

    /// The kinds that always cause a failover if they last long enough.
    pub const FAILOVERS: [FaultKind; 3] = [FaultKind::Kill, FaultKind::PowerLoss, FaultKind::Pause];

    /// Returns the relative frequency. Faults that end a process or a role start the most recovery code.
    pub fn weight(self) -> usize {
        match self {
            FaultKind::Kill | FaultKind::PowerLoss => 4,
            FaultKind::Pause | FaultKind::Partition | FaultKind::FailingDisk => 3,
            FaultKind::Cut | FaultKind::OneWayCut | FaultKind::HeldMessages | FaultKind::SlowDisk => 2,
            // These have code of their own, which no other fault reaches.
            FaultKind::FullDisk | FaultKind::UnreadableDisk | FaultKind::ClockStep => 2,
            _ => 1,
        }
    }

    pub fn needs_peers(self) -> bool {
        use FaultKind::*;
        matches!(self, Partition | Cut | OneWayCut | HeldMessages | SlowLinks | RefusedConnections | ResetConnections)
    }

    pub fn loses_power(self) -> bool {
        matches!(self, FaultKind::PowerLoss | FaultKind::Blackout)
    }

    /// Returns true if the fault may leave a damaged store or a torn log, which counts toward no quorum until the other
    /// members have repaired it.
    pub fn may_disqualify_member(self) -> bool {
        self.loses_power() || matches!(self, FaultKind::FailingDisk | FaultKind::UnreadableDisk)
    }

    /// Returns true if the fault does little by itself, but makes the next one more harmful.
    pub fn only_prepares(self) -> bool {
        matches!(self, FaultKind::SlowLinks | FaultKind::SlowDisk | FaultKind::ClockStep | FaultKind::ClockDrift)
    }

    /// Draws the conditions of a fault that affects the `victims`, and possibly some of the `others`. Clocks and errors
    /// of disks affect only the first victim.
    pub fn draw_conditions(self, victims: &[u16], others: &[u16], rng: &mut Rng) -> Vec<Condition> {
        let node = victims[0];
        let peers = draw_peers(others, rng);
        let stop = |stop: Stop| victims.iter().map(move |node| Condition::Down(*node, stop));
        let disk = |faults: DiskFaults| vec![Condition::Disk(node, faults)];
        let sign = one_of(rng, &[-1, 1]);
        match self {
            FaultKind::Kill => stop(Stop::Kill).collect(),
            FaultKind::PowerLoss => stop(Stop::PowerLoss).collect(),
            FaultKind::Blackout => {
                victims.iter().chain(&peers).map(|node| Condition::Down(*node, Stop::PowerLoss)).collect()
            }
            FaultKind::Shutdown => stop(Stop::Shutdown).collect(),
            FaultKind::Pause => victims.iter().copied().map(Condition::Paused).collect(),
            FaultKind::Partition => {
                let (mut side, other_side): (Vec<u16>, Vec<u16>) = others.iter().partition(|_| rng.chance(150));
                side.extend(victims);
                both_ways(&side, &other_side, Link::Cut)
            }
            FaultKind::Cut => both_ways(victims, &peers, Link::Cut),
            FaultKind::OneWayCut => either_way(victims, &peers, Link::Cut, rng),
            FaultKind::HeldMessages => either_way(victims, &peers, Link::Held, rng),
            FaultKind::SlowLinks => either_way(victims, &peers, Link::Slow(millis_between(rng, 10, 1000)), rng),
            FaultKind::RefusedConnections => either_way(victims, &peers, Link::Refusing, rng),
            FaultKind::ResetConnections => {
                victims.iter().flat_map(|node| peers.iter().map(move |peer| Condition::Reset(*node, *peer))).collect()
            }
            FaultKind::SlowDisk => {
                let faults = DiskFaults { flush_latency: millis_between(rng, 20, 8000), ..DiskFaults::default() };
                victims.iter().map(|node| Condition::Disk(*node, faults)).collect()
            }
            FaultKind::FailingDisk => {
                disk(DiskFaults { errors_per_mille: scaled_between(rng, 10, 1000) as u16, ..DiskFaults::default() })
            }
            FaultKind::UnreadableDisk => {
                let errors_per_mille = scaled_between(rng, 50, 1000) as u16;
                disk(DiskFaults { errors_per_mille, fails_reads: true, ..DiskFaults::default() })
            }
            FaultKind::FullDisk => disk(DiskFaults { is_full: true, ..DiskFaults::default() }),
            FaultKind::ClockStep => {
                let micros = scaled_between(rng, 1000, MAX_CLOCK_STEP.as_micros() as u64);
                vec![Condition::ClockOffset(node, sign * micros as i64)]
            }
            FaultKind::ClockDrift => {
                let drift = sign * rng.between(MAX_DRIFT_PER_MILLION / 2, MAX_DRIFT_PER_MILLION) as i64;
                let opposite = peers.into_iter().map(|peer| Condition::Drift(peer, -drift));
                opposite.chain([Condition::Drift(node, drift)]).collect()
            }
        }
    }
}

/// Returns all, one or some of the other nodes.
fn draw_peers(others: &[u16], rng: &mut Rng) -> Vec<u16> {
    match rng.below(4) {
        0 => rng.pick(others).copied().into_iter().collect(),
        1 => others.iter().copied().filter(|_| rng.chance(500)).collect(),
        _ => others.to_vec(),
    }
}

fn one_way(senders: &[u16], receivers: &[u16], state: Link) -> Vec<Condition> {
    senders.iter().flat_map(|&from| receivers.iter().map(move |&to| Condition::Link { from, to, state })).collect()
}

fn both_ways(side: &[u16], other_side: &[u16], state: Link) -> Vec<Condition> {
    [one_way(side, other_side, state), one_way(other_side, side, state)].concat()
}

fn either_way(side: &[u16], peers: &[u16], state: Link, rng: &mut Rng) -> Vec<Condition> {
    if rng.chance(500) { one_way(side, peers, state) } else { one_way(peers, side, state) }
}
