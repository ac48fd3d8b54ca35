//! Advisory locks. The cluster coordinator holds the lock table, and other nodes send their requests to it.
//!
//! Invariant: two sessions hold a lock on the same key only if both locks are shared. A node's locks are released when
//! its incarnation ends. Locks are not persisted: after a coordinator change the table is empty, and sessions reacquire
//! their locks.

use crate::role::ClusterRole;
use crate::term::Question;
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
const MOST: usize = 1 << 20;

/// Delay before retrying a release that the coordinator has not acknowledged.
const PAUSE: Duration = Duration::from_millis(200);

/// Maximum time that a session waits for the coordinator to acknowledge a release.
const HEARD: Duration = Duration::from_secs(1);

/// The advisory locks currently held.
#[derive(Debug, Default)]
pub(crate) struct Advisory(Mutex<Locks>);

#[derive(Debug, Default)]
struct Locks {
    by_key: HashMap<AdvisoryKey, Vec<(Incarnation, AdvisoryLock)>>,
    count: usize,
}

impl Advisory {
    /// Acquires a lock and returns true, unless another session holds a conflicting one. `is_alive` returns true for
    /// node incarnations that are still running.
    pub(crate) fn take(
        &self,
        node: Incarnation,
        lock: AdvisoryLock,
        is_there: impl Fn(Incarnation) -> bool,
    ) -> Result<bool> {
        let mut locks = self.0.lock();
        let Locks { by_key, count } = &mut *locks;
        if *count >= MOST {
            return Err(Error::new(ErrorKind::OutOfMemory, format!("cannot hold more than {MOST} advisory locks")));
        }
        let holders = by_key.entry(lock.key).or_default();
        let before = holders.len();
        holders.retain(|(holder, _)| is_there(*holder));
        *count -= before - holders.len();
        let disturbs = |(holder, held): &(Incarnation, AdvisoryLock)| {
            (*holder, held.session) != (node, lock.session) && !(held.shared && lock.shared)
        };
        if holders.iter().any(disturbs) {
            return Ok(false);
        }
        // A retried request must not acquire the lock twice.
        if !holders.contains(&(node, lock)) {
            holders.push((node, lock));
            *count += 1;
        }
        Ok(true)
    }

    /// Releases locks.
    pub(crate) fn give(&self, node: Incarnation, given: &[AdvisoryLock]) {
        let mut locks = self.0.lock();
        let Locks { by_key, count } = &mut *locks;
        for lock in given {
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

/// Grants advisory locks at the cluster's coordinator, and forwards requests to it on the other nodes.
pub(crate) struct AdvisoryService {
    role: Arc<ClusterRole>,
    me: Incarnation,
    pub(crate) advisory: Advisory,
}

impl AdvisoryService {
    pub(crate) fn new(role: Arc<ClusterRole>, me: Incarnation) -> Self {
        AdvisoryService { role, me, advisory: Advisory::default() }
    }

    /// Tries to lock for a session of any node. Call it on the coordinator.
    pub(crate) fn take_advisory_of(&self, node: Incarnation, lock: AdvisoryLock) -> Result<bool> {
        let others = self.role.term.as_ref().map(|term| term.others()).unwrap_or_default();
        self.advisory.take(node, lock, |holder| holder == self.me || others.contains(&holder))
    }
}

#[dyn_async]
impl AdvisoryLocks for AdvisoryService {
    async fn take_advisory(&self, lock: AdvisoryLock) -> Result<bool> {
        let me = self.me;
        match self.role.follows() {
            Some(term) => term.ask_lead(&Question::TakeAdvisory(me, lock)).await,
            None => self.take_advisory_of(me, lock),
        }
    }

    fn give_advisory(&self, locks: Vec<AdvisoryLock>) -> BoxFuture<'static, ()> {
        let me = self.me;
        let Some(term) = self.role.follows().cloned() else {
            self.advisory.give(me, &locks);
            return future::ready(()).boxed();
        };
        let heard = tokio::spawn(async move {
            let question = Question::GiveAdvisory(me, locks);
            // Stop retrying when the term ends, because that releases the locks.
            while let Err(error) = term.ask_lead::<()>(&question).await
                && error.kind() != ErrorKind::CoordinatorChanged
            {
                tokio::time::sleep(PAUSE).await;
            }
        });
        async move { drop(timeout(HEARD, heard).await) }.boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::NodeId;

    #[test]
    fn sessions_exclude_each_other_unless_both_share() -> Result<()> {
        let locks = Advisory::default();
        let node = |node| Incarnation { node: NodeId(node), run: 1 };
        let lock = |session, shared, number| AdvisoryLock { key: AdvisoryKey::One(7), shared, session, number };
        let all = |_| true;
        assert!(locks.take(node(1), lock(1, false, 1), all)?);
        assert!(locks.take(node(1), lock(1, true, 2), all)?, "a session does not conflict with itself");
        assert!(!locks.take(node(1), lock(2, true, 1), all)?);
        assert!(
            !locks.take(node(2), lock(1, true, 1), all)?,
            "equal session numbers on different nodes are distinct sessions"
        );
        locks.give(node(1), &[lock(1, false, 1)]);
        assert!(locks.take(node(2), lock(1, true, 1), all)?);
        assert!(!locks.take(node(2), lock(1, false, 2), all)?);
        assert!(
            locks.take(node(2), lock(1, false, 2), |holder| holder != node(1))?,
            "the locks of a departed node are released"
        );
        locks.give(node(2), &[lock(1, true, 1), lock(1, false, 2), lock(1, false, 9)]);
        let left = locks.0.lock();
        assert_eq!((left.count, left.by_key.len()), (0, 0));
        Ok(())
    }
}
