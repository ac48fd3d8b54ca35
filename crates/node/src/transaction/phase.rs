//! Phases: the steps of a write that do not depend on each other, sent as one concurrent request to each participant.
//!
//! Statements that lock rows in one order do not deadlock, but concurrent requests have no order. A phase that takes
//! such locks is therefore only [tried](Phase::try_run). If a lock is not free, the phase is undone, and its caller
//! takes the locks one at a time.
//!
//! Invariants:
//! - The steps at one participant run in the order in which they were added.
//! - A transaction neither writes nor locks anything else while it tries a phase, because that would be undone with it.

use super::branches::Branches;
use super::early_floor::EarlyFloor;
use super::savepoints::Savepoints;
use crate::sites::route::{self, Route};
use atoll_model::{ColumnMask, Error, ErrorKind, Result, SiteId, Table, probes};
use atoll_ports::join::join_all;
use atoll_ports::site::{Branch, Isolation, NO_LOCK_WAIT, ParticipantId, Replica, Step, StepAction, StepResult};
use futures::future::join;
use std::sync::Arc;
use std::time::Duration;

/// The pauses before a phase is tried again. The holder of a lock has often just committed.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(5)];

/// The number of rows after which a transaction's phases wait for their locks. Trying needs a savepoint, which keeps
/// the following writes in memory.
const MAX_TRIED_ROWS: usize = 10_000;

fn max_tried_rows() -> usize {
    probes::threshold("phase: rows whose locks are only tried", 2, MAX_TRIED_ROWS)
}

/// The steps at one participant.
struct Batch {
    participant: ParticipantId,
    site: SiteId,
    steps: Vec<Step>,
}

/// The steps of one phase.
pub(super) struct Phase<'a> {
    branches: &'a Branches<'a>,
    batches: Vec<Batch>,
    /// For each step, the position of its batch.
    order: Vec<usize>,
}

impl<'a> Phase<'a> {
    pub(super) fn new(branches: &'a Branches<'a>) -> Self {
        Phase { branches, batches: vec![], order: vec![] }
    }

    pub(super) fn add(&mut self, replica: Replica, action: StepAction) -> Result<()> {
        let site = replica.site;
        let participant = self.branches.node.sites.participant(site)?;
        let known = self.batches.iter().position(|batch| batch.participant == participant);
        let position = known.unwrap_or(self.batches.len());
        if known.is_none() {
            self.batches.push(Batch { participant, site, steps: vec![] });
        }
        self.batches[position].steps.push(Step { replica, action });
        self.order.push(position);
        Ok(())
    }

    /// Returns true if a fragment has a [sole replica](Branches::sole_replica).
    pub(super) fn accepts(&self, table: &Arc<Table>, position: usize) -> bool {
        self.branches.sole_replica(table, position).is_some()
    }

    /// Adds a step for a fragment, if the phase [accepts](Phase::accepts) it. Returns false otherwise.
    pub(super) fn try_add(&mut self, table: &Arc<Table>, position: usize, action: StepAction) -> Result<bool> {
        self.try_add_lookup(table, position, action, ColumnMask::ALL)
    }

    /// Like [`Phase::try_add`], for a step whose rows are needed only in part.
    pub(super) fn try_add_lookup(
        &mut self,
        table: &Arc<Table>,
        position: usize,
        action: StepAction,
        needed: ColumnMask,
    ) -> Result<bool> {
        let Some(replica) = self.branches.sole_replica(table, position) else { return Ok(false) };
        self.add(replica.needing(needed), action).map(|()| true)
    }

    /// Returns the replica that locks a parent row, if possible in a group that already has steps.
    pub(super) fn parent_replica(&self, parent: &Arc<Table>, position: usize) -> Result<Replica> {
        self.branches.parent_replica(parent, position, &self.sites())
    }

    /// Returns one site of each participant.
    pub(super) fn sites(&self) -> Vec<SiteId> {
        self.batches.iter().map(|batch| batch.site).collect()
    }

