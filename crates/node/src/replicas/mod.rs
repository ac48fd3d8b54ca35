//! Online backfill of replicas: the targets of fragment moves, and replicas that were marked stale while their site was
//! down.
//!
//! The catalog lists these replicas (`Fragment::joining`, `Fragment::stale_replicas`), and every writer also writes to
//! the joining ones (`transaction/write/backfill.rs`). This module supplies the rows that existed before. One task per
//! replica scans the fragment in chunks, with one transaction per chunk ([`chunk`]). The task copies, verifies, and
//! then promotes the replica in the catalog ([`backfill`]). [`compare`] and [`checkpoint`] contain the logic that needs
//! no I/O. [`stale`] marks replicas stale when their site is down, and starts their catch-up when it returns.
//!
//! Invariants:
//!
//! - Every backfill is recorded in the catalog, so it resumes after a crash.
//! - A replica serves only after a full verification pass has found no difference.
//! - At most one task backfills a replica at a time.

mod backfill;
mod checkpoint;
mod chunk;
mod compare;
mod leaderless;
mod moves;
mod recreate;
mod repair;
mod stale;

pub(crate) use backfill::is_transient;
pub(crate) use stale::{apply_replica_change, commit_replica_change, mark_replicas_stale};

pub(crate) use checkpoint::BatchSizer;
pub(crate) use moves::{backfill_error, cancel_move, is_blocked, list_moves, move_fragment};

pub(crate) use repair::{repair, report_lost_site};

use crate::context::{CatalogObserver, NodeContext};
use crate::ownership::DataLossHandler;
use atoll_macros::dyn_async;
use atoll_model::{Error, FragmentId, Result, SiteId};
use atoll_ports::cluster::MoveInfo;
use atoll_ports::site::Site;
use atoll_ports::supervisor::JobId;
use atoll_ports::ticks;
use checkpoint::BackfillCheckpoint;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Interval between checks for new work.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Number of finished moves retained for `atoll.moves`.
const MAX_FINISHED_MOVES: usize = 100;

/// Identifies a replica by fragment and site.
pub(crate) type ReplicaKey = (FragmentId, SiteId);

/// Runs the backfill tasks and tracks their progress.
pub(crate) struct ReplicaManager {
    node: Arc<NodeContext>,
    /// The replicas that have a task. Replicas that move together are represented by the first one.
    tasks: Mutex<BTreeSet<ReplicaKey>>,
    /// The coordinator's epoch to which `tasks` belong.
    task_epoch: Mutex<Option<u64>>,
    /// The progress of each backfill.
    backfill_status: Mutex<BTreeMap<ReplicaKey, BackfillStatus>>,
    /// The most recently finished moves.
    finished_moves: Mutex<VecDeque<MoveInfo>>,
}

/// The status of one backfill.
#[derive(Clone)]
struct BackfillStatus {
    checkpoint: BackfillCheckpoint,
    error: Option<Error>,
    /// True if the backfill has failed and will not be retried.
    failed: bool,
}

impl ReplicaManager {
    pub(crate) fn new(node: Arc<NodeContext>) -> Arc<Self> {
        Arc::new(ReplicaManager {
            node,
            tasks: Mutex::default(),
            task_epoch: Mutex::default(),
            backfill_status: Mutex::default(),
            finished_moves: Mutex::default(),
        })
    }

    /// Returns the number of rows that a backfill has written, and the last error that delayed or ended it.
    pub(crate) fn progress(&self, replica: ReplicaKey) -> (u64, Option<Error>) {
        self.backfill_status(replica).map_or((0, None), |status| (status.checkpoint.written, status.error))
    }

    fn backfill_status(&self, replica: ReplicaKey) -> Option<BackfillStatus> {
        self.backfill_status.lock().get(&replica).cloned()
    }
}

impl CatalogObserver for ReplicaManager {
    fn catalog_changed(self: Arc<Self>) {
        let handler = Arc::downgrade(&self) as Weak<dyn DataLossHandler>;
        self.node.sites.ownership.start_monitors(&handler, &self.node.catalog.current.load());
    }
}

#[dyn_async]
impl DataLossHandler for ReplicaManager {
    fn uses_site(&self, site: SiteId) -> bool {
        !self.node.coordinator.has_ended() && self.node.catalog.current.load().sites.contains_key(&site)
    }

    async fn handle_data_loss(&self, site: SiteId, probe: &dyn Site) -> Result<()> {
        report_lost_site(&self.node, site).await?;
        // The order matters: an empty table must never be created while the catalog lists the replica as serving.
        recreate::create_missing_tables(&self.node.catalog.current.load_full(), probe).await
    }

    async fn handle_newer_site(&self, site: SiteId) -> Result<()> {
        repair::rebuild_embedded_replicas(self, site).await
    }
}

/// Handles site failures and starts a task for every pending backfill, while this node is the coordinator.
pub(crate) async fn run(manager: Weak<ReplicaManager>, epoch: u64) {
    // The backfills keep running if this job restarts within an epoch.
    if let Some(manager) = manager.upgrade().filter(|manager| manager.task_epoch.lock().replace(epoch) != Some(epoch)) {
        if let Err(error) = backfill::remove_obsolete_checkpoints(&manager.node).await {
            tracing::warn!(%error, "could not remove obsolete backfill checkpoints");
        }
        // If this node was the coordinator before, its tasks have ended and its cached checkpoints are outdated.
        manager.tasks.lock().clear();
        manager.backfill_status.lock().clear();
    }
    let mut warned = BTreeSet::new();
    loop {
        let wake = {
            let Some(manager) = manager.upgrade() else { return };
            stale::check_sites(&manager.node, &mut warned).await;
            start_tasks(&manager);
            manager.node.serving.wake.clone()
        };
        let _ = timeout_at(ticks::end_of_pause(Instant::now(), POLL_INTERVAL), wake.notified()).await;
    }
}

fn start_tasks(manager: &Arc<ReplicaManager>) {
    let catalog = manager.node.catalog.current.load_full();
    for (replica, _) in backfill::pending_backfills(&catalog) {
        if manager.tasks.lock().insert(replica) {
            let object = catalog.fragment_by_id(replica.0).map(|(table, _)| table.id);
            let (id, weak) = (JobId { object, ..JobId::from("backfill") }, Arc::downgrade(manager));
            manager.node.role.spawn_as_coordinator(id, move |job| backfill::run(weak.clone(), replica, job));
        }
    }
}
