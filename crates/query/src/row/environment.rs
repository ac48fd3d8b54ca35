//! The clock, the random numbers and the interrupts of a running statement.

use super::RunContext;
use super::plan::RowPlan;
use crate::clock;
use crate::read::Interrupt;
use atoll_model::Result;
use atoll_sql::functions::Environment;
use atoll_sql::types::{Settings, TimestampTz};

pub(super) struct StatementEnvironment<'a> {
    pub(super) settings: Settings,
    started_at: TimestampTz,
    interrupt: &'a Interrupt,
}

impl<'a> StatementEnvironment<'a> {
    pub(super) fn new(plan: &RowPlan, cx: &'a RunContext) -> Self {
        let settings = plan.settings_at(cx.session.transaction_start());
        StatementEnvironment { settings, started_at: now(), interrupt: &cx.interrupt }
    }
}

fn now() -> TimestampTz {
    TimestampTz::from_unix_micros(clock::now())
}

impl Environment for StatementEnvironment<'_> {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn statement_time(&self) -> TimestampTz {
        self.started_at
    }

    fn clock_time(&self) -> TimestampTz {
        now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    /// Never called, because [`RowPlan::bind`] rejects `setseed`.
    fn set_seed(&self, _: u64) {}

    fn secure_random(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }

    fn check_interrupt(&self) -> Result<()> {
        self.interrupt.check().map_err(crate::read::map_error)
    }
}