    /// Returns the steps, grouped by participant.
    pub(super) fn steps(&self) -> impl Iterator<Item = &Step> {
        self.batches.iter().flat_map(|batch| &batch.steps)
    }

    /// Returns true if the phase has a step on another node, and would otherwise need more than one call.
    pub(super) fn saves_round_trips(&self) -> bool {
        let calls =
            |step: &Step| if let StepAction::FindUnique(_, values, _) = &step.action { values.len() } else { 1 };
        self.steps().map(calls).sum::<usize>() > 1 && self.batches.iter().any(|own| self.branches.is_remote(own.site))
    }

    /// Runs the steps in the transaction's branches, and returns their results in the order of their addition.
    pub(super) async fn run(&self) -> Result<Vec<StepResult>> {
        let opened = self.open().await?;
        self.run_in(&opened).await
    }

    /// Like [`Phase::run`], in one given branch for each of [`Phase::sites`].
    pub(super) async fn run_in(&self, opened: &[Arc<dyn Branch>]) -> Result<Vec<StepResult>> {
        let outcomes = self.send(opened).await;
        self.in_order(outcomes)
    }

    /// Returns false if the transaction has become so large that [`Phase::try_run`] waits for its locks.
    pub(super) fn can_be_tried(&self) -> bool {
        self.branches.branch_set.count_phase_rows(0) < max_tried_rows()
    }

    /// Like [`Phase::run`], but undoes the phase and returns `None` if a lock is not free. It does the same after a
    /// duplicate value, so that the error does not depend on which participant has reported one.
    pub(super) async fn try_run(&self) -> Result<Option<Vec<StepResult>>> {
        if !self.can_be_tried() {
            return self.run().await.map(Some);
        }
        let rows: usize = self.steps().map(|step| step.action.items()).sum();
        self.branches.branch_set.count_phase_rows(rows);
        let opened = self.open().await?;
        let attempt = Attempt::begin(&opened, self.branches.lock_set.timeout.get());
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            let outcomes = self.send(&opened).await;
            if outcomes.iter().all(Result::is_ok) {
                return self.in_order(outcomes).map(Some);
            }
            let mut has_duplicate = false;
            for error in outcomes.into_iter().filter_map(Result::err) {
                match error.kind() {
                    ErrorKind::LockTimeout => {}
                    ErrorKind::UniqueViolation => has_duplicate = true,
                    _ => return Err(error),
                }
            }
            probes::rare("phase: undone after a conflict");
            attempt.undo();
            let Some(delay) = delays.next().filter(|_| !has_duplicate) else { return Ok(None) };
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns true if the phase may take an [`EarlyFloor`]. It must then not wait for a lock.
    pub(super) fn may_take_floor(&self) -> bool {
        self.branches.branch_set.is_single_write()
            && self.branches.options.isolation == Isolation::ReadCommitted
            && self.can_be_tried()
    }

    /// Like [`Phase::try_run`], and keeps a floor for the commit if that succeeds.
    pub(super) async fn try_run_with_floor(&self) -> Result<Option<Vec<StepResult>>> {
        let Some(term) = self.branches.node.coordinator.timestamp_source() else { return self.try_run().await };
        let (results, floor) = join(self.try_run(), term.now()).await;
        // The commit asks again after an error.
        if let (Ok(Some(_)), Ok(floor)) = (&results, floor) {
            self.branches.branch_set.set_early_floor(EarlyFloor::new(floor));
        }
        results
    }

    /// Lets `held` release the locks of the phase after it has succeeded.
    pub(super) async fn include_in(&self, held: &mut Savepoints) -> Result<()> {
        self.open().await?.iter().for_each(|branch| held.include(branch));
        Ok(())
    }

    async fn open(&self) -> Result<Vec<Arc<dyn Branch>>> {
        let mut opened = Vec::with_capacity(self.batches.len());
        for batch in &self.batches {
            opened.push(self.branches.branch_at(batch.site).await?);
        }
        Ok(opened)
    }

    /// Runs every batch to its end, even if another fails, so that no write is cancelled midway.
    async fn send(&self, opened: &[Arc<dyn Branch>]) -> Vec<Result<Vec<StepResult>>> {
        // The requests to other nodes start first, so that those nodes work while this one does.
        let mut requests: Vec<_> = self.batches.iter().zip(opened).enumerate().collect();
        requests.sort_by_key(|(_, (batch, _))| !self.branches.is_remote(batch.site));
        let mut calls = Vec::with_capacity(requests.len());
        for (position, (batch, branch)) in requests {
            calls.push(async move {
                let outcome = branch.run_steps(&batch.steps).await;
                (position, self.branches.detect_site_failure(batch.site, outcome))
            });
        }
        let mut outcomes = join_all(calls).await;
        outcomes.sort_by_key(|(position, _)| *position);
        outcomes.into_iter().map(|(_, outcome)| outcome).collect()
    }

    fn in_order(&self, outcomes: Vec<Result<Vec<StepResult>>>) -> Result<Vec<StepResult>> {
        let mut by_batch = outcomes.into_iter().map(|own| own.map(Vec::into_iter)).collect::<Result<Vec<_>>>()?;
        let results: Option<Vec<StepResult>> = self.order.iter().map(|position| by_batch[*position].next()).collect();
        results.ok_or_else(|| Error::internal("a step has no result"))
    }
}

/// A savepoint in each branch, whose locks do not wait meanwhile. Dropping it keeps the work, and restores the timeout.
struct Attempt<'a> {
    opened: &'a [Arc<dyn Branch>],
    savepoints: Vec<u64>,
    timeout: Duration,
}

