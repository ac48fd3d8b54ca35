//! Advisory locks. The cluster coordinator holds the lock table, and other nodes send their requests to it.
//!
//! Invariant: two sessions hold a lock on the same key only if both locks are shared. A node's locks are released when
//! its incarnation ends. Locks are not persisted: after a coordinator change the table is empty, and sessions reacquire
//! their locks.

use crate::role::ClusterRole;
use crate::term::NodeRequest;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::advisory::{AdvisoryKey, AdvisoryLock};
use atoll_ports::cluster::AdvisoryLocks;
use atoll_protocol::Incarnation;
use futures::future::{self, BoxFuture, FutureExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum number of locks across all sessions.
const MAX_ADVISORY_LOCKS: usize = 1 << 20;

/// Delay before retrying a release that the coordinator has not acknowledged.
const RELEASE_RETRY_DELAY: Duration = Duration::from_millis(200);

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
    pub(crate) table: AdvisoryLockTable,
}

impl AdvisoryService {
    pub(crate) fn new(role: Arc<ClusterRole>, me: Incarnation) -> Self {
        AdvisoryService { role, me, table: AdvisoryLockTable::default() }
    }

    /// Tries to acquire a lock for a session on `node`. Must be called on the cluster coordinator.
    pub(crate) fn try_acquire_advisory_for(&self, node: Incarnation, lock: AdvisoryLock) -> Result<bool> {
        let others = self.role.term.as_ref().map(|term| term.other_members()).unwrap_or_default();
        self.table.try_acquire(node, lock, |holder| holder == self.me || others.contains(&holder))
    }
}

#[dyn_async]
impl AdvisoryLocks for AdvisoryService {
    async fn try_advisory_lock(&self, lock: AdvisoryLock) -> Result<bool> {
        let me = self.me;
        match self.role.follower_term() {
            Some(term) => term.call_coordinator(&NodeRequest::AcquireAdvisory(me, lock)).await,
            None => self.try_acquire_advisory_for(me, lock),
        }
    }

    fn release_advisory_locks(&self, locks: Vec<AdvisoryLock>) -> BoxFuture<'static, ()> {
        let me = self.me;
        let Some(term) = self.role.follower_term().cloned() else {
            self.table.release(me, &locks);
            return future::ready(()).boxed();
        };
        let release_task = tokio::spawn(async move {
            let request = NodeRequest::ReleaseAdvisory(me, locks);
            // Stop retrying when the term ends, because that releases the locks.
            while let Err(error) = term.call_coordinator::<()>(&request).await
                && error.kind() != ErrorKind::CoordinatorChanged
            {
                tokio::time::sleep(RELEASE_RETRY_DELAY).await;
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
