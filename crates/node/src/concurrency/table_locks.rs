//! Table locks: a table has either many row writers or one transaction that changes its definition. The locks of DDL
//! on objects and names are kept here too, under IDs that no table has.
//!
//! Invariants:
//!
//! - A holder of [`TableLock::Exclusive`] is the table's only writer. Checked in `try_grant`.
//! - A waiter for an exclusive lock blocks new writers, so it cannot starve. DDL therefore waits for long writers
//!   before it makes its request (`transaction/writer_drain.rs`). Test: `only_conflicting_statements_wait`.
//! - If two writers both try to upgrade, the second fails with 40P01, because they would deadlock.
//!   Test: `second_concurrent_upgrade_is_a_deadlock`.
//! - Every wait is registered, so that waiters can detect longer cycles, including those through row locks
//!   (`deadlocks.rs`). The waiter that finds itself in a cycle aborts. Tests: `reports_blockers_and_breaks_cycle`,
//!   `table_locks_exclude_readers_and_writers`.

use atoll_model::{DdlLock, Error, ErrorKind, RelationId, Result, Value, hash_values, invariant};
use atoll_ports::cluster::TableLock;
use atoll_ports::monitor::{LockInfo, LockTarget};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Time that a transaction waits before the first deadlock check.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(50);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The lock that all DDL holds, most of it in shared mode. The other locks of DDL have higher IDs.
pub(crate) const DDL_LOCK: RelationId = RelationId(1 << 30);

/// Returns the ID of a lock, which must be the same in all releases. Two names rarely share one.
pub(crate) fn ddl_lock_id(lock: &DdlLock) -> RelationId {
    let (kind, number) = match lock {
        DdlLock::Object(id) => (1, id.0),
        DdlLock::Access(id) => (2, id.0),
        DdlLock::Roles => (2, 0),
        DdlLock::Name(within, name) => (3, hash_values(&[&Value::Text(format!("{within}.{name}"))]) as u32),
    };
    RelationId(kind * DDL_LOCK.0 + number % DDL_LOCK.0)
}

/// Returns the ID of the lock that orders the transactions which exclude a relation's readers.
pub(crate) fn access_lock_id(relation: RelationId) -> RelationId {
    ddl_lock_id(&DdlLock::Name(relation.0, String::new()))
}

/// Returns the ID of the lock through which SHARE UPDATE EXCLUSIVE conflicts with itself.
pub(crate) fn share_update_lock_id(table: RelationId) -> RelationId {
    ddl_lock_id(&DdlLock::Name(table.0, "\0".to_owned()))
}

/// Returns the ID of the lock on the identifier of a prepared transaction.
pub(crate) fn prepared_lock_id(gid: &str) -> RelationId {
    ddl_lock_id(&DdlLock::Name(u32::MAX, gid.to_owned()))
}

/// Returns the ID of the lock that PREPARE TRANSACTION shares, and that turning the change log on or off needs.
pub(crate) fn log_switch_lock_id() -> RelationId {
    ddl_lock_id(&DdlLock::Name(0, String::new()))
}

/// Returns the ID of the gate that is closed while a table, or many tables of a database, are being published.
pub(crate) fn publication_gate_id(table_or_database: u32) -> RelationId {
    ddl_lock_id(&DdlLock::Name(table_or_database, "\0publication".to_owned()))
}

/// Returns the ID of the lock under which a node reserves public transaction IDs.
pub(crate) fn id_block_lock_id() -> RelationId {
    ddl_lock_id(&DdlLock::Name(0, "\0transaction IDs".to_owned()))
}

pub(crate) fn is_ddl_lock(id: RelationId) -> bool {
    id >= DDL_LOCK
}

/// A transaction's number.
type Owner = u64;

#[derive(Default)]
struct LockState {
    writers: Vec<Owner>,
    exclusive: Option<Owner>,
    /// Transactions waiting for an exclusive lock.
    exclusive_waiters: Vec<Owner>,
    /// True if one of the writers is waiting to upgrade to an exclusive lock.
    upgrading: bool,
}

#[derive(Default)]
struct LockEntry {
    state: Mutex<LockState>,
    changed: Notify,
}

