//! The task that runs one repartition (a split or merge). It copies the rows of the source fragments to the target
//! fragments that will replace them, with one transaction per chunk. It then compares the digests of sources and
//! targets, and switches to the targets.
//!
//! Progress is not persisted. After a crash the task starts again at the first row, and writes only the missing rows.
//!
//! Invariants: a transaction that holds row locks never waits for another row. Transient errors are retried, and any
//! other error aborts the repartition.

use super::{RepartitionId, SplitManager, execute};
use crate::context::NodeContext;
use crate::replicas::{self, BatchSizer};
use crate::route;
use crate::rows::{self, Key};
use crate::serving::maintenance_options;
use crate::time::wall_clock;
use crate::transaction::Txn;
use atoll_model::{Catalog, Error, ErrorKind, Fragmentation, RelationId, RepartitionStep, Result, SiteId, Table};
use atoll_ports::cluster::{MoveInfo, SiteInfo, TableLock, Transaction as _};
use atoll_ports::site::{BranchOptions, Isolation, LockWait};
use atoll_protocol::Backoff;
use std::collections::btree_map::Entry;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Backoff after transient errors.
const BACKOFF: Backoff = Backoff { initial_delay: Duration::from_millis(50), max_delay: Duration::from_secs(5) };

/// Time that the switch waits for existing writers, while blocking new ones, before it backs off.
const SWITCH_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which a site that only the targets use may be down before the repartition is aborted.
const MAX_SITE_DOWNTIME: Duration = Duration::from_secs(3);

/// Starts a task for every repartition that has none.
pub(super) fn start_tasks(splits: &Arc<SplitManager>, catalog: &Catalog) {
    for root in catalog.tables.values().filter(|t| !matches!(t.fragmentation, Fragmentation::Derived { .. })) {
        let Some(repartition) = root.target_fragments().first().map(|target| target.id) else { continue };
        if let Entry::Vacant(entry) = splits.in_progress.lock().entry(repartition) {
            entry.insert(initial_move_info(catalog, root));
            tokio::spawn(RepartitionTask::new(catalog, root, repartition).run(Arc::downgrade(splits)));
        }
    }
}

fn initial_move_info(catalog: &Catalog, root: &Table) -> MoveInfo {
    let sources: Vec<&str> = root
        .source_positions()
        .into_iter()
        .map(|fragment_index| root.fragments[fragment_index].name.as_str())
        .collect();
    let sites: BTreeSet<String> =
        root.target_fragments().iter().flat_map(|f| &f.replicas).map(|s| catalog.site_name(*s)).collect();
    MoveInfo {
        table: catalog.display_name(&root.name),
        fragment: sources.join(", "),
        source: None,
        target: Vec::from_iter(sites).join(", "),
        state: if root.target_fragments().len() > sources.len() { "splitting" } else { "merging" }.into(),
        rows: 0,
        rows_estimated: 0,
        rows_written: 0,
        started_at: Some(wall_clock()),
        last_error: None,
    }
}

/// A remaining step of a repartition.
enum TaskStep {
    /// Copies the rows of a source fragment after a key to the targets.
    Copy {
        table: RelationId,
        fragment_index: usize,
        after: Option<Key>,
    },
    /// Copies rows that were skipped because other transactions had locked them.
    CopyLocked {
        table: RelationId,
        fragment_index: usize,
        keys: Vec<Key>,
    },
    Verify(RelationId),
    Switch,
    Abort(Error),
}

struct RepartitionTask {
    /// The root of the co-located tables, as of the start of the task.
    root: Arc<Table>,
    id: RepartitionId,
    steps: VecDeque<TaskStep>,
    sizer: BatchSizer,
    /// Time since which a site has been down.
    down_since: Option<Instant>,
}

impl RepartitionTask {
    fn new(catalog: &Catalog, root: &Arc<Table>, repartition: RepartitionId) -> RepartitionTask {
        let tables = catalog.co_located(root.id);
        let copy = |table| {
            root.source_positions().into_iter().map(move |fragment_index| TaskStep::Copy {
                table,
                fragment_index,
                after: None,
            })
        };
        let mut steps: VecDeque<TaskStep> = tables.iter().copied().flat_map(copy).collect();
        steps.extend(tables.into_iter().map(TaskStep::Verify).chain([TaskStep::Switch]));
        RepartitionTask { root: root.clone(), id: repartition, steps, sizer: BatchSizer::default(), down_since: None }
    }

