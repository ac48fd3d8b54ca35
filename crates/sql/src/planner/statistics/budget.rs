//! Limits the work that an estimate spends on evaluating an expression.

use crate::functions::{Environment, SearchObjects};
use crate::types::{Settings, TimestampTz};
use atoll_model::{Error, ErrorKind, Result, effort};

/// Large values count too, so this also limits the memory of the results to some tens of megabytes.
const MAX_STEPS: u64 = 100 * effort::MILLISECOND;

/// A statement's environment, whose checks for an interrupt also fail after [`MAX_STEPS`].
pub(super) struct BudgetedEnvironment<'a> {
    statement: &'a dyn Environment,
    steps_before: u64,
}

impl<'a> BudgetedEnvironment<'a> {
    pub(super) fn new(statement: &'a dyn Environment) -> Self {
        BudgetedEnvironment { statement, steps_before: effort::steps() }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        effort::steps().wrapping_sub(self.steps_before) > MAX_STEPS
    }
}

impl Environment for BudgetedEnvironment<'_> {
    fn settings(&self) -> &Settings {
        self.statement.settings()
    }

    fn parameter(&self, name: &str) -> Option<String> {
        self.statement.parameter(name)
    }

    fn search_objects(&self) -> Option<&dyn SearchObjects> {
        self.statement.search_objects()
    }

    fn statement_time(&self) -> TimestampTz {
        self.statement.statement_time()
    }

    fn clock_time(&self) -> TimestampTz {
        self.statement.clock_time()
    }

    fn random(&self) -> u64 {
        self.statement.random()
    }

    fn set_seed(&self, seed: u64) {
        self.statement.set_seed(seed);
    }

    fn secure_random(&self, bytes: &mut [u8]) {
        self.statement.secure_random(bytes);
    }

    fn check_interrupt(&self) -> Result<()> {
        if self.is_exhausted() {
            return Err(Error::new(ErrorKind::ProgramLimit, "the estimate has exceeded its budget"));
        }
        self.statement.check_interrupt()
    }
}
