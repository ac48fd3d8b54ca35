//! The state that transactions share with the tasks that add and remove serving replicas.
//!
//! Invariant: the set of serving replicas does not change while a serializable transaction commits.

use crate::cluster::role::ClusterRole;
use crate::cluster::term::{ClusterLockGuard, NodeRequest, Resource};
use atoll_model::{Result, SiteId};
use atoll_ports::site::BranchOptions;
use atoll_ports::task;
use atoll_protocol::locks::Mode;
use futures::future::Either;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, RwLockReadGuard, RwLockWriteGuard};

/// A shared or exclusive lock, held both locally and cluster-wide, on the set of serving replicas.
pub(crate) type ServingGuard<'a> =
    (Either<RwLockReadGuard<'a, ()>, RwLockWriteGuard<'a, ()>>, Option<ClusterLockGuard>);

/// Coordinates changes to the set of serving replicas.
pub(crate) struct ServingReplicas {
    role: Arc<ClusterRole>,
    /// Held exclusively while replicas start or stop serving, and shared by serializable commits.
    lock: tokio::sync::RwLock<()>,
    /// Sites that were detected as down and whose replicas can be marked stale.
    pub(crate) down_sites: Mutex<BTreeSet<SiteId>>,
    /// Wakes the replica maintenance task.
    pub(crate) wake: Arc<Notify>,
    /// Notified when a maintenance step completes or fails.
    pub(crate) step_finished: Arc<Notify>,
}

impl ServingReplicas {
    pub(crate) fn new(role: Arc<ClusterRole>) -> Self {
        ServingReplicas {
            role,
            lock: tokio::sync::RwLock::default(),
            down_sites: Mutex::default(),
            wake: Arc::default(),
            step_finished: Arc::default(),
        }
    }

    /// Prevents changes to the set of serving replicas until the returned guard is dropped.
    ///
    /// # Errors
    /// `LockTimeout` or `CoordinatorChanged`.
    pub(crate) async fn lock_serving_shared(&self, timeout: Duration) -> Result<ServingGuard<'_>> {
        let cluster_guard = self.lock_serving(Mode::Shared, timeout).await?;
        Ok((Either::Left(self.lock.read().await), cluster_guard))
    }

    /// Acquires the exclusive lock needed to change the set of serving replicas.
    ///
    /// # Errors
    /// `LockTimeout` or `CoordinatorChanged`.
    pub(crate) async fn lock_serving_exclusive(&self) -> Result<ServingGuard<'_>> {
        let cluster_guard = self.lock_serving(Mode::Exclusive, Duration::from_secs(30)).await?;
        Ok((Either::Right(self.lock.write().await), cluster_guard))
    }

    async fn lock_serving(&self, mode: Mode, timeout: Duration) -> Result<Option<ClusterLockGuard>> {
        let Some(term) = &self.role.term else { return Ok(None) };
        term.lock(Resource::Serving, mode, timeout).await.map(Some)
    }

    /// Reports that a site is down, so that its replicas are marked stale.
    pub(crate) fn report_down(&self, site: SiteId) {
        match self.role.follower_term().cloned() {
            None => self.queue_down_site(site),
            Some(term) => drop(task::spawn(async move {
                // If this request is lost, the next transaction that finds the site down reports it again.
                let _ = term.call_coordinator::<()>(&NodeRequest::MarkStale(site)).await;
            })),
        }
    }

    /// Asks this node's maintenance task to mark the replicas at a site as stale.
    pub(crate) fn queue_down_site(&self, site: SiteId) {
        self.down_sites.lock().insert(site);
        self.wake.notify_one();
    }
}

/// Returns the options of maintenance transactions, which yield to clients after a short wait for a lock.
pub(crate) fn maintenance_options() -> BranchOptions {
    BranchOptions { lock_timeout: Duration::from_secs(2), ..BranchOptions::default() }
}
