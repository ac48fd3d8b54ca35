//! The locks that order DDL.
//!
//! Most DDL locks its [`Footprint`] and shares the *DDL lock*. It takes the catalog lock only to allocate IDs and to
//! commit. Other DDL holds both the DDL lock and the catalog lock exclusively until it ends.
//!
//! A transaction does not upgrade the DDL lock. It releases it, and afterwards checks the changes that have committed
//! meanwhile.
//!
//! Invariant: a catalog is published before its transaction's locks are released, so the next holder sees it.
//! Checked in `commit::on_outcome`, `pending_catalog::publish`.

use super::locks::Locker;
use super::pending_catalog::{CatalogOverlay, concurrent_change_error};
use super::snapshot_catalog::SnapshotCatalog;
use crate::cluster::term::Resource;
use crate::concurrency::admission::BYPASS_TIMEOUT;
use crate::concurrency::table_locks::{DDL_LOCK, TableLockRequest, ddl_lock_id, log_switch_lock_id};
use crate::shared::catalog::CatalogLockGuard;
use atoll_model::{Catalog, DdlScope, Footprint, Result, SiteId};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::Isolation;
use atoll_protocol::locks::Mode;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Locker<'_> {
    /// Excludes all other DDL until the transaction ends.
    pub(super) async fn lock_catalog(&self) -> Result<()> {
        self.catalog_overlay().await.map(drop)
    }

    /// Like [`Locker::lock_catalog`], unless the transaction locks single objects.
    pub(super) async fn lock_undeclared(&self) -> Result<()> {
        if self.lock_set.ddl.lock().declares_footprints { Ok(()) } else { self.lock_catalog().await }
    }

    /// Like [`Locker::lock_catalog`], and returns the transaction's overlay, which then has the latest catalog.
    pub(super) async fn catalog_overlay(&self) -> Result<CatalogOverlay> {
        if !self.branches.catalog.holds_catalog_lock() {
            Box::pin(self.acquire_ddl_lock(TableLock::Exclusive)).await?;
            let lock = self.acquire_catalog_lock(self.lock_set.timeout.get()).await?;
            self.adopt_latest()?;
            self.catalog_state.lock().overlay().hold(lock);
        }
        Ok(self.catalog_state.lock().overlay().clone())
    }

    /// Locks the footprint of a statement. Returns true if the statement must be bound again.
    pub(super) async fn lock_statement(&self, footprint: &Footprint) -> Result<bool> {
        self.lock_set.ddl.lock().declares_footprints = true;
        let view = &self.branches.catalog;
        if view.is_private_change(footprint) {
            return Ok(false);
        }
        let version = view.definitions().version();
        if footprint.scope != DdlScope::Objects {
            self.lock_catalog().await?;
        } else if !view.holds_catalog_lock() {
            let had_ddl_lock = self.shares_ddl_lock();
            let acquired = self.acquire_objects(footprint).await?;
            // This comes last, so that a waiter does not keep the holder of an object from locking the whole catalog.
            self.acquire_ddl_lock(TableLock::Write).await?;
            self.record_members().await?;
            let is_unprotected = !had_ddl_lock || !acquired.locks.is_empty();
            let unprotected = if had_ddl_lock { &acquired } else { footprint };
            if (is_unprotected && self.can_adopt_freely()) || self.has_missed_change_to(unprotected) {
                self.adopt_latest()?;
            }
            self.record_held(acquired);
        }
        // After the end of the term, locks that are already held protect nothing, and the catalog stops advancing. The
        // side transactions of an online change meanwhile continue in the next term.
        if let Some(term) = &self.node.role.term {
            term.confirm_lease().await?;
        }
        self.catalog_state.lock().overlay().share_if_needed(footprint);
        Ok(view.definitions().version() != version)
    }

    /// Locks what a command needs beyond its statement's footprint, such as the name of a staging table.
    pub(super) async fn lock_command(&self, footprint: &Footprint) -> Result<()> {
        let acquired = self.acquire_objects(footprint).await?;
        if !acquired.locks.is_empty() {
            let base = self.catalog_state.lock().overlay().base.clone();
            self.check_unaffected_since(&base, &acquired)?;
            self.record_held(acquired);
        }
        Ok(())
    }

    pub(super) fn shares_ddl_lock(&self) -> bool {
        self.lock_set.mode(DDL_LOCK) == Some(TableLock::Write)
    }

    /// Acquires the catalog lock if the commit needs it, and moves the changes to the latest catalog.
    pub(super) async fn lock_for_commit(&self) -> Result<()> {
        let has_changes = self.catalog_state.lock().ddl.as_ref().is_some_and(CatalogOverlay::has_changes);
        if has_changes { Box::pin(self.lock_and_merge()).await } else { Ok(()) }
    }

    async fn lock_and_merge(&self) -> Result<()> {
        if !self.branches.catalog.holds_catalog_lock() {
            self.acquire_ddl_lock(TableLock::Write).await?;
            let lock = self.lock_catalog_briefly().await?;
            self.catalog_state.lock().overlay().hold(lock);
        }
        self.catalog_state.lock().overlay().rebase(self.node.catalog.current.load_full())?;
        let log = self.catalog_state.lock().overlay().shared.logging().id();
        if log != self.node.catalog.latest().logging().id() {
            // A prepared transaction has captured its changes for the current log, or not at all.
            self.acquire(log_switch_lock_id(), TableLock::Exclusive).await?;
            self.wait_for_prepared(None).await?;
        }
        self.check_nodes_stayed()
    }

    /// Records the other nodes for [`Locker::check_nodes_stayed`].
    async fn record_members(&self) -> Result<()> {
        let is_recorded = self.lock_set.ddl.lock().members.is_some();
        let Some(term) = self.node.role.term.as_ref().filter(|_| !is_recorded) else { return Ok(()) };
        // The lock is granted once a node that has already failed is removed.
        let _lock = self.lock_catalog_briefly().await?;
        self.lock_set.ddl.lock().members = Some(term.other_members());
        Ok(())
    }

    /// Checks that no node with a replica of an altered table has left the term. It may have written to the table in
    /// minority mode, which only the catalog lock prevents.
    fn check_nodes_stayed(&self) -> Result<()> {
        let Some(term) = &self.node.role.term else { return Ok(()) };
        let mut left = self.lock_set.ddl.lock().members.clone().unwrap_or_default();
        let members = term.other_members();
        left.retain(|member| !members.contains(member));
        let ddl = self.catalog_state.lock().overlay().clone();
        let has_left = |id: SiteId| {
            ddl.base.sites().get(&id).is_some_and(|site| left.iter().any(|member| site.node() == Some(member.node)))
        };
        let mut altered = ddl.base.tables().updated_since(ddl.shared.tables()).flat_map(|(_, table)| &table.fragments);
        if altered.any(|fragment| fragment.all_replicas().any(has_left)) {
            return Err(concurrent_change_error().detail("A node that stores an altered table has left the cluster."));
        }
        Ok(())
    }

    /// Allocates consecutive IDs for shared objects, and returns the first. The caller must hold the DDL lock.
    pub(super) async fn allocate_ids(&self, count: u32) -> Result<u32> {
        if self.branches.catalog.holds_catalog_lock() {
            return Ok(self.node.catalog.allocate_ids(count));
        }
        let _lock = self.lock_catalog_briefly().await?;
        Ok(self.node.catalog.allocate_ids(count))
    }

    /// Acquires the catalog lock under the shared DDL lock. No holder then waits for a client, so there is no timeout.
    async fn lock_catalog_briefly(&self) -> Result<CatalogLockGuard> {
        let lock = self.acquire_catalog_lock(Duration::ZERO).await?;
        self.node.table_locks.forget_catalog_holder(self.id);
        Ok(lock)
    }

    pub(super) async fn acquire_catalog_lock(&self, timeout: Duration) -> Result<CatalogLockGuard> {
        let is_deadlocked = || self.node.deadlocks().detect_local_deadlock(self.id);
        let request = TableLockRequest { owner: self.id, timeout, is_deadlocked: &is_deadlocked };
        let catalog_lock = self.wait_registered(Resource::Catalog, Mode::Exclusive, self.node.catalog.lock());
        let acquire = async { self.node.table_locks.lock_catalog(catalog_lock, &request).await? };
        Box::pin(self.node.deadlocks().with_deadlock_detection(self.id, acquire)).await
    }

    async fn acquire_ddl_lock(&self, lock: TableLock) -> Result<()> {
        self.node.role.check_majority()?;
        if lock == TableLock::Exclusive {
            // Wait only briefly for an admission permit, because the change may not involve external databases. Idle
            // transactions on those databases must not block DDL.
            self.branches.admit(BYPASS_TIMEOUT, true).await?;
            if self.shares_ddl_lock() {
                // An upgrade would deadlock with every other request for the exclusive lock.
                self.lock_set.ddl.lock().unguarded_since = Some(self.node.catalog.latest());
                self.lock_set.unlock(DDL_LOCK);
            } else if self.is_yielding.load(Ordering::Relaxed) {
                // The request would outlive its timeout, and all new DDL would queue behind it.
                self.wait_for_writers(DDL_LOCK).await?;
            }
        }
        Box::pin(self.acquire(DDL_LOCK, lock)).await?;
        let has_changes = self.catalog_state.lock().overlay().has_changes();
        let mut state = self.lock_set.ddl.lock();
        if let Some(since) = state.unguarded_since.as_ref().filter(|_| has_changes) {
            self.check_unaffected_since(since, &state.held).inspect_err(|_| self.lock_set.unlock(DDL_LOCK))?;
        }
        state.unguarded_since = None;
        Ok(())
    }

    /// Acquires the locks of a footprint, and returns those that are new.
    async fn acquire_objects(&self, footprint: &Footprint) -> Result<Footprint> {
        self.node.role.check_majority()?;
        let mut acquired = Footprint::default();
        for (lock, is_exclusive) in &footprint.locks {
            let is_held = self.lock_set.ddl.lock().held.has_lock(lock, *is_exclusive);
            if is_held || self.catalog_state.lock().overlay().is_invisible_to_others(lock) {
                continue;
            }
            let mode = if *is_exclusive { TableLock::Exclusive } else { TableLock::Write };
            Box::pin(self.acquire(ddl_lock_id(lock), mode)).await?;
            acquired.lock(lock.clone(), *is_exclusive);
        }
        Ok(acquired)
    }

    /// Records locks under which the transaction's catalog is known to be current.
    fn record_held(&self, acquired: Footprint) {
        self.lock_set.ddl.lock().held.locks.extend(acquired.locks);
    }

    /// Returns true if the latest catalog describes all rows that the transaction can read.
    fn can_adopt_freely(&self) -> bool {
        self.is_free_of_snapshot() || self.catalog_state.lock().can_adopt(&self.node.catalog.current.load())
    }

    fn is_free_of_snapshot(&self) -> bool {
        self.options.isolation == Isolation::ReadCommitted
            || (self.branches.snapshot_state.current().is_none() && self.branches.branch_set.is_empty())
    }

    /// Returns true if the commits that an older snapshot lacks may concern a footprint, or its privileges.
    fn has_missed_change_to(&self, footprint: &Footprint) -> bool {
        if self.options.isolation == Isolation::ReadCommitted {
            return false;
        }
        let base = self.catalog_state.lock().committed().clone();
        let missed = Footprint::between(&base, &self.node.catalog.latest());
        missed.conflicts_with(footprint) || missed.changes_privileges() || missed.scope == DdlScope::Catalog
    }

    /// Switches to the latest catalog. If that is [newer than the snapshot](super::snapshot_catalog), the tables
    /// that have changed become unavailable.
    fn adopt_latest(&self) -> Result<()> {
        let is_free = self.is_free_of_snapshot();
        let mut state = self.catalog_state.lock();
        let latest = self.node.catalog.current.load_full();
        if !is_free && !state.can_adopt(&latest) {
            self.branches.snapshot_state.catalog.get_or_init(|| SnapshotCatalog(state.committed().clone()));
        }
        state.refresh(&latest)
    }

    /// Checks that the commits since a catalog are unrelated to a footprint.
    fn check_unaffected_since(&self, since: &Catalog, footprint: &Footprint) -> Result<()> {
        let latest = self.node.catalog.latest();
        let mut committed = Footprint::between(since, &latest);
        committed.discard_unrelated_texts(&latest, footprint);
        if committed.conflicts_with(footprint) { Err(concurrent_change_error()) } else { Ok(()) }
    }
}
