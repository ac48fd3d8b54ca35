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
pub struct Runs {
    /// The highest known incarnation number.
    last: u32,
    going_on: BTreeSet<u32>,
}

impl Runs {
    /// Creates the state in which the given incarnations are live and all others up to `last` have ended.
    pub fn new(last: u32, going_on: impl IntoIterator<Item = u32>) -> Runs {
        Runs { last, going_on: going_on.into_iter().filter(|run| *run <= last).collect() }
    }

    /// Returns true if an incarnation is known to have ended.
    pub(super) fn is_over(&self, run: u32) -> bool {
        run <= self.last && !self.going_on.contains(&run)
    }

    /// Merges two states.
    pub(super) fn with(&self, other: &Runs) -> Runs {
        let going_on = self.going_on.union(&other.going_on).copied();
        let going_on = going_on.filter(|run| !self.is_over(*run) && !other.is_over(*run)).collect();
        Runs { last: self.last.max(other.last), going_on }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_over_stays_so_in_whatever_order_one_hears_of_it() {
        let told = [Runs::new(3, [1, 2, 3]), Runs::new(4, [1, 3, 4]), Runs::new(4, [1, 4]), Runs::new(6, [1, 4, 6])];
        for order in [[0, 1, 2, 3], [3, 2, 1, 0], [2, 0, 3, 1]] {
            let known = order.iter().fold(Runs::default(), |known, at| known.with(&told[*at]));
            assert_eq!(known, told[3]);
            assert_eq!((1..=8).filter(|run| known.is_over(*run)).collect::<Vec<_>>(), [2, 3, 5]);
        }
    }
}
