//! The task that runs one split, merge or layout change. It copies the rows of the source fragments to the target
//! fragments that will replace them, with one transaction per chunk or [slice](crate::background::slices). It then
//! compares the digests of sources and targets, and switches to the targets.
//!
//! After a crash the task resumes from its [checkpoint](super::checkpoint), and writes only the missing rows.
//!
//! Targets start empty and miss no write, so the task deletes nothing and ignores rows that have disappeared. It stops
//! at the key that was the greatest when it began, because writers copy the later rows.
//!
//! Invariants: a transaction that holds row locks never waits for another row. Transient errors are retried, and any
//! other error aborts the repartition.

use super::checkpoint::CopyCheckpoint;
use super::drain::{self, Drain};
use super::execute::SWITCH_LOCK_TIMEOUT;
use super::slice_keys::{KeySorter, SliceKeys};
use super::{RepartitionId, SplitManager, execute, layout, spread};
use crate::background::chunking::{Backfill, BatchSizer, StepOutcome, is_transient};
use crate::background::slices::{self, CopySize, Slice, SliceSize, SliceSizer};
use crate::rows::{self, Key, RowRun};
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, Error, ErrorKind, RelationId, RepartitionStep, Result, SiteId, Table, Value, clock, costly_invariant,
    invariant, probes,
};
use atoll_ports::cluster::{
    CatalogAccess as _, CommitControl as _, MoveInfo, Release, SchemaChanges as _, SiteInfo, TableLock,
    TableLocks as _, TransactionSettings as _,
};
use atoll_ports::scheduler;
use atoll_ports::site::{BranchOptions, Isolation, KeyRange, LockWait};
use atoll_ports::task::delay_point;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a site that only the targets use may be down before the repartition is aborted.
const MAX_SITE_DOWNTIME: Duration = Duration::from_secs(3);

/// The same time for a site that also stores some sources of a layout change. It is long enough for a restart.
const MAX_SOURCE_DOWNTIME: Duration = Duration::from_secs(60);

/// The smallest chunk of a change that yields to clients. On a busy cluster a chunk of any size takes long, so chunks
/// that were sized by their duration alone would shrink to a few rows.
const MIN_SPREAD_CHUNK_ROWS: usize = 4096;

/// The time between two checkpoints. A shorter copy stores none.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn initial_move_info(catalog: &Catalog, root: &Table) -> MoveInfo {
    if root.target_layout().is_some() {
        return layout::initial_move_info(catalog, root);
    }
    let sources: Vec<&str> = root
        .source_positions()
        .into_iter()
        .map(|fragment_index| root.fragments[fragment_index].name.as_str())
        .collect();
    let sites: BTreeSet<String> =
        root.target_fragments().iter().flat_map(|f| &f.replicas).map(|s| catalog.sites().name_of(*s)).collect();
    let moved = root.source_positions().pop().filter(|_| root.is_moving_by_repartition());
    let state = match moved {
        Some(_) => "copying",
        None if root.target_fragments().len() > sources.len() => "splitting",
        None => "merging",
    };
    MoveInfo {
        table: catalog.display_name(&root.name),
        fragment: sources.join(", "),
        source: moved
            .and_then(|position| root.fragments[position].replicas.first())
            .map(|site| catalog.sites().name_of(*site)),
        target: Vec::from_iter(sites).join(", "),
        state: state.into(),
        rows: 0,
        rows_estimated: 0,
        rows_written: 0,
        started_at: Some(clock::now()),
        last_error: None,
    }
}

/// A remaining step of a repartition.
#[derive(Clone)]
enum TaskStep {
    /// Copies the rows of a source fragment in a key range to the targets.
    Copy {
        table: RelationId,
        fragment_index: usize,
        range: KeyRange,
    },
    /// Copies rows whose targets have the same sites.
    CopySlice(PendingSlice),
    /// Copies rows that were skipped because other transactions had locked them.
    CopyLocked {
        table: RelationId,
        fragment_index: usize,
        keys: Vec<Key>,
    },
    Verify(RelationId),
    Switch,
    /// Copies all rows and switches, while writers wait.
    FillAndSwitch,
    Abort(Error),
}

