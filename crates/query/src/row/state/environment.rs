//! The clock, the random numbers and the interrupts of a running statement.

use super::context::RunContext;
use crate::access::SessionAccess;
use crate::interrupt::Interrupt;
use crate::row::bound::plan::RowPlan;
use atoll_model::{Result, clock, effort};
use atoll_sql::functions::Environment;
use atoll_sql::types::{Settings, TimestampTz};
use std::sync::Arc;

pub(crate) struct StatementEnvironment {
    pub(crate) settings: Settings,
    started_at: TimestampTz,
    interrupt: Interrupt,
    session: Arc<dyn SessionAccess>,
}

impl StatementEnvironment {
    pub(crate) fn new(plan: &RowPlan, cx: &RunContext) -> Self {
        let settings = plan.settings_at(cx.session.transaction_start());
        let started_at = TimestampTz::from_unix_micros(cx.started_at);
        StatementEnvironment { settings, started_at, interrupt: cx.interrupt.clone(), session: cx.session.clone() }
    }
}

impl Environment for StatementEnvironment {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn parameter(&self, name: &str) -> Option<String> {
        self.session.setting(name)
    }

    fn search_objects(&self) -> Option<&dyn atoll_sql::functions::SearchObjects> {
        Some(self.session.search_objects())
    }

    fn statement_time(&self) -> TimestampTz {
        self.started_at
    }

    fn clock_time(&self) -> TimestampTz {
        TimestampTz::from_unix_micros(clock::now())
    }

    fn random(&self) -> u64 {
        self.session.random().next_u64()
    }

    fn set_seed(&self, seed: u64) {
        self.session.random().set_seed(seed);
    }

    fn secure_random(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }

    fn check_interrupt(&self) -> Result<()> {
        effort::add_steps(effort::INTERRUPT_CHECK);
        self.interrupt.check()
    }
}
