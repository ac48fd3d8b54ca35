//! The environment of expressions that need no session.

use super::Interrupt;
use atoll_model::{Result, clock, effort};
use atoll_sql::functions::Environment;
use atoll_sql::types::{Settings, TimestampTz};
use std::borrow::Cow;

/// An environment that has only settings, the clock and the interrupt of the work that evaluates the expression.
pub(crate) struct DetachedEnvironment<'a> {
    settings: Cow<'a, Settings>,
    started_at: TimestampTz,
    interrupt: Cow<'a, Interrupt>,
}

impl<'a> DetachedEnvironment<'a> {
    /// Creates the environment of a statement that began at `statement_start`, in microseconds since the Unix epoch.
    pub(crate) fn new(settings: Settings, statement_start: i64, interrupt: &'a Interrupt) -> Self {
        let started_at = TimestampTz::from_unix_micros(statement_start);
        DetachedEnvironment { settings: Cow::Owned(settings), started_at, interrupt: Cow::Borrowed(interrupt) }
    }

    /// Creates the environment of a task that runs a part of another node's statement.
    pub(crate) fn for_task(settings: Settings, started_at: TimestampTz, interrupt: Interrupt) -> Self {
        DetachedEnvironment { settings: Cow::Owned(settings), started_at, interrupt: Cow::Owned(interrupt) }
    }

    /// Creates the environment of functions whose results depend only on their arguments.
    pub(crate) fn immutable(settings: &'a Settings, interrupt: &'a Interrupt) -> Self {
        DetachedEnvironment {
            settings: Cow::Borrowed(settings),
            started_at: settings.now,
            interrupt: Cow::Borrowed(interrupt),
        }
    }
}

impl Environment for DetachedEnvironment<'_> {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn statement_time(&self) -> TimestampTz {
        self.started_at
    }

    fn clock_time(&self) -> TimestampTz {
        TimestampTz::from_unix_micros(clock::now())
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn set_seed(&self, _: u64) {}

    fn secure_random(&self, bytes: &mut [u8]) {
        rand::fill(bytes);
    }

    fn check_interrupt(&self) -> Result<()> {
        effort::add_steps(effort::INTERRUPT_CHECK);
        self.interrupt.check()
    }
}
