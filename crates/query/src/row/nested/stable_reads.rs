//! Prepares for the reads of the STABLE functions that a statement of a volatile routine calls.
//!
//! Such a function sees what its calling statement would see. Most read no table, so the enclosing statements write
//! their buffered changes, and a caller without scans gets its snapshot, only when one does.

use crate::row::bound::plan::RowPlan;
use crate::row::state::context::RunContext;
use crate::row::state::nesting::{Nesting, StableCaller, WaitingStatement, first_sharing_rows};
use atoll_model::Result;
use std::mem;
use std::sync::Arc;

/// Lists a statement as a [`StableCaller`] until it is dropped.
pub(super) struct ListedCaller<'a>(&'a Nesting);

impl Drop for ListedCaller<'_> {
    fn drop(&mut self) {
        self.0.stable_callers.lock().pop();
    }
}

/// Hides the innermost waiting statements until it is dropped.
struct HiddenFrames<'a> {
    nesting: &'a Nesting,
    frames: Vec<Arc<dyn WaitingStatement>>,
}

impl Drop for HiddenFrames<'_> {
    fn drop(&mut self) {
        self.nesting.frames.lock().append(&mut self.frames);
    }
}

impl Nesting {
    /// Lists the statement that is about to run.
    pub(super) fn list_stable_caller(&self, lacks_snapshot: bool) -> ListedCaller<'_> {
        let position = self.frames.lock().len();
        self.stable_callers.lock().push(StableCaller { position, lacks_snapshot });
        ListedCaller(self)
    }

    /// Starts a statement of a function that is not volatile.
    pub(super) async fn begin_stable(&self, plan: &RowPlan, cx: &RunContext) -> Result<()> {
        self.prepare(plan.writes(), &|_| false).await?;
        let position = first_sharing_rows(&self.frames.lock());
        let Some(caller) = self.frames.lock().get(position).cloned() else { return Ok(()) };
        let lacks_snapshot = match self.stable_callers.lock().last_mut() {
            Some(listed) if listed.position == position => Some(mem::take(&mut listed.lacks_snapshot)),
            _ => None,
        };
        if let Some(lacks_snapshot) = lacks_snapshot {
            self.catch_up(position, lacks_snapshot, plan, cx).await?;
        }
        caller.save_snapshot(&[]).await
    }

    /// Does for the statement at `position` what it would have done at its start, had it read the tables of `plan`.
    async fn catch_up(&self, position: usize, lacks_snapshot: bool, plan: &RowPlan, cx: &RunContext) -> Result<()> {
        // The writes logically precede these statements, which must therefore not record them.
        let hidden = HiddenFrames { nesting: self, frames: self.frames.lock().split_off(position) };
        let renews = lacks_snapshot && self.may_renew_snapshot();
        let has_changes = self.frames.lock().iter().any(|frame| frame.has_changes(&|table| plan.observes(table)));
        if !renews && !has_changes {
            return Ok(());
        }
        for frame in &hidden.frames {
            frame.detach_scans(true).await?;
        }
        self.prepare(true, &|table| plan.observes(table)).await?;
        if renews {
            cx.txn.begin_statement().await?;
        }
        Ok(())
    }
}
