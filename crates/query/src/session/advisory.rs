//! The advisory locks of a session: those that it has to its end, and those that go with the transaction.
//!
//! A lock is taken at the node once, however often the session asks for it, and given back with its last use.
//!
//! Invariant: what a session believes to have, it has, or its next statement fails: when the nodes' term has changed, all locks are taken
//! again before anything else is done.

use crate::pg::{AdvisoryCall, AdvisoryScope};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::advisory::{AdvisoryKey, AdvisoryLock};
use atoll_ports::cluster::Cluster;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Between one try and the next, at first and at most.
const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LAST_PAUSE: Duration = Duration::from_millis(100);

/// Numbers the sessions of this process.
static SESSIONS: AtomicU64 = AtomicU64::new(1);

pub(crate) struct Advisory {
    cluster: Arc<dyn Cluster>,
    session: u64,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    /// In the order in which they were taken.
    locks: Vec<Use>,
    taken: u64,
    /// The term in which they were taken.
    term: u64,
}

/// One use of a lock.
struct Use {
    lock: AdvisoryLock,
    /// How many savepoints there were, for one that goes with the transaction.
    within: Option<usize>,
}

impl Advisory {
    pub(super) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Advisory { cluster, session: SESSIONS.fetch_add(1, Ordering::Relaxed), held: Mutex::default() }
    }

    /// Whether the session has any.
    pub(super) fn has_any(&self) -> bool {
        !self.held.lock().locks.is_empty()
    }

    /// Makes sure that the session still has its locks.
    ///
    /// # Errors
    /// `CoordinatorChanged`: another session has got one of them. None is left then.
    pub(super) async fn confirm(&self) -> Result<()> {
        let term = self.cluster.term();
        let again: Vec<AdvisoryLock> = {
            let held = self.held.lock();
            if held.term == term { vec![] } else { held.locks.iter().map(|used| used.lock).collect() }
        };
        for lock in again {
            if !self.cluster.advisory_locks().take_advisory(lock).await? {
                self.end(|_| true).await;
                return Err(Error::new(ErrorKind::CoordinatorChanged, "the session has lost its advisory locks")
                    .detail("Another node coordinates now, and another session has taken one of them meanwhile.")
                    .hint("Take them again before going on."));
            }
        }
        self.held.lock().term = term;
        Ok(())
    }

    /// What one of the functions asks for. `savepoints`: how many there are; `patience`: how long to wait for a lock, zero for ever.
    ///
    /// # Errors
    /// `LockTimeout`; those of asking another node.
    pub(super) async fn call(&self, call: AdvisoryCall, savepoints: usize, patience: Duration) -> Result<bool> {
        match call {
            AdvisoryCall::Lock { key, shared, scope, waits } => {
                let within = (scope == AdvisoryScope::Transaction).then_some(savepoints);
                self.take(key, shared, within, waits.then_some(patience)).await
            }
            AdvisoryCall::Unlock { key, shared } => {
                let is_it = |used: &Use| used.within.is_none() && (used.lock.key, used.lock.shared) == (key, shared);
                let last = {
                    let mut held = self.held.lock();
                    let Some(at) = held.locks.iter().rposition(is_it) else { return Ok(false) };
                    let Use { lock, .. } = held.locks.remove(at);
                    (!held.locks.iter().any(|used| used.lock == lock)).then_some(lock)
                };
                if let Some(lock) = last {
                    self.cluster.advisory_locks().give_advisory(vec![lock]).await;
                }
                Ok(true)
            }
            AdvisoryCall::UnlockAll => {
                self.end(|used| used.within.is_none()).await;
                Ok(true)
            }
        }
    }

    async fn take(
        &self,
        key: AdvisoryKey,
        shared: bool,
        within: Option<usize>,
        wait: Option<Duration>,
    ) -> Result<bool> {
        let lock = {
            let mut held = self.held.lock();
            if let Some(used) = held.locks.iter().find(|used| (used.lock.key, used.lock.shared) == (key, shared)) {
                let lock = used.lock;
                held.locks.push(Use { lock, within });
                return Ok(true);
            }
            held.taken += 1;
            AdvisoryLock { key, shared, session: self.session, number: held.taken }
        };
        // Whatever ends the waiting, a lock that was asked for is not left behind.
        let asked = Asked { cluster: &*self.cluster, lock: Some(lock) };
        let (began, mut pause) = (Instant::now(), FIRST_PAUSE);
        while !self.cluster.advisory_locks().take_advisory(lock).await? {
            let Some(patience) = wait else { return Ok(false) };
            if !patience.is_zero() && began.elapsed() >= patience {
                return Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout"));
            }
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(LAST_PAUSE);
        }
        asked.stays();
        let mut held = self.held.lock();
        if held.locks.is_empty() {
            held.term = self.cluster.term();
        }
        held.locks.push(Use { lock, within });
        Ok(true)
    }

    /// The transaction has ended.
    pub(super) async fn end_transaction(&self) {
        self.end(|used| used.within.is_some()).await;
    }

    /// It has returned to the savepoint behind which there are so many.
    pub(super) async fn return_to(&self, savepoint: usize) {
        self.end(|used| used.within.is_some_and(|within| within > savepoint)).await;
    }

    /// Ends uses. Whoever is told so afterwards finds free what is used no more.
    async fn end(&self, ends: impl Fn(&Use) -> bool) {
        if let Some(free) = self.give(ends) {
            free.await;
        }
    }

    /// Ends uses, and gives back what is used no more.
    fn give(&self, ends: impl Fn(&Use) -> bool) -> Option<BoxFuture<'static, ()>> {
        let mut held = self.held.lock();
        if held.locks.is_empty() {
            return None;
        }
        let (ended, kept): (Vec<Use>, Vec<Use>) = std::mem::take(&mut held.locks).into_iter().partition(ends);
        let is_kept = |lock: &AdvisoryLock| kept.iter().any(|used| used.lock == *lock);
        let given: Vec<AdvisoryLock> = ended.into_iter().map(|used| used.lock).filter(|lock| !is_kept(lock)).collect();
        held.locks = kept;
        (!given.is_empty()).then(|| self.cluster.advisory_locks().give_advisory(given))
    }
}

impl Drop for Advisory {
    fn drop(&mut self) {
        drop(self.give(|_| true));
    }
}

/// A lock that was asked for.
struct Asked<'a> {
    cluster: &'a dyn Cluster,
    lock: Option<AdvisoryLock>,
}

impl Asked<'_> {
    fn stays(mut self) {
        self.lock = None;
    }
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        if let Some(lock) = self.lock {
            drop(self.cluster.advisory_locks().give_advisory(vec![lock]));
        }
    }
}
