//! Interrupts work that does not yield to the async runtime, such as planning.
//!
//! Invariant: such work checks for cancellation at each step, so a cancel request or `statement_timeout` ends the
//! statement promptly.

use super::error::external;
use super::time_slice::check_time_slice;
use atoll_model::{Error, ErrorKind, effort};
use atoll_ports::session::Canceller;
use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::optimizer::ApplyOrder;
use datafusion::optimizer::{OptimizerConfig, OptimizerRule};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time by which a statement must yield, while it is being polled.
type PollDeadline = Arc<parking_lot::Mutex<Option<Instant>>>;

/// The cancellation signal and deadline of a running statement.
#[derive(Clone)]
pub struct Interrupt {
    canceller: Arc<Canceller>,
    /// The time at which `statement_timeout` expires.
    deadline: Option<Instant>,
    poll_deadline: Option<PollDeadline>,
}

impl Interrupt {
    /// Creates an interrupt whose timeout starts now. Zero disables the timeout.
    pub fn new(canceller: Arc<Canceller>, timeout: Duration) -> Self {
        Interrupt { canceller, deadline: (!timeout.is_zero()).then(|| Instant::now() + timeout), poll_deadline: None }
    }

    /// Adds the limit of a shipped call, whose host sees a cancel request only when the call yields.
    #[must_use]
    pub fn with_poll_deadline(self, poll_deadline: Option<PollDeadline>) -> Self {
        Interrupt { poll_deadline, ..self }
    }

    /// Fails if the statement was cancelled, has timed out or exhausts the node's memory. Lets other tasks run.
    pub fn check(&self) -> atoll_model::Result<()> {
        // Routines and triggers check before each of their statements.
        effort::add_steps(effort::ROUTINE_STATEMENT);
        let now = Instant::now();
        let message = if self.canceller.is_cancelled() {
            "canceling statement due to user request"
        } else if self.deadline.is_some_and(|d| now >= d) {
            "canceling statement due to statement timeout"
        } else if self.poll_deadline.as_ref().is_some_and(|own| own.lock().is_some_and(|d| now >= d)) {
            // No routine catches an indeterminate error.
            return Err(Error::internal("the shipped call has not yielded in time").indeterminate());
        } else {
            return check_time_slice(now);
        };
        Err(Error::new(ErrorKind::QueryCanceled, message))
    }
}

type Rule = Arc<dyn OptimizerRule + Send + Sync>;

/// Makes optimizer rules check the interrupt before each step.
pub(super) fn interruptible_rules(rules: Vec<Rule>, interrupt: &Interrupt) -> Vec<Rule> {
    rules.into_iter().map(|rule| Arc::new(InterruptibleRule(rule, interrupt.clone())) as Rule).collect()
}

struct InterruptibleRule(Rule, Interrupt);

impl fmt::Debug for InterruptibleRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl OptimizerRule for InterruptibleRule {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn apply_order(&self) -> Option<ApplyOrder> {
        self.0.apply_order()
    }

    fn rewrite(&self, plan: LogicalPlan, config: &dyn OptimizerConfig) -> Result<Transformed<LogicalPlan>> {
        self.1.check().map_err(external)?;
        self.0.rewrite(plan, config)
    }
}
