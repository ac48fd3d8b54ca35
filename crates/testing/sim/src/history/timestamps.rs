//! Checks the guarantees of a timestamp service: uniqueness and real-time order.
//!
//! If one request completes before another starts, it must have the lower timestamp. To check this, it is enough to
//! record the highest issued timestamp when a request starts, and to require a higher result. A request that never
//! completes, because its node crashed, imposes no constraint.

use atoll_model::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// The history of timestamp requests and responses in one simulation.
#[derive(Debug, Default)]
pub struct TimestampHistory {
    /// For each open request, the highest timestamp that had been issued when it started.
    open_requests: BTreeMap<u64, Timestamp>,
    issued: BTreeSet<Timestamp>,
}

/// A violation of the timestamp guarantees.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Violation {
    /// A timestamp violates real-time order.
    #[error("request {request} got timestamp {timestamp}, but {earlier} was issued before it started")]
    RealTimeOrder {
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
    UnknownRequest {
        /// The request that the response refers to.
        request: u64,
    },
}

impl TimestampHistory {
    /// Records the start of a request.
    pub fn record_request(&mut self, request: u64) {
        let highest = self.issued.last().copied().unwrap_or(Timestamp(0));
        self.open_requests.insert(request, highest);
    }

    /// Records the response to a request.
    ///
    /// # Errors
    /// Fails if the response violates a guarantee.
    pub fn record_response(&mut self, request: u64, timestamp: Timestamp) -> Result<(), Violation> {
        let Some(earlier) = self.open_requests.remove(&request) else {
            return Err(Violation::UnknownRequest { request });
        };
        if !self.issued.insert(timestamp) {
            return Err(Violation::Duplicate { request, timestamp });
        }
        if timestamp <= earlier {
            return Err(Violation::RealTimeOrder { request, timestamp, earlier });
        }
        Ok(())
    }

    /// Records that a request failed or that its node crashed.
    ///
    /// # Errors
    /// Fails if the request is not open.
    pub fn record_failure(&mut self, request: u64) -> Result<(), Violation> {
        self.open_requests.remove(&request).map(|_| ()).ok_or(Violation::UnknownRequest { request })
    }

    /// Returns the requests that have no response yet.
    pub fn open_requests(&self) -> impl Iterator<Item = u64> {
        self.open_requests.keys().copied()
    }

    /// Returns the number of issued timestamps.
    pub fn issued(&self) -> usize {
        self.issued.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_requests_may_complete_in_any_order() {
        let mut history = TimestampHistory::default();
        history.record_request(1);
        history.record_request(2);
        assert_eq!(history.record_response(2, Timestamp(9)), Ok(()));
        assert_eq!(history.record_response(1, Timestamp(5)), Ok(()));
        history.record_request(3);
        assert_eq!(history.record_response(3, Timestamp(10)), Ok(()));
        assert_eq!(history.issued(), 3);
    }

    #[test]
    fn detects_real_time_order_violation() {
        let mut history = TimestampHistory::default();
        history.record_request(1);
        assert_eq!(history.record_response(1, Timestamp(9)), Ok(()));
        history.record_request(2);
        let violation = Violation::RealTimeOrder { request: 2, timestamp: Timestamp(8), earlier: Timestamp(9) };
        assert_eq!(history.record_response(2, Timestamp(8)), Err(violation));
    }

    #[test]
    fn detects_duplicate_and_unrequested_timestamps() {
        let mut history = TimestampHistory::default();
        history.record_request(1);
        history.record_request(2);
        history.record_request(3);
        assert_eq!(history.record_response(1, Timestamp(9)), Ok(()));
        let duplicate = Violation::Duplicate { request: 2, timestamp: Timestamp(9) };
        assert_eq!(history.record_response(2, Timestamp(9)), Err(duplicate));
        assert_eq!(history.record_response(1, Timestamp(10)), Err(Violation::UnknownRequest { request: 1 }));
        assert_eq!(history.open_requests().collect::<Vec<_>>(), [3]);
        assert_eq!(history.record_failure(3), Ok(()));
        assert_eq!(history.record_failure(3), Err(Violation::UnknownRequest { request: 3 }));
    }
}
