//! Advisory locks. The cluster coordinator holds the lock table, and other nodes send their requests to it.
//!
//! Invariant: two sessions hold a lock on the same key only if both locks are shared. A node's locks are released when
//! its incarnation ends. Locks are not persisted: a coordinator that takes over a term collects them from the members
//! before it grants any. In a new term the table is empty, and sessions reacquire their locks.
//! Tests: `locks_conflict_unless_both_are_shared`, `open_transactions_keep_their_locks_when_the_coordinator_fails`.

use crate::cluster::role::ClusterRole;
use crate::cluster::term::{NodeRequest, Term, term_ended};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::advisory::{AdvisoryKey, AdvisoryLock};
use atoll_ports::cluster::AdvisoryLocks;
use atoll_ports::task;
use atoll_protocol::Incarnation;
use futures::future::{self, BoxFuture, FutureExt};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::timeout;

/// Maximum number of locks across all sessions.
const MAX_ADVISORY_LOCKS: usize = 1 << 20;

/// Delay before retrying a request that another node has not acknowledged.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum time that a session waits for the coordinator to acknowledge a release.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The advisory locks currently held.
#[derive(Debug, Default)]
pub(crate) struct AdvisoryLockTable(Mutex<Locks>);

#[derive(Debug, Default)]
struct Locks {
    by_key: HashMap<AdvisoryKey, Vec<(Incarnation, AdvisoryLock)>>,
    count: usize,
}

impl AdvisoryLockTable {
    /// Acquires a lock and returns true, unless another session holds a conflicting one. `is_alive` returns true for
    /// node incarnations that are still running.
    pub(crate) fn try_acquire(
        &self,
        node: Incarnation,
        lock: AdvisoryLock,
        is_alive: impl Fn(Incarnation) -> bool,
    ) -> Result<bool> {
        let mut locks = self.0.lock();
        let Locks { by_key, count } = &mut *locks;
        if *count >= MAX_ADVISORY_LOCKS {
            return Err(Error::new(
                ErrorKind::OutOfMemory,
                format!("cannot hold more than {MAX_ADVISORY_LOCKS} advisory locks"),
            ));
        }
        let holders = by_key.entry(lock.key).or_default();
        let before = holders.len();
        holders.retain(|(holder, _)| is_alive(*holder));
        *count -= before - holders.len();
        let conflicts = |(holder, held): &(Incarnation, AdvisoryLock)| {
            (*holder, held.session) != (node, lock.session) && !(held.shared && lock.shared)
        };
        if holders.iter().any(conflicts) {
            return Ok(false);
        }
        // A retried request must not acquire the lock twice.
        if !holders.contains(&(node, lock)) {
            holders.push((node, lock));
            *count += 1;
        }
        Ok(true)
    }

    /// Releases the given locks of `node`. Locks that it does not hold are ignored.
    pub(crate) fn release(&self, node: Incarnation, released: &[AdvisoryLock]) {
        let mut locks = self.0.lock();
        let Locks { by_key, count } = &mut *locks;
        for lock in released {
            let Some(holders) = by_key.get_mut(&lock.key) else { continue };
            let before = holders.len();
            holders.retain(|held| *held != (node, *lock));
            *count -= before - holders.len();
            if holders.is_empty() {
                by_key.remove(&lock.key);
            }
        }
    }
}

/// The advisory lock service. It grants locks on the cluster coordinator, and forwards requests to the coordinator on
/// the other nodes.
pub(crate) struct AdvisoryService {
    role: Arc<ClusterRole>,
    me: Incarnation,
    table: AdvisoryLockTable,
    /// The epoch of the coordinator for which the table is complete. In a cluster, its lock protects the table.
    table_epoch: tokio::sync::Mutex<Option<u64>>,
    /// The locks of this node's sessions.
    own_locks: Mutex<HashSet<AdvisoryLock>>,
}

impl AdvisoryService {
    pub(crate) fn new(role: Arc<ClusterRole>, me: Incarnation) -> Self {
        let table_epoch = tokio::sync::Mutex::new(role.coordinator_epoch());
        AdvisoryService { role, me, table: AdvisoryLockTable::default(), table_epoch, own_locks: Mutex::default() }
    }

    /// Tries to acquire a lock for a session on `node`.
    pub(crate) async fn try_acquire_for(&self, node: Incarnation, lock: AdvisoryLock) -> Result<bool> {
        let is_alive = |holder| self.role.term.as_ref().is_none_or(|term| term.includes(holder));
        let local = |epoch| async move {
            let _complete = self.complete_table(epoch).await?;
            self.table.try_acquire(node, lock, is_alive)
        };
        self.role.at_coordinator(&NodeRequest::AcquireAdvisory(node, lock), local).await
    }

