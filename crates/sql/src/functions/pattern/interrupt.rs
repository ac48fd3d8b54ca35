//! Interrupt checks for tight loops.
//!
//! Invariant: a check happens after a bounded amount of reported work, and short operations make none.

use crate::functions::Environment;
use atoll_model::{Result, effort};

/// The amount of work between two checks, in units of roughly one character comparison.
const CHECK_INTERVAL: usize = 1 << 16;
/// The work that takes about as long as a step of the evaluator.
const WORK_PER_STEP: usize = 16;

/// Counts work, and checks for interrupts at regular intervals.
pub(crate) struct InterruptTimer<'a> {
    environment: &'a dyn Environment,
    work: usize,
}

impl<'a> InterruptTimer<'a> {
    pub(crate) fn new(environment: &'a dyn Environment) -> Self {
        InterruptTimer { environment, work: 0 }
    }

    /// Records work that was done.
    ///
    /// # Errors
    /// 57014 if the statement was cancelled.
    pub(crate) fn tick(&mut self, work: usize) -> Result<()> {
        effort::add_steps(work.div_ceil(WORK_PER_STEP) as u64);
        self.work += work;
        if self.work < CHECK_INTERVAL {
            return Ok(());
        }
        self.work = 0;
        self.environment.check_interrupt()
    }
}
