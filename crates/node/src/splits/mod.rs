//! Online repartitioning: splits, merges and salts fragments while their tables are in use, on request or based on
//! load.
//!
//! The catalog records which *target fragments* will replace which *source fragments* (`Table::repartitioning`). Every
//! writer also writes to the targets (`transaction/write/repartition.rs`).
//!
//! - [`execute`] starts a repartition.
//! - [`backfill`] runs one task per repartition on the cluster coordinator. The task copies the existing rows to the
//!   targets, and then switches to them.
//! - [`layout`] starts and cancels changes of a table's layout. [`converge`] runs those that keep the fragments.
//! - [`meter`] counts, on every node, the operations of its transactions on each fragment.
//! - [`load`] sums those counts over all nodes.
//! - [`policy`] decides which fragments to split or merge, without I/O.
//! - [`hot`] executes those decisions.
//! - [`spread`] spreads the unspread tables that are large or busy. [`saturation`] decides which are busy, and
//!   [`drain`] finds a gap between their writers.
//!
//! Invariants:
//!
//! - Every started repartition is recorded in the catalog, so it resumes after a crash.
//! - Targets that are filled while writes continue serve only after the sum of their digests has matched that of the
//!   sources.
//! - A repartition that cannot be completed is aborted, and leaves the table unchanged.

mod backfill;
mod converge;
mod drain;
mod hot;
mod layout;
mod load;

mod execute;
mod policy;
mod saturation;
mod spread;

pub(crate) use load::cpu_counters;

use crate::context::{CatalogObserver, NodeContext};
use crate::meter;
use crate::replicas::{ReplicaManager, is_transient};
use crate::term::NodeRequest;
use atoll_macros::dyn_async;
use atoll_model::{
    Catalog, Error, ErrorKind, FragmentId, LayoutRequest, RelationId, RelationName, RepartitionOp, Result, Table, Tag,
};
use atoll_ports::cluster::{MoveInfo, SiteInfo as _};
use atoll_ports::splits::{FragmentLoad, HotFragment, Splitter};
use atoll_ports::supervisor::{self, JobId};
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use tokio::sync::{Notify, watch};

/// Number of finished repartitions retained for `atoll.moves`.
const MAX_FINISHED_REPARTITIONS: usize = 100;

/// Identifies a repartition or replica change. See [`Table::change_id`].
type RepartitionId = FragmentId;

/// Runs the tasks that split and merge fragments, and tracks their progress.
pub(crate) struct SplitManager {
    node: Arc<NodeContext>,
    replicas: Arc<ReplicaManager>,
    /// The layout change that was last asked to release its table locks.
    interrupted: watch::Sender<Option<RepartitionId>>,
    /// The coordinator's epoch in which the tasks of `in_progress` were started.
    task_epoch: Mutex<u64>,
    /// Repartitions that have a task on this node.
    in_progress: Mutex<BTreeMap<RepartitionId, MoveInfo>>,
    /// The most recently finished repartitions, each with its error if it failed.
    finished: Mutex<VecDeque<(RepartitionId, MoveInfo, Option<Error>)>>,
    /// Notified when the catalog changes.
    changed: Arc<Notify>,
}

impl SplitManager {
    pub(crate) fn new(node: Arc<NodeContext>, replicas: Arc<ReplicaManager>) -> Arc<Self> {
        Arc::new(SplitManager {
            node,
            replicas,
            interrupted: watch::Sender::new(None),
            task_epoch: Mutex::default(),
            in_progress: Mutex::default(),
            finished: Mutex::default(),
            changed: Arc::default(),
        })
    }

    /// Starts the background tasks. They end when the manager is dropped.
    pub(crate) fn start(self: &Arc<Self>) {
        let [rotated, resumed, measured, sized] = [self; 4].map(Arc::downgrade);
        supervisor::spawn("load measurement", move |_| rotate_meters(rotated.clone()));
        self.node.role.spawn_while_coordinator("repartition", move |_, _| resume_tasks(resumed.clone()));
        self.node.role.spawn_while_coordinator("automatic splits", move |_, _| hot::run(measured.clone()));
        if self.node.role.term.is_some() {
            self.node
                .role
                .spawn_while_coordinator("automatic spreading", move |job, _| spread::run(sized.clone(), job));
        }
    }

    /// Starts a repartition, and waits for it to finish if requested.
    pub(crate) async fn run(&self, table: &RelationName, operation: RepartitionOp, wait: bool) -> Result<()> {
        let started = execute::begin(&self.node, table, operation, false).await?;
        if wait { execute::wait_for(self, &started).await } else { Ok(()) }
    }

    /// Returns the rows of `atoll.moves`.
    pub(crate) fn moves(&self) -> Vec<MoveInfo> {
        let mut all: Vec<MoveInfo> = self.finished.lock().iter().map(|(_, info, _)| info.clone()).collect();
        all.extend(self.in_progress.lock().values().cloned());
        all
    }

    /// Returns the error that caused this node to abort a repartition. The abort may not be committed yet.
    pub(crate) fn abort_error(&self, repartition: RepartitionId) -> Option<Error> {
        self.finished.lock().iter().find(|(finished, ..)| *finished == repartition)?.2.clone()
    }

    /// Makes a layout change that blocks writers roll back and try again, so that it can be cancelled in between.
    pub(crate) fn interrupt(&self, change: RepartitionId) {
        self.interrupted.send_replace(Some(change));
    }