    /// Releases locks of a session on `node`. Must be called on the coordinator.
    pub(crate) async fn release_for(&self, node: Incarnation, locks: &[AdvisoryLock]) -> Result<()> {
        let _complete = self.complete_table(self.role.coordinator_epoch().ok_or_else(term_ended)?).await?;
        self.table.release(node, locks);
        Ok(())
    }

    /// Returns the locks of this node's sessions, if it is `incarnation`.
    pub(crate) fn locks_of(&self, incarnation: Incarnation) -> Vec<AdvisoryLock> {
        self.own_locks.lock().iter().copied().filter(|_| incarnation == self.me).collect()
    }

    /// Locks the table for the coordinator of `epoch`, which collects the members' locks on first use.
    async fn complete_table(&self, epoch: u64) -> Result<MutexGuard<'_, Option<u64>>> {
        let mut table_epoch = self.table_epoch.lock().await;
        if self.role.coordinator_epoch() != Some(epoch) {
            return Err(term_ended());
        }
        if let Some(term) = self.role.term.as_ref().filter(|_| *table_epoch != Some(epoch)) {
            let requests: Vec<_> = term.other_members().into_iter().map(|member| member_locks(term, member)).collect();
            let mut all = future::join_all(requests).await;
            all.push((self.me, self.locks_of(self.me)));
            let mut locks = Locks::default();
            for (member, held) in all {
                locks.count += held.len();
                held.into_iter().for_each(|lock| locks.by_key.entry(lock.key).or_default().push((member, lock)));
            }
            *self.table.0.lock() = locks;
            *table_epoch = Some(epoch);
        }
        Ok(table_epoch)
    }
}

/// Returns the locks of a member, or none once it has left the term.
async fn member_locks(term: &Term, member: Incarnation) -> (Incarnation, Vec<AdvisoryLock>) {
    while term.includes(member) && !term.has_ended() {
        if let Ok(locks) = term.call(member.node, &NodeRequest::AdvisoryLocks(member)).await {
            return (member, locks);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    (member, vec![])
}

#[dyn_async]
impl AdvisoryLocks for AdvisoryService {
    async fn try_advisory_lock(&self, lock: AdvisoryLock) -> Result<bool> {
        let Some(term) = &self.role.term else { return self.table.try_acquire(self.me, lock, |_| true) };
        loop {
            let epoch = term.role.followed_epoch();
            if !self.try_acquire_for(self.me, lock).await? {
                return Ok(false);
            }
            // A later coordinator may have collected this node's locks while the grant was on its way.
            let mut own_locks = self.own_locks.lock();
            if term.role.followed_epoch() == epoch {
                own_locks.insert(lock);
                return Ok(true);
            }
        }
    }

    fn release_advisory_locks(&self, locks: Vec<AdvisoryLock>) -> BoxFuture<'static, ()> {
        let Some(term) = self.role.term.clone() else {
            self.table.release(self.me, &locks);
            return future::ready(()).boxed();
        };
        for lock in &locks {
            self.own_locks.lock().remove(lock);
        }
        let request = NodeRequest::ReleaseAdvisory(self.me, locks);
        let release_task = task::spawn_unboxed(async move {
            // Stop retrying when the term ends, because that releases the locks.
            while term.call_coordinator::<()>(&request).await.is_err() && !term.has_ended() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        async move { drop(timeout(RELEASE_TIMEOUT, release_task).await) }.boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;

    #[test]
    fn locks_conflict_unless_both_are_shared() -> Result<()> {
        let locks = AdvisoryLockTable::default();
        let node = |node| Incarnation { node: NodeId(node), number: 1 };
        let lock = |session, shared, number| AdvisoryLock { key: AdvisoryKey::One(7), shared, session, number };
        let always_alive = |_| true;
        assert!(locks.try_acquire(node(1), lock(1, false, 1), always_alive)?);
        assert!(locks.try_acquire(node(1), lock(1, true, 2), always_alive)?, "a session does not conflict with itself");
        assert!(!locks.try_acquire(node(1), lock(2, true, 1), always_alive)?);
        assert!(
            !locks.try_acquire(node(2), lock(1, true, 1), always_alive)?,
            "equal session numbers on different nodes are distinct sessions"
        );
        locks.release(node(1), &[lock(1, false, 1)]);
        assert!(locks.try_acquire(node(2), lock(1, true, 1), always_alive)?);
        assert!(!locks.try_acquire(node(2), lock(1, false, 2), always_alive)?);
        assert!(
            locks.try_acquire(node(2), lock(1, false, 2), |holder| holder != node(1))?,
            "the locks of a departed node are released"
        );
        locks.release(node(2), &[lock(1, true, 1), lock(1, false, 2), lock(1, false, 9)]);
        let remaining = locks.0.lock();
        assert_eq!((remaining.count, remaining.by_key.len()), (0, 0));
        Ok(())
    }
}
