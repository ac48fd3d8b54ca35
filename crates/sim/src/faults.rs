//! Fault configuration: the kinds of faults, their frequency and their duration.

use crate::Rng;
use crate::network::{NetworkConditions, between};
use crate::sim_time::micros;
use std::time::Duration;

/// The schedule of a recurring fault that affects one node or link at a time.
#[derive(Clone, Copy, Debug)]
pub struct FaultSchedule {
    /// The mean time between occurrences.
    pub every: Duration,
    /// The minimum duration.
    pub min_duration: Duration,
    /// The maximum duration.
    pub max_duration: Duration,
}

impl FaultSchedule {
    /// Returns the time until the next occurrence, uniformly distributed between zero and twice `mean_interval`.
    pub(crate) fn next_interval(&self, rng: &mut Rng) -> Duration {
        Duration::from_micros(rng.between(0, micros(self.every).saturating_mul(2)))
    }

    pub(crate) fn length(&self, rng: &mut Rng) -> Duration {
        between(self.min_duration, self.max_duration, rng)
    }
}

/// The faults to inject.
#[derive(Clone, Copy, Debug)]
pub struct Faults {
    /// Message delay, loss and duplication.
    pub network: NetworkConditions,
    /// Nodes crash, lose unsynced writes and restart.
    pub crashes: Option<FaultSchedule>,
    /// Processes pause and later resume.
    pub pauses: Option<FaultSchedule>,
    /// Links are cut: either a single link, or all links of a node in one or both directions.
    pub cuts: Option<FaultSchedule>,
    /// The minimum duration of a sync.
    pub sync_fastest: Duration,
    /// The maximum duration of a sync.
    pub sync_slowest: Duration,
    /// The probability that a sync fails, in thousandths.
    pub sync_failures: usize,
    /// The maximum clock drift, in parts per million.
    pub drift: u64,
}

impl Faults {
    /// Returns a fault-free configuration: a local network, syncs of a few milliseconds and accurate clocks.
    pub fn none() -> Faults {
        Faults {
            network: NetworkConditions::healthy(),
            crashes: None,
            pauses: None,
            cuts: None,
            sync_fastest: Duration::from_micros(500),
            sync_slowest: Duration::from_millis(3),
            sync_failures: 0,
            drift: 100,
        }
    }

    /// Returns a random subset of the faults. If all were active in every run, the system would make little progress.
    pub fn random(rng: &mut Rng) -> Faults {
        let some = |max: usize, rng: &mut Rng| if rng.chance(500) { rng.below(max + 1) } else { 0 };
        let schedule = |rng: &mut Rng| {
            rng.chance(700).then(|| FaultSchedule {
                // Use a logarithmic scale, so that tens of milliseconds are as likely as hundreds.
                every: Duration::from_millis(20 << rng.below(6)),
                min_duration: Duration::from_millis(1),
                max_duration: Duration::from_millis(rng.between(5, 600)),
            })
        };
        Faults {
            network: NetworkConditions {
                fastest: Duration::from_micros(100),
                slowest: Duration::from_micros(rng.between(200, 5000)),
                loss: some(150, rng),
                duplicates: some(150, rng),
                stragglers: some(100, rng),
                max_straggler_delay: Duration::from_millis(rng.between(1, 1000)),
            },
            crashes: schedule(rng),
            pauses: schedule(rng),
            cuts: schedule(rng),
            sync_fastest: Duration::from_micros(100),
            sync_slowest: Duration::from_millis(rng.between(1, 50)),
            sync_failures: some(100, rng),
            drift: some(200_000, rng) as u64,
        }
    }

    /// Returns the configuration without crashes, pauses, cuts and sync failures.
    pub(crate) fn healed(self) -> Faults {
        Faults { crashes: None, pauses: None, cuts: None, sync_failures: 0, ..self }
    }
}
