//! Background maintenance of local replicas: pulls missing changes, and purges log entries and tombstones that all
//! replicas have seen.
//!
//! Invariant: a replica runs one maintenance step at a time, and a blocked replica does not block the others.

use super::Replicator;
use super::layout::{Layout, LeaderlessFragment, LocalReplica, MaintenanceState};
use super::links::BATCH_DELAY;
use atoll_model::leaderless::{ReplicaRole, TransferRequest};
use atoll_model::{ErrorKind, Result, probes};
use atoll_ports::site::Replica;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use atoll_protocol::leaderless::{AllocationStatus, SyncAction, next_sync_action};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

/// Maximum number of replicas maintained concurrently, not counting catch-up on behalf of transactions.
const MAX_CONCURRENT_REPLICAS: usize = 32;

/// Interval between a replica's garbage collection checks, and the delay after a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between removals of expired records.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);

/// Schedules replica maintenance whenever something has changed.
pub(super) async fn run(
    replicator: Weak<Replicator>,
    mut changed: watch::Receiver<()>,
    mut remote_changed: watch::Receiver<()>,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REPLICAS));
    loop {
        let Some(replicator) = replicator.upgrade() else { return };
        let layout = replicator.layout.load_full();
        for (id, local) in &layout.local_replicas {
            let (Some(fragment_info), Ok(mut maintenance)) =
                (layout.fragments.get(&id.0), local.maintenance.clone().try_lock_owned())
            else {
                continue;
            };
            let is_due = |last: Option<Instant>| last.is_none_or(|time| time.elapsed() >= CHECK_INTERVAL);
            let gc_due = is_due(maintenance.last_check)
                && fragment_info.allocation_status(id.1) != AllocationStatus::Unallocated;
            if !is_due(maintenance.last_failure)
                || !(gc_due || replicator.next_action(&layout, fragment_info, local).is_ok_and(|n| n.is_some()))
            {
                continue;
            }
            let Ok(permit) = permits.clone().acquire_owned().await else { return };
            let this = replicator.clone();
            let id = *id;
            replicator.tasks.spawn(async move {
                let _permit = permit;
                let layout = this.layout.load_full();
                let Ok((fragment_info, local)) = layout.local(id) else { return };
                let outcome = this.maintain(&layout, fragment_info, local, &mut maintenance, gc_due).await;
                maintenance.last_failure = outcome.is_err().then(Instant::now);
                log_failure(&fragment_info.replica(id.1), outcome);
            });
        }
        drop(replicator);
        sleep(BATCH_DELAY / 5).await;
        tokio::select! {
            // A local replica has changed, so the replicas on other local sites may need to pull from it.
            _ = changed.changed() => sleep(BATCH_DELAY).await,
            _ = remote_changed.changed() => {}
            () = ticks::pause(CHECK_INTERVAL) => {}
        }
    }
}

/// Logs the failure of a background step, which will be retried.
pub(super) fn log_failure(replica: &Replica, outcome: Result<()>) {
    let Err(error) = outcome else { return };
    let table = &replica.table.name;
    let fragment = replica.fragment;
    if error.kind().is_conflict() || matches!(error.kind(), ErrorKind::SiteUnavailable | ErrorKind::AdminShutdown) {
        tracing::debug!(%table, %fragment, %error, "replication of a leaderless table is delayed");
    } else {
        tracing::warn!(%table, %fragment, %error, "could not replicate a leaderless table");
    }
}

/// Periodically removes expired request records and lost updates.
pub(super) async fn expire(replicator: Weak<Replicator>, job: JobHandle) {
    let mut delay = EXPIRY_INTERVAL;
    loop {
        ticks::pause(delay).await;
        let Some(replicator) = replicator.upgrade() else { return };
        let layout = replicator.layout.load_full();
        let mut tables: Vec<_> = layout.fragments.values().map(|fragment_info| fragment_info.table.id).collect();
        tables.sort_unstable();
        tables.dedup();
        let mut result = Ok(());
        for site in layout.sites().filter(|site| layout.node_of(*site).is_none()) {
            let mut replicated_until = HashMap::new();
            for (fragment, fragment_info) in layout
                .fragments
                .iter()
                .filter(|(_, fragment_info)| fragment_info.allocation_status(site) != AllocationStatus::Unallocated)
            {
                let Ok((_, local)) = layout.local((fragment_info.id(), site)) else { continue };
                replicated_until.extend(
                    local.maintenance.lock().await.gc_tracker.replicated_until().map(|until| (*fragment, until)),
                );
            }
            result = replicator.store.expire(site, &tables, &replicated_until).await.and(result);
        }
        delay = job.record_round(result, EXPIRY_INTERVAL);
    }
}

