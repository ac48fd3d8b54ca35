//! Interrupts work that does not yield to the async runtime, such as planning and the evaluation of an expression.
//!
//! Invariant: every environment in which this crate evaluates an expression has an [`Interrupt`].

mod environment;
mod resident_memory;
mod time_slice;

pub(crate) use environment::DetachedEnvironment;
pub use resident_memory::resident_bytes;

use atoll_model::{Error, ErrorKind, Result, effort};
use atoll_ports::session::Canceller;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time by which a statement must yield, while it is being polled.
type PollDeadline = Arc<parking_lot::Mutex<Option<Instant>>>;

/// The cancellation signal and the deadlines of a running statement.
#[derive(Clone)]
pub struct Interrupt {
    canceller: Arc<Canceller>,
    /// For work that starts while the canceller has no timeout, such as a deferred trigger or a shipped call.
    deadline: Option<Instant>,
    poll_deadline: Option<PollDeadline>,
}

impl Interrupt {
    /// Creates an interrupt that follows the cancel requests and the timeout of `canceller`.
    pub fn new(canceller: Arc<Canceller>) -> Self {
        Interrupt { canceller, deadline: None, poll_deadline: None }
    }

    /// Adds a timeout that starts now, unless it is zero or the canceller has one. Only the canceller's timeout pauses
    /// while a client leaves a result suspended.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        let needs_deadline = !timeout.is_zero() && self.canceller.deadline().is_none();
        Interrupt { deadline: needs_deadline.then(|| Instant::now() + timeout), ..self }
    }

    /// Adds the limit of a shipped call, whose host sees a cancel request only when the call yields.
    #[must_use]
    pub fn with_poll_deadline(self, poll_deadline: PollDeadline) -> Self {
        Interrupt { poll_deadline: Some(poll_deadline), ..self }
    }

    /// Returns true for the interrupt of a shipped call.
    pub fn is_shipped(&self) -> bool {
        self.poll_deadline.is_some()
    }

    /// Fails if the statement was cancelled, has timed out or exhausts the node's memory. Lets other tasks run.
    pub fn check(&self) -> Result<()> {
        // Routines and triggers check before each of their statements.
        effort::add_steps(effort::ROUTINE_STATEMENT);
        let now = Instant::now();
        let message = if self.canceller.is_cancelled() {
            "canceling statement due to user request"
        } else if self.canceller.has_timed_out(now) || self.deadline.is_some_and(|d| now >= d) {
            "canceling statement due to statement timeout"
        } else if self.poll_deadline.as_ref().is_some_and(|own| own.lock().is_some_and(|d| now >= d)) {
            // No routine catches an indeterminate error.
            return Err(Error::new(ErrorKind::ProgramLimit, "the shipped call has not yielded in time").indeterminate());
        } else {
            return time_slice::check_time_slice(now);
        };
        Err(Error::new(ErrorKind::QueryCanceled, message))
    }
}