impl TaskStep {
    /// Returns the step for rows that were skipped, if there are any.
    fn for_skipped(table: RelationId, fragment_index: usize, keys: Vec<Key>) -> Option<TaskStep> {
        (!keys.is_empty()).then_some(TaskStep::CopyLocked { table, fragment_index, keys })
    }

    fn is_copy(&self) -> bool {
        matches!(self, TaskStep::Copy { .. } | TaskStep::CopySlice(_) | TaskStep::CopyLocked { .. })
    }
}

/// The rows of a slice that have yet to be copied.
#[derive(Clone)]
struct PendingSlice {
    table: RelationId,
    fragment_index: usize,
    keys: Arc<SliceKeys>,
    /// The position of the first of them in `keys`.
    start: usize,
}

impl PendingSlice {
    /// Returns the step for the rows that follow the first `rows`, if there are any.
    fn rest_after(&self, rows: usize) -> Option<TaskStep> {
        let start = self.start + rows;
        (start < self.keys.row_count()).then(|| TaskStep::CopySlice(PendingSlice { start, ..self.clone() }))
    }
}

/// Returns the steps that follow the copy.
fn final_steps(catalog: &Catalog, root: &Table) -> VecDeque<TaskStep> {
    let verify = catalog.placement().changing_tables(root.id).into_iter().map(|table| TaskStep::Verify(table.id));
    verify.chain([TaskStep::Switch]).collect()
}

#[derive(Clone)]
pub(super) struct RepartitionTask {
    /// The table from which the other changing tables are derived, as of the start of the task.
    root: Arc<Table>,
    id: RepartitionId,
    steps: VecDeque<TaskStep>,
    /// Time since which a site has been down.
    down_since: Option<Instant>,
    /// The time at which the task first waited for clients.
    waiting_since: Option<Instant>,
    drain: Drain,
    /// The time at which the checkpoint was last read or written, or `None` before the first step.
    checkpointed_at: Option<Instant>,
    has_checkpoint: bool,
}

#[dyn_async]
impl Backfill<SplitManager> for RepartitionTask {
    async fn step(
        &mut self,
        manager: &SplitManager,
        sizer: BatchSizer,
        slices: &mut SliceSizer,
    ) -> Result<StepOutcome> {
        let catalog = manager.node.catalog.latest();
        if !self.is_in_progress(&catalog) {
            manager.end_task(&self.root, self.id, &catalog);
            self.remove_checkpoint(&manager.node).await;
            return Ok(StepOutcome::End);
        }
        let interval = probes::threshold("repartition: time between checkpoints", Duration::ZERO, CHECKPOINT_INTERVAL);
        match self.checkpointed_at {
            None => self.resume(manager).await?,
            Some(time) if time.elapsed() >= interval => self.save_checkpoint(manager).await?,
            Some(_) => {}
        }
        let outcome = self.advance(manager, sizer, slices).await?;
        self.down_since = None;
        Ok(outcome)
    }

    async fn handle_error(&mut self, manager: &SplitManager, error: Error) -> Duration {
        manager.update_progress(self.id, |info| info.last_error = Some(error.message().to_owned()));
        let gives_up = match (self.steps.front(), error.kind()) {
            (Some(TaskStep::Abort(_)), _) => false,
            // Another attempt would block the writers again, and fail in the same way.
            (Some(TaskStep::FillAndSwitch), ErrorKind::DiskFull | ErrorKind::OutOfMemory) => true,
            (_, ErrorKind::SiteUnavailable) => self.is_target_down_too_long(&manager.node).await,
            _ => !is_transient(&error),
        };
        if gives_up {
            probes::rare("repartition: gives up after an error");
            self.steps = [TaskStep::Abort(error)].into();
        } else {
            self.repeat_verification(&manager.node.catalog.latest());
        }
        Duration::ZERO
    }
}

