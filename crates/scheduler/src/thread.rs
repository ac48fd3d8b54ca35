//! Bulk work that has a thread of its own, such as a compaction. Such threads wait for the disk and for each other, so
//! they take no turns in the [pool](crate::pool). They yield and rest between their steps instead.

use crate::load;
use crate::steps::{self, StepCounter};
use crate::system::LongSlices;
use crate::yielding::Yields;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The time for which a thread may wait for other threads, as a multiple of its work.
const MAX_WAIT_FACTOR: u32 = 15;
/// The least work between two rests.
const MIN_STEP: Duration = Duration::from_millis(10);
/// The most work for which a thread rests. A step may have been long only because it waited.
const MAX_STEP: Duration = Duration::from_millis(250);

/// Decides whether a purge or a load gives way to other work. By default it only yields, because others wait for it.
#[derive(Clone, Default)]
pub struct Priority(Option<Arc<dyn Fn() -> bool + Send + Sync>>);

impl Priority {
    /// Returns a priority that is low unless `is_urgent` returns true. That function is called often, and under locks.
    pub fn low_unless(is_urgent: impl Fn() -> bool + Send + Sync + 'static) -> Priority {
        Priority(Some(Arc::new(is_urgent)))
    }

    /// Returns the priority of work for which nothing waits.
    pub fn low() -> Priority {
        Priority::low_unless(|| false)
    }

    /// Returns true if the work must give way now.
    pub fn is_low(&self) -> bool {
        self.0.as_ref().is_some_and(|is_urgent| !is_urgent())
    }
}

impl fmt::Debug for Priority {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(if self.is_low() { "low" } else { "urgent" })
    }
}

/// Marks the calling thread as a bulk thread, until it is dropped on that thread.
pub struct BulkThread {
    steps: StepCounter,
    resumed_at: Instant,
    since_last_rest: Duration,
    yields: Yields,
    _slices: Option<LongSlices>,
}

impl BulkThread {
    /// Begins bulk work. From now on, short work preempts this thread sooner.
    #[must_use]
    pub fn enter() -> BulkThread {
        BulkThread {
            steps: StepCounter::new(),
            resumed_at: Instant::now(),
            since_last_rest: Duration::ZERO,
            yields: Yields::new(MAX_WAIT_FACTOR),
            _slices: load::is_started().then(LongSlices::request).flatten(),
        }
    }

    /// Starts `work` as bulk work on a blocking thread of the current runtime.
    pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        tokio::task::spawn_blocking(move || {
            let _thread = BulkThread::enter();
            work()
        })
    }

    /// Records the work on one entry. Occasionally it [gives way](BulkThread::give_way) if the priority is low, and
    /// otherwise [yields](BulkThread::yield_to_short_work).
    #[inline]
    pub fn step(&mut self, priority: &Priority) {
        if !self.steps.advance() {
            return;
        }
        if priority.is_low() { self.give_way() } else { self.yield_to_short_work() }
    }

    /// Lets waiting threads run while there is short work, but never rests.
    pub fn yield_to_short_work(&mut self) {
        steps::check();
        self.resume();
    }

    /// Lets waiting threads run, and rests if short work is held up. The caller must hold no lock that they need.
    pub fn give_way(&mut self) {
        let rest = self.yield_and_plan_rest();
        if !rest.is_zero() {
            std::thread::sleep(rest);
            self.resume();
        }
    }

    /// Like [`BulkThread::give_way`], but returns the rest. The caller takes it, and then calls [`BulkThread::resume`].
    #[must_use]
    pub fn yield_and_plan_rest(&mut self) -> Duration {
        if !load::is_started() {
            return Duration::ZERO;
        }
        let now = Instant::now();
        let worked = now - self.resumed_at;
        self.resumed_at = self.yields.yield_after(worked, now);
        self.since_last_rest += worked;
        if self.since_last_rest < MIN_STEP {
            return Duration::ZERO;
        }
        let step = std::mem::take(&mut self.since_last_rest).min(MAX_STEP);
        load::disk_rest(now, step).max(load::quota_rest(now, step))
    }

    /// Declares that the time since the last step was no work.
    pub fn resume(&mut self) {
        self.resumed_at = Instant::now();
    }
}
