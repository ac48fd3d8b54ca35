//! Lets background work give its processor to other threads, including those of other processes. Unlike a pause, this
//! costs nothing while a processor is free. A thread's nice value would not do, because it cannot be lowered again.
//!
//! Invariant: work stops yielding once it has waited [`MAX_WAIT_FACTOR`] times as long as it has run.
//! Test: `work_yields_only_within_its_bounds`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The time for which work runs before it yields. It must be well below the scheduler's time slice.
const QUANTUM: Duration = Duration::from_micros(100);

const MAX_WAIT_FACTOR: u32 = 15;

/// The number of entries between two readings of the clock.
pub(super) const ENTRIES_PER_CHECK: u64 = 64;

/// The priority of a purge or a load, which its clones share. The default is that of statements.
#[derive(Clone, Debug, Default)]
pub struct Priority(Option<Arc<AtomicBool>>);

impl Priority {
    /// Returns the priority of work for which nothing waits yet.
    pub fn low() -> Priority {
        Priority(Some(Arc::new(AtomicBool::new(true))))
    }

    /// Makes the remaining work run at full speed.
    pub fn raise(&self) {
        if let Some(is_low) = &self.0 {
            is_low.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn is_low(&self) -> bool {
        self.0.as_ref().is_some_and(|is_low| is_low.load(Ordering::Relaxed))
    }
}

/// One thread's account of its work and its waits.
pub(super) struct Yielder {
    entries: u64,
    resumed_at: Instant,
    worked: Duration,
    waited: Duration,
}

impl Yielder {
    pub(super) fn start() -> Yielder {
        Yielder { entries: 0, resumed_at: Instant::now(), worked: Duration::ZERO, waited: Duration::ZERO }
    }

    /// Records the work on one entry, and yields if that is due and the priority is low.
    pub(super) fn step(&mut self, priority: &Priority) {
        self.entries += 1;
        if self.entries.is_multiple_of(ENTRIES_PER_CHECK) && priority.is_low() {
            self.yield_if_due();
        }
    }

    /// Returns the time for which other threads have run. The caller must hold no lock that they need.
    pub(super) fn yield_if_due(&mut self) -> Duration {
        let now = Instant::now();
        if !self.is_due(now - self.resumed_at) {
            return Duration::ZERO;
        }
        self.worked += now - self.resumed_at;
        std::thread::yield_now();
        self.resumed_at = Instant::now();
        let waited = self.resumed_at - now;
        self.waited += waited;
        waited
    }

    fn is_due(&self, running_for: Duration) -> bool {
        running_for >= QUANTUM && self.waited < (self.worked + running_for) * MAX_WAIT_FACTOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_yields_only_within_its_bounds() {
        let priority = Priority::low();
        let mut yielder = Yielder::start();
        assert!(yielder.is_due(QUANTUM) && !yielder.is_due(QUANTUM / 2));
        yielder.waited = QUANTUM * MAX_WAIT_FACTOR;
        assert!(!yielder.is_due(QUANTUM) && yielder.is_due(QUANTUM * 2));

        let shared = priority.clone();
        assert!(shared.is_low() && !Priority::default().is_low());
        priority.raise();
        assert!(!shared.is_low());
    }
}
