//! Online repartitioning: splits, merges and salts fragments while their tables are in use, on request or based on
//! load.
//!
//! The catalog records which *target fragments* will replace which *source fragments* (`Table::splitting`). Every
//! writer also writes to the targets (`transaction/write/repartition.rs`).
//!
//! - [`orders`] starts a repartition.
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

mod orders;
mod policy;

use crate::context::{CatalogObserver, NodeContext};
use crate::meter;
use crate::term::NodeRequest;
use atoll_macros::dyn_async;
use atoll_model::{Error, FragmentId, RepartitionOp, Result};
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
    building: Mutex<BTreeMap<RepartitionId, MoveInfo>>,
    /// The most recently finished repartitions, each with its error if it failed.
    ended: Mutex<VecDeque<(RepartitionId, MoveInfo, Option<Error>)>>,
    /// Notified when the catalog changes.
    changed: Arc<Notify>,
}

impl SplitManager {
    pub(crate) fn new(node: Arc<NodeContext>) -> Arc<Self> {
        Arc::new(SplitManager { node, building: Mutex::default(), ended: Mutex::default(), changed: Arc::default() })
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
        let mut all: Vec<MoveInfo> = self.ended.lock().iter().map(|(_, info, _)| info.clone()).collect();
        all.extend(self.building.lock().values().cloned());
        all
    }

    /// Returns the error for which this node has aborted, or is about to abort, a repartition.
    pub(crate) fn abort_error(&self, attempt: RepartitionId) -> Option<Error> {
        self.ended.lock().iter().find(|(ended, ..)| *ended == attempt)?.2.clone()
    }

    fn record_outcome(&self, attempt: RepartitionId, state: &'static str, error: Option<Error>) {
        let Some(info) = self.building.lock().get(&attempt).cloned() else { return };
        let last_error = error.as_ref().map(|error| error.message().to_owned());
        let mut ended = self.ended.lock();
        ended.retain(|(known, ..)| *known != attempt);
        ended.push_back((attempt, MoveInfo { state: state.into(), last_error, ..info }, error));
        if ended.len() > MAX_FINISHED_REPARTITIONS {
            ended.pop_front();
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
    async fn reshape(&self, table: &str, reshape: RepartitionOp) -> Result<()> {
        orders::reshape(self, table, reshape).await
    }

    async fn split_hot(&self, table: Option<&str>) -> Result<Vec<HotFragment>> {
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
