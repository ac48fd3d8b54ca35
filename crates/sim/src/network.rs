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
    pub fastest: Duration,
    /// The maximum delay of a normal message.
    pub slowest: Duration,
    /// The probability that a message is lost.
    pub loss: usize,
    /// The probability that a message is delivered twice.
    pub duplicates: usize,
    /// The probability that a message gets a long extra delay.
    pub stragglers: usize,
    /// The maximum extra delay.
    pub max_straggler_delay: Duration,
}

impl NetworkConditions {
    /// Returns the conditions of a healthy local network.
    pub fn healthy() -> NetworkConditions {
        NetworkConditions {
            fastest: Duration::from_micros(450),
            slowest: Duration::from_micros(550),
            loss: 0,
            duplicates: 0,
            stragglers: 0,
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
        if self.is_cut(from, to) || rng.chance(self.conditions.loss) {
            return vec![];
        }
        let copies = if rng.chance(self.conditions.duplicates) { 2 } else { 1 };
        (0..copies).map(|_| self.delay(rng)).collect()
    }

    fn delay(&self, rng: &mut Rng) -> Duration {
        let usual = between(self.conditions.fastest, self.conditions.slowest, rng);
        if rng.chance(self.conditions.stragglers) {
            usual + between(Duration::ZERO, self.conditions.max_straggler_delay, rng)
        } else {
            usual
        }
    }

    /// Cuts a link until the given time. If cuts overlap, the latest end applies.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId, until: SimTime) {
        let cut = self.cuts.entry((from, to)).or_default();
        *cut = until.max(*cut);
    }

    /// Restores a link if all its cuts have ended.
    pub(crate) fn mend(&mut self, from: NodeId, to: NodeId, now: SimTime) {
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
        self.conditions = NetworkConditions { loss: 0, duplicates: 0, stragglers: 0, ..self.conditions };
    }
}

/// Returns a random duration between `min` and `max`, inclusive.
pub(crate) fn between(min: Duration, max: Duration, rng: &mut Rng) -> Duration {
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
            network.mend(LINK.0, LINK.1, SimTime(100));
            assert!(network.is_cut(LINK.0, LINK.1));
            network.mend(LINK.0, LINK.1, SimTime(300));
            assert!(!network.is_cut(LINK.0, LINK.1));
        }
    }
}
