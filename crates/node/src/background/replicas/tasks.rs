//! Starts the backfills that the catalog calls for, and reacts to sites that have lost data.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use atoll_macros::dyn_async;
use atoll_model::{Result, SiteId};
use atoll_ports::site::Site;
use atoll_ports::supervisor::JobId;
use atoll_ports::ticks;
use tokio::time::{Instant, timeout_at};

use super::repair::{self, report_lost_site};
use super::{POLL_INTERVAL, ReplicaManager, backfill, recreate, stale};
use crate::background::chunking;
use crate::shared::context::CatalogObserver;
use crate::sites::ownership::DataLossHandler;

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
            let object = catalog.placement().fragment_by_id(replica.0).map(|(table, _)| table.id);
            let id = JobId { object, ..JobId::from("backfill") };
            let weak = Arc::downgrade(manager);
            let wake = manager.node.serving.step_finished.clone();
            let limiter = manager.node.sites.hosts.copy_limiter.clone();
            let sizer = chunking::BatchSizer::new(&manager.node);
            manager.node.role.spawn_as_coordinator(id, move |job| {
                job.set_name(&format!("fragment {} on site {}", replica.0, replica.1));
                chunking::run(backfill::ReplicaTask(replica), weak.clone(), sizer, limiter.clone(), wake.clone(), job)
            });
        }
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
        !self.node.coordinator.has_ended() && self.node.catalog.current.load().sites().contains_key(&site)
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