    async fn run(mut self, manager: Weak<SplitManager>) {
        let mut failures = 0;
        loop {
            let Some(manager) = manager.upgrade() else { return };
            let catalog = manager.node.catalog.latest();
            if !self.is_in_progress(&catalog) {
                return self.end(&manager, &catalog);
            }
            let Err(error) = self.step(&manager).await else {
                (failures, self.down_since) = (0, None);
                continue;
            };
            self.handle_error(&manager, error);
            drop(manager);
            failures += 1;
            tokio::time::sleep(BACKOFF.after(failures)).await;
        }
    }

    fn is_in_progress(&self, catalog: &Catalog) -> bool {
        catalog
            .tables
            .get(&self.root.id)
            .and_then(|root| root.target_fragments().first())
            .is_some_and(|f| f.id == self.id)
    }

    fn end(&self, manager: &SplitManager, catalog: &Catalog) {
        let (table, splits) = (&self.root.name, manager);
        if catalog
            .tables
            .get(&self.root.id)
            .is_some_and(|current| current.repartitioning.generation > self.root.repartitioning.generation)
        {
            let targets: Vec<&str> = self.root.target_fragments().iter().map(|target| target.name.as_str()).collect();
            tracing::info!(%table, targets = targets.join(", "), "new fragments are now serving");
            splits.record_outcome(self.id, "done", None);
        } else if splits.abort_error(self.id).is_none() {
            splits.record_outcome(self.id, "cancelled", None);
        }
        splits.in_progress.lock().remove(&self.id);
    }

    fn handle_error(&mut self, manager: &SplitManager, error: Error) {
        use ErrorKind::{AdminShutdown, CannotConnectNow, CoordinatorChanged, SiteUnavailable};
        self.update_progress(manager, |info| info.last_error = Some(error.message().to_owned()));
        self.sizer.shrink();
        let is_down_too_long = error.kind() == SiteUnavailable
            && self.down_since.get_or_insert_with(Instant::now).elapsed() > MAX_SITE_DOWNTIME
            && self.has_targets_on_other_sites();
        let is_transient = replicas::is_transient(&error)
            || matches!(error.kind(), AdminShutdown | CannotConnectNow | CoordinatorChanged);
        if (is_transient && !is_down_too_long) || matches!(self.steps.front(), Some(TaskStep::Abort(_))) {
            tracing::info!(table = %self.root.name, %error, "repartition is delayed");
        } else {
            self.steps = [TaskStep::Abort(error)].into();
        }
    }

    /// Returns true if a target is stored on a site that some source does not use, so that writers depend on an
    /// additional site.
    fn has_targets_on_other_sites(&self) -> bool {
        let stores_all_sources = |site: &SiteId| {
            self.root
                .source_positions()
                .iter()
                .all(|fragment_index| self.root.fragments[*fragment_index].replicas.contains(site))
        };
        !self.root.target_fragments().iter().flat_map(|target| &target.replicas).all(stores_all_sources)
    }

    fn update_progress(&self, manager: &SplitManager, change: impl FnOnce(&mut MoveInfo)) {
        if let Some(info) = manager.in_progress.lock().get_mut(&self.id) {
            change(info);
        }
    }