    /// Starts a task for every repartition and replica change that has none, if this node is the coordinator.
    fn start_tasks(self: &Arc<Self>, catalog: &Catalog) {
        let (role, mut task_epoch) = (&self.node.role, self.task_epoch.lock());
        let Some(epoch) = role.coordinator_epoch().filter(|_| role.runs_maintenance()) else { return };
        if std::mem::replace(&mut *task_epoch, epoch) != epoch {
            self.in_progress.lock().clear();
        }
        for (head, id) in catalog.tables_tagged(Tag::Changing).filter_map(|table| Some((table, table.change_id()?))) {
            if catalog.changing_tables(head.id).first().is_some_and(|first| first.id == head.id)
                && let Entry::Vacant(entry) = self.in_progress.lock().entry(id)
            {
                entry.insert(backfill::initial_move_info(catalog, head));
                let (manager, head) = (Arc::downgrade(self), head.clone());
                if head.target_fragments().is_empty() {
                    role.spawn_as_coordinator(JobId::of("replica change", head.id), move |job| {
                        converge::run(manager.clone(), head.clone(), id, job)
                    });
                } else {
                    let task = backfill::RepartitionTask::new(catalog, &head, id);
                    role.spawn_as_coordinator(JobId::of("repartition", head.id), move |job| {
                        task.clone().run(manager.clone(), job)
                    });
                }
            }
        }
    }

    /// Records the outcome of a change that `catalog` no longer has.
    fn end_task(&self, started: &Table, id: RepartitionId, catalog: &Catalog) {
        if let Some(table) = catalog.tables.get(&started.id).filter(|table| execute::has_succeeded(started, table)) {
            tracing::info!(table = %table.name, layout = catalog.describe_layout(table), "new layout is now serving");
            self.record_outcome(id, "done", None);
        } else if self.abort_error(id).is_none() {
            self.record_outcome(id, "cancelled", None);
        }
        self.in_progress.lock().remove(&id);
    }

    fn update_progress(&self, id: RepartitionId, change: impl FnOnce(&mut MoveInfo)) {
        if let Some(info) = self.in_progress.lock().get_mut(&id) {
            change(info);
        }
    }

    /// Adds rows of `table` to the progress of its repartition.
    fn count_copied_rows(&self, id: RepartitionId, table: RelationId, rows: usize) {
        let source_rows = |table: &Arc<Table>| {
            let sources = table.repartitioning.in_progress.iter().flat_map(|repartition| &repartition.sources);
            sources.map(|source| self.node.sites.statistics(table, *source).rows).sum::<u64>()
        };
        let estimated: u64 = self.node.catalog.latest().changing_tables(table).iter().map(source_rows).sum();
        self.update_progress(id, |info| {
            info.rows += rows as u64;
            (info.rows_written, info.rows_estimated) = (info.rows, estimated.max(info.rows));
        });
    }

    fn record_outcome(&self, repartition: RepartitionId, state: &'static str, error: Option<Error>) {
        let Some(info) = self.in_progress.lock().get(&repartition).cloned() else { return };
        let last_error = error.as_ref().map(|error| error.message().to_owned());
        let mut finished = self.finished.lock();
        finished.retain(|(id, ..)| *id != repartition);
        finished.push_back((repartition, MoveInfo { state: state.into(), last_error, ..info }, error));
        if finished.len() > MAX_FINISHED_REPARTITIONS {
            finished.pop_front();
        }
    }
}

/// Continues the changes that the previous coordinator has left unfinished.
async fn resume_tasks(manager: Weak<SplitManager>) {
    if let Some(manager) = manager.upgrade() {
        manager.start_tasks(&manager.node.catalog.latest());
    }
}

/// Returns the transient error of a step whose change has been aborted or interrupted.
fn ended_error() -> Error {
    Error::new(ErrorKind::SerializationFailure, "the change of the table's fragments was interrupted")
}

/// Starts a new measurement period at regular intervals.
async fn rotate_meters(manager: Weak<SplitManager>) {
    loop {
        tokio::time::sleep(meter::PERIOD).await;
        let Some(manager) = manager.upgrade() else { return };
        manager.node.meters.begin_period();
    }
}

impl CatalogObserver for SplitManager {
    fn catalog_changed(self: Arc<Self>) {
        let definitions = self.node.catalog.current.load();
        self.node.meters.apply_catalog(&definitions);
        self.start_tasks(&definitions);
        self.changed.notify_waiters();
    }
}

#[dyn_async]
impl Splitter for SplitManager {
    async fn repartition(&self, table: &RelationName, operation: RepartitionOp) -> Result<()> {
        self.run(table, operation, true).await
    }

    async fn begin_layout_change(&self, table: &Table, request: LayoutRequest) -> Result<Table> {
        layout::begin(&self.node, table, request).await
    }

    async fn await_layout_change(&self, started: &Table) -> Result<()> {
        execute::wait_for_change(self, started).await
    }

    async fn cancel_layout_change(&self, table: &RelationName) -> Result<()> {
        layout::cancel(self, table).await
    }

    async fn spread_before_load(&self, table: RelationId) {
        if let Err(error) = spread::before_load(self, table).await {
            tracing::info!(%error, "could not spread a table before its load");
        }
    }

    async fn split_hot(&self, table: Option<&RelationName>) -> Result<Vec<HotFragment>> {
        hot::split_now(self, table).await
    }

    async fn loads(&self) -> Vec<FragmentLoad> {
        let describe = |(fragment, load): (FragmentId, load::Load)| FragmentLoad {
            fragment,
            operations: load.operations,
            per_second: load.per_second,
            hot_keys: load.top_keys,
        };
        load::gather(&self.node, None).await.into_iter().map(describe).collect()
    }

    async fn reset_loads(&self) -> Result<()> {
        self.node.meters.reset();
        let Some(term) = &self.node.role.term else { return Ok(()) };
        try_join_all(term.other_members().into_iter().map(|peer| term.call::<()>(peer.node, &NodeRequest::ResetLoads)))
            .await
            .map(drop)
    }
}
