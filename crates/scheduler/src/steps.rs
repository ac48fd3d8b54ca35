//! Lets the loops over rows and keys yield on any bulk thread, without knowing which one runs them. A thread that did
//! not yield would keep a waking one waiting for its whole time slice.
//!
//! Invariant: a step neither rests nor waits for a turn, so it delays the holder of a lock no more than a preemption.

use crate::{pool, system};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// The number of steps between two readings of the clock.
const STEPS_PER_CHECK: u32 = 64;

/// The most time between two checks that counts as work. The thread may have waited meanwhile.
const MAX_WORK: Duration = Duration::from_millis(1);

thread_local! {
    static STEPS: StepCounter = const { StepCounter::new() };
    /// The end of the last check outside the pool.
    static RESUMED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Says when a loop must read the clock. Each kind of check needs its own counter: if two alternated on one counter,
/// only one of them would ever be due.
pub(crate) struct StepCounter(Cell<u32>);

impl StepCounter {
    pub(crate) const fn new() -> StepCounter {
        StepCounter(Cell::new(0))
    }

    /// Counts a step. Returns true if a check is due.
    #[inline]
    pub(crate) fn advance(&self) -> bool {
        let steps = self.0.get().wrapping_add(1);
        self.0.set(steps);
        steps.is_multiple_of(STEPS_PER_CHECK)
    }
}

/// Records the work on one row or key. A bulk thread occasionally yields here while short work is running.
#[inline]
pub fn step() {
    if system::has_long_slices() && STEPS.with(StepCounter::advance) {
        check();
    }
}

/// Accounts for the thread's work since its last check, and yields if that is due.
pub(crate) fn check() {
    let now = Instant::now();
    if pool::yield_within_turn(now) {
        return;
    }
    let worked = RESUMED_AT.get().map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
    RESUMED_AT.set(Some(pool::yield_after_work(worked.min(MAX_WORK), now)));
}
