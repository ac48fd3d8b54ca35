//! The settings, the clock and the limits of a shipped query.
//!
//! The host cancels a query by dropping its future, which is possible only when the query yields. A single expression
//! cannot yield, so a long one is left to the session's node, where it sees the cancel request and the timeout.
//!
//! Invariant: a shipped query stops at its first check after at most [`MAX_POLL_TIME`] without yielding.

use super::plan::Arguments;
use crate::interrupt::check_time_slice;
use atoll_model::{Error, ErrorKind, Result, clock, effort};
use atoll_sql::functions::Environment;
use atoll_sql::types::{Settings, TimestampTz};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

const MAX_POLL_TIME: Duration = Duration::from_millis(500);
/// The limit on an event loop, whose other tasks no thread can take over.
const MAX_INLINE_POLL_TIME: Duration = Duration::from_millis(50);

pub(super) struct HostEnvironment {
    settings: Settings,
    /// See [`Arguments::settings`].
    parameters: Vec<(String, String)>,
    started_at: TimestampTz,
    remaining_checks: AtomicI64,
    polled_at: Mutex<Instant>,
}

impl HostEnvironment {
    pub(super) fn new(settings: &Settings, arguments: &Arguments) -> Self {
        HostEnvironment {
            settings: Settings { now: TimestampTz::from_unix_micros(arguments.transaction_start), ..settings.clone() },
            parameters: arguments.settings.clone(),
            started_at: TimestampTz::from_unix_micros(arguments.statement_start),
            remaining_checks: AtomicI64::new(arguments.max_checks.map_or(i64::MAX, i64::from)),
            polled_at: Mutex::new(Instant::now()),
        }
    }

    pub(super) fn begin_poll(&self) {
        *self.polled_at.lock() = Instant::now();
    }
}

impl Environment for HostEnvironment {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn parameter(&self, name: &str) -> Option<String> {
        self.parameters.iter().find(|(own, _)| own == name).map(|(_, value)| value.clone())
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
        let is_inline = Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread;
        let limit = if is_inline { MAX_INLINE_POLL_TIME } else { MAX_POLL_TIME };
        if self.remaining_checks.fetch_sub(1, Ordering::Relaxed) <= 0 || self.polled_at.lock().elapsed() > limit {
            return Err(Error::new(ErrorKind::ProgramLimit, "the query has exceeded the budget of a shipped query"));
        }
        check_time_slice(std::time::Instant::now())
    }
}