impl RepartitionTask {
    pub(super) fn new(catalog: &Catalog, root: &Arc<Table>, repartition: RepartitionId) -> RepartitionTask {
        let tables: Vec<RelationId> =
            catalog.placement().changing_tables(root.id).iter().map(|table| table.id).collect();
        let copy = |table| {
            root.source_positions().into_iter().map(move |fragment_index| TaskStep::Copy {
                table,
                fragment_index,
                range: KeyRange::ALL,
            })
        };
        let mut steps: VecDeque<TaskStep> = tables.iter().copied().flat_map(copy).collect();
        steps.extend(final_steps(catalog, root));
        if root.target_layout().is_some_and(|layout| layout.blocks_writers) {
            steps = [TaskStep::FillAndSwitch].into();
        }
        RepartitionTask {
            root: root.clone(),
            id: repartition,
            steps,
            down_since: None,
            waiting_since: None,
            drain: if root.is_splitting_by_size() { Drain::brief() } else { Drain::default() },
            checkpointed_at: None,
            has_checkpoint: false,
        }
    }

    fn is_in_progress(&self, catalog: &Catalog) -> bool {
        catalog
            .tables()
            .get(&self.root.id)
            .and_then(|root| root.target_fragments().first())
            .is_some_and(|f| f.id == self.id)
    }

    /// Skips the rows that an earlier task has copied.
    async fn resume(&mut self, manager: &SplitManager) -> Result<()> {
        let stored = CopyCheckpoint::load(&manager.node, self.id).await?;
        self.checkpointed_at = Some(Instant::now());
        self.has_checkpoint = stored.is_some();
        let Some(checkpoint) = stored else { return Ok(()) };
        let is_interrupted = |step: &TaskStep| match step {
            TaskStep::Copy { table, fragment_index, .. } => {
                *table == checkpoint.table && *fragment_index == checkpoint.fragment_index
            }
            _ => false,
        };
        let Some(position) = self.steps.iter().position(is_interrupted) else { return Ok(()) };
        let CopyCheckpoint { table, fragment_index, last_key, rows } = checkpoint;
        probes::rare("repartition: resumes from a stored checkpoint");
        tracing::info!(table = %self.root.name, rows, "resuming a repartition");
        let range = KeyRange { lower: Bound::Excluded(last_key), upper: Bound::Unbounded };
        self.steps.drain(..=position);
        self.steps.push_front(TaskStep::Copy { table, fragment_index, range });
        manager.update_progress(self.id, |info| info.rows = rows);
        Ok(())
    }

    /// Stores the progress if the next step continues the copy of a fragment. No skipped row precedes such a step.
    async fn save_checkpoint(&mut self, manager: &SplitManager) -> Result<()> {
        // Release 0.5.0 does not know this record.
        if !manager.node.role.all_nodes_run(Release::V0_6) {
            return Ok(());
        }
        let Some(TaskStep::Copy { table, fragment_index, range }) = self.steps.front() else { return Ok(()) };
        let Bound::Excluded(last_key) = &range.lower else { return Ok(()) };
        let rows = manager.in_progress.lock().get(&self.id).map_or(0, |info| info.rows);
        let checkpoint =
            CopyCheckpoint { table: *table, fragment_index: *fragment_index, last_key: last_key.clone(), rows };
        self.has_checkpoint = true;
        delay_point("repartition: between a chunk and its checkpoint").await;
        checkpoint.save(&manager.node, self.id).await?;
        self.checkpointed_at = Some(Instant::now());
        Ok(())
    }

    /// Deletes the checkpoint of a repartition that has ended. If that fails, the next coordinator does it.
    async fn remove_checkpoint(&self, node: &NodeContext) {
        if self.has_checkpoint
            && let Err(error) = CopyCheckpoint::remove(node, self.id).await
        {
            tracing::debug!(%error, "could not delete the checkpoint of a repartition");
        }
    }