impl LockEntry {
    /// Returns true if `try_acquire` has taken the lock.
    fn try_grant(&self, try_acquire: impl FnOnce(&mut LockState) -> bool) -> bool {
        let mut state = self.state.lock();
        let is_granted = try_acquire(&mut state);
        invariant!(state.exclusive.is_none() || state.writers.is_empty(), "an exclusive lock excludes all writers");
        is_granted
    }
}

/// The lock that a transaction is waiting for.
enum Wait {
    Table(Arc<LockEntry>, TableLock),
    /// The catalog lock.
    Catalog,
    /// A lock that is kept elsewhere, with the transactions on this node that block it.
    Access {
        relation: RelationId,
        is_exclusive: bool,
        blockers: Vec<Owner>,
    },
}

/// The locks of all tables. Has one entry for each table that this process has written to.
#[derive(Default)]
pub(crate) struct TableLockManager {
    entries: RwLock<HashMap<RelationId, Arc<LockEntry>>>,
    waits: Mutex<HashMap<Owner, Wait>>,
    /// The last transaction to acquire the catalog lock. A stale value is harmless, because a finished transaction
    /// waits for nothing.
    catalog_holder: AtomicU64,
    /// Held during a deadlock check.
    pub(crate) deadlock_check: Mutex<()>,
}

/// A table lock that is released on drop.
pub(crate) struct TableLockGuard {
    entry: Arc<LockEntry>,
    owner: Owner,
    pub(crate) table: RelationId,
    pub(crate) lock: TableLock,
}

/// The parameters of a lock request.
pub(crate) struct TableLockRequest<'a> {
    pub(crate) owner: Owner,
    /// The lock timeout. Zero means no timeout.
    pub(crate) timeout: Duration,
    /// Returns true if the owner is deadlocked.
    pub(crate) is_deadlocked: &'a (dyn Fn() -> bool + Send + Sync),
}

impl TableLockManager {
    fn entry(&self, table: RelationId) -> Arc<LockEntry> {
        if let Some(entry) = self.entries.read().get(&table) {
            return entry.clone();
        }
        self.entries.write().entry(table).or_default().clone()
    }

    /// Removes the entries of these IDs, unless they are in use.
    pub(crate) fn remove_unused(&self, ids: impl IntoIterator<Item = RelationId>) {
        for id in ids {
            let mut entries = self.entries.write();
            if entries.get(&id).is_some_and(|entry| Arc::strong_count(entry) == 1) {
                entries.remove(&id);
            }
        }
    }

    /// Returns the transactions that hold a lock on a table.
    pub(crate) fn holders(&self, table: RelationId) -> Vec<Owner> {
        let Some(entry) = self.entries.read().get(&table).cloned() else { return vec![] };
        let state = entry.state.lock();
        state.writers.iter().copied().chain(state.exclusive).collect()
    }

    /// Returns the table locks that each transaction holds or waits for.
    pub(crate) fn list(&self) -> HashMap<Owner, Vec<LockInfo>> {
        let mut entries = self.entries.read().clone();
        entries.retain(|id, _| !is_ddl_lock(*id));
        let mut locks: HashMap<Owner, Vec<LockInfo>> = HashMap::new();
        let mut add = |owner, table, is_exclusive, is_granted| {
            locks.entry(owner).or_default().push(LockInfo {
                target: LockTarget::Table(table),
                is_exclusive,
                is_granted,
            });
        };
        for (table, entry) in &entries {
            let state = entry.state.lock();
            state.writers.iter().for_each(|owner| add(*owner, *table, false, true));
            state.exclusive.iter().for_each(|owner| add(*owner, *table, true, true));
        }
        for (owner, wait) in &*self.waits.lock() {
            if let Wait::Access { relation, is_exclusive, .. } = wait
                && !is_ddl_lock(*relation)
            {
                add(*owner, *relation, *is_exclusive, false);
            }
            if let Wait::Table(awaited, lock) = wait
                && let Some((table, _)) = entries.iter().find(|(_, entry)| Arc::ptr_eq(entry, awaited))
            {
                add(*owner, *table, *lock == TableLock::Exclusive, false);
            }
        }
        locks
    }

