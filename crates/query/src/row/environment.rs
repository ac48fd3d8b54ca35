//! The clock, the random numbers and the interrupts of a running statement.

use super::context::RunContext;
use super::plan::RowPlan;
use crate::access::SessionAccess;
use crate::read::{Interrupt, check_time_slice};
use atoll_model::{Error, Result, clock, effort};
use atoll_sql::functions::Environment;
use atoll_sql::types::{Settings, TimestampTz};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

pub(super) struct StatementEnvironment {
    pub(super) settings: Settings,
    started_at: TimestampTz,
    /// `None` outside a session, as is `session`.
    interrupt: Option<Interrupt>,
    session: Option<Arc<dyn SessionAccess>>,
    /// The number of checks for an interrupt after which the statement is stopped.
    budget: Option<AtomicI64>,
}

impl StatementEnvironment {
    pub(super) fn new(plan: &RowPlan, cx: &RunContext) -> Self {
        let settings = plan.settings_at(cx.session.transaction_start());
        let started_at = TimestampTz::from_unix_micros(cx.started_at);
        let interrupt = Some(cx.interrupt.clone());
        let session = Some(cx.session.clone());
        StatementEnvironment { settings, started_at, interrupt, session, budget: None }
    }

    /// Creates the environment of expressions that need no session. They cannot be cancelled.
    pub(super) fn detached(settings: Settings, statement_start: i64) -> Self {
        let started_at = TimestampTz::from_unix_micros(statement_start);
        StatementEnvironment { settings, started_at, interrupt: None, session: None, budget: None }
    }

    pub(super) fn with_budget(self, checks: u32) -> Self {
        StatementEnvironment { budget: Some(AtomicI64::new(checks.into())), ..self }
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.load(Ordering::Relaxed) < 0)
    }
}

impl Environment for StatementEnvironment {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn parameter(&self, name: &str) -> Option<String> {
        self.session.as_ref()?.setting(name)
    }

    fn statement_time(&self) -> TimestampTz {
        self.started_at
    }

    fn clock_time(&self) -> TimestampTz {
        TimestampTz::from_unix_micros(clock::now())
    }

    fn random(&self) -> u64 {
        self.session.as_ref().map_or_else(rand::random, |session| session.random().next_u64())
    }

    fn set_seed(&self, seed: u64) {
        if let Some(session) = &self.session {
            session.random().set_seed(seed);
        }
    }

    fn secure_random(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }

    fn check_interrupt(&self) -> Result<()> {
        effort::add_steps(effort::INTERRUPT_CHECK);
        if self.budget.as_ref().is_some_and(|budget| budget.fetch_sub(1, Ordering::Relaxed) <= 0) {
            return Err(Error::internal("the query has exceeded the budget of a small query"));
        }
        self.interrupt.as_ref().map_or_else(|| check_time_slice(Instant::now()), Interrupt::check)
    }
}