    /// Runs the next step. A failed step stays at the front of the queue.
    async fn step(&mut self, manager: &SplitManager) -> Result<()> {
        let next_steps = match self.steps.front() {
            Some(TaskStep::Copy { table, fragment_index, after }) => {
                let started_at = Instant::now();
                let next_steps = self.copy(manager, *table, *fragment_index, after.clone()).await?;
                self.sizer.record_duration(started_at.elapsed());
                next_steps
            }
            Some(TaskStep::CopyLocked { table, fragment_index, keys }) => {
                let (first, rest) = keys.split_at(1);
                self.copy_keys(&manager.node, *table, *fragment_index, first.to_vec(), LockWait::Wait).await?;
                self.copy_keys(&manager.node, *table, *fragment_index, rest.to_vec(), LockWait::SkipLocked)
                    .await?
                    .into_iter()
                    .collect()
            }
            Some(TaskStep::Verify(table)) => {
                let isolation = Isolation::RepeatableRead;
                let txn =
                    Txn::begin(&manager.node, BranchOptions { isolation, read_only: true, ..maintenance_options() });
                txn.target_fill().verify_targets(&self.table(&txn, *table)?).await?;
                vec![]
            }
            Some(TaskStep::Abort(error)) => return self.abort(manager, error).await,
            Some(TaskStep::Switch) | None => return self.switch(&manager.node).await,
        };
        self.steps.pop_front();
        next_steps.into_iter().rev().for_each(|step| self.steps.push_front(step));
        Ok(())
    }

    /// Returns a table of this repartition as `txn` sees it.
    fn table(&self, txn: &Txn, id: RelationId) -> Result<Arc<Table>> {
        let catalog = txn.catalog();
        let table = catalog.tables.get(&id).filter(|_| self.is_in_progress(&catalog)).cloned();
        table.ok_or_else(|| Error::new(ErrorKind::SerializationFailure, "the fragment split or merge was aborted"))
    }

    /// Copies one chunk and returns the follow-up steps.
    async fn copy(
        &self,
        manager: &SplitManager,
        id: RelationId,
        fragment_index: usize,
        after: Option<Key>,
    ) -> Result<Vec<TaskStep>> {
        let txn = Txn::begin(&manager.node, maintenance_options());
        let table = self.table(&txn, id)?;
        // This lock waits for all writers that started before the targets existed.
        txn.lock_table(&table, TableLock::Write).await?;
        let source = route::first_replica(&table, fragment_index)?;
        let run =
            rows::read_run(&*txn.branches().branch_at(source.site).await?, &source, after, self.sizer.rows()).await?;
        txn.rollback();
        let keys: Vec<Key> = run.rows.iter().map(|row| table.key_of(row)).collect();
        let rest =
            (!run.reaches_end).then(|| TaskStep::Copy { table: id, fragment_index, after: keys.last().cloned() });
        let skipped = self.copy_keys(&manager.node, id, fragment_index, keys, LockWait::SkipLocked).await?;
        let tables = manager.node.catalog.latest().co_located_tables(id);
        let rows = |table: &Arc<Table>| {
            let sources = table.repartitioning.in_progress.iter().flat_map(|succession| &succession.sources);
            sources.map(|source| manager.node.sites.statistics(table, *source).rows).sum::<u64>()
        };
        let estimated = tables.iter().map(rows).sum();
        self.update_progress(manager, |info| {
            info.rows += run.rows.len() as u64;
            (info.rows_written, info.rows_estimated) = (info.rows, estimated);
        });
        Ok(skipped.into_iter().chain(rest).collect())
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
        Ok((!keys.is_empty()).then_some(TaskStep::CopyLocked { table: id, fragment_index, keys }))
    }

    /// Begins a transaction that holds the catalog lock, and checks that the repartition is still in progress.
    async fn begin_with_catalog_lock(&self, node: &Arc<NodeContext>) -> Result<Arc<Txn>> {
        let txn = Txn::begin(node, BranchOptions { lock_timeout: SWITCH_LOCK_TIMEOUT, ..maintenance_options() });
        txn.lock_definitions(&[]).await?;
        self.table(&txn, self.root.id)?;
        Ok(txn)
    }

    async fn switch(&self, node: &Arc<NodeContext>) -> Result<()> {
        if let Some(site) = self
            .root
            .target_fragments()
            .iter()
            .flat_map(|target| &target.replicas)
            .find(|site| node.sites.is_down(**site))
        {
            let message = format!("site \"{}\" is down", node.catalog.latest().site_name(*site));
            return Err(Error::new(ErrorKind::SiteUnavailable, message));
        }
        let txn = self.begin_with_catalog_lock(node).await?;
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
