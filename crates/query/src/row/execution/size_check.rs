//! Notices when a change becomes large, so that the session can warn if its transaction blocks writers meanwhile.
//!
//! An estimate could refuse a small statement, so this counts the actual rows.

use crate::row::bound::plan::RowPlan;
use crate::row::state::context::RunContext;
use atoll_model::Result;
use futures::future::BoxFuture;

/// A change of fewer rows is short, whatever the settings say. It never asks its session.
pub const MIN_LARGE_CHANGE_ROWS: u64 = 1000;

fn applies_to(plan: &RowPlan) -> bool {
    // The server's own changes are steps of DDL, which has its own check.
    plan.writes() && !plan.summary.rules.is_internal
}

/// Adds the rows of a routine's statement to those of its transaction. Returns the check of their sum, if that is due.
pub(crate) fn count_nested(plan: &RowPlan, cx: &RunContext, rows: u64) -> Option<BoxFuture<'static, Result<()>>> {
    if applies_to(plan) { cx.session.count_change(rows) } else { None }
}

/// The check of one statement.
pub(crate) struct SizeCheck {
    /// The number of rows at which the session must be asked next.
    due_at: u64,
}

impl SizeCheck {
    pub(crate) fn new(plan: &RowPlan) -> Self {
        SizeCheck { due_at: if applies_to(plan) { MIN_LARGE_CHANGE_ROWS } else { u64::MAX } }
    }

    /// Returns true if a statement with this many rows so far must call [`SizeCheck::run`].
    pub(crate) fn is_due(&self, rows: u64) -> bool {
        rows >= self.due_at
    }

    pub(crate) async fn run(&mut self, cx: &RunContext, rows: u64) -> Result<()> {
        self.due_at = cx.session.large_change_rows();
        if !self.is_due(rows) {
            return Ok(());
        }
        self.due_at = u64::MAX;
        cx.session.check_large_change().await
    }
}
