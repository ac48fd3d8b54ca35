//! A transaction's table locks, on this node and across the cluster.
//!
//! Invariant: the cluster-wide lock is taken before the local one, and both are held until the transaction ends. Only
//! the shared DDL lock, and a lock under which nothing has been done, can be released earlier.
//! Checked in `commit::admit_writer`.

use super::branches::Branches;
use super::catalog::CatalogState;
use super::lock_set::{self, AwaitedLock, LockSet};
use crate::cluster::term::Resource;
use crate::cluster::term::wire::Access;
use crate::concurrency::table_locks::{TableLockRequest, is_ddl_lock};
use crate::metadata::prepared_registry::PreparedRecord;
use crate::shared::context::NodeContext;
use crate::shared::orphans::{has_unprepared_orphan, may_have_orphans, settle_group};
use crate::sites::lost_groups::has_lost_all_members;
use atoll_model::{Error, ErrorKind, RelationId, Result, SiteId, probes};
use atoll_ports::cluster::TableLock;
use atoll_ports::site::BranchOptions;
use atoll_protocol::locks::Mode;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Interval between checks for whether a table's readers or writers have ended.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Acquires table locks and the locks of DDL, with deadlock detection.
pub(super) struct Locker<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) id: u64,
    pub(super) is_yielding: &'a AtomicBool,
    pub(super) options: &'a BranchOptions,
    pub(super) catalog_state: &'a Mutex<CatalogState>,
    pub(super) lock_set: &'a LockSet,
    pub(super) branches: Branches<'a>,
}