    /// Discards the completed verifications if a target is in a replica group. A group can lose commits and resume
    /// without a catalog change, which would otherwise abort the repartition.
    fn repeat_verification(&mut self, catalog: &Catalog) {
        let mut sites = self.root.target_fragments().iter().flat_map(|target| &target.replicas);
        if matches!(self.steps.front(), Some(TaskStep::Verify(_) | TaskStep::Switch))
            && sites.any(|site| catalog.sites().is_group(*site))
        {
            probes::rare("repartition: repeats the verification");
            self.steps = final_steps(catalog, &self.root);
        }
    }

    /// Returns true if writers have failed for too long because of a site that they need only for the targets.
    async fn is_target_down_too_long(&mut self, node: &NodeContext) -> bool {
        let root = &self.root;
        let downtime = self.down_since.get_or_insert_with(Instant::now).elapsed();
        let sites: BTreeSet<SiteId> = root.target_fragments().iter().flat_map(|f| &f.replicas).copied().collect();
        let sources = root.source_positions();
        for site in sites {
            let stored = sources.iter().filter(|position| root.fragments[**position].replicas.contains(&site)).count();
            let limit =
                if stored > 0 && root.target_layout().is_some() { MAX_SOURCE_DOWNTIME } else { MAX_SITE_DOWNTIME };
            if stored < sources.len() && downtime > limit && layout::check_reachable(node, [site].into()).await.is_err()
            {
                return true;
            }
        }
        false
    }

    /// Shows the phase of a move or layout change. A split or merge has only one state.
    fn set_phase(&self, manager: &SplitManager, state: &'static str) {
        if self.root.target_layout().is_some() || self.root.is_moving_by_repartition() {
            manager.update_progress(self.id, |info| info.state = state.into());
        }
    }

    /// Runs the next step. A failed step stays at the front of the queue.
    async fn advance(
        &mut self,
        manager: &SplitManager,
        sizer: BatchSizer,
        slices: &mut SliceSizer,
    ) -> Result<StepOutcome> {
        let mut outcome = StepOutcome::Continue;
        let started_at = Instant::now();
        let slice_limit = self.slice_limit(&manager.node, slices);
        let next_steps = match self.steps.front() {
            Some(TaskStep::Copy { table, fragment_index, range }) => match slice_limit {
                Some(limit) => self.read_slices(&manager.node, *table, *fragment_index, range.clone(), limit).await?,
                None => {
                    let (next_steps, size) = self.copy(manager, *table, *fragment_index, range.clone(), sizer).await?;
                    outcome = StepOutcome::Chunk { duration: started_at.elapsed(), size };
                    next_steps
                }
            },
            Some(TaskStep::CopySlice(pending)) if slice_limit.is_some() => {
                let slice = Slice::begin(&manager.node);
                let fill = Box::pin(self.fill_slice(&slice, pending));
                let Some((skipped, size)) = slices.commit(&slice, fill).await? else { return Ok(outcome) };
                manager.count_copied_rows(self.id, pending.table, size.read.rows);
                outcome = StepOutcome::Slice { bytes: size.read.bytes };
                skipped.into_iter().collect()
            }
            Some(TaskStep::CopySlice(pending)) => {
                probes::rare("repartition: copies the rows of a slice in single chunks");
                let (keys, bytes) = pending.keys.chunk(pending.start, self.chunk_rows(sizer));
                let rows = keys.len();
                let skipped = self
                    .copy_keys(&manager.node, pending.table, pending.fragment_index, keys, LockWait::SkipLocked)
                    .await?;
                manager.count_copied_rows(self.id, pending.table, rows);
                let size = CopySize::of_all(SliceSize { rows, bytes });
                outcome = StepOutcome::Chunk { duration: started_at.elapsed(), size };
                skipped.into_iter().chain(pending.rest_after(rows)).collect()
            }
            Some(TaskStep::CopyLocked { table, fragment_index, keys }) => {
                let (first, rest) = keys.split_at(1);
                probes::rare("repartition: waits for a row that it has skipped");
                let skipped =
                    self.copy_keys(&manager.node, *table, *fragment_index, first.to_vec(), LockWait::Wait).await?;
                costly_invariant!(skipped.is_none(), "a lock request that waits skips no row");
                // A slice can skip more rows than a chunk may lock.
                let (chunk, later) = rest.split_at(rest.len().min(self.chunk_rows(sizer)));
                let skipped = self
                    .copy_keys(&manager.node, *table, *fragment_index, chunk.to_vec(), LockWait::SkipLocked)
                    .await?;
                skipped.into_iter().chain(TaskStep::for_skipped(*table, *fragment_index, later.to_vec())).collect()
            }
            Some(TaskStep::Verify(table)) => {
                invariant!(!self.steps.iter().any(TaskStep::is_copy), "all rows are copied before the verification");
                self.set_phase(manager, "verifying");
                delay_point("repartition: before the verification").await;
                let isolation = Isolation::RepeatableRead;
                let txn =
                    Txn::begin(&manager.node, BranchOptions { isolation, read_only: true, ..maintenance_options() });
                txn.target_fill().verify_targets(&self.table(&txn, *table)?).await?;
                vec![]
            }
            Some(TaskStep::Abort(error)) => return self.abort(manager, error).await.map(|()| outcome),
            Some(TaskStep::FillAndSwitch) => {
                return Box::pin(layout::fill_and_switch(manager, &self.root, self.id)).await.map(|()| outcome);
            }
            Some(TaskStep::Switch) | None => {
                invariant!(self.steps.len() == 1, "the switch is the last step of a repartition");
                self.set_phase(manager, "switching");
                delay_point("repartition: between the verification and the switch").await;
                if self.root.yields_to_clients() {
                    return self.try_switch_between_clients(manager).await.map(|()| outcome);
                }
                return self.switch(&manager.node).await.map(|()| outcome);
            }
        };
        self.steps.pop_front();
        next_steps.into_iter().rev().for_each(|step| self.steps.push_front(step));
        Ok(outcome)
    }

