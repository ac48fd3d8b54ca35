//! Ends a run on the row executor that has far exceeded its estimate, so that it can start again with parts.
//!
//! A run goes on until it has cost twice as much as that substitute would. A wrong estimate then loses about the same
//! time whether the run was nearly complete or not. Runs are judged by their steps, so the same statements take the same
//! path on a busy machine.
//!
//! Invariant: a run ends here only if it has returned no row and had no effect.

use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::state::context::RunContext;
use atoll_model::{Cause, Error, ErrorKind, Result};
use atoll_sql::algebra::Command;
use atoll_sql::planner::Executors;
use atoll_sql::types::Datum;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The typical time in microseconds between two checks of the evaluator.
const TIME_PER_CHECK: f64 = 400.0;

/// Compares the progress of one run with its estimate.
pub(crate) struct Watch<'a> {
    program: Arc<Program>,
    parameters: &'a [Datum],
    /// Present if the caller can pass rows on before the run ends. It sets this once it has.
    has_returned_rows: Option<&'a AtomicBool>,
    /// The microseconds so far, and those after which the substitute is considered.
    spent: f64,
    limit: f64,
}

impl<'a> Watch<'a> {
    /// Returns `None` unless the planner has preferred the program to parts, and the statement can start again.
    pub(crate) fn new(
        plan: &RowPlan,
        program: &Arc<Program>,
        parameters: &'a [Datum],
        has_returned_rows: Option<&'a AtomicBool>,
    ) -> Option<Self> {
        // An insert would leave a gap in its identity columns.
        let can_restart = matches!(plan.algebra.command, Command::Select | Command::Update | Command::Delete)
            && !plan.has_effects
            && !plan.may_call_routines();
        let is_watched = can_restart && program.target.executors == Executors::Cheapest && !program.uses_batches;
        let limit = program.overrun_time();
        is_watched.then(|| Watch { program: program.clone(), parameters, has_returned_rows, spent: 0.0, limit })
    }

    /// Counts the work since the last call.
    ///
    /// # Errors
    /// One for which [`is_overrun`] holds, if the run should start again.
    pub(crate) fn check(&mut self, plan: &RowPlan, cx: &RunContext) -> Result<()> {
        self.spent += TIME_PER_CHECK;
        if self.spent <= self.limit || self.has_returned_rows.is_some_and(|own| own.load(Ordering::Relaxed)) {
            return Ok(());
        }
        self.limit = plan.substitute(cx, self.parameters, self.program.target.max_rows).break_even_time();
        if self.spent <= self.limit {
            return Ok(());
        }
        self.program.suspend(self.spent);
        Err(Error::new(ErrorKind::ProgramLimit, "the statement has far exceeded its estimate").because(Cause::Overrun))
    }
}

/// Returns true if a statement must start again with [`Executors::Batches`].
pub(crate) fn is_overrun(error: &Error) -> bool {
    error.cause() == Cause::Overrun
}
