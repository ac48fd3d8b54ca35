//! Delays a batch until the callers that have just received a response have sent their next request.
//!
//! Such a caller usually *returns* immediately, possibly to another batcher. Without the delay, the callers would split
//! into two alternating groups, which doubles the number of batches. If callers do not return, later batches wait less
//! often.
//!
//! The wait is shorter than a timer's resolution, so it polls. Each poll also yields the CPU, which the callers'
//! threads or local clients may need in order to return.
//!
//! Invariants: a wait ends after [`MAX_POLLS`] polls. Beside a thread that computes for long, yielding takes a small
//! share of the time. Test: `slow_yield_suspends_yielding`.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How long a batch waits for the next expected caller.
const ARRIVAL_TIMEOUT: Duration = Duration::from_micros(60);

/// How long a caller is expected to return after its last response.
const RETURN_WINDOW: Duration = Duration::from_millis(1);

/// The maximum number of times that a batch polls for expected callers.
const MAX_POLLS: u32 = 64;

/// The limit of the exponential backoff. If callers never return, one in every `2^MAX_BACKOFF_EXPONENT` batches still
/// waits for them.
const MAX_BACKOFF_EXPONENT: u32 = 6;

/// A yield that takes this long has given a whole time slice to other work.
const SLOW_YIELD: Duration = Duration::from_millis(1);

/// The time without yields after a slow one, as a multiple of its duration.
const YIELD_PAUSE_FACTOR: u32 = 32;

/// Tracks callers that have just received a response and are likely to send another request. Several batchers can share
/// it.
#[derive(Default)]
pub(super) struct ExpectedCallers(Mutex<ArrivalStats>);

#[derive(Default)]
struct ArrivalStats {
    /// The time of the latest response.
    last_response: Option<Instant>,
    /// The number of callers expected as of the latest response. `not_returned` counts those that have not sent another
    /// request yet.
    expected_count: usize,
    not_returned: usize,
    /// The number of unsuccessful waits since callers last returned.
    failed_waits: u32,
    /// The number of batches started.
    batches_started: u32,
    /// The end of the pause after a slow yield.
    next_yield: Option<Instant>,
}

impl ExpectedCallers {
    /// Records a new request. Callers are not identified, so any request counts as a returning caller.
    pub(super) fn record_arrival(&self) {
        let mut stats = self.0.lock();
        stats.not_returned = stats.not_returned.saturating_sub(1);
    }

    /// Records that `count` more callers have received a response.
    pub(super) fn record_responses(&self, now: Instant, count: usize) {
        self.0.lock().record_responses(now, count);
    }

    /// Waits for expected callers as long as they keep arriving and the batch has room for them.
    pub(super) async fn wait(&self, is_full: impl Fn() -> bool) {
        let mut last_progress = Instant::now();
        let max_polls = self.0.lock().next_poll_budget(last_progress);
        let mut not_returned = usize::MAX;
        for poll in 1..=max_polls {
            self.yield_cpu();
            tokio::task::yield_now().await;
            let is_full = is_full();
            let mut stats = self.0.lock();
            let now = Instant::now();
            // Restart the timeout if a caller returned or more responses were sent.
            if stats.not_returned != not_returned {
                not_returned = stats.not_returned;
                last_progress = now;
            }
            if not_returned == 0 || is_full || poll == max_polls || now - last_progress >= ARRIVAL_TIMEOUT {
                return stats.record_wait(max_polls);
            }
        }
    }

    /// Lets other threads run, unless they have recently kept the CPU for long.
    fn yield_cpu(&self) {
        let start = Instant::now();
        if self.0.lock().may_yield(start) {
            std::thread::yield_now();
            let end = Instant::now();
            self.0.lock().record_yield(start, end);
        }
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.lock().not_returned
    }
}

impl ArrivalStats {
    /// Stops expecting callers if the latest response is too old.
    fn expire(&mut self, now: Instant) {
        if self.last_response.is_none_or(|last| now - last >= RETURN_WINDOW) {
            self.not_returned = 0;
        }
    }

    fn record_responses(&mut self, now: Instant, count: usize) {
        self.expire(now);
        self.last_response = Some(now);
        self.not_returned += count;
        self.expected_count = self.not_returned;
    }

    /// Counts a new batch and returns how many times it may poll for expected callers.
    fn next_poll_budget(&mut self, now: Instant) -> u32 {
        self.expire(now);
        self.batches_started = self.batches_started.wrapping_add(1);
        if self.not_returned == 0 {
            0
        } else if self.batches_started.is_multiple_of(1 << self.failed_waits.min(MAX_BACKOFF_EXPONENT)) {
            MAX_POLLS
        } else {
            1
        }
    }

    /// Updates the backoff after a wait that was allowed the given number of polls. The wait was successful if at least
    /// half of the callers returned.
    fn record_wait(&mut self, max_polls: u32) {
        if self.not_returned * 2 <= self.expected_count {
            self.failed_waits = 0;
        } else if max_polls == MAX_POLLS {
            self.failed_waits = self.failed_waits.saturating_add(1);
        }
    }

    fn may_yield(&self, now: Instant) -> bool {
        self.next_yield.is_none_or(|next_yield| now >= next_yield)
    }

    fn record_yield(&mut self, start: Instant, end: Instant) {
        let duration = end - start;
        if duration >= SLOW_YIELD {
            self.next_yield = Some(end + duration * YIELD_PAUSE_FACTOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backs_off_when_callers_do_not_return() {
        let mut expected = ArrivalStats::default();
        let mut full_waits = 0;
        let mut now = Instant::now();
        for _ in 0..640 {
            now += RETURN_WINDOW;
            expected.record_responses(now, 8);
            let max_polls = expected.next_poll_budget(now);
            expected.record_wait(max_polls);
            full_waits += u32::from(max_polls == MAX_POLLS);
        }
        assert!((10..20).contains(&full_waits), "{full_waits}");
        // Half of the callers return.
        expected.not_returned = 4;
        expected.record_wait(1);
        assert_eq!(expected.next_poll_budget(now), MAX_POLLS);
        // The callers are no longer expected.
        assert_eq!(expected.next_poll_budget(now + RETURN_WINDOW), 0);
    }

    #[test]
    fn slow_yield_suspends_yielding() {
        let mut stats = ArrivalStats::default();
        let start = Instant::now();
        let at = |micros| start + Duration::from_micros(micros);
        stats.record_yield(start, at(200));
        assert!(stats.may_yield(at(200)));
        stats.record_yield(start, at(3000));
        assert_eq!([3000, 98_999, 99_000].map(|micros| stats.may_yield(at(micros))), [false, false, true]);
    }
}
