//! Who has which advisory lock: known at the node that leads the term, which the others ask.
//!
//! Invariant: of two sessions that have a lock on one key, both have it shared. A node's locks are gone with its run. They are not stored: when
//! another node leads, nobody has any, and sessions take theirs again.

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

/// Locks of all sessions together, at most.
const MOST: usize = 1 << 20;

/// Before a lock is given back once more that the leading node has not heard of.
const PAUSE: Duration = Duration::from_millis(200);

/// How long a session waits for the leading node to hear of locks that it has given back.
const HEARD: Duration = Duration::from_secs(1);

/// The locks that are taken.
#[derive(Debug, Default)]
pub(crate) struct Advisory(Mutex<Locks>);

#[derive(Debug, Default)]
struct Locks {
    by_key: HashMap<AdvisoryKey, Vec<(Incarnation, AdvisoryLock)>>,
    count: usize,
}

impl Advisory {
    /// Takes a lock, if no other session has one that does not go with it. `is_there`: whether a node's run still is.
    pub(crate) fn take(
        &self,
        node: Incarnation,
        lock: AdvisoryLock,
        is_there: impl Fn(Incarnation) -> bool,
    ) -> Result<bool> {
        let mut locks = self.0.lock();
        let Locks { by_key, count } = &mut *locks;
        if *count >= MOST {
            return Err(Error::new(ErrorKind::OutOfMemory, format!("more than {MOST} advisory locks")));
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
        // A question that was asked twice takes it once.
        if !holders.contains(&(node, lock)) {
            holders.push((node, lock));
            *count += 1;
        }
        Ok(true)
    }

    /// Gives locks back.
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
            // When the term is over, they are gone with it.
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
        assert!(locks.take(node(1), lock(1, true, 2), all)?, "a session does not disturb itself");
        assert!(!locks.take(node(1), lock(2, true, 1), all)?);
        assert!(!locks.take(node(2), lock(1, true, 1), all)?, "the session of another node is another one");
        locks.give(node(1), &[lock(1, false, 1)]);
        assert!(locks.take(node(2), lock(1, true, 1), all)?);
        assert!(!locks.take(node(2), lock(1, false, 2), all)?);
        assert!(locks.take(node(2), lock(1, false, 2), |holder| holder != node(1))?, "a node that is gone has none");
        locks.give(node(2), &[lock(1, true, 1), lock(1, false, 2), lock(1, false, 9)]);
        let left = locks.0.lock();
        assert_eq!((left.count, left.by_key.len()), (0, 0));
        Ok(())
    }
}
