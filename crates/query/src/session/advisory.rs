//! A session's advisory locks, both session-level and transaction-level.
//!
//! A lock is acquired from the node once, however often the session requests it. It is released when its last hold
//! ends.
//!
//! Invariant: the session holds every lock that it has recorded, or its next statement fails. After the cluster's term
//! changes, all locks are reacquired before anything else runs.

use crate::pg::{AdvisoryCall, AdvisoryScope};
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::advisory::{AdvisoryKey, AdvisoryLock};
use atoll_ports::cluster::Cluster;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The initial and maximum delay between attempts to acquire a lock.
const FIRST_PAUSE: Duration = Duration::from_millis(2);
const LAST_PAUSE: Duration = Duration::from_millis(100);

/// The source of session IDs in this process.
static SESSIONS: AtomicU64 = AtomicU64::new(1);

pub(crate) struct Advisory {
    cluster: Arc<dyn Cluster>,
    session: u64,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    /// The holds in order of acquisition.
    locks: Vec<Use>,
    taken: u64,
    /// The term in which the locks were acquired.
    term: u64,
}

/// One hold of a lock.
struct Use {
    lock: AdvisoryLock,
    /// For a transaction-level lock, the number of savepoints when it was acquired.
    within: Option<usize>,
}

impl Advisory {
    pub(super) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Advisory { cluster, session: SESSIONS.fetch_add(1, Ordering::Relaxed), held: Mutex::default() }
    }

    /// Returns true if the session holds any advisory lock.
    pub(super) fn has_any(&self) -> bool {
        !self.held.lock().locks.is_empty()
    }

    /// Checks that the session still holds its locks, and reacquires them after a term change.
    ///
    /// # Errors
    /// `CoordinatorChanged` if another session has acquired one of them. All locks are then released.
    pub(super) async fn confirm(&self) -> Result<()> {
        let term = self.cluster.term();
        let again: Vec<AdvisoryLock> = {
            let held = self.held.lock();
            if held.term == term { vec![] } else { held.locks.iter().map(|used| used.lock).collect() }
        };
        for lock in again {
            if !self.cluster.advisory_locks().take_advisory(lock).await? {
                self.end(|_| true).await;
                return Err(Error::new(ErrorKind::CoordinatorChanged, "session lost its advisory locks")
                    .detail("The cluster coordinator changed, and another session acquired one of the locks.")
                    .hint("Acquire the locks again before continuing."));
            }
        }
        self.held.lock().term = term;
        Ok(())
    }

    /// Executes an advisory lock function. `savepoints` is the current number of savepoints. `timeout` limits the wait
    /// for a lock, and zero means no limit.
    ///
    /// # Errors
    /// `LockTimeout`, or an error from a request to another node.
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
        // The guard releases the requested lock if the wait fails or is cancelled.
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

    /// Releases the transaction-level locks at the end of a transaction.
    pub(super) async fn end_transaction(&self) {
        self.end(|used| used.within.is_some()).await;
    }

    /// Releases the transaction-level locks acquired after the savepoint with the given index.
    pub(super) async fn return_to(&self, savepoint: usize) {
        self.end(|used| used.within.is_some_and(|within| within > savepoint)).await;
    }

    /// Ends the matching holds and waits for the release, so that the locks are free before the client gets a response.
    async fn end(&self, ends: impl Fn(&Use) -> bool) {
        if let Some(free) = self.give(ends) {
            free.await;
        }
    }

    /// Ends the matching holds and releases the locks that have none left. Returns a future for the release, if there
    /// is one.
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

/// A guard that releases a requested lock unless it is disarmed.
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