    /// Acquires a lock that the caller does not hold yet.
    pub(crate) async fn lock(
        &self,
        table: RelationId,
        lock: TableLock,
        request: &TableLockRequest<'_>,
    ) -> Result<TableLockGuard> {
        let entry = self.entry(table);
        let owner = request.owner;
        match lock {
            TableLock::Write => {
                let try_acquire = |s: &mut LockState| {
                    let free = s.exclusive.is_none() && s.exclusive_waiters.is_empty();
                    if free {
                        s.writers.push(owner);
                    }
                    free
                };
                self.acquire(&entry, lock, request, try_acquire).await?;
            }
            TableLock::Exclusive => {
                let try_acquire = |s: &mut LockState| {
                    let free = s.exclusive.is_none() && s.writers.is_empty();
                    if free {
                        s.exclusive = Some(owner);
                    }
                    free
                };
                entry.state.lock().exclusive_waiters.push(owner);
                let _waiting = ExclusiveWaitGuard(&entry, owner);
                self.acquire(&entry, lock, request, try_acquire).await?;
            }
        }
        Ok(TableLockGuard { entry, owner, table, lock })
    }

    /// Upgrades a held lock to exclusive mode.
    pub(crate) async fn upgrade(
        &self,
        held: &Mutex<Vec<TableLockGuard>>,
        table: RelationId,
        request: &TableLockRequest<'_>,
    ) -> Result<()> {
        let entry = self.entry(table);
        let owner = request.owner;
        {
            let mut state = entry.state.lock();
            if state.upgrading {
                return Err(deadlock_error(
                    "Two transactions that have written to a table are both trying to change its definition.",
                ));
            }
            state.upgrading = true;
            state.exclusive_waiters.push(owner);
        }
        let waiting = UpgradeGuard(ExclusiveWaitGuard(&entry, owner));
        let try_acquire = |s: &mut LockState| {
            let is_only_writer = s.exclusive.is_none() && s.writers.iter().all(|w| *w == owner);
            if is_only_writer {
                s.writers.clear();
                s.exclusive = Some(owner);
            }
            is_only_writer
        };
        self.acquire(&entry, TableLock::Exclusive, request, try_acquire).await?;
        drop(waiting);
        if let Some(held) = held.lock().iter_mut().find(|h| h.table == table) {
            held.lock = TableLock::Exclusive;
        }
        Ok(())
    }

    async fn acquire(
        &self,
        entry: &Arc<LockEntry>,
        lock: TableLock,
        request: &TableLockRequest<'_>,
        mut try_acquire: impl FnMut(&mut LockState) -> bool,
    ) -> Result<()> {
        if entry.try_grant(&mut try_acquire) {
            return Ok(());
        }
        let _registered = self.register(request.owner, Wait::Table(entry.clone(), lock));
        let acquired = async {
            loop {
                let changed = entry.changed.notified();
                tokio::pin!(changed);
                // Register for the notification before checking, so that no change is missed.
                changed.as_mut().enable();
                if entry.try_grant(&mut try_acquire) {
                    return;
                }
                changed.await;
            }
        };
        wait_with_deadlock_checks(acquired, request).await
    }

    /// Acquires the catalog lock.
    pub(crate) async fn lock_catalog<T>(
        &self,
        lock: impl Future<Output = T>,
        request: &TableLockRequest<'_>,
    ) -> Result<T> {
        let _registered = self.register(request.owner, Wait::Catalog);
        let locked = wait_with_deadlock_checks(lock, request).await?;
        self.catalog_holder.store(request.owner, Ordering::Release);
        Ok(locked)
    }

    /// Awaits a lock that is kept elsewhere. `granted` reports its holders with [`TableLockManager::set_blockers`].
    pub(crate) async fn wait_for_access<T>(
        &self,
        relation: RelationId,
        is_exclusive: bool,
        granted: impl Future<Output = T>,
        request: &TableLockRequest<'_>,
    ) -> Result<T> {
        let _registered = self.register(request.owner, Wait::Access { relation, is_exclusive, blockers: vec![] });
        wait_with_deadlock_checks(granted, request).await
    }

