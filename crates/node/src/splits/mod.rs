//! Online repartitioning: splits, merges and salts fragments while their tables are in use, on request or based on
//! load.
//!
//! The catalog records which *target fragments* will replace which *source fragments* (`Table::repartitioning`). Every
//! writer also writes to the targets (`transaction/write/repartition.rs`).
//!
//! - [`execute`] starts a repartition.
//! - [`backfill`] runs one task per repartition on the cluster coordinator. The task copies the existing rows to the
//!   targets, and then switches to them.
//! - [`meter`] counts, on every node, the operations of its transactions on each fragment.
//! - [`load`] sums those counts over all nodes.
//! - [`policy`] decides which fragments to split or merge, without I/O.
//! - [`hot`] executes those decisions.
//!
//! Invariants:
//!
//! - Every started repartition is recorded in the catalog, so it resumes after a crash.
//! - Targets that are filled while writes continue serve only after the sum of their digests has matched that of the
//!   sources.
//! - A repartition that cannot be completed is aborted, and leaves the table unchanged.

mod backfill;
mod hot;
mod load;

mod execute;
mod policy;

use crate::context::{CatalogObserver, NodeContext};
use crate::meter;
use crate::term::NodeRequest;
use atoll_macros::dyn_async;
use atoll_model::{Error, FragmentId, RelationName, RepartitionOp, Result};
use atoll_ports::cluster::MoveInfo;
use atoll_ports::splits::{FragmentLoad, HotFragment, Splitter};
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// Number of finished repartitions retained for `atoll.moves`.
const MAX_FINISHED_REPARTITIONS: usize = 100;

/// Identifies a repartition by the ID of its first target fragment in the root table.
type RepartitionId = FragmentId;

/// Runs the tasks that split and merge fragments, and tracks their progress.
pub(crate) struct SplitManager {
    node: Arc<NodeContext>,
    /// Repartitions that have a task on this node.
    in_progress: Mutex<BTreeMap<RepartitionId, MoveInfo>>,
    /// The most recently finished repartitions, each with its error if it failed.
    finished: Mutex<VecDeque<(RepartitionId, MoveInfo, Option<Error>)>>,
    /// Notified when the catalog changes.
    changed: Arc<Notify>,
}

impl SplitManager {
    pub(crate) fn new(node: Arc<NodeContext>) -> Arc<Self> {
        Arc::new(SplitManager {
            node,
            in_progress: Mutex::default(),
            finished: Mutex::default(),
            changed: Arc::default(),
        })
    }

    /// Starts the background tasks. They end when the manager is dropped.
    pub(crate) fn start(self: &Arc<Self>) {
        tokio::spawn(rotate_meters(Arc::downgrade(self)));
        if self.node.role.runs_maintenance() {
            tokio::spawn(hot::run(Arc::downgrade(self)));
        }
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
        if self.node.role.runs_maintenance() {
            backfill::start_tasks(&self, &definitions);
        }
        self.changed.notify_waiters();
    }
}

#[dyn_async]
impl Splitter for SplitManager {
    async fn repartition(&self, table: &RelationName, operation: RepartitionOp) -> Result<()> {
        execute::repartition(self, table, operation).await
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
