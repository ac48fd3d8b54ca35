//! The table locks and cluster locks that a transaction holds. The handlers in `locks` and `ddl_locks` acquire them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use atoll_model::{Catalog, Footprint, FragmentId, RelationId, SiteId};
use atoll_ports::cluster::{Attaching, TableLock};
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::site::LockTimeout;
use atoll_protocol::Incarnation;
use atoll_protocol::locks::Mode;
use parking_lot::Mutex;

use crate::cluster::term::wire::Access;
use crate::cluster::term::{self, Resource};
use crate::concurrency::reader_gates::{GateGuard, Ticket};
use crate::concurrency::table_locks::{TableLockGuard, TableLockManager, is_ddl_lock};
use crate::shared::context::NodeContext;

/// The accesses of a transaction, and those from which it excludes others.
#[derive(Default)]
pub(super) struct AccessLocks {
    pub(super) held: BTreeSet<Access>,
    /// The accesses for which the transaction waits, each with the last gate that is ahead of it.
    pub(super) awaited: Vec<(Access, Ticket)>,
    pub(super) gates: BTreeMap<Access, GateGuard>,
}

impl AccessLocks {
    /// Returns true if the transaction has an access, or is queued for it ahead of the gate with this ticket.
    pub(super) fn precedes(&self, access: Access, ticket: Ticket) -> bool {
        self.held.contains(&access) || self.awaited.iter().any(|own| own.0 == access && own.1 < ticket)
    }

    pub(super) fn relations(&self) -> BTreeSet<RelationId> {
        self.held.iter().map(|access| access.relation()).collect()
    }
}

/// What a transaction has locked for its DDL.
#[derive(Default)]
pub(super) struct DdlLockState {
    /// True if the transaction's statements declare their footprints.
    pub(super) declares_footprints: bool,
    pub(super) held: Footprint,
    /// The committed catalog at the time when the transaction gave up the shared DDL lock.
    pub(super) unguarded_since: Option<Arc<Catalog>>,
    /// The other nodes at the time when the transaction first shared the DDL lock.
    pub(super) members: Option<Vec<Incarnation>>,
}

/// A cluster-wide lock that a transaction does not have yet.
#[derive(Clone, Copy)]
pub(super) struct AwaitedLock {
    pub(super) lock: term::ClusterLock,
    /// False while the transaction may only be waiting for the lock manager's response.
    pub(super) has_conflict: bool,
}

/// Clears the awaited lock on drop.
pub(super) struct AwaitedLockGuard<'a>(&'a LockSet);

impl Drop for AwaitedLockGuard<'_> {
    fn drop(&mut self) {
        *self.0.awaited.lock() = None;
    }
}

/// The locks that a transaction holds or waits for.
#[derive(Default)]
pub(super) struct LockSet {
    pub(super) timeout: LockTimeout,
    /// True if exclusive locks are requested without [draining](super::writer_drain) the writers first.
    pub(super) queues_at_once: AtomicBool,
    /// The ID of the lock that was last requested, even if it was already held.
    pub(super) last_used: AtomicU32,
    /// Table locks on this node.
    pub(super) table_locks: Mutex<Vec<TableLockGuard>>,
    /// The cluster-wide locks that correspond to the table locks.
    pub(super) cluster_locks: RareMutex<Vec<term::ClusterLockGuard>>,
    /// The locks whose entries are removed when the transaction ends, because it may be their last user.
    pub(super) transient: RareMutex<Vec<RelationId>>,
    pub(super) ddl: Mutex<DdlLockState>,
    pub(super) accesses: Mutex<AccessLocks>,
    /// The exclusively locked tables to which no prepared transaction has written.
    pub(super) without_prepared: Mutex<BTreeSet<RelationId>>,
    /// The replica groups of exclusively locked tables that may still complete a commit of a failed node.
    pub(super) unsettled_groups: RareMutex<Vec<SiteId>>,
    /// Set while the running statement attaches a partition.
    pub(super) attaching: RareMutex<Option<Attaching>>,
    /// The tables that the transaction has changed before it locked them (`schema/postponed_locks.rs`).
    pub(super) postponed: RareMutex<Vec<RelationId>>,
    /// The cluster-wide lock that the transaction is waiting for.
    pub(super) awaited: Mutex<Option<AwaitedLock>>,
    /// For replicas of exclusively locked tables, true if the snapshot has their latest rows.
    pub(super) current_replicas: Mutex<BTreeMap<(SiteId, FragmentId), bool>>,
}

