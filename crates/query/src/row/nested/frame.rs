//! The state of a running statement that its routines, its triggers and their statements can reach.
//!
//! Invariant: a row is never written from an image that a nested statement has made outdated.

use super::comparison::is_same_row;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::summary::Summary;
use crate::row::buffers::change::Change;
use crate::row::buffers::changes::TableChanges;
use crate::row::execution::flush;
use crate::row::state::context::RunContext;
use crate::row::state::nesting::WaitingStatement;
use crate::row::state::open_scans::{OpenScans, OriginalRows};
use crate::row::triggers::{Cascades, EventQueue};
use crate::system::functions::routines::reads_as_stable;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, RelationId, Result, Row, SiteId, Table};
use atoll_ports::cluster::{PostponedChanges, SavedSnapshot};
use atoll_ports::site::RowChange;
use atoll_sql::algebra::RoutineCall;
use atoll_sql::catalog::Volatility;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// One attempt to run a statement.
pub(crate) struct Frame {
    pub cx: RunContext,
    pub summary: Arc<Summary>,
    /// The events of the statement's AFTER triggers.
    pub events: EventQueue,
    pub scans: OpenScans,
    /// The written changes whose foreign key actions wait for the end of the statement.
    pub postponed: Mutex<PostponedChanges>,
    /// The statement's buffered changes, while it waits.
    changes: Mutex<Vec<TableChanges>>,
    /// An entry is an error if its rows could not be kept.
    originals: Mutex<HashMap<RelationId, Result<Arc<OriginalRows>>>>,
    /// While the statement waits for a function that is not volatile, the trigger depth of that call.
    stable_call: Mutex<Option<usize>>,
    /// True while nested statements share the statement's snapshot, so that its open scans can stay open.
    holds_snapshot: AtomicBool,
    /// True until the statement tries to save its snapshot, if it must.
    must_save_snapshot: AtomicBool,
    /// The snapshot to which the statement returns after each wait.
    snapshot: OnceLock<SavedSnapshot>,
    has_flushed: AtomicBool,
    writes_at_start: u64,
}

/// Marks a statement as waiting until it is dropped.
pub(crate) struct Suspension<'a> {
    frame: &'a Frame,
    changes: &'a mut Vec<TableChanges>,
}

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        self.frame.cx.nesting.frames.lock().retain(|frame| !std::ptr::addr_eq(Arc::as_ptr(frame), self.frame));
        *self.changes = mem::take(&mut *self.frame.changes.lock());
        *self.frame.stable_call.lock() = None;
        if let Some(snapshot) = self.frame.snapshot.get() {
            self.frame.cx.txn.restore_snapshot(snapshot);
        }
    }
}

impl Frame {
    pub fn new(plan: &RowPlan, cx: &RunContext) -> Arc<Frame> {
        Arc::new(Frame {
            cx: cx.clone(),
            summary: plan.summary.clone(),
            events: EventQueue::default(),
            scans: OpenScans::default(),
            postponed: Mutex::default(),
            changes: Mutex::default(),
            originals: Mutex::default(),
            stable_call: Mutex::default(),
            holds_snapshot: AtomicBool::new(plan.summary.may_scan_again),
            must_save_snapshot: AtomicBool::new(false),
            snapshot: OnceLock::new(),
            has_flushed: AtomicBool::new(false),
            writes_at_start: cx.nesting.writes(),
        })
    }

    /// Makes a statement that is about to start keep its snapshot, even if its routines take newer ones.
    pub async fn keep_snapshot(&self, plan: &RowPlan) -> Result<()> {
        self.must_save_snapshot.store(true, Ordering::Relaxed);
        // If only STABLE functions can read, the first that does saves the snapshot. Most never do.
        let saves_later = plan.sources.scans == 0 && !plan.summary.calls_volatile_routines;
        if !saves_later {
            self.save_snapshot(&Vec::from_iter(plan.sources.sites.iter().copied())).await?;
        }
        // Routines must see the commits for which the statement has waited.
        if (saves_later || self.has_saved_snapshot()) && (plan.writes() || plan.locks_rows) {
            self.release_snapshot();
        }
        Ok(())
    }

    pub fn has_saved_snapshot(&self) -> bool {
        self.snapshot.get().is_some()
    }

    /// Lends the statement's buffered changes to its nested statements.
    pub fn suspend<'a>(self: &'a Arc<Self>, changes: &'a mut Vec<TableChanges>) -> Suspension<'a> {
        *self.changes.lock() = mem::take(changes);
        self.cx.nesting.frames.lock().push(self.clone());
        Suspension { frame: self, changes }
    }

