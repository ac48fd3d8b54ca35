//! The heartbeat interval and the timeouts of the failure detector.
//!
//! ```text
//! last sign      φ reaches the threshold         no probe succeeds               no refutation
//!  of life ─────────────────────────────► probing ──────────────► suspect ───────────────────► down
//!    │◄─── at most timeout·2/3 − interval/5 ──►│◄── interval/5 ──►│◄── at least timeout/3 ──►│
//!    │◄────────────────────────────────────── timeout ─────────────────────────────────────►│
//! ```
//!
//! If a suspicion arrives by gossip, the refutation period starts when it is received, and may therefore end later.

use super::arrivals::{Arrivals, deviations};
use super::message::Versions;
use std::time::Duration;

/// Minimum number of records per message that are selected round-robin.
pub const MIN_ROUND_ROBIN_UPDATES: usize = 4;

/// Settings of the membership protocol.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Options {
    interval: Duration,
    timeout: Duration,
    deviations: f64,
    /// The number of peers that are asked to ping an unresponsive node.
    pub indirect_probes: usize,
    /// The supported message versions.
    pub versions: Versions,
}

/// The error for invalid membership settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidOptions {
    /// The interval is so short that heartbeats would overload the nodes.
    #[error("heartbeat interval ({0:?}) must be at least 10 ms")]
    Interval(Duration),
    /// The timeout is so short that one lost heartbeat would mark a node as down.
    #[error("heartbeat timeout ({timeout:?}) must be at least twice the heartbeat interval ({interval:?})")]
    Timeout {
        /// The heartbeat interval.
        interval: Duration,
        /// The heartbeat timeout.
        timeout: Duration,
    },
}

impl Options {
    /// Creates settings that send a heartbeat to every node each `interval`, and mark a node as down after it is silent
    /// for `timeout`.
    ///
    /// # Errors
    /// Fails if the interval is less than 10 ms or the timeout is less than twice the interval.
    pub fn new(interval: Duration, timeout: Duration) -> Result<Options, InvalidOptions> {
        if interval < Duration::from_millis(10) {
            return Err(InvalidOptions::Interval(interval));
        }
        if timeout < interval * 2 {
            return Err(InvalidOptions::Timeout { interval, timeout });
        }
        let versions = Versions { newest: 1, oldest: 1 };
        Ok(Options { interval, timeout, deviations: deviations(PHI_THRESHOLD), indirect_probes: 3, versions })
    }

    /// Returns the interval between heartbeats.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Returns the silence after which a node is marked as down.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the maximum time until all `nodes` agree on each other's state once the network is working again.
    ///
    /// The bound allows for round-robin gossip to reach nodes that missed a change, for a full timeout that starts with
    /// the last such message, and for one more suspicion after it.
    pub fn convergence_time(&self, nodes: usize) -> Duration {
        let rounds = nodes.div_ceil(MIN_ROUND_ROBIN_UPDATES) as u32;
        self.timeout + self.suspicion_timeout() + self.probe_timeout() * 2 + self.interval * (rounds + 2)
    }

    /// Returns the timeout of a direct or indirect probe. A node that wakes up later than scheduled by more than this
    /// considers itself to have been paused.
    pub(super) fn probe_timeout(&self) -> Duration {
        self.interval / 5
    }

    /// Returns the minimum time that a suspected node has to refute the suspicion.
    pub(super) fn suspicion_timeout(&self) -> Duration {
        self.timeout / 3
    }

    /// Returns the silence after which a node is probed.
    pub(super) fn silence_threshold(&self, arrivals: &Arrivals) -> Duration {
        let limit = self.timeout - self.suspicion_timeout() - self.probe_timeout();
        arrivals.overdue_after(self.deviations).min(limit)
    }
}

/// The φ threshold. A heartbeat is overdue when the probability of the gap falls to 10⁻⁸.
const PHI_THRESHOLD: f64 = 8.0;

impl Default for Options {
    /// Uses an interval of 5 s and a timeout of 15 s. A killed process is detected sooner, because its host refuses
    /// connections ([`super::Input::ConnectionRefused`]).
    fn default() -> Self {
        let interval = Duration::from_secs(5);
        let timeout = Duration::from_secs(15);
        Options::new(interval, timeout).expect("the default timeout is three times the interval")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_settings() {
        let new_options =
            |interval, timeout| Options::new(Duration::from_millis(interval), Duration::from_millis(timeout));
        assert_eq!(new_options(5, 100).map(|_| ()), Err(InvalidOptions::Interval(Duration::from_millis(5))));
        let interval = Duration::from_secs(1);
        let timeout = Duration::from_millis(1999);
        assert_eq!(new_options(1000, 1999).map(|_| ()), Err(InvalidOptions::Timeout { interval, timeout }));
        assert!(new_options(1000, 2000).is_ok());
    }
}
