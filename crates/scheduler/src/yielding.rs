//! Lets a thread offer its processor to others, including those of other processes. Unlike a rest, this costs nothing
//! while no thread is waiting.
//!
//! Invariant: a thread stops yielding once its long waits amount to a fixed multiple of the time that it has run.

use std::time::{Duration, Instant};

/// The time for which a thread runs before it yields. It must be well below a time slice of the operating system.
pub(crate) const QUANTUM: Duration = Duration::from_micros(100);

/// A shorter wait does not count. It is mostly for other bulk threads, with which this one must share the processor
/// anyway. If it counted, they would all stop yielding as soon as there are many of them. A thread still runs
/// for one [`QUANTUM`] after each such wait.
const MIN_LONG_WAIT: Duration = Duration::from_millis(2);

/// The limit on the waiting time that a thread can save up, or owe.
const MAX_BALANCE: Duration = Duration::from_millis(50);

/// One thread's account of its work and its waits.
pub(crate) struct Yields {
    max_wait_factor: u32,
    since_last_yield: Duration,
    /// The time for which the thread may still wait, plus [`MAX_BALANCE`].
    balance: Duration,
}

impl Yields {
    pub(crate) const fn new(max_wait_factor: u32) -> Yields {
        Yields { max_wait_factor, since_last_yield: Duration::ZERO, balance: MAX_BALANCE }
    }

    /// Records work that has ended `now`, and yields if that is due. Returns the time at which the thread continues.
    pub(crate) fn yield_after(&mut self, worked: Duration, now: Instant) -> Instant {
        if !self.record_work(worked) {
            return now;
        }
        std::thread::yield_now();
        let resumed_at = Instant::now();
        self.record_wait(resumed_at - now);
        resumed_at
    }

    /// Returns true if a yield is due.
    fn record_work(&mut self, worked: Duration) -> bool {
        self.since_last_yield += worked;
        self.balance = (self.balance + worked * self.max_wait_factor).min(MAX_BALANCE * 2);
        self.since_last_yield >= QUANTUM && self.balance > MAX_BALANCE
    }

    fn record_wait(&mut self, waited: Duration) {
        self.since_last_yield = Duration::ZERO;
        if waited >= MIN_LONG_WAIT {
            self.balance = self.balance.saturating_sub(waited);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_yields_only_within_its_bounds() {
        let mut yields = Yields::new(4);
        assert_eq!([QUANTUM / 2; 2].map(|worked| yields.record_work(worked)), [false, true]);
        for _ in 0..100 {
            yields.record_wait(MIN_LONG_WAIT / 2);
            assert!(yields.record_work(QUANTUM));
        }

        let mut yields = Yields::new(4);
        yields.record_wait(MIN_LONG_WAIT);
        assert_eq!([MIN_LONG_WAIT / 5; 2].map(|worked| yields.record_work(worked)), [false, true]);

        // Long work without competition does not pay for waits much later.
        assert!(yields.record_work(MAX_BALANCE * 100));
        yields.record_wait(MAX_BALANCE * 2);
        assert!(!yields.record_work(QUANTUM));
    }
}
