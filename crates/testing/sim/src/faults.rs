//! Fault configuration: the kinds of faults, their frequency and their duration.

use crate::Rng;
use crate::network::{NetworkConditions, random_duration_between};
use crate::sim_time::micros;
use std::time::Duration;

/// The schedule of a recurring fault that affects one node or link at a time.
#[derive(Clone, Copy, Debug)]
pub struct FaultSchedule {
    /// The mean time between occurrences.
    pub mean_interval: Duration,
    /// The minimum duration.
    pub min_duration: Duration,
    /// The maximum duration.
    pub max_duration: Duration,
}

impl FaultSchedule {
    /// Returns the time until the next occurrence, uniformly distributed between zero and twice `mean_interval`.
    pub(crate) fn next_interval(&self, rng: &mut Rng) -> Duration {
        Duration::from_micros(rng.between(0, micros(self.mean_interval).saturating_mul(2)))
    }

    pub(crate) fn random_duration(&self, rng: &mut Rng) -> Duration {
        random_duration_between(self.min_duration, self.max_duration, rng)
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
    pub min_sync_duration: Duration,
    /// The maximum duration of a sync.
    pub max_sync_duration: Duration,
    /// The probability that a sync fails, in thousandths.
    pub sync_failures: usize,
    /// The maximum clock drift, in parts per million.
    pub max_drift_ppm: u64,
}

impl Faults {
    /// Returns a fault-free configuration: a local network, syncs of a few milliseconds and accurate clocks.
    pub fn none() -> Faults {
        Faults {
            network: NetworkConditions::healthy(),
            crashes: None,
            pauses: None,
            cuts: None,
            min_sync_duration: Duration::from_micros(500),
            max_sync_duration: Duration::from_millis(3),
            sync_failures: 0,
            max_drift_ppm: 100,
        }
    }

    /// Returns a random subset of the faults. If all were active in every run, the system would make little progress.
    pub fn random(rng: &mut Rng) -> Faults {
        let zero_or_up_to = |max: usize, rng: &mut Rng| if rng.chance(500) { rng.below(max + 1) } else { 0 };
        let schedule = |rng: &mut Rng| {
            rng.chance(700).then(|| FaultSchedule {
                // Use a logarithmic scale, so that tens of milliseconds are as likely as hundreds.
                mean_interval: Duration::from_millis(20 << rng.below(6)),
                min_duration: Duration::from_millis(1),
                max_duration: Duration::from_millis(rng.between(5, 600)),
            })
        };
        Faults {
            network: NetworkConditions {
                min_delay: Duration::from_micros(100),
                max_delay: Duration::from_micros(rng.between(200, 5000)),
                loss_rate: zero_or_up_to(150, rng),
                duplicate_rate: zero_or_up_to(150, rng),
                straggler_rate: zero_or_up_to(100, rng),
                max_straggler_delay: Duration::from_millis(rng.between(1, 1000)),
            },
            crashes: schedule(rng),
            pauses: schedule(rng),
            cuts: schedule(rng),
            min_sync_duration: Duration::from_micros(100),
            max_sync_duration: Duration::from_millis(rng.between(1, 50)),
            sync_failures: zero_or_up_to(100, rng),
            max_drift_ppm: zero_or_up_to(200_000, rng) as u64,
        }
    }

    /// Returns the configuration without crashes, pauses, cuts and sync failures.
    pub(crate) fn healed(self) -> Faults {
        Faults { crashes: None, pauses: None, cuts: None, sync_failures: 0, ..self }
    }
}
