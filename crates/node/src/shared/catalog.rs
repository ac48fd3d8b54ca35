//! The committed catalog, the lock that serializes its changes, and the dropped replicas that are waiting to be purged.
//!
//! Invariant: at most one transaction in the cluster holds the catalog lock.

use crate::cluster::role::ClusterRole;
use crate::cluster::term::{ClusterLockGuard, NodeRequest, Resource};
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::metadata::persist::Purge;
use arc_swap::ArcSwap;
use atoll_model::{Catalog, CatalogVersion, FragmentId, RelationId, Result, SiteId, probes};
use atoll_protocol::locks::Mode;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// Number of IDs in a node's first range for private objects. The size doubles up to `MAX_PRIVATE_IDS`.
const MIN_PRIVATE_IDS: u32 = 256;
const MAX_PRIVATE_IDS: u32 = 16_384;

/// The exclusive catalog lock, held both locally and cluster-wide.
pub(crate) struct CatalogLockGuard {
    _local: OwnedMutexGuard<()>,
    _cluster: Option<ClusterLockGuard>,
}

/// A replica to purge, and the transactions that may still read it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingPurge {
    pub(crate) purge: Purge,
    /// Local transactions with a lower number may still read the replica.
    pub(crate) boundary: u64,
    /// Transactions on other nodes with an older catalog version may still read the replica.
    pub(crate) version: CatalogVersion,
}

/// A node's copy of the committed catalog.
pub(crate) struct CatalogManager {
    role: Arc<ClusterRole>,
    /// The latest committed catalog. [`super::publish`] replaces it.
    pub(crate) current: ArcSwap<IndexedCatalog>,
    /// Held while a catalog from another node is published. A repeated broadcast can overlap the first attempt, and
    /// must not be acknowledged while that attempt could still overwrite a later catalog.
    pub(crate) receiving: Mutex<()>,
    /// The local part of the catalog lock.
    local_lock: Arc<tokio::sync::Mutex<()>>,
    /// The lowest ID available for a new object. IDs from rolled-back DDL are never reused.
    next_object_id: AtomicU32,
    /// The unused IDs for private objects, and the initial size of that range.
    private_ids: Mutex<(Range<u32>, u32)>,
    /// The dropped replicas whose rows are still stored.
    pub(crate) purges: Mutex<Vec<PendingPurge>>,
}

impl CatalogManager {
    pub(crate) fn new(role: Arc<ClusterRole>, catalog: Catalog, purges: Vec<Purge>) -> Self {
        let version = catalog.version();
        let pending = |purge| PendingPurge { purge, boundary: 0, version };
        CatalogManager {
            role,
            next_object_id: AtomicU32::new(catalog.next_id()),
            current: ArcSwap::new(IndexedCatalog::new(Arc::new(catalog))),
            private_ids: Mutex::default(),
            receiving: Mutex::default(),
            local_lock: Arc::default(),
            purges: Mutex::new(purges.into_iter().map(pending).collect()),
        }
    }

    /// Returns the latest committed catalog.
    pub(crate) fn latest(&self) -> Arc<Catalog> {
        self.current.load().catalog.clone()
    }

    /// Acquires the exclusive catalog lock, and skips the object IDs that other nodes have used in the meantime.
    ///
    /// # Errors
    /// `CoordinatorChanged` if the term has ended, or `CannotConnectNow` in minority mode (while this node runs without
    /// a majority of the cluster).
    pub(crate) async fn lock(&self) -> Result<CatalogLockGuard> {
        self.role.check_majority()?;
        let local_guard = self.local_lock.clone().lock_owned().await;
        let cluster_guard = match &self.role.term {
            None => None,
            Some(term) => {
                let guard = term.lock(Resource::Catalog, Mode::Exclusive, Duration::ZERO).await?;
                let next = u32::try_from(term.lock_value(Resource::Catalog)).unwrap_or(u32::MAX);
                self.next_object_id.fetch_max(next, Ordering::Relaxed);
                Some(guard)
            }
        };
        Ok(CatalogLockGuard { _local: local_guard, _cluster: cluster_guard })
    }

    /// Returns the ID that the next object gets, unless another node has allocated it.
    pub(crate) fn next_id(&self) -> u32 {
        self.next_object_id.load(Ordering::Relaxed).max(self.current.load().next_id())
    }

    /// Allocates consecutive IDs, and returns the first. The caller must hold the catalog lock.
    pub(crate) fn allocate_ids(&self, count: u32) -> u32 {
        let first = self.next_id();
        let end = first.saturating_add(count);
        self.next_object_id.fetch_max(end, Ordering::Relaxed);
        if let Some(term) = &self.role.term {
            term.set_lock_value(Resource::Catalog, u64::from(end));
        }
        first
    }

    /// Like [`CatalogManager::allocate_ids`], for a range of at least `count` IDs for private objects.
    pub(crate) fn allocate_private_range(&self, count: u32) -> Range<u32> {
        let min_size = probes::threshold("catalog: first range of private IDs", 1, u64::from(MIN_PRIVATE_IDS)) as u32;
        let size = (2 * self.private_ids.lock().1).clamp(min_size, MAX_PRIVATE_IDS).max(count);
        let first = self.allocate_ids(size);
        first..first.saturating_add(size)
    }

    /// Starts to use a range that the committed catalog has skipped.
    pub(crate) fn set_private_range(&self, range: Range<u32>) {
        let size = range.end - range.start;
        *self.private_ids.lock() = (range, size);
    }

    /// Takes consecutive IDs for private objects, and returns the first.
    pub(crate) fn take_private_ids(&self, count: u32) -> Option<u32> {
        let (range, _) = &mut *self.private_ids.lock();
        let end = range.start.checked_add(count).filter(|end| *end <= range.end)?;
        // A restored cluster keeps the IDs of its backup.
        let catalog = self.current.load();
        let are_free = (range.start..end).all(|id| catalog.objects().securable(RelationId(id)).is_none());
        are_free.then(|| std::mem::replace(&mut range.start, end))
    }

    /// Sends a committed change of the catalog to the other nodes, and waits until it is current on all of them.
    pub(crate) async fn broadcast_change(&self, version: CatalogVersion, delta: Vec<u8>, dropped: Vec<Purge>) {
        let Some(term) = &self.role.term else { return };
        term.broadcast(&NodeRequest::CatalogDelta(delta, dropped)).await;
        if term.check_lease().is_ok()
            && let Some(mut audit) = term.audit()
        {
            audit.record_broadcast(version);
        }
    }

    pub(crate) fn remove_completed_purges(&self, purged: &[Purge]) {
        self.purges.lock().retain(|pending| !purged.contains(&pending.purge));
    }

    /// Returns true if an earlier replica of a fragment is still waiting to be purged from a site.
    pub(crate) fn is_being_purged(&self, site: SiteId, fragment: FragmentId) -> bool {
        let pending_sites =
            self.purges.lock().iter().filter(|p| p.purge.1 == fragment).map(|p| p.purge.0).collect::<Vec<_>>();
        let catalog = self.current.load();
        // Compare the sites that store the data, because the replicas of a replica group are stored on the group's
        // member sites.
        pending_sites.into_iter().any(|other| {
            catalog.sites().storage_sites(other).iter().any(|store| catalog.sites().storage_sites(site).contains(store))
        })
    }
}
