//! The simulated network, which delays, drops and duplicates messages.
//!
//! Random delays reorder messages. A link can be cut in one direction only. A node's messages to itself always arrive
//! immediately.

use crate::moment::micros;
use crate::{Moment, Rng};
use atoll_model::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// The behavior of network links. Probabilities are in thousandths.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
    /// The minimum message delay.
    pub fastest: Duration,
    /// The maximum delay of a normal message.
    pub slowest: Duration,
    /// The probability that a message is lost.
    pub loss: usize,
    /// The probability that a message is delivered twice.
    pub copies: usize,
    /// The probability that a message gets a long extra delay.
    pub strays: usize,
    /// The maximum extra delay.
    pub astray: Duration,
}

impl Weather {
    /// Returns the conditions of a healthy local network.
    pub fn fair() -> Weather {
        Weather {
            fastest: Duration::from_micros(450),
            slowest: Duration::from_micros(550),
            loss: 0,
            copies: 0,
            strays: 0,
            astray: Duration::ZERO,
        }
    }
}

/// The state of the simulated network.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) weather: Weather,
    /// For each cut link, the time at which the cut ends.
    cuts: BTreeMap<(NodeId, NodeId), Moment>,
}

impl Network {
    pub(crate) fn new(weather: Weather) -> Network {
        Network { weather, cuts: BTreeMap::new() }
    }

    /// Returns the delay of each delivery of a message. The list is empty if the message is lost.
    pub(crate) fn delays(&self, from: NodeId, to: NodeId, rng: &mut Rng) -> Vec<Duration> {
        if from == to {
            return vec![Duration::ZERO];
        }
        if self.is_cut(from, to) || rng.chance(self.weather.loss) {
            return vec![];
        }
        let copies = if rng.chance(self.weather.copies) { 2 } else { 1 };
        (0..copies).map(|_| self.delay(rng)).collect()
    }

    fn delay(&self, rng: &mut Rng) -> Duration {
        let usual = between(self.weather.fastest, self.weather.slowest, rng);
        if rng.chance(self.weather.strays) { usual + between(Duration::ZERO, self.weather.astray, rng) } else { usual }
    }

    /// Cuts a link until the given time. If cuts overlap, the latest end applies.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId, until: Moment) {
        let cut = self.cuts.entry((from, to)).or_default();
        *cut = until.max(*cut);
    }

    /// Restores a link if all its cuts have ended.
    pub(crate) fn mend(&mut self, from: NodeId, to: NodeId, now: Moment) {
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
        self.weather = Weather { loss: 0, copies: 0, strays: 0, ..self.weather };
    }
}

/// Returns a random duration between `min` and `max`, inclusive.
pub(crate) fn between(least: Duration, most: Duration, rng: &mut Rng) -> Duration {
    Duration::from_micros(rng.between(micros(least), micros(most)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: (NodeId, NodeId) = (NodeId(1), NodeId(2));

    #[test]
    fn of_cuts_that_overlap_the_last_end_counts() {
        for ends in [[100, 300], [300, 100]] {
            let mut network = Network::new(Weather::fair());
            ends.into_iter().for_each(|end| network.cut(LINK.0, LINK.1, Moment(end)));
            assert!(network.is_cut(LINK.0, LINK.1) && !network.is_cut(LINK.1, LINK.0));
            network.mend(LINK.0, LINK.1, Moment(100));
            assert!(network.is_cut(LINK.0, LINK.1));
            network.mend(LINK.0, LINK.1, Moment(300));
            assert!(!network.is_cut(LINK.0, LINK.1));
        }
    }
}