    /// Like [`Frame::suspend`], for the call of a function.
    pub fn suspend_for<'a>(
        self: &'a Arc<Self>,
        call: &RoutineCall,
        changes: &'a mut Vec<TableChanges>,
    ) -> Suspension<'a> {
        let is_stable = call.routine.volatility != Volatility::Volatile || reads_as_stable(call.routine.oid);
        *self.stable_call.lock() = is_stable.then(|| self.cx.nesting.trigger_depth());
        self.suspend(changes)
    }

    /// Returns true if some of the statement's changes have been written for a nested statement.
    pub fn has_flushed(&self) -> bool {
        self.has_flushed.load(Ordering::Relaxed)
    }

    /// Writes locked changes. If they are not `is_partial`, also checks the foreign keys of the earlier ones.
    pub async fn write(&self, plan: &RowPlan, mut pending: Vec<TableChanges>, is_partial: bool) -> Result<()> {
        if self.cx.nesting.writes() != self.writes_at_start {
            for changes in &mut pending {
                changes.check_versions(&self.cx, check_unmodified).await?;
            }
        }
        let rules = Cascades { frame: self, is_partial: is_partial || self.summary.postpones_foreign_keys };
        flush::write(pending, plan, &self.cx, Some(&rules)).await?;
        if !is_partial && (rules.is_partial || self.has_flushed()) {
            let postponed = mem::take(&mut *self.postponed.lock());
            self.cx.txn.complete_writes(postponed, &Cascades { frame: self, is_partial }).await?;
        }
        Ok(())
    }
}

fn check_unmodified(change: &Change, earlier: Option<&Row>) -> Result<()> {
    if is_same_row(change.old.as_ref(), earlier) { Ok(()) } else { Err(modified_by_trigger(change.assigned.is_none())) }
}

/// Returns the error for a row that a nested statement has changed before the enclosing one could.
pub(crate) fn modified_by_trigger(deletes: bool) -> Error {
    let verb = if deletes { "deleted" } else { "updated" };
    let message = format!("tuple to be {verb} was already modified by an operation triggered by the current command");
    Error::new(ErrorKind::TriggeredDataChange, message)
        .hint("Consider using an AFTER trigger instead of a BEFORE trigger to propagate changes to other rows.")
}

#[dyn_async]
impl WaitingStatement for Frame {
    fn summary(&self) -> &Summary {
        &self.summary
    }

    async fn detach_scans(&self, all: bool) -> Result<()> {
        self.scans.detach(all, &self.cx).await
    }

    fn tables(&self) -> Vec<RelationId> {
        self.changes.lock().iter().map(|changes| changes.table.id).chain(self.summary.scanned.iter().copied()).collect()
    }

    fn shares_rows(&self) -> bool {
        *self.stable_call.lock() == Some(self.cx.nesting.trigger_depth())
    }

    fn holds_snapshot(&self) -> bool {
        self.holds_snapshot.load(Ordering::Relaxed)
    }

    fn inherits_snapshot(&self) -> bool {
        self.summary.may_scan_again && !self.has_saved_snapshot()
    }

    async fn save_snapshot(&self, sites: &[SiteId]) -> Result<()> {
        if self.must_save_snapshot.swap(false, Ordering::Relaxed)
            && let Some(snapshot) = self.cx.txn.save_snapshot(sites).await?
        {
            self.snapshot.get_or_init(|| snapshot);
        }
        Ok(())
    }

    fn release_snapshot(&self) {
        self.holds_snapshot.store(false, Ordering::Relaxed);
    }

    fn may_read(&self, table: &Table) -> bool {
        let own = self.summary.rules.catalog().tables().get(&table.id);
        (self.summary.calls_stable_routines || self.summary.scanned.contains(&table.id))
            && own.is_some_and(|own| own.columns == table.columns && own.key == table.key)
    }

    fn originals(&self, table: &Table) -> Result<Option<Arc<OriginalRows>>> {
        self.originals.lock().get(&table.id).filter(|_| self.may_read(table)).cloned().transpose()
    }

    fn record(&self, table: &Table, changes: &mut dyn Iterator<Item = &RowChange>) -> Result<()> {
        if !self.may_read(table) {
            return Ok(());
        }
        let mut originals = self.originals.lock();
        let Ok(rows) = originals.entry(table.id).or_insert_with(|| Ok(Arc::default())) else { return Ok(()) };
        match Arc::make_mut(rows).record(table, changes, &self.cx) {
            // A STABLE function may never read the table.
            Err(error) if !self.summary.scanned.contains(&table.id) => _ = originals.insert(table.id, Err(error)),
            result => result?,
        }
        Ok(())
    }

    fn has_changes(&self, is_observed: &(dyn Fn(&Table) -> bool + Sync)) -> bool {
        self.changes.lock().iter().any(|changes| !changes.is_empty() && is_observed(&changes.table))
    }

    async fn flush(&self) -> Result<()> {
        let mut pending: Vec<TableChanges> = self.changes.lock().iter_mut().map(TableChanges::take).collect();
        let Some(first) = pending.first() else { return Ok(()) };
        let plan = self.summary.rules.table(first.table.id)?.insert_plan()?;
        for changes in &mut pending {
            // The rows are already locked, so this only reads their versions.
            changes.lock(&self.cx).await?;
        }
        self.has_flushed.store(true, Ordering::Relaxed);
        self.write(&plan, pending, true).await.map_err(Error::after_effects)
    }
}
