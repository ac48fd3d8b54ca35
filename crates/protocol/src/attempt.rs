//! Timeout and retry state for a request that is repeated until it gets a response.
//!
//! Invariant: either one request is in flight or one backoff delay is running, never both. An unavailable site
//! therefore receives one request per delay, and requests do not accumulate.
//! Test: `sends_one_request_for_each_timeout_and_delay`.

use crate::time::{Backoff, Time};
use std::time::Duration;

/// The retry state of one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Attempt {
    failures: u32,
    state: AttemptState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AttemptState {
    /// The request is in flight and counts as lost if there is no response by the deadline.
    InFlight { deadline: Time },
    /// The request failed and is retried at the given time.
    Retry { retry_at: Time },
}

impl Attempt {
    /// Creates the state of a request that was just sent for the first time.
    pub(crate) fn sent(now: Time, timeout: Duration) -> Self {
        Attempt { failures: 0, state: AttemptState::InFlight { deadline: now + timeout } }
    }

    /// Records that the request in flight will get no response, and schedules a retry.
    pub(crate) fn record_failure(&mut self, now: Time, retry: Backoff) {
        if let AttemptState::InFlight { .. } = self.state {
            self.failures = self.failures.saturating_add(1);
            self.state = AttemptState::Retry { retry_at: now + retry.after(self.failures) };
        }
    }

    /// Returns true if the request must be resent now, and if so marks it as sent.
    pub(crate) fn poll(&mut self, now: Time, timeout: Duration, retry: Backoff) -> bool {
        match self.state {
            AttemptState::InFlight { deadline } if deadline <= now => {
                self.record_failure(now, retry);
                false
            }
            AttemptState::Retry { retry_at } if retry_at <= now => {
                self.state = AttemptState::InFlight { deadline: now + timeout };
                true
            }
            _ => false,
        }
    }

    /// Returns the time of the next poll.
    pub(crate) fn wake_at(&self) -> Time {
        match self.state {
            AttemptState::InFlight { deadline } => deadline,
            AttemptState::Retry { retry_at } => retry_at,
        }
    }

    /// Returns true if this is the first attempt, so no earlier request can have taken effect unobserved.
    pub(crate) fn is_first(&self) -> bool {
        self.failures == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sends_one_request_for_each_timeout_and_delay() {
        let timeout = Duration::from_millis(10);
        let delay = Duration::from_millis(5);
        let retry = Backoff { initial_delay: delay, max_delay: delay };
        let mut attempt = Attempt::sent(Time(0), timeout);
        attempt.record_failure(Time(1), retry);
        attempt.record_failure(Time(2), retry);
        let sent: Vec<u64> = (2..40).filter(|now| attempt.poll(Time(*now), timeout, retry)).collect();
        assert_eq!(sent, [6, 21, 36]);
    }
}