impl<'a> Attempt<'a> {
    fn begin(opened: &'a [Arc<dyn Branch>], timeout: Duration) -> Self {
        opened.iter().for_each(|branch| branch.set_lock_timeout(NO_LOCK_WAIT));
        Attempt { opened, savepoints: opened.iter().map(|branch| branch.savepoint()).collect(), timeout }
    }

    fn undo(&self) {
        self.opened.iter().zip(&self.savepoints).for_each(|(branch, savepoint)| branch.rollback_to(*savepoint));
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        for (branch, savepoint) in self.opened.iter().zip(&self.savepoints) {
            branch.release(*savepoint);
            branch.set_lock_timeout(self.timeout);
        }
    }
}

impl Branches<'_> {
    /// Returns true if a site is on another node, or in an external database.
    fn is_remote(&self, site: SiteId) -> bool {
        self.node.sites.get(site).is_ok_and(|open| open.site.pushdown().is_some())
    }

    /// Returns savepoints for the locks of `rows` more rows. They are disabled once the transaction has become large.
    pub(super) fn savepoints_for(&self, rows: usize) -> Savepoints {
        Savepoints::new(self.branch_set.count_phase_rows(rows) < max_tried_rows())
    }

    /// Returns true if a phase on this table's fragments may save round trips.
    pub(super) fn has_remote_fragment(&self, table: &Table) -> bool {
        self.node.role.term.is_some()
            && table.fragments.iter().flat_map(|fragment| &fragment.replicas).any(|site| self.is_remote(*site))
    }

    /// Returns a fragment's replica if it is the only one to lock and write, and uses the embedded engine. Other
    /// engines do not release locks at a savepoint, or abort the transaction after a timeout.
    pub(super) fn sole_replica(&self, table: &Arc<Table>, position: usize) -> Option<Replica> {
        let site = Route::for_fragment(table, position)?.single_write_site()?;
        let is_plain = table.leaderless().is_none() && self.catalog.definitions().sites().is_stored_embedded(site);
        route::replica(table, position, site).ok().filter(|_| is_plain)
    }
}