impl LockSet {
    pub(super) fn new(timeout: Duration) -> Self {
        LockSet { timeout: LockTimeout::new(timeout), ..LockSet::default() }
    }

    /// Returns true if no table is locked.
    pub(super) fn is_empty(&self) -> bool {
        self.table_locks.lock().iter().all(|held| is_ddl_lock(held.table))
    }

    pub(super) fn locked_tables(&self) -> Vec<RelationId> {
        self.table_locks.lock().iter().map(|held| held.table).collect()
    }

    pub(super) fn mode(&self, id: RelationId) -> Option<TableLock> {
        self.table_locks.lock().iter().find(|held| held.table == id).map(|held| held.lock)
    }

    pub(super) fn holds(&self, id: RelationId, lock: TableLock) -> bool {
        self.mode(id).is_some_and(|held| held == TableLock::Exclusive || held == lock)
    }

    /// Returns true if each lock on a shared table has its cluster-wide counterpart, or the server is standalone.
    pub(super) fn has_cluster_locks(&self, node: &NodeContext) -> bool {
        let catalog = node.catalog.latest();
        let (held, _) = self.cluster_locks();
        let is_covered = |id: RelationId| {
            let is_held = |mode: Mode| held.contains(&(Resource::Table(id), mode));
            is_held(Mode::Exclusive) || (is_held(Mode::Shared) && !self.holds(id, TableLock::Exclusive))
        };
        let mut shared = self.locked_tables().into_iter().filter(|id| catalog.tables().contains_key(id));
        node.role.term.is_none() || shared.all(is_covered)
    }

    pub(super) fn is_postponed(&self, id: RelationId) -> bool {
        self.postponed.is_used_and(|tables| tables.contains(&id))
    }

    pub(super) fn unlock(&self, id: RelationId) {
        self.accesses.lock().held.remove(&Access::Write(id));
        self.table_locks.lock().retain(|held| held.table != id);
        self.cluster_locks.lock().retain(|held| held.lock().0 != Resource::Table(id));
    }

    /// Returns the cluster-wide table locks that are held, and the lock that is awaited.
    pub(super) fn cluster_locks(&self) -> (Vec<term::ClusterLock>, Option<term::ClusterLock>) {
        let held = self.cluster_locks.lock().iter().map(term::ClusterLockGuard::lock).collect();
        (held, self.awaited.lock().map(|awaited| awaited.lock))
    }

    /// Reports a wait for a cluster-wide lock to the deadlock detector, until the guard is dropped.
    pub(super) fn register_wait(&self, awaited: AwaitedLock) -> AwaitedLockGuard<'_> {
        *self.awaited.lock() = Some(awaited);
        AwaitedLockGuard(self)
    }

    pub(super) fn has_cluster_lock_conflict(&self) -> bool {
        self.awaited.lock().is_some_and(|awaited| awaited.has_conflict)
    }

    pub(super) fn release_accesses(&self) {
        *self.accesses.lock() = AccessLocks::default();
    }

    pub(super) fn release(&self, manager: &TableLockManager) {
        self.release_accesses();
        self.table_locks.lock().clear();
        self.cluster_locks.if_used(Vec::clear);
        self.transient.if_used(|ids| manager.remove_unused(ids.drain(..)));
    }
}

/// Records an access, unless the transaction may have to wait.
pub(super) fn try_lock(node: &NodeContext, lock_set: &LockSet, access: Access) -> bool {
    let mut accesses = lock_set.accesses.lock();
    let is_admitted = (node.reader_gates.is_complete() && node.reader_gates.of(access).is_empty())
        || accesses.held.contains(&access)
        // The locker must wait for the holder of such a table lock anyway.
        || match access {
            Access::Read(relation) => lock_set.mode(relation).is_some(),
            Access::Write(relation) => lock_set.mode(relation) == Some(TableLock::Exclusive),
        };
    if is_admitted {
        accesses.held.insert(access);
    }
    is_admitted
}