impl Replicator {
    pub(super) fn next_action(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
    ) -> Result<Option<SyncAction>> {
        // Read the progress of the other replicas first, so that none can appear to have more of this site's writes
        // than the site itself.
        let mut others = self.other_replicas(layout, fragment_info, local.site);
        let own_progress = self.local_progress(fragment_info, local)?;
        if own_progress.role == ReplicaRole::Invalid {
            // The topology does not restrict a rebuild.
            others.iter_mut().for_each(|other| other.can_pull_from = layout.is_up(other.site));
        }
        Ok(next_sync_action(local.site, fragment_info.allocation_status(local.site), &own_progress, &others))
    }

    async fn maintain(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        maintenance: &mut MaintenanceState,
        gc_due: bool,
    ) -> Result<()> {
        self.register_base_rows(fragment_info, local).await?;
        // Collect garbage even if this fails, because a replica that cannot pull from a peer must still bound its log.
        let result = match self.next_action(layout, fragment_info, local)? {
            Some(SyncAction::Pull(source, TransferRequest::Everything))
                if fragment_info.allocation_status(local.site) == AllocationStatus::Serving =>
            {
                self.rebuild(layout, fragment_info, local, source).await
            }
            Some(action) => self.perform_action(layout, fragment_info, local, action).await,
            None => Ok(()),
        };
        if gc_due {
            maintenance.last_check = Some(Instant::now());
            self.collect_garbage(layout, fragment_info, local, maintenance).await?;
        }
        result
    }

    /// Performs a replication action. The caller must hold the replica's maintenance lock.
    pub(super) async fn perform_action(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        action: SyncAction,
    ) -> Result<()> {
        let replica = fragment_info.replica(local.site);
        let outcome = match action {
            SyncAction::Pull(source, request) => self.pull(layout, fragment_info, local, source, request).await,
            SyncAction::MarkInvalid => self.mark_void(&replica).await,
            SyncAction::Discard => self.store.discard(&replica).await,
        };
        self.changed.send_replace(());
        outcome
    }

    pub(super) async fn mark_void(&self, replica: &Replica) -> Result<()> {
        let table = &replica.table.name;
        let fragment = replica.fragment;
        probes::rare("unexpected: leaderless: a replica has lost writes that others have");
        tracing::warn!(%table, %fragment, "a replica has lost writes that others have, possibly after a restore; rebuilding it");
        self.store.mark_invalid(replica).await
    }

    async fn collect_garbage(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        maintenance: &mut MaintenanceState,
    ) -> Result<()> {
        let (own_progress, store_time) = self.local_progress_with_time(fragment_info, local)?;
        let replicas: Vec<_> = fragment_info.fragment().written_replicas().collect();
        let is_complete = fragment_info.allocation_status(local.site).is_complete(own_progress.role);
        if !is_complete || replicas != maintenance.gc_replicas {
            maintenance.gc_tracker.reset();
            maintenance.gc_replicas = replicas;
        }
        if !is_complete {
            return Ok(());
        }
        let replica = fragment_info.replica(local.site);
        let others = self.other_replicas(layout, fragment_info, local.site);
        // If this replica lost commits and has since accepted new writes, its clock no longer shows the loss, and only
        // its log does. So check for lost commits before trimming the log.
        for other in &others {
            if let Some(remote) = other.complete_state()
                && fragment_info.allocation_status(local.site) == AllocationStatus::Serving
                && remote.clock.get(local.site) > own_progress.logged_since.get(local.site)
                && self.store.has_lost(&replica, &remote.clock)?
            {
                self.mark_void(&replica).await?;
                self.changed.send_replace(());
                return Ok(());
            }
        }
        let gc_request = maintenance.gc_tracker.step(local.site, &own_progress, store_time, &others);
        if gc_request.deletions.is_none() && own_progress.logged_since.covers(&gc_request.log) {
            return Ok(());
        }
        let outcome = self.store.collect_garbage(&replica, &gc_request).await;
        if !matches!(outcome, Ok(true)) {
            maintenance.gc_tracker.reset();
        }
        outcome.map(drop)
    }
}
