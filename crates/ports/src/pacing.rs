//! The budget that background work shares while clients run statements: together, the jobs of a process work for half
//! of the time.
//!
//! Invariants:
//! - A job pauses for no longer than statements have run since its previous step, so an idle server does not delay it.
//! - A job pauses for at most [`MAX_PAUSE_FACTOR`] times as long as it has worked, so it is never starved.
//!
//! A statement counts when it ends. One that waits for a job, such as `BACKUP`, therefore does not slow it down.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest pause, as a multiple of the step before it.
pub const MAX_PAUSE_FACTOR: u32 = 2;

/// The longest pause. A step may have been long only because it waited.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The time for which a job works before its first pause, so that small jobs finish promptly.
pub const UNPACED_WORK: Duration = Duration::from_secs(2);

static BUDGET: Budget = Budget::new();

#[derive(Debug)]
struct Budget {
    /// The total duration of all statements, in microseconds.
    statement_micros: AtomicU64,
    /// The end of the latest pause.
    spent_until: Mutex<Option<Instant>>,
}

impl Budget {
    const fn new() -> Budget {
        Budget { statement_micros: AtomicU64::new(0), spent_until: Mutex::new(None) }
    }

    fn record_statement(&self, elapsed: Duration) {
        self.statement_micros.fetch_add(elapsed.as_micros() as u64, Ordering::Relaxed);
    }

    /// Schedules a step that has just ended, and an equal pause, after those of other jobs. Returns the time until the
    /// end of that pause, up to `limit`.
    fn spend(&self, worked: Duration, limit: Duration) -> Duration {
        let mut spent_until = self.spent_until.lock();
        let now = Instant::now();
        let queued = spent_until.map_or(Duration::ZERO, |until| (until + worked).saturating_duration_since(now));
        let pause = (queued + worked).min(limit);
        *spent_until = Option::max(*spent_until, Some(now + pause));
        pause
    }
}

/// Records that a client's statement has ended.
pub fn record_statement(elapsed: Duration) {
    BUDGET.record_statement(elapsed);
}

/// One job's use of the budget.
#[derive(Clone, Debug)]
pub struct Pacer {
    budget: &'static Budget,
    worked: Duration,
    /// The budget's total at the previous step.
    statement_micros: u64,
}

impl Default for Pacer {
    fn default() -> Pacer {
        Pacer::new(&BUDGET)
    }
}

impl Pacer {
    /// Returns the pacer of a job for which no client waits. It pauses from its first step on.
    pub fn unattended() -> Pacer {
        Pacer { worked: UNPACED_WORK, ..Pacer::default() }
    }

    fn new(budget: &'static Budget) -> Pacer {
        Pacer { budget, worked: Duration::ZERO, statement_micros: budget.statement_micros.load(Ordering::Relaxed) }
    }

    /// Records a step of the job, and returns the pause that must follow it.
    pub fn record_step(&mut self, worked: Duration) -> Duration {
        let total = self.budget.statement_micros.load(Ordering::Relaxed);
        let statements = Duration::from_micros(total.wrapping_sub(self.statement_micros));
        self.statement_micros = total;
        self.worked += worked;
        let paced = worked.min(self.worked.saturating_sub(UNPACED_WORK));
        self.budget.spend(paced, statements.min(paced * MAX_PAUSE_FACTOR).min(MAX_PAUSE))
    }

    /// Records a step and pauses. The caller must hold no lock for which statements wait.
    pub async fn pause_after(&mut self, worked: Duration) {
        let pause = self.record_step(worked);
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn jobs_share_the_budget_only_while_statements_run() {
        static SHARED: Budget = Budget::new();
        let step = Duration::from_millis(100);
        let mut jobs = [(); 3].map(|()| Pacer::new(&SHARED));
        for (statements, worked, pauses) in [
            (step * 8, UNPACED_WORK, [Duration::ZERO; 3]),
            (step * 8, step, [step, step * 2, step * 2]),
            (step / 10, step, [step / 10; 3]),
            (Duration::ZERO, step, [Duration::ZERO; 3]),
        ] {
            sleep(MAX_PAUSE).await;
            SHARED.record_statement(statements);
            assert_eq!(jobs.each_mut().map(|job| job.record_step(worked)), pauses);
        }
    }
}
