//! The clock, the random numbers and the interrupts of a running statement.

use super::context::RunContext;
use super::plan::RowPlan;
use crate::access::SessionAccess;
use crate::read::{Interrupt, check_time_slice};
use atoll_model::{Result, clock, effort};
use atoll_sql::functions::Environment;
use atoll_sql::types::{Settings, TimestampTz};
use std::sync::Arc;
use std::time::Instant;

pub(super) struct StatementEnvironment {
    pub(super) settings: Settings,
    started_at: TimestampTz,
    /// `None` outside a session, as is `session`.
    interrupt: Option<Interrupt>,
    session: Option<Arc<dyn SessionAccess>>,
}

impl StatementEnvironment {
    pub(super) fn new(plan: &RowPlan, cx: &RunContext) -> Self {
        let settings = plan.settings_at(cx.session.transaction_start());
        let started_at = TimestampTz::from_unix_micros(cx.started_at);
        let interrupt = Some(cx.interrupt.clone());
        let session = Some(cx.session.clone());
        StatementEnvironment { settings, started_at, interrupt, session }
    }

    /// Creates the environment of expressions that need no session. They cannot be cancelled.
    pub(super) fn detached(settings: Settings, statement_start: i64) -> Self {
        let started_at = TimestampTz::from_unix_micros(statement_start);
        StatementEnvironment { settings, started_at, interrupt: None, session: None }
    }
}

impl Environment for StatementEnvironment {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn parameter(&self, name: &str) -> Option<String> {
        self.session.as_ref()?.setting(name)
    }

    fn search_objects(&self) -> Option<&dyn atoll_sql::functions::SearchObjects> {
        Some(self.session.as_ref()?.search_objects())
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
        self.interrupt.as_ref().map_or_else(|| check_time_slice(Instant::now()), Interrupt::check)
    }
}
