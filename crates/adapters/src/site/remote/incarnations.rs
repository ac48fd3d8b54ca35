//! Tracks which node incarnations have ended.
//!
//! Incarnation numbers only increase. The highest number and the set of live incarnations therefore identify all ended
//! ones, without a record of each.
//!
//! Invariant: an ended incarnation stays ended, regardless of the order in which updates arrive.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The live and ended node incarnations.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Incarnations {
    /// The highest known incarnation number.
    last: u32,
    live: BTreeSet<u32>,
}

impl Incarnations {
    /// Creates the state in which the given incarnations are live and all others up to `last` have ended.
    pub fn new(last: u32, live: impl IntoIterator<Item = u32>) -> Incarnations {
        Incarnations { last, live: live.into_iter().filter(|incarnation| *incarnation <= last).collect() }
    }

    /// Returns true if an incarnation is known to have ended.
    pub(super) fn has_ended(&self, incarnation: u32) -> bool {
        incarnation <= self.last && !self.live.contains(&incarnation)
    }

    pub(super) fn live_count(&self) -> usize {
        self.live.len()
    }

    /// Merges two states.
    pub(super) fn merge(&self, other: &Incarnations) -> Incarnations {
        let live = self.live.union(&other.live).copied();
        let live = live.filter(|incarnation| !self.has_ended(*incarnation) && !other.has_ended(*incarnation)).collect();
        Incarnations { last: self.last.max(other.last), live }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_incarnations_stay_ended_in_any_update_order() {
        let updates = [
            Incarnations::new(3, [1, 2, 3]),
            Incarnations::new(4, [1, 3, 4]),
            Incarnations::new(4, [1, 4]),
            Incarnations::new(6, [1, 4, 6]),
        ];
        for order in [[0, 1, 2, 3], [3, 2, 1, 0], [2, 0, 3, 1]] {
            let merged = order.iter().fold(Incarnations::default(), |merged, index| merged.merge(&updates[*index]));
            assert_eq!(merged, updates[3]);
            assert_eq!((1..=8).filter(|incarnation| merged.has_ended(*incarnation)).collect::<Vec<_>>(), [2, 3, 5]);
        }
    }
}