    pub(crate) fn set_blockers(&self, owner: Owner, current: Vec<Owner>) {
        if let Some(Wait::Access { blockers, .. }) = self.waits.lock().get_mut(&owner) {
            *blockers = current;
        }
    }

    /// Makes a registered wait one for all holders of a table's lock. New writers do not wait behind it.
    pub(crate) fn wait_for_holders(&self, owner: Owner, table: RelationId) {
        let entry = self.entry(table);
        if let Some(wait) = self.waits.lock().get_mut(&owner) {
            *wait = Wait::Table(entry, TableLock::Exclusive);
        }
    }

    /// Records that a transaction is about to release the catalog lock, although it continues.
    pub(crate) fn forget_catalog_holder(&self, owner: Owner) {
        let _ = self.catalog_holder.compare_exchange(owner, 0, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Removes a transaction's wait from the wait-for graph.
    pub(crate) fn cancel_wait(&self, owner: Owner) {
        self.waits.lock().remove(&owner);
    }

    fn register(&self, owner: Owner, wait: Wait) -> WaitRegistration<'_> {
        self.waits.lock().insert(owner, wait);
        WaitRegistration(self, owner)
    }

    /// Returns the transactions that block `owner` on a table or catalog lock.
    pub(crate) fn blockers(&self, owner: Owner) -> Vec<Owner> {
        let waits = self.waits.lock();
        let mut blockers = match waits.get(&owner) {
            None => return vec![],
            Some(Wait::Access { blockers, .. }) => blockers.clone(),
            Some(Wait::Catalog) => vec![self.catalog_holder.load(Ordering::Acquire)],
            Some(Wait::Table(entry, lock)) => {
                let state = entry.state.lock();
                let ahead = match lock {
                    TableLock::Write => &state.exclusive_waiters,
                    TableLock::Exclusive => &state.writers,
                };
                state.exclusive.iter().chain(ahead).copied().collect()
            }
        };
        blockers.retain(|b| *b != owner);
        blockers
    }
}

/// Awaits `future`, with periodic deadlock checks and the request's timeout.
async fn wait_with_deadlock_checks<T>(future: impl Future<Output = T>, request: &TableLockRequest<'_>) -> Result<T> {
    tokio::pin!(future);
    let deadline = (!request.timeout.is_zero()).then(|| Instant::now() + request.timeout);
    let mut next_check = Instant::now() + FIRST_CHECK_DELAY;
    loop {
        let until = deadline.map_or(next_check, |deadline| deadline.min(next_check));
        if let Ok(output) = tokio::time::timeout_at(until, future.as_mut()).await {
            return Ok(output);
        }
        if (request.is_deadlocked)() {
            return Err(deadlock_error(
                "This transaction and others are waiting for each other's table and row locks.",
            )
            .hint("Retry the transaction."));
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout"));
        }
        next_check = Instant::now() + CHECK_INTERVAL;
    }
}

fn deadlock_error(detail: &str) -> Error {
    Error::new(ErrorKind::Deadlock, "deadlock detected").detail(detail.to_owned())
}

/// Unregisters a wait on drop.
struct WaitRegistration<'a>(&'a TableLockManager, Owner);

impl Drop for WaitRegistration<'_> {
    fn drop(&mut self) {
        self.0.waits.lock().remove(&self.1);
    }
}

/// Removes a waiter for an exclusive lock from the queue on drop.
struct ExclusiveWaitGuard<'a>(&'a LockEntry, Owner);

impl Drop for ExclusiveWaitGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        if let Some(position) = state.exclusive_waiters.iter().position(|w| *w == self.1) {
            state.exclusive_waiters.swap_remove(position);
        }
        drop(state);
        self.0.changed.notify_waiters();
    }
}

struct UpgradeGuard<'a>(ExclusiveWaitGuard<'a>);

impl Drop for UpgradeGuard<'_> {
    fn drop(&mut self) {
        self.0.0.state.lock().upgrading = false;
    }
}