    /// Returns a table of this repartition as `txn` sees it.
    fn table(&self, txn: &Txn, id: RelationId) -> Result<Arc<Table>> {
        let catalog = txn.catalog();
        catalog.tables().get(&id).filter(|_| self.is_in_progress(&catalog)).cloned().ok_or_else(super::ended_error)
    }

    fn slice_limit(&self, node: &NodeContext, slices: &SliceSizer) -> Option<SliceSize> {
        slices.next_limit(node, self.root.target_fragments().iter().flat_map(|target| &target.replicas).copied())
    }

    /// Returns the number of rows in a chunk that commits alone.
    fn chunk_rows(&self, sizer: BatchSizer) -> usize {
        let spread_rows = probes::threshold("spreading: rows of a chunk", 1, MIN_SPREAD_CHUNK_ROWS);
        let min_rows = if self.root.yields_to_clients() { spread_rows } else { 1 };
        sizer.rows_at_least(min_rows)
    }

    /// Reads the first rows of `range` without locking them, and removes them from it. Ends the transaction.
    async fn read_chunk(
        &self,
        txn: &Txn,
        table: &Arc<Table>,
        fragment_index: usize,
        range: &mut KeyRange,
        max_rows: usize,
    ) -> Result<RowRun> {
        // This lock waits for all writers that started before the targets existed.
        txn.lock_table(table, TableLock::Write).await?;
        let (source, branch) = txn.branches().open_backfill_source(table, fragment_index).await?;
        let avoid_damage = |error: Error| txn.branches().avoid_damage(source.site, error);
        let run = rows::read_run_in(&*branch, &source, range, max_rows).await.map_err(avoid_damage)?;
        if !run.reaches_end && matches!(range.upper, Bound::Unbounded) {
            delay_point("repartition: between the first chunk and the read of the last key").await;
            // Writers copy the rows that they append from now on. The task might never catch up with them.
            let last_key = rows::last_key(&*branch, &source).await.map_err(avoid_damage)?;
            range.upper = last_key.map_or(Bound::Unbounded, Bound::Included);
        }
        drop(branch);
        txn.rollback();
        delay_point("repartition: between the read of a chunk and its copy").await;
        range.lower = run.rows.last().map_or(Bound::Unbounded, |row| Bound::Excluded(table.key_of(row)));
        Ok(run)
    }