impl Locker<'_> {
    /// Waits until the current holders of a table's cluster-wide lock have ended.
    pub(super) async fn wait_for_writers(&self, table: RelationId) -> Result<()> {
        let detector = self.node.deadlocks();
        let mut writers = detector.writers(&[table]).await;
        let started_at = Instant::now();
        while !writers.is_empty() {
            self.pause_within_timeout(started_at).await?;
            let current = detector.writers(&[table]).await;
            writers.retain(|writer| current.contains(writer));
        }
        Ok(())
    }

    /// Pauses between two checks of a wait that began at `started_at`, or fails if it has reached the lock timeout.
    async fn pause_within_timeout(&self, started_at: Instant) -> Result<()> {
        let timeout = self.lock_set.timeout.get();
        if !timeout.is_zero() && started_at.elapsed() >= timeout {
            return Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Acquires a table lock unless it is already held.
    pub(super) async fn acquire_table_lock(&self, table: RelationId, lock: TableLock) -> Result<()> {
        if let Some(guest) = self.branches.branch_set.guest() {
            return guest.use_lock(table, lock);
        }
        if lock == TableLock::Exclusive || self.lock_set.is_postponed(table) {
            return Box::pin(self.acquire_exclusive_locks(&[table])).await;
        }
        self.lock_set.last_used.store(table.0, Ordering::Relaxed);
        self.branches.catalog.check_unchanged_since_snapshot(table)?;
        if !lock_set::try_lock(self.node, self.lock_set, Access::Write(table)) {
            Box::pin(self.pass_gates(Access::Write(table))).await?;
        }
        if !self.lock_set.holds(table, lock) {
            let has_locked = |id: RelationId| self.lock_set.table_locks.lock().iter().any(|h| h.table == id);
            if self.node.writer_gate.stops(table, has_locked) {
                Box::pin(self.node.writer_gate.wait(table, has_locked, self.lock_set.timeout.get())).await;
            }
            self.branches.admit_for(table).await?;
            self.acquire(table, lock).await?;
        }
        Ok(())
    }

    /// Acquires an exclusive lock unless it is already held. New writers wait behind the request.
    pub(super) async fn queue_for_exclusive_lock(&self, table: RelationId) -> Result<()> {
        if let Some(guest) = self.branches.branch_set.guest() {
            return guest.use_lock(table, TableLock::Exclusive);
        }
        self.branches.catalog.check_unchanged_since_snapshot(table)?;
        if !self.lock_set.holds(table, TableLock::Exclusive) {
            self.branches.admit_for(table).await?;
            self.acquire(table, TableLock::Exclusive).await?;
        }
        // The lock stays held if this wait fails, so holding it does not show that the wait has ended.
        if !self.lock_set.without_prepared.lock().contains(&table) && !self.has_created(table) {
            Box::pin(self.wait_for_prepared(Some(table))).await?;
            Box::pin(self.wait_for_orphans(table)).await?;
            self.lock_set.without_prepared.lock().insert(table);
        }
        Ok(())
    }

    pub(super) fn has_created(&self, table: RelationId) -> bool {
        self.catalog_state.lock().ddl.as_ref().is_some_and(|ddl| ddl.has_created(table))
    }

    /// Lists the prepared transactions. A node without a majority cannot use their rows, and lists none.
    pub(super) async fn prepared(&self) -> Result<Vec<PreparedRecord>> {
        if self.node.role.minority.is_some() {
            return Ok(vec![]);
        }
        self.node.prepared.list(&self.node.home).await
    }

    /// Waits for the prepared transactions that have written to a table, or for all. The caller must keep out new ones.
    pub(super) async fn wait_for_prepared(&self, table: Option<RelationId>) -> Result<()> {
        let started_at = Instant::now();
        loop {
            let mut records = self.prepared().await?;
            records.retain(|record| table.is_none_or(|table| record.written.contains(&table)));
            let Some(record) = records.pop() else { return Ok(()) };
            let detail = || format!("Prepared transaction \"{}\" holds a conflicting lock.", record.info.gid);
            self.pause_within_timeout(started_at).await.map_err(|error| error.detail(detail()))?;
        }
    }

    /// Waits for the commits that failed nodes have left in a table's replica groups. They have lost their table locks,
    /// and would write to replicas or indexes of an outdated definition.
    ///
    /// A table must remain droppable if its group is lost. A group that is not settled here is therefore awaited only
    /// if the transaction uses it.
    pub(super) async fn wait_for_orphans(&self, table: RelationId) -> Result<()> {
        let started_at = Instant::now();
        let mut sites: BTreeSet<SiteId> = BTreeSet::new();
        if let Some(definition) = self.node.catalog.latest().tables().get(&table) {
            for fragment in definition.fragments.iter().chain(definition.target_fragments()) {
                sites.extend(fragment.written_replicas());
            }
        }
        for site in sites {
            // Each group that cannot respond would cost a timeout, while the table's writers wait.
            while !has_lost_all_members(self.node.role.term.as_ref(), &self.node.catalog.latest(), site)
                && has_unprepared_orphan(self.node, site).await
            {
                probes::rare("locks: an exclusive lock waits for the commit of a failed node");
                let detail = "A commit of a failed node is still in progress.";
                self.pause_within_timeout(started_at).await.map_err(|error| error.detail(detail))?;
            }
            if !may_have_orphans(self.node, site) {
                continue;
            }
            let has_branch = self.branches.existing_branch(self.node.sites.participant(site)?)?.is_some();
            if has_branch {
                settle_group(self.node, site).await?;
            } else {
                self.lock_set.unsettled_groups.lock().push(site);
            }
        }
        Ok(())
    }

    /// Requests a lock at once, without gates or admission control.
    pub(super) async fn acquire(&self, table: RelationId, lock: TableLock) -> Result<()> {
        if self.lock_set.holds(table, lock) {
            return Ok(());
        }
        self.lock_set.last_used.store(table.0, Ordering::Relaxed);
        let held = self.lock_set.mode(table);
        if self.has_created(table) || is_ddl_lock(table) || lock == TableLock::Exclusive {
            self.lock_set.transient.lock().push(table);
        }
        let acquire = async {
            if !self.branches.catalog.is_private(table) {
                self.acquire_cluster_lock(table, lock).await?;
            }
            let is_deadlocked = || self.node.deadlocks().detect_local_deadlock(self.id);
            let request = TableLockRequest {
                owner: self.id,
                timeout: self.lock_set.timeout.get(),
                is_deadlocked: &is_deadlocked,
            };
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
        self.node.deadlocks().with_deadlock_detection(self.id, pin!(acquire)).await
    }

    /// Acquires the cluster-wide lock that corresponds to a table lock.
    async fn acquire_cluster_lock(&self, table: RelationId, lock: TableLock) -> Result<()> {
        let Some(term) = &self.node.role.term else { return Ok(()) };
        let mode = match lock {
            TableLock::Write => Mode::Shared,
            TableLock::Exclusive => Mode::Exclusive,
        };
        let resource = Resource::Table(table);
        // A node must request even a free lock. Only a deadlock check finds a conflict.
        let registered = self.lock_set.register_wait(AwaitedLock { lock: (resource, mode), has_conflict: false });
        let guard = term.lock(resource, mode, self.lock_set.timeout.get()).await?;
        drop(registered);
        self.lock_set.cluster_locks.lock().push(guard);
        Ok(())
    }

    /// Awaits `acquire`, and meanwhile reports the transaction to the deadlock detector as waiting for a cluster-wide
    /// lock.
    pub(super) async fn wait_registered<T>(
        &self,
        resource: Resource,
        mode: Mode,
        acquire: impl Future<Output = T>,
    ) -> T {
        let _registered = self.lock_set.register_wait(AwaitedLock { lock: (resource, mode), has_conflict: true });
        acquire.await
    }
}
