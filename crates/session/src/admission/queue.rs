//! The order and the pace in which one thread starts new transactions, as a state machine without I/O.
//!
//! A waiter is first *released*, which wakes its task, and then *starts* when the thread gets to that task. The delay
//! between the two is the time that the thread needs for the work that it already has. A *window* bounds the waiters
//! that are released but have not started. It grows while that delay is below the target, and shrinks otherwise.
//!
//! Invariants:
//! - Waiters are released in the order of their arrival.
//! - If there are waiters, the caller has one to release or one is about to start. So the queue always drains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The maximum number of waiters.
const MAX_WAITERS: usize = 4096;
/// The bounds of the window. The lower one keeps transactions going if other work causes the delay.
const MIN_WINDOW: usize = 8;
const MAX_WINDOW: usize = 1024;
/// The number of delays that change the window by one. A change takes effect late, so a faster one would overshoot.
const STEPS_PER_WAITER: usize = 8;

/// Identifies a waiter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Ticket(u64);

/// A queue of waiters, each of which is reached through a `W`.
pub(super) struct Queue<W> {
    /// The waiters that have not been released.
    waiting: BTreeMap<Ticket, W>,
    released: BTreeSet<Ticket>,
    next_ticket: u64,
    /// The size of the window, times [`STEPS_PER_WAITER`].
    window_steps: usize,
    target_delay: Duration,
    /// True if the latest delay has reached the target.
    is_slow: bool,
}

impl<W> Queue<W> {
    pub(super) fn new(target_delay: Duration) -> Self {
        Queue {
            waiting: BTreeMap::new(),
            released: BTreeSet::new(),
            next_ticket: 0,
            window_steps: MIN_WINDOW * STEPS_PER_WAITER,
            target_delay,
            is_slow: false,
        }
    }

    /// Returns true if every new transaction must join. One long delay does not suffice for that: more transactions
    /// must arrive before the queue has drained.
    pub(super) fn is_mandatory(&self) -> bool {
        !self.waiting.is_empty() || (self.is_slow && !self.released.is_empty())
    }

    /// Adds a waiter. Returns `None` if the queue is full.
    pub(super) fn join(&mut self, waiter: W) -> Option<Ticket> {
        if self.waiting.len() >= MAX_WAITERS {
            return None;
        }
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.waiting.insert(ticket, waiter);
        Some(ticket)
    }

    /// Returns the next waiter to wake. Call it after each change until it returns `None`.
    pub(super) fn release_next(&mut self) -> Option<W> {
        if self.released.len() >= self.window_steps / STEPS_PER_WAITER {
            return None;
        }
        let (ticket, waiter) = self.waiting.pop_first()?;
        self.released.insert(ticket);
        Some(waiter)
    }

    /// Returns true if a waiter is held back by the window.
    pub(super) fn is_waiting(&self, ticket: Ticket) -> bool {
        self.waiting.contains_key(&ticket)
    }

    /// Adapts the window to the delay with which a released waiter has started.
    pub(super) fn record_delay(&mut self, delay: Duration) {
        self.is_slow = delay >= self.target_delay;
        if self.is_slow {
            self.window_steps = (self.window_steps - 1).max(MIN_WINDOW * STEPS_PER_WAITER);
        } else if !self.waiting.is_empty() {
            self.window_steps = (self.window_steps + 1).min(MAX_WINDOW * STEPS_PER_WAITER);
        }
    }

    /// Removes a waiter that has started or was cancelled.
    pub(super) fn leave(&mut self, ticket: Ticket) {
        self.waiting.remove(&ticket);
        self.released.remove(&ticket);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use std::collections::VecDeque;
    use std::time::Instant;

    const TARGET: Duration = Duration::from_millis(10);

    /// One thread, whose clients send their next transaction as soon as one has ended.
    struct Thread {
        queue: Queue<()>,
        runnable: VecDeque<(Ticket, Instant)>,
        /// The waiters that have not been released, in the order of their arrival.
        arrivals: VecDeque<Ticket>,
        now: Instant,
    }

    impl Thread {
        fn new(clients: usize) -> Thread {
            let mut thread = Thread {
                queue: Queue::new(TARGET),
                runnable: VecDeque::new(),
                arrivals: VecDeque::new(),
                now: Instant::now(),
            };
            (0..clients).for_each(|_| thread.arrive());
            thread
        }

        fn arrive(&mut self) {
            self.arrivals.extend(self.queue.join(()));
            while self.queue.release_next().is_some() {
                let ticket = self.arrivals.pop_front().expect("only a waiter is released");
                assert!(!self.queue.is_waiting(ticket));
                self.runnable.push_back((ticket, self.now));
            }
        }

        /// Runs the next transaction, and returns the delay with which it has started.
        fn run(&mut self, cost: Duration) -> Duration {
            let (ticket, released_at) = self.runnable.pop_front().expect("the thread is never idle while clients wait");
            let delay = self.now - released_at;
            self.queue.record_delay(delay);
            self.queue.leave(ticket);
            self.now += cost;
            self.arrive();
            delay
        }
    }

    #[test]
    fn delay_stays_near_the_target_however_many_clients_wait() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut thread = Thread::new(random.random_range(1000..4000));
            let mean_micros = random.random_range(50..500_u64);
            let mut run = || thread.run(Duration::from_micros(random.random_range(0..2 * mean_micros)));
            let delays: Vec<Duration> = (0..5000).map(|_| run()).skip(3000).collect();
            let mean = delays.iter().sum::<Duration>() / 2000;
            assert!(mean > TARGET / 2 && mean < TARGET * 2, "seed {seed}: {mean:?}");
            assert!(thread.queue.is_mandatory());
        }
    }

    #[test]
    fn waiters_are_bounded_in_number_and_keep_their_places_on_a_slow_thread() {
        let mut thread = Thread::new(2 * MAX_WAITERS);
        assert_eq!(thread.arrivals.len(), MAX_WAITERS);
        let first = thread.arrivals[0];
        thread.run(Duration::from_secs(60));
        assert_eq!(thread.runnable.back().map(|(ticket, _)| *ticket), Some(first));
    }

    #[test]
    fn queue_is_mandatory_only_while_it_stays_slow_and_occupied() {
        let mut thread = Thread::new(1);
        assert!(!thread.queue.is_mandatory());
        thread.now += TARGET;
        thread.run(Duration::ZERO);
        assert!(thread.queue.is_mandatory());
        let (ticket, _) = thread.runnable[0];
        thread.queue.leave(ticket);
        assert!(!thread.queue.is_mandatory());
    }
}
