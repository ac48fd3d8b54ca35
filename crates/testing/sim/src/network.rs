//! The simulated network, which delays, drops and duplicates messages.
//!
//! Random delays reorder messages. A link can be cut in one direction only. A node's messages to itself always arrive
//! immediately.

use crate::sim_time::micros;
use crate::{Rng, SimTime};
use atoll_model::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// The behavior of network links. Probabilities are in thousandths.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    /// The minimum message delay.
    pub min_delay: Duration,
    /// The maximum delay of a normal message.
    pub max_delay: Duration,
    /// The probability that a message is lost.
    pub loss_rate: usize,
    /// The probability that a message is delivered twice.
    pub duplicate_rate: usize,
    /// The probability that a message gets a long extra delay.
    pub straggler_rate: usize,
    /// The maximum extra delay.
    pub max_straggler_delay: Duration,
}

impl NetworkConditions {
    /// Returns the conditions of a healthy local network.
    pub fn healthy() -> NetworkConditions {
        NetworkConditions {
            min_delay: Duration::from_micros(450),
            max_delay: Duration::from_micros(550),
            loss_rate: 0,
            duplicate_rate: 0,
            straggler_rate: 0,
            max_straggler_delay: Duration::ZERO,
        }
    }
}

/// The state of the simulated network.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) conditions: NetworkConditions,
    /// For each cut link, the time at which the cut ends.
    cuts: BTreeMap<(NodeId, NodeId), SimTime>,
}

impl Network {
    pub(crate) fn new(conditions: NetworkConditions) -> Network {
        Network { conditions, cuts: BTreeMap::new() }
    }

    /// Returns the delay of each delivery of a message. The list is empty if the message is lost.
    pub(crate) fn delays(&self, from: NodeId, to: NodeId, rng: &mut Rng) -> Vec<Duration> {
        if from == to {
            return vec![Duration::ZERO];
        }
        if self.is_cut(from, to) || rng.chance(self.conditions.loss_rate) {
            return vec![];
        }
        let deliveries = if rng.chance(self.conditions.duplicate_rate) { 2 } else { 1 };
        (0..deliveries).map(|_| self.delay(rng)).collect()
    }

    fn delay(&self, rng: &mut Rng) -> Duration {
        let base_delay = random_duration_between(self.conditions.min_delay, self.conditions.max_delay, rng);
        if rng.chance(self.conditions.straggler_rate) {
            base_delay + random_duration_between(Duration::ZERO, self.conditions.max_straggler_delay, rng)
        } else {
            base_delay
        }
    }

    /// Cuts a link until the given time. If cuts overlap, the latest end applies.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId, until: SimTime) {
        let cut = self.cuts.entry((from, to)).or_default();
        *cut = until.max(*cut);
    }

    /// Restores a link if all its cuts have ended.
    pub(crate) fn restore_link(&mut self, from: NodeId, to: NodeId, now: SimTime) {
        if self.cuts.get(&(from, to)).is_some_and(|until| *until <= now) {
            self.cuts.remove(&(from, to));
        }
    }

    pub(crate) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        from != to && self.cuts.contains_key(&(from, to))
    }

    /// Restores all links and stops injecting message faults.
    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        self.conditions = NetworkConditions { loss_rate: 0, duplicate_rate: 0, straggler_rate: 0, ..self.conditions };
    }
}

/// Returns a random duration between `min` and `max`, inclusive.
pub(crate) fn random_duration_between(min: Duration, max: Duration, rng: &mut Rng) -> Duration {
    Duration::from_micros(rng.between(micros(min), micros(max)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: (NodeId, NodeId) = (NodeId(1), NodeId(2));

    #[test]
    fn overlapping_cuts_last_until_the_latest_end() {
        for ends in [[100, 300], [300, 100]] {
            let mut network = Network::new(NetworkConditions::healthy());
            ends.into_iter().for_each(|end| network.cut(LINK.0, LINK.1, SimTime(end)));
            assert!(network.is_cut(LINK.0, LINK.1) && !network.is_cut(LINK.1, LINK.0));
            network.restore_link(LINK.0, LINK.1, SimTime(100));
            assert!(network.is_cut(LINK.0, LINK.1));
            network.restore_link(LINK.0, LINK.1, SimTime(300));
            assert!(!network.is_cut(LINK.0, LINK.1));
        }
    }
}
