//! A transaction's table locks and its catalog lock, on this node and across the cluster.
//!
//! Invariant: the cluster-wide lock is taken before the local one, and both are held until the transaction ends.

use super::branches::Branches;
use super::catalog::CatalogState;
use super::pending_catalog::CatalogOverlay;
use crate::admission::BYPASS_TIMEOUT;
use crate::context::NodeContext;
use crate::table_locks::{TableLockGuard, TableLockRequest};
use crate::term::{self, Resource};
use atoll_model::{Error, ErrorKind, RelationId, Result};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_protocol::locks::Mode;
use parking_lot::Mutex;

/// The locks that a transaction holds or waits for.
#[derive(Default)]
pub(super) struct LockSet {
    /// Table locks on this node.
    table_locks: Mutex<Vec<TableLockGuard>>,
    /// The cluster-wide locks that correspond to the table locks.
    cluster_locks: Mutex<Vec<term::ClusterLockGuard>>,
    /// The cluster-wide lock that the transaction is waiting for.
    awaited: Mutex<Option<term::ClusterLock>>,
}

impl LockSet {
    /// Returns true if no table is locked.
    pub(super) fn is_empty(&self) -> bool {
        self.table_locks.lock().is_empty()
    }

    /// Returns the cluster-wide table locks that are held, and the lock that is awaited.
    pub(super) fn cluster_locks(&self) -> (Vec<term::ClusterLock>, Option<term::ClusterLock>) {
        let held = self.cluster_locks.lock().iter().map(term::ClusterLockGuard::lock).collect();
        (held, *self.awaited.lock())
    }

    pub(super) fn release(&self) {
        self.table_locks.lock().clear();
        self.cluster_locks.lock().clear();
    }
}

/// Acquires table locks and the catalog lock, with deadlock detection.
pub(super) struct Locker<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) id: u64,
    pub(super) options: &'a BranchOptions,
    pub(super) catalog_state: &'a Mutex<CatalogState>,
    pub(super) lock_set: &'a LockSet,
    pub(super) branches: Branches<'a>,
}

impl Locker<'_> {
    /// Acquires the catalog lock until the transaction ends.
    pub(super) async fn lock_catalog(&self) -> Result<()> {
        self.catalog_overlay().await.map(|_| ())
    }

    /// Returns the transaction's catalog overlay. If there is none yet, acquires the catalog lock and creates one.
    pub(super) async fn catalog_overlay(&self) -> Result<CatalogOverlay> {
        if let Some(ddl) = self.catalog_state.lock().ddl.clone() {
            return Ok(ddl);
        }
        // Wait only briefly for an admission permit, because the change may not involve external databases. Idle
        // transactions on those databases must not block DDL.
        self.branches.admit(BYPASS_TIMEOUT, true).await?;
        let is_deadlocked = || self.node.deadlocks().detect_local_deadlock(self.id);
        let request =
            TableLockRequest { owner: self.id, timeout: self.options.lock_timeout, is_deadlocked: &is_deadlocked };
        let catalog_lock = self.wait_registered(Resource::Catalog, Mode::Exclusive, self.node.catalog.lock());
        let acquire = async { self.node.table_locks.lock_catalog(catalog_lock, &request).await? };
        let lock = self.node.deadlocks().with_deadlock_detection(self.id, acquire).await?;
        let base = self.node.catalog.current.load_full();
        let mut state = self.catalog_state.lock();
        if self.options.isolation != Isolation::ReadCommitted && !state.can_adopt(&base) {
            return Err(Error::new(
                ErrorKind::SerializationFailure,
                "could not serialize access due to a concurrent catalog change",
            )
            .hint("The transaction might succeed if retried."));
        }
        let ddl = CatalogOverlay::new(base.clone(), lock);
        *state = CatalogState { definitions: base, ddl: Some(ddl.clone()) };
        Ok(ddl)
    }

    /// Acquires a table lock unless it is already held.
    pub(super) async fn acquire_table_lock(&self, table: RelationId, lock: TableLock) -> Result<()> {
        let held = self.lock_set.table_locks.lock().iter().find(|h| h.table == table).map(|h| h.lock);
        if matches!((held, lock), (Some(TableLock::Exclusive), _) | (Some(TableLock::Write), TableLock::Write)) {
            return Ok(());
        }
        self.branches.admit_for(table).await?;
        let acquire = async {
            self.acquire_cluster_lock(table, lock).await?;
            let is_deadlocked = || self.node.deadlocks().detect_local_deadlock(self.id);
            let request =
                TableLockRequest { owner: self.id, timeout: self.options.lock_timeout, is_deadlocked: &is_deadlocked };
            if held.is_some() {
                return self.node.table_locks.upgrade(&self.lock_set.table_locks, table, &request).await;
            }
            let lock = self.node.table_locks.lock(table, lock, &request).await?;
            let mut held = self.lock_set.table_locks.lock();
            // Another task of the statement may have acquired the lock in the meantime.
            if !held.iter().any(|h| h.table == table) {
                held.push(lock);
            }
            Ok(())
        };
        self.node.deadlocks().with_deadlock_detection(self.id, acquire).await
    }

    /// Acquires the cluster-wide lock that corresponds to a table lock.
    async fn acquire_cluster_lock(&self, table: RelationId, lock: TableLock) -> Result<()> {
        let Some(term) = &self.node.role.term else { return Ok(()) };
        let mode = match lock {
            TableLock::Write => Mode::Shared,
            TableLock::Exclusive => Mode::Exclusive,
        };
        let resource = Resource::Table(table);
        let acquire = term.lock(resource, mode, self.options.lock_timeout);
        let guard = self.wait_registered(resource, mode, acquire).await?;
        self.lock_set.cluster_locks.lock().push(guard);
        Ok(())
    }

    /// Awaits `acquire`, and meanwhile reports the transaction to the deadlock detector as waiting for a cluster-wide
    /// lock.
    async fn wait_registered<T>(&self, resource: Resource, mode: Mode, acquire: impl Future<Output = T>) -> T {
        /// Clears the awaited lock on drop.
        struct AwaitedLockGuard<'a>(&'a LockSet);
        impl Drop for AwaitedLockGuard<'_> {
            fn drop(&mut self) {
                *self.0.awaited.lock() = None;
            }
        }
        let _guard = AwaitedLockGuard(self.lock_set);
        *self.lock_set.awaited.lock() = Some((resource, mode));
        acquire.await
    }
}