    /// Copies one chunk, and returns the follow-up steps and its size.
    async fn copy(
        &self,
        manager: &SplitManager,
        id: RelationId,
        fragment_index: usize,
        mut range: KeyRange,
        sizer: BatchSizer,
    ) -> Result<(Vec<TaskStep>, CopySize)> {
        let txn = Txn::begin(&manager.node, maintenance_options());
        let table = self.table(&txn, id)?;
        let run = self.read_chunk(&txn, &table, fragment_index, &mut range, self.chunk_rows(sizer)).await?;
        let keys: Vec<Key> = run.rows.iter().map(|row| table.key_of(row)).collect();
        let rest = (!run.reaches_end).then_some(TaskStep::Copy { table: id, fragment_index, range });
        let skipped = self.copy_keys(&manager.node, id, fragment_index, keys, LockWait::SkipLocked).await?;
        manager.count_copied_rows(self.id, id, run.rows.len());
        let size = CopySize::of_all(SliceSize { rows: run.rows.len(), bytes: run.bytes() });
        Ok((skipped.into_iter().chain(rest).collect(), size))
    }

    /// Reads the keys of the next slices. Returns their steps, and then one for the rest of `range`.
    async fn read_slices(
        &self,
        node: &Arc<NodeContext>,
        id: RelationId,
        fragment_index: usize,
        mut range: KeyRange,
        limit: SliceSize,
    ) -> Result<Vec<TaskStep>> {
        let mut sorter = KeySorter::new(&self.root);
        let rest = loop {
            let started_at = Instant::now();
            let txn = Txn::begin(node, maintenance_options());
            let table = self.table(&txn, id)?;
            let run = self.read_chunk(&txn, &table, fragment_index, &mut range, slices::chunk_rows()).await?;
            let keys: Vec<(Key, usize)> =
                run.rows.iter().map(|row| (table.key_of(row), row.iter().map(Value::size).sum::<usize>())).collect();
            let targets = txn.target_fill().predict_targets(&table, fragment_index, run.rows)?;
            for ((key, row_bytes), target) in keys.into_iter().zip(targets) {
                sorter.add(key, row_bytes, target);
            }
            if run.reaches_end {
                break None;
            }
            if sorter.is_full(limit) {
                break Some(TaskStep::Copy { table: id, fragment_index, range });
            }
            scheduler::pace(started_at.elapsed()).await;
        };
        let to_step = |keys: SliceKeys| {
            TaskStep::CopySlice(PendingSlice { table: id, fragment_index, keys: Arc::new(keys), start: 0 })
        };
        Ok(sorter.into_slices().map(to_step).chain(rest).collect())
    }

    /// Adds pending rows to a slice. Returns a step for any that were skipped, and the size of all.
    async fn fill_slice(&self, slice: &Slice, pending: &PendingSlice) -> Result<Option<(Option<TaskStep>, CopySize)>> {
        let txn = &slice.txn;
        let fragment_index = pending.fragment_index;
        let table = self.table(txn, pending.table)?;
        txn.lock_table(&table, TableLock::Write).await?;
        let mut size = SliceSize::default();
        let mut skipped = vec![];
        while pending.start + size.rows < pending.keys.row_count() {
            let (keys, bytes) = pending.keys.chunk(pending.start + size.rows, slices::chunk_rows());
            size.rows += keys.len();
            size.bytes += bytes;
            let locked_keys =
                txn.target_fill().copy_to_targets(&table, fragment_index, keys, LockWait::SkipLocked).await?;
            skipped.extend(locked_keys);
            slice.pause().await;
        }
        Ok(Some((TaskStep::for_skipped(table.id, fragment_index, skipped), CopySize::of_all(size))))
    }