impl Drop for TableLockGuard {
    fn drop(&mut self) {
        let wake = {
            let mut state = self.entry.state.lock();
            match self.lock {
                TableLock::Write => {
                    if let Some(position) = state.writers.iter().position(|w| *w == self.owner) {
                        state.writers.swap_remove(position);
                    }
                }
                TableLock::Exclusive => {
                    let holder = state.exclusive.take();
                    invariant!(holder == Some(self.owner), "only its holder releases the lock of table {}", self.table);
                }
            }
            !state.exclusive_waiters.is_empty() || self.lock == TableLock::Exclusive
        };
        if wake {
            self.entry.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: RelationId = RelationId(1);
    const U: RelationId = RelationId(2);

    fn never() -> bool {
        false
    }

    fn short_request(owner: Owner) -> TableLockRequest<'static> {
        TableLockRequest { owner, timeout: Duration::from_millis(20), is_deadlocked: &never }
    }

    fn long_request(owner: Owner) -> TableLockRequest<'static> {
        TableLockRequest { owner, timeout: Duration::from_secs(10), is_deadlocked: &never }
    }

    #[tokio::test]
    async fn write_locks_are_shared_and_block_exclusive_lock() -> Result<()> {
        let locks = TableLockManager::default();
        let one = locks.lock(T, TableLock::Write, &short_request(1)).await?;
        let two = locks.lock(T, TableLock::Write, &short_request(2)).await?;
        assert_eq!(
            locks.lock(T, TableLock::Exclusive, &short_request(9)).await.map(|_| ()).map_err(|e| e.kind()),
            Err(ErrorKind::LockTimeout)
        );
        // A waiter that has timed out does not block new writers.
        let three = locks.lock(T, TableLock::Write, &short_request(3)).await?;
        drop((one, two, three));
        let exclusive = locks.lock(T, TableLock::Exclusive, &short_request(9)).await?;
        assert_eq!(
            locks.lock(T, TableLock::Write, &short_request(1)).await.map(|_| ()).map_err(|e| e.kind()),
            Err(ErrorKind::LockTimeout)
        );
        drop(exclusive);
        locks.lock(T, TableLock::Write, &short_request(1)).await?;
        Ok(())
    }

    #[tokio::test]
    async fn second_concurrent_upgrade_is_a_deadlock() -> Result<()> {
        let locks = Arc::new(TableLockManager::default());
        let one = Arc::new(Mutex::new(vec![locks.lock(T, TableLock::Write, &short_request(1)).await?]));
        let two = Mutex::new(vec![locks.lock(T, TableLock::Write, &short_request(2)).await?]);
        let manager = locks.clone();
        let held = one.clone();
        let first = tokio::spawn(async move { manager.upgrade(&held, T, &long_request(1)).await });
        while locks.entry(T).state.lock().exclusive_waiters.is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(locks.upgrade(&two, T, &long_request(2)).await.map_err(|e| e.kind()), Err(ErrorKind::Deadlock));
        two.lock().clear();
        first.await.map_err(|e| Error::internal(e.to_string()))??;
        assert_eq!(one.lock()[0].lock, TableLock::Exclusive);
        Ok(())
    }

    #[tokio::test]
    async fn reports_blockers_and_breaks_cycle() -> Result<()> {
        let locks = Arc::new(TableLockManager::default());
        let one = locks.lock(T, TableLock::Write, &short_request(1)).await?;
        let two = locks.lock(U, TableLock::Write, &short_request(2)).await?;
        let manager = locks.clone();
        let waiting = tokio::spawn(async move { manager.lock(U, TableLock::Exclusive, &long_request(1)).await });
        while locks.blockers(1).is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!((locks.blockers(1), locks.blockers(2)), (vec![2], vec![]));
        let manager = locks.clone();
        let cycle = move || manager.blockers(2).contains(&1) && manager.blockers(1).contains(&2);
        let request = TableLockRequest { owner: 2, timeout: Duration::ZERO, is_deadlocked: &cycle };
        let rejected = locks.lock(T, TableLock::Exclusive, &request).await;
        assert_eq!(rejected.map(|_| ()).map_err(|e| e.kind()), Err(ErrorKind::Deadlock));
        drop(two);
        waiting.await.map_err(|e| Error::internal(e.to_string()))??;
        drop(one);
        assert!(locks.blockers(1).is_empty() && locks.blockers(2).is_empty());
        Ok(())
    }
}
