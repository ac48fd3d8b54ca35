//! A transaction's table locks and its catalog lock, on this node and across the cluster.
//!
//! Invariant: the cluster-wide lock is taken before the local one, and both are held until the transaction ends. Only
//! the catalog lock can be released earlier, after changes to temporary objects.

use super::branches::Branches;
use super::catalog::CatalogState;
use super::pending_catalog::CatalogOverlay;
use super::temporary_ddl::concurrent_change_error;
use crate::admission::BYPASS_TIMEOUT;
use crate::catalog::CatalogLockGuard;
use crate::context::NodeContext;
use crate::table_locks::{TableLockGuard, TableLockRequest};
use crate::term::{self, Resource};
use atoll_model::{Error, ErrorKind, FragmentId, RelationId, Result, SiteId};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::{BranchOptions, Isolation};
use atoll_protocol::locks::Mode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a transaction that needs the catalog lock again leaves it to the holder to resolve a deadlock.
const RELOCK_DEADLOCK_DELAY: Duration = Duration::from_secs(3);
/// Interval between checks for whether a table's writers have ended.
const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The locks that a transaction holds or waits for.
#[derive(Default)]
pub(super) struct LockSet {
    /// Table locks on this node.
    table_locks: Mutex<Vec<TableLockGuard>>,
    /// The cluster-wide locks that correspond to the table locks.
    cluster_locks: Mutex<Vec<term::ClusterLockGuard>>,
    /// The cluster-wide lock that the transaction is waiting for.
    awaited: Mutex<Option<term::ClusterLock>>,
    /// For replicas of exclusively locked tables, true if the snapshot has their latest rows.
    pub(super) current_replicas: Mutex<BTreeMap<(SiteId, FragmentId), bool>>,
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

    /// Releases the catalog lock if the transaction has changed only temporary objects, and has locked no others.
    pub(super) fn unlock_after_temporary_ddl(&self) {
        let Some(ddl) = self.catalog_state.lock().ddl.clone() else { return };
        let is_permanent =
            |id| ddl.current.relation_name(id).is_some_and(|own| !ddl.current.is_temporary(own.schema()));
        let excludes_others = |held: &TableLockGuard| held.lock == TableLock::Exclusive && is_permanent(held.table);
        if ddl.is_temporary()
            && self.options.isolation == Isolation::ReadCommitted
            && !self.lock_set.table_locks.lock().iter().any(excludes_others)
        {
            self.node.table_locks.forget_catalog_holder(self.id);
            ddl.lock.lock().take();
        }
    }

    /// Acquires the catalog lock again if the commit needs it.
    pub(super) async fn lock_for_commit(&self) -> Result<()> {
        let is_temporary = self.catalog_state.lock().ddl.as_ref().is_some_and(CatalogOverlay::is_temporary);
        if is_temporary { Box::pin(self.lock_catalog()).await } else { Ok(()) }
    }

    /// Returns the transaction's catalog overlay, which then holds the catalog lock and has the latest catalog.
    pub(super) async fn catalog_overlay(&self) -> Result<CatalogOverlay> {
        let existing = self.catalog_state.lock().ddl.clone();
        let ddl = if let Some(mut ddl) = existing {
            if !ddl.is_locked() {
                let lock = self.acquire_catalog_lock(RELOCK_DEADLOCK_DELAY).await?;
                *ddl.lock.lock() = Some(lock);
            }
            ddl.rebase(self.node.catalog.current.load_full())?;
            ddl
        } else {
            let lock = self.acquire_catalog_lock(Duration::ZERO).await?;
            let base = self.node.catalog.current.load_full();
            if self.options.isolation != Isolation::ReadCommitted && !self.catalog_state.lock().can_adopt(&base) {
                return Err(concurrent_change_error());
            }
            CatalogOverlay::new(base, lock)
        };
        *self.catalog_state.lock() = CatalogState { definitions: ddl.current.clone(), ddl: Some(ddl.clone()) };
        Ok(ddl)
    }

    async fn acquire_catalog_lock(&self, deadlock_delay: Duration) -> Result<CatalogLockGuard> {
        // Wait only briefly for an admission permit, because the change may not involve external databases. Idle
        // transactions on those databases must not block DDL.
        self.branches.admit(BYPASS_TIMEOUT, true).await?;
        let started_at = Instant::now();
        let is_deadlocked =
            || started_at.elapsed() >= deadlock_delay && self.node.deadlocks().detect_local_deadlock(self.id);
        let request =
            TableLockRequest { owner: self.id, timeout: self.options.lock_timeout, is_deadlocked: &is_deadlocked };
        let catalog_lock = self.wait_registered(Resource::Catalog, Mode::Exclusive, self.node.catalog.lock());
        let acquire = async { self.node.table_locks.lock_catalog(catalog_lock, &request).await? };
        self.node.deadlocks().with_deadlock_detection(self.id, acquire).await
    }

    /// Waits until the current holders of a table's cluster-wide lock have ended.
    pub(super) async fn wait_for_writers(&self, table: RelationId) -> Result<()> {
        let (detector, timeout) = (self.node.deadlocks(), self.options.lock_timeout);
        let (mut writers, started_at) = (detector.writers(&[table]).await, Instant::now());
        while !writers.is_empty() {
            if !timeout.is_zero() && started_at.elapsed() >= timeout {
                return Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout"));
            }
            tokio::time::sleep(WRITER_POLL_INTERVAL).await;
            let current = detector.writers(&[table]).await;
            writers.retain(|writer| current.contains(writer));
        }
        Ok(())
    }

    /// Acquires a table lock unless it is already held.
    pub(super) async fn acquire_table_lock(&self, table: RelationId, lock: TableLock) -> Result<()> {
        let held = self.lock_set.table_locks.lock().iter().find(|h| h.table == table).map(|h| h.lock);
        if matches!((held, lock), (Some(TableLock::Exclusive), _) | (Some(TableLock::Write), TableLock::Write)) {
            return Ok(());
        }
        let has_locked = |id: RelationId| self.lock_set.table_locks.lock().iter().any(|h| h.table == id);
        if lock == TableLock::Write && self.node.writer_gate.stops(table, has_locked) {
            Box::pin(self.node.writer_gate.wait(table, has_locked)).await;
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