    /// Copies the rows with the given keys to the targets in one transaction. Returns a step for any rows that were
    /// skipped.
    async fn copy_keys(
        &self,
        node: &Arc<NodeContext>,
        id: RelationId,
        fragment_index: usize,
        keys: Vec<Key>,
        wait: LockWait,
    ) -> Result<Option<TaskStep>> {
        if keys.is_empty() {
            return Ok(None);
        }
        let txn = Txn::begin(node, maintenance_options());
        let table = self.table(&txn, id)?;
        txn.lock_table(&table, TableLock::Write).await?;
        let keys = txn.target_fill().copy_to_targets(&table, fragment_index, keys, wait).await?;
        txn.commit().await?;
        Ok(TaskStep::for_skipped(id, fragment_index, keys))
    }

    /// Begins a transaction that holds the catalog lock, and checks that the repartition is still in progress.
    async fn begin_with_catalog_lock(&self, node: &Arc<NodeContext>) -> Result<Arc<Txn>> {
        let txn = if self.root.yields_to_clients() {
            Txn::begin_yielding(node)
        } else {
            Txn::begin(node, BranchOptions { lock_timeout: SWITCH_LOCK_TIMEOUT, ..maintenance_options() })
        };
        if self.drain.is_brief() {
            txn.set_lock_timeout(drain::BRIEF_HOLD);
        }
        txn.lock_definitions(&[]).await?;
        self.table(&txn, self.root.id)?;
        Ok(txn)
    }

    /// Switches, or pauses if that would disturb clients.
    async fn try_switch_between_clients(&mut self, manager: &SplitManager) -> Result<()> {
        let node = &manager.node;
        // An outage during the wait must repeat the verification.
        layout::check_reachable(node, layout::target_sites(&self.root)).await?;
        let founder = self.root.target_layout().and_then(|layout| layout.allocation.family);
        if self.root.is_spreading_automatically() && spread::needs_brief_drain(node, &self.root, founder) {
            self.drain.make_brief();
        }
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        let obstacle = if spread::check_snapshots(node, since).await.is_ok() {
            let tables = spread::tables_of_switch(&node.catalog.latest(), self.root.id);
            let mut drain = self.drain.clone();
            if drain.try_run(node, &tables, Box::pin(self.switch(node))).await? {
                return Ok(());
            }
            probes::rare("spreading: writers delay the switch");
            self.drain = drain;
            self.drain.obstacle()
        } else {
            Some("a long transaction may still read the fragment")
        };
        if let Some(obstacle) = obstacle.filter(|_| self.drain.is_brief()) {
            let error = if self.root.is_splitting_by_size() {
                drain::delayed_split_error(&self.root, obstacle)
            } else {
                drain::delayed_spreading_error(&self.root, obstacle)
            };
            manager.delayed_switches.lock().insert(self.id, error);
        }
        tokio::time::sleep(drain::CHECK_INTERVAL).await;
        Ok(())
    }

    async fn switch(&self, node: &Arc<NodeContext>) -> Result<()> {
        if let Some(site) = self
            .root
            .target_fragments()
            .iter()
            .flat_map(|target| &target.replicas)
            .find(|site| node.sites.is_down(**site))
        {
            return Err(Error::site_outage(&node.catalog.latest().sites().name_of(*site), "is down"));
        }
        let txn = self.begin_with_catalog_lock(node).await?;
        if let Some(since) = self.waiting_since {
            spread::check_snapshots(node, since).await?;
        }
        execute::switch(node, &txn, &self.root.name).await
    }

    async fn abort(&self, manager: &SplitManager, error: &Error) -> Result<()> {
        let txn = self.begin_with_catalog_lock(&manager.node).await?;
        txn.apply(execute::step_command(&self.root.name, RepartitionStep::Abort)).await?;
        tracing::error!(table = %self.root.name, %error, "aborting repartition");
        // Record the error before committing, so that waiting sessions find it.
        manager.record_outcome(self.id, "failed", Some(error.clone()));
        txn.commit().await.map(drop)
    }
}
