//! Checks the guarantees of a timestamp service: uniqueness and real-time order.
//!
//! If one request completes before another starts, it must have the lower timestamp. To check this, it is enough to
//! record the highest issued timestamp when a request starts, and to require a higher result. A request that never
//! completes, because its node crashed, imposes no constraint.

use atoll_model::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// The history of timestamp requests and responses in one simulation.
#[derive(Debug, Default)]
pub struct Timestamps {
    /// For each open request, the highest timestamp that had been issued when it started.
    open: BTreeMap<u64, Timestamp>,
    given: BTreeSet<Timestamp>,
}

/// A violation of the timestamp guarantees.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Violation {
    /// A timestamp violates real-time order.
    #[error("request {request} got timestamp {timestamp}, but {earlier} was issued before it started")]
    Order {
        /// The request.
        request: u64,
        /// The timestamp that it got.
        timestamp: Timestamp,
        /// A higher timestamp that was issued before the request started.
        earlier: Timestamp,
    },
    /// Two requests got the same timestamp.
    #[error("request {request} got timestamp {timestamp}, which was issued before")]
    Duplicate {
        /// The second request.
        request: u64,
        /// The duplicate timestamp.
        timestamp: Timestamp,
    },
    /// A response matches no open request.
    #[error("response to request {request}, which is not open")]
    Unasked {
        /// The request that the response refers to.
        request: u64,
    },
}

impl Timestamps {
    /// Records the start of a request.
    pub fn asked(&mut self, request: u64) {
        let highest = self.given.last().copied().unwrap_or(Timestamp(0));
        self.open.insert(request, highest);
    }

    /// Records the response to a request.
    ///
    /// # Errors
    /// Fails if the response violates a guarantee.
    pub fn answered(&mut self, request: u64, timestamp: Timestamp) -> Result<(), Violation> {
        let Some(earlier) = self.open.remove(&request) else { return Err(Violation::Unasked { request }) };
        if !self.given.insert(timestamp) {
            return Err(Violation::Duplicate { request, timestamp });
        }
        if timestamp <= earlier {
            return Err(Violation::Order { request, timestamp, earlier });
        }
        Ok(())
    }

    /// Records that a request failed or that its node crashed.
    ///
    /// # Errors
    /// Fails if the request is not open.
    pub fn failed(&mut self, request: u64) -> Result<(), Violation> {
        self.open.remove(&request).map(|_| ()).ok_or(Violation::Unasked { request })
    }

    /// Returns the requests that have no response yet.
    pub fn open(&self) -> impl Iterator<Item = u64> {
        self.open.keys().copied()
    }

    /// Returns the number of issued timestamps.
    pub fn given(&self) -> usize {
        self.given.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_at_the_same_time_may_be_answered_in_any_order() {
        let mut history = Timestamps::default();
        history.asked(1);
        history.asked(2);
        assert_eq!(history.answered(2, Timestamp(9)), Ok(()));
        assert_eq!(history.answered(1, Timestamp(5)), Ok(()));
        history.asked(3);
        assert_eq!(history.answered(3, Timestamp(10)), Ok(()));
        assert_eq!(history.given(), 3);
    }

    #[test]
    fn what_was_asked_after_an_answer_is_above_it() {
        let mut history = Timestamps::default();
        history.asked(1);
        assert_eq!(history.answered(1, Timestamp(9)), Ok(()));
        history.asked(2);
        let order = Violation::Order { request: 2, timestamp: Timestamp(8), earlier: Timestamp(9) };
        assert_eq!(history.answered(2, Timestamp(8)), Err(order));
    }

    #[test]
    fn no_timestamp_is_given_twice_and_none_to_nobody() {
        let mut history = Timestamps::default();
        history.asked(1);
        history.asked(2);
        history.asked(3);
        assert_eq!(history.answered(1, Timestamp(9)), Ok(()));
        let duplicate = Violation::Duplicate { request: 2, timestamp: Timestamp(9) };
        assert_eq!(history.answered(2, Timestamp(9)), Err(duplicate));
        assert_eq!(history.answered(1, Timestamp(10)), Err(Violation::Unasked { request: 1 }));
        assert_eq!(history.open().collect::<Vec<_>>(), [3]);
        assert_eq!(history.failed(3), Ok(()));
        assert_eq!(history.failed(3), Err(Violation::Unasked { request: 3 }));
    }
}
