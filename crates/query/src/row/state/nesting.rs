//! The statements of a session that wait for a nested statement. The module `nested` states the invariants.

use super::open_scans::OriginalRows;
use super::postponed::Postponed;
use crate::row::RowTrackers;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::summary::Summary;
use atoll_macros::dyn_async;
use atoll_model::{Catalog, Error, ErrorKind, RelationId, Result, SiteId, Table};
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::RowChange;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// A statement that waits for its routines or triggers.
#[dyn_async]
pub(crate) trait WaitingStatement: Send + Sync {
    fn summary(&self) -> &Summary;

    /// Reads the remaining rows of all open scans, or only those of the batch executor.
    async fn detach_scans(&self, all: bool) -> Result<()>;

    /// Returns the tables that the waiting statement reads or changes.
    fn tables(&self) -> Vec<RelationId>;

    /// Returns true if the statements that run directly within this one must see the rows that it sees. That excludes
    /// those of the triggers that a flush fires.
    fn shares_rows(&self) -> bool;

    /// Returns true if nested statements share the statement's snapshot.
    fn holds_snapshot(&self) -> bool;

    /// Returns true if the statement may read again in whatever snapshot its nested statements leave.
    fn inherits_snapshot(&self) -> bool;

    /// Saves the snapshot in which the statement will read `sites`, if it needs that and has not tried before.
    async fn save_snapshot(&self, sites: &[SiteId]) -> Result<()>;

    /// Lets nested statements take new snapshots, because one of them may have waited for another transaction.
    fn release_snapshot(&self);

    /// Returns true if the statement or its STABLE functions may read a table, which DDL has not changed since.
    fn may_read(&self, table: &Table) -> bool;

    /// Returns the rows of a table that have been written while the statement waited, if there are any.
    fn originals(&self, table: &Table) -> Result<Option<Arc<OriginalRows>>>;

    fn record(&self, table: &Table, changes: &mut dyn Iterator<Item = &RowChange>) -> Result<()>;

    fn has_changes(&self, is_observed: &(dyn Fn(&Table) -> bool + Sync)) -> bool;

    /// Writes the changes that the waiting statement has buffered.
    async fn flush(&self) -> Result<()>;
}

/// A running statement of a volatile routine that calls STABLE functions.
pub(crate) struct StableCaller {
    /// Its index among the waiting statements.
    pub position: usize,
    /// True if it has yet to take its snapshot.
    pub lacks_snapshot: bool,
}

/// Returns the index of the statement that has called the running STABLE functions, or the length if there are none.
pub(crate) fn first_sharing_rows(frames: &[Arc<dyn WaitingStatement>]) -> usize {
    frames.iter().rposition(|frame| !frame.shares_rows()).map_or(0, |index| index + 1)
}

/// The statements of a session that wait for a routine or a trigger.
#[derive(Default)]
pub struct Nesting {
    /// The outermost statement comes first.
    pub(crate) frames: RareMutex<Vec<Arc<dyn WaitingStatement>>>,
    pub(crate) stable_callers: Mutex<Vec<StableCaller>>,
    /// Increases whenever a nested statement may have written or had another effect.
    writes: AtomicU64,
    pub(crate) trigger_depth: AtomicUsize,
    pub(crate) postponed: Mutex<Postponed>,
    /// Follows the rows of the session's cursors.
    pub trackers: RowTrackers,
}

impl Nesting {
    /// Returns the number of running trigger functions.
    pub fn trigger_depth(&self) -> usize {
        self.trigger_depth.load(Ordering::Relaxed)
    }

    /// Checks that a command has not redefined a table of a waiting statement.
    ///
    /// # Errors
    /// 55006, which names the command by its `tag`.
    pub fn check_unused(&self, before: &Catalog, after: &Catalog, tag: &str) -> Result<()> {
        let used: Vec<_> = self.frames.lock().iter().flat_map(|frame| frame.tables()).collect();
        let mut tables = used.iter().filter_map(|id| before.tables().get(id));
        let Some(table) = tables.find(|table| after.tables().get(&table.id) != Some(*table)) else { return Ok(()) };
        let message =
            format!("cannot {tag} \"{}\" because it is being used by active queries in this session", table.name);
        Err(Error::new(ErrorKind::ObjectInUse, message))
    }

    pub(crate) fn has_waiting_statements(&self) -> bool {
        self.frames.is_used_and(|frames| !frames.is_empty())
    }

    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    pub(crate) fn count_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns true if a statement cannot run as a point plan or a lookup now. Those neither record their changes for
    /// cursors and waiting statements, nor hide the recorded ones from a STABLE function.
    pub(crate) fn needs_evaluator(&self, plan: &RowPlan) -> bool {
        if plan.writes() {
            return self.records_writes();
        }
        let is_stable = self.frames.is_used_and(|frames| frames.last().is_some_and(|frame| frame.shares_rows()));
        let mut scanned = plan.summary.scanned.iter().filter_map(|id| plan.catalog.tables().get(id));
        is_stable && scanned.any(|table| !matches!(self.hidden_writes(None, table), Ok(None)))
    }

    /// Returns true if a waiting statement may read a table or a cursor tracks its rows, so that writes must be recorded.
    fn records_writes(&self) -> bool {
        let may_read = |summary: &Summary| summary.calls_stable_routines || !summary.scanned.is_empty();
        !self.trackers.is_empty()
            || self.frames.is_used_and(|frames| frames.iter().any(|frame| may_read(frame.summary())))
    }

    /// Returns true if a waiting statement keeps the old rows of a table's changes, which must then have all values.
    pub(crate) fn keeps_old_rows(&self, table: &Table) -> bool {
        self.frames.lock().iter().any(|frame| frame.may_read(table))
    }

    /// Returns the writes to a table that the running statement must not see. `own` is its frame. Within STABLE
    /// functions, they are those since the start of the calling statement.
    pub(crate) fn hidden_writes(
        &self,
        own: Option<&dyn WaitingStatement>,
        table: &Table,
    ) -> Result<Option<Arc<OriginalRows>>> {
        let frames = self.frames.lock();
        frames[first_sharing_rows(&frames)..]
            .iter()
            .map(|frame| -> &dyn WaitingStatement { &**frame })
            .chain(own)
            .find_map(|frame| frame.originals(table).transpose())
            .transpose()
    }

    /// Tells the waiting statements and the cursors about changes that are about to be written.
    pub(crate) fn record<'c>(&self, table: &Table, changes: impl Iterator<Item = &'c RowChange> + Clone) -> Result<()> {
        self.trackers.record(table, changes.clone())?;
        self.frames.lock().iter().try_for_each(|frame| frame.record(table, &mut changes.clone()))
    }

    /// Writes the changes of each waiting statement that has some for a table that `is_observed`. Open scans are first
    /// read to their end, and so they are if `disturbs_scans`.
    pub(crate) fn prepare<'a>(
        &'a self,
        disturbs_scans: bool,
        is_observed: &'a (dyn Fn(&Table) -> bool + Sync),
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut frames = self.frames.lock().clone();
            let disturbs_scans = disturbs_scans || frames.iter().any(|frame| frame.has_changes(is_observed));
            for frame in &frames {
                frame.detach_scans(disturbs_scans).await?;
            }
            frames.retain(|frame| frame.has_changes(is_observed));
            for frame in &frames {
                self.count_write();
                frame.flush().await?;
            }
            Ok(())
        })
    }
}
