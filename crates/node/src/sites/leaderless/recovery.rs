//! Recovery of leaderless replicas that have lost data, called *stale* replicas: rebuilds them from valid replicas, or
//! accepts the data loss if no valid replica is left.
//!
//! A replica has lost data if another one has a commit from its site that its own log lacks, if its clock is below what
//! another one has garbage-collected, or if its store is found empty or rolled back. If it is merely behind and has
//! unsent writes, it catches up as usual. Otherwise it lists those as lost updates, is cleared, and receives all rows.
//!
//! Invariant: a stale replica serves again only once it has everything that the valid replicas had when its rebuild
//! began. It may have acknowledged any of those writes, so read quorums rely on it to have them.

use super::Replicator;
use super::layout::{Layout, LeaderlessFragment, LeaderlessReplicaId, LocalReplica, unavailable};
use super::wire::{CatchUp, LeaderlessRequest};
use atoll_model::leaderless::{Clock, ReplicaProgress, ReplicaRole, TransferRequest};
use atoll_model::{Error, FragmentId, Result, SiteId};
use atoll_protocol::leaderless::AllocationStatus;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for one replica to collect the rows of the others.
const SALVAGE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Time to wait for the other replicas to be rebuilt after data loss is accepted. After that, their rebuild continues
/// in the background.
const REBUILD_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Replicator {
    /// Marks a local or remote replica as stale.
    pub(crate) async fn invalidate(&self, replica: LeaderlessReplicaId) -> Result<()> {
        let layout = self.layout.load_full();
        if let Some(node) = layout.node_of(replica.1) {
            return self.call(node, &LeaderlessRequest::Invalidate(replica), REBUILD_WAIT).await;
        }
        let (fragment_info, local) = layout.local(replica)?;
        let _guard = local.maintenance.lock().await;
        self.mark_void(&fragment_info.replica(local.site)).await?;
        self.changed.send_replace(());
        Ok(())
    }

    /// If every replica of a fragment is stale, makes them serve again with the union of their rows and returns true.
    /// Returns false and changes nothing if a valid replica exists.
    ///
    /// # Errors
    /// `SiteUnavailable` if a replica cannot be reached, since it might be valid.
    pub async fn accept_loss(&self, fragment: FragmentId) -> Result<bool> {
        let layout = self.layout.load_full();
        let Some(fragment_info) = layout.fragments.get(&fragment) else { return Ok(false) };
        let mut replicas = self.all_replicas().await;
        replicas.retain(|replica| {
            replica.fragment == fragment
                && fragment_info.allocation_status(replica.site) != AllocationStatus::Unallocated
        });
        if replicas.iter().any(|replica| {
            replica.counts.is_some() && fragment_info.allocation_status(replica.site).is_complete(replica.progress.role)
        }) {
            return Ok(false);
        }
        if let Some(unreachable) = replicas.iter().find(|replica| replica.counts.is_none()) {
            let name = &fragment_info.fragment().name;
            let site = layout.name_of(unreachable.site);
            return Err(unavailable(format!("cannot accept the loss of fragment \"{name}\""))
                .detail(format!("Its replica at site \"{site}\" cannot be reached, and may have the data."))
                .hint("Start that node, or remove it with REMOVE NODE.")
                .table(&fragment_info.table.name));
        }
        let stale: Vec<(SiteId, ReplicaProgress)> =
            replicas.into_iter().map(|replica| (replica.site, replica.progress)).collect();
        let Some(target) = most_recent_replica(fragment_info, &stale) else { return Ok(false) };
        if let Some((node, link)) = layout.node_of(target).zip(layout.link_to(target)) {
            let request = LeaderlessRequest::Salvage((fragment, target), stale);
            tokio::select! {
                response = self.call::<()>(node, &request, SALVAGE_TIMEOUT) => response?,
                () = link.wait_for_failure() => {
                    return Err(Error::site_outage(&layout.name_of(target), "cannot be reached"));
                }
            }
        } else {
            self.salvage((fragment, target), stale).await?;
        }
        let deadline = Instant::now() + REBUILD_WAIT;
        for site in &fragment_info.fragment().replicas {
            while Instant::now() < deadline {
                if let Ok(progress) = self.fetch_progress((fragment, *site)).await {
                    self.record_remote_progress(vec![((fragment, *site), progress)]);
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(true)
    }

    /// Merges the rows of the other stale replicas into a local one, which then becomes valid in a single commit. The
    /// others are rebuilt from it as usual, so none is cleared before its rows have been copied.
    pub(super) async fn salvage(
        &self,
        replica: LeaderlessReplicaId,
        stale: Vec<(SiteId, ReplicaProgress)>,
    ) -> Result<()> {
        let layout = self.layout.load_full();
        let (fragment_info, local) = layout.local(replica)?;
        let _guard = local.maintenance.lock().await;
        let progress = self.local_progress(fragment_info, local)?;
        if progress.role != ReplicaRole::Invalid {
            return Ok(());
        }
        for (site, remote) in stale {
            // Skip a replica that is behind the local garbage collection floor, the clock up to which tombstones may
            // have been purged. It has no new writes, and it may still store rows that were deleted here and whose
            // tombstones are gone.
            if site != local.site && remote.role == ReplicaRole::Invalid && remote.horizon.covers(&progress.floor) {
                self.pull_stale(&layout, fragment_info, local, site).await?;
            }
            // Replace the cached progress that the other replica reported before its restart. That outdated report
            // would cause the local replica to be marked stale again.
            self.record_remote_progress(vec![((replica.0, site), remote)]);
        }
        self.store.accept_loss(&fragment_info.replica(local.site)).await?;
        self.changed.send_replace(());
        let table = &fragment_info.table.name;
        let fragment = &fragment_info.fragment().name;
        tracing::warn!(%table, fragment, "data loss was accepted; the fragment serves the rows that its replicas had");
        Ok(())
    }

    /// Rebuilds a stale serving replica from `source`. The caller must hold its maintenance lock.
    pub(super) async fn rebuild(
        &self,
        layout: &Layout,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
        source: SiteId,
    ) -> Result<()> {
        let mut required = Clock::default();
        let mut sources = vec![];
        for other in self.other_replicas(layout, fragment_info, local.site) {
            if other.site != source && other.status == AllocationStatus::Serving && other.complete_state().is_some() {
                required.join(&self.fetch_progress((fragment_info.id(), other.site)).await?.clock);
                sources.push(other.site);
            }
        }
        let remote = self
            .advance_replica(CatchUp { replica: (fragment_info.id(), source), required, sources, is_stand_in: false })
            .await
            .inspect_err(|error| self.damaged.record_source_error(source, error))?;
        let replica = fragment_info.replica(local.site);
        if self.store.can_resume(&replica, &remote)? {
            let request = TransferRequest::Since(self.local_progress(fragment_info, local)?.clock);
            self.pull(layout, fragment_info, local, source, request).await?;
            self.store.mark_valid(&replica).await?;
        } else {
            self.pull(layout, fragment_info, local, source, TransferRequest::Everything).await?;
        }
        self.changed.send_replace(());
        Ok(())
    }

    /// Returns true if a replica may have rows from a split or merge that its clock does not cover yet.
    pub(super) fn may_have_base_rows(&self, fragment_info: &LeaderlessFragment, local: &LocalReplica) -> bool {
        fragment_info.table.repartitioning.generation > 0
            && !local.is_base_registered.load(Ordering::Relaxed)
            && self
                .local_progress(fragment_info, local)
                .is_ok_and(|progress| fragment_info.allocation_status(local.site).is_complete(progress.role))
    }

    /// Adds rows from a split or merge to the replica's clock. The caller must hold its maintenance lock.
    pub(super) async fn register_base_rows(
        &self,
        fragment_info: &LeaderlessFragment,
        local: &LocalReplica,
    ) -> Result<()> {
        if self.may_have_base_rows(fragment_info, local)
            && self.store.register_base_rows(&fragment_info.replica(local.site)).await?
        {
            local.is_base_registered.store(true, Ordering::Relaxed);
            self.changed.send_replace(());
        }
        Ok(())
    }
}

/// Returns the serving replica that has missed the fewest purged deletions and, among those, has the most writes.
fn most_recent_replica(fragment_info: &LeaderlessFragment, stale: &[(SiteId, ReplicaProgress)]) -> Option<SiteId> {
    let rank = |progress: &ReplicaProgress| {
        let covered_floors = stale.iter().filter(|(_, remote)| progress.horizon.covers(&remote.floor)).count();
        (covered_floors, progress.clock.iter().map(|(_, position)| u128::from(position)).sum::<u128>())
    };
    let serving = stale.iter().filter(|(site, _)| fragment_info.allocation_status(*site) == AllocationStatus::Serving);
    serving.map(|(site, progress)| (rank(progress), *site)).max().map(|(_, site)| site)
}
