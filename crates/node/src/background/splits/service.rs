//! The entry points of the [`SplitManager`]: its statements, its background jobs, and the task of each repartition.

use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};

use atoll_macros::dyn_async;
use atoll_model::{Catalog, FragmentId, LayoutRequest, RelationId, RelationName, RepartitionOp, Result, Table, Tag};
use atoll_ports::join::try_join_all;
use atoll_ports::monitor::Monitor;
use atoll_ports::splits::{FragmentLoad, HotFragment, Splitter};
use atoll_ports::supervisor::{self, JobId};

use super::{SplitManager, backfill, converge, execute, growth, hot, layout, load, spread};
use crate::background::chunking;
use crate::cluster::term::NodeRequest;
use crate::shared::context::CatalogObserver;
use crate::shared::meter;

impl SplitManager {
    /// Starts the background tasks. They end when the manager is dropped.
    pub(crate) fn start(self: &Arc<Self>, monitor: Weak<dyn Monitor>) {
        let [rotated, resumed, measured, grown, sized] = [self; 5].map(Arc::downgrade);
        supervisor::spawn("load measurement", move |_| rotate_meters(rotated.clone()));
        self.node.role.spawn_while_coordinator("repartition", move |_, _| resume_tasks(resumed.clone()));
        self.node.role.spawn_while_coordinator("automatic splits", move |_, _| hot::run(measured.clone()));
        self.node
            .role
            .spawn_while_coordinator("splits by size", move |job, _| growth::run(grown.clone(), monitor.clone(), job));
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

    /// Starts a task for every repartition and replica change that has none, if this node is the coordinator.
    fn start_tasks(self: &Arc<Self>, catalog: &Catalog) {
        let role = &self.node.role;
        let mut task_epoch = self.task_epoch.lock();
        let Some(epoch) = role.coordinator_epoch().filter(|_| role.runs_maintenance()) else { return };
        if std::mem::replace(&mut *task_epoch, epoch) != epoch {
            self.in_progress.lock().clear();
        }
        for (head, id) in catalog.tags().tables(Tag::Changing).filter_map(|table| Some((table, table.change_id()?))) {
            // A rekey belongs to its statement.
            if head.rekey().is_none()
                && catalog.placement().changing_tables(head.id).first().is_some_and(|first| first.id == head.id)
                && let Entry::Vacant(entry) = self.in_progress.lock().entry(id)
            {
                entry.insert(backfill::initial_move_info(catalog, head));
                let manager = Arc::downgrade(self);
                let head = head.clone();
                if head.target_fragments().is_empty() {
                    role.spawn_as_coordinator(JobId::of("replica change", head.id), move |job| {
                        converge::run(manager.clone(), head.clone(), id, job)
                    });
                } else {
                    let task = backfill::RepartitionTask::new(catalog, &head, id);
                    let limiter = self.node.sites.hosts.copy_limiter.clone();
                    let sizer = chunking::BatchSizer::new(&self.node);
                    role.spawn_as_coordinator(JobId::of("repartition", head.id), move |job| {
                        job.set_name(head.name.as_str());
                        chunking::run(task.clone(), manager.clone(), sizer, limiter.clone(), Arc::default(), job)
                    });
                }
            }
        }
    }
}

/// Continues the changes that the previous coordinator has left unfinished.
async fn resume_tasks(manager: Weak<SplitManager>) {
    if let Some(manager) = manager.upgrade() {
        manager.start_tasks(&manager.node.catalog.latest());
    }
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
