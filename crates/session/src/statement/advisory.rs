//! A session's advisory locks, both session-level and transaction-level.
//!
//! Each time the session acquires a lock, it records that acquisition as a *hold*. Only the first hold requests the
//! lock from the node, and the lock is released when its last hold ends.
//!
//! Invariant: the session holds every lock that it has recorded, or its next statement fails. After the cluster's term
//! changes, all locks are reacquired before anything else runs.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::advisory::{AdvisoryKey, AdvisoryLock};
use atoll_ports::cluster::Cluster;
use atoll_ports::monitor::{LockInfo, LockTarget};
use atoll_ports::rare_mutex::RareMutex;
use atoll_query::access::{AdvisoryCall, AdvisoryScope};
use futures::future::BoxFuture;
use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The initial and maximum delay between attempts to acquire a lock.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(2);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The source of session IDs in this process.
static NEXT_SESSION_ID: AtomicU64 = AtomicU64::new(1);

pub(crate) struct AdvisoryLocks {
    cluster: Arc<dyn Cluster>,
    session: u64,
    held: Arc<RareMutex<HeldLocks>>,
}

#[derive(Default)]
struct HeldLocks {
    /// The holds in order of acquisition.
    locks: Vec<LockHold>,
    /// The lock that a running call waits for.
    awaited: Weak<AdvisoryLock>,
    request_count: u64,
    /// The term in which the locks were acquired.
    term: u64,
}

/// One acquisition of a lock. A session can acquire the same lock several times.
struct LockHold {
    lock: AdvisoryLock,
    /// For a transaction-level lock, the number of savepoints when it was acquired.
    savepoint_depth: Option<usize>,
}

impl AdvisoryLocks {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Self {
        AdvisoryLocks { cluster, session: NEXT_SESSION_ID.fetch_add(1, Ordering::Relaxed), held: Arc::default() }
    }

    /// Returns a function with which other sessions can list the locks of this one.
    pub(crate) fn lister(&self) -> impl Fn() -> HashSet<LockInfo> + use<> {
        let held = self.held.clone();
        let info = |lock: AdvisoryLock, is_granted| LockInfo {
            target: LockTarget::Advisory(lock.key),
            is_exclusive: !lock.shared,
            is_granted,
        };
        move || {
            let list = |held: &mut HeldLocks| -> HashSet<LockInfo> {
                let awaited = held.awaited.upgrade().map(|lock| info(*lock, false));
                held.locks.iter().map(|hold| info(hold.lock, true)).chain(awaited).collect()
            };
            held.if_used(list).unwrap_or_default()
        }
    }

    /// Returns true if the session holds any advisory lock.
    pub(crate) fn has_any(&self) -> bool {
        self.held.is_used_and(|held| !held.locks.is_empty())
    }

    pub(crate) fn has_transaction_locks(&self) -> bool {
        self.held.lock().locks.iter().any(|hold| hold.savepoint_depth.is_some())
    }

    /// Returns true if a running call waits for a lock.
    pub(crate) fn is_waiting(&self) -> bool {
        self.held.is_used_and(|held| held.awaited.strong_count() > 0)
    }

    /// Checks that the session still holds its locks, and reacquires them after a term change.
    ///
    /// # Errors
    /// `CoordinatorChanged` if another session has acquired one of them. All locks are then released.
    pub(crate) async fn revalidate(&self) -> Result<()> {
        let term = self.cluster.term();
        let to_reacquire: Vec<AdvisoryLock> = {
            let held = self.held.lock();
            if held.term == term { vec![] } else { held.locks.iter().map(|hold| hold.lock).collect() }
        };
        for lock in to_reacquire {
            if !self.cluster.advisory_locks().try_advisory_lock(lock).await? {
                self.release_and_wait(|_| true).await;
                return Err(Error::new(ErrorKind::CoordinatorChanged, "session lost its advisory locks")
                    .detail("This node dropped out of the cluster, and another session acquired one of the locks.")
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
    pub(crate) async fn call(&self, call: AdvisoryCall, savepoints: usize, timeout: Duration) -> Result<bool> {
        match call {
            AdvisoryCall::Lock { key, shared, scope, waits } => {
                let savepoint_depth = (scope == AdvisoryScope::Transaction).then_some(savepoints);
                self.acquire(key, shared, savepoint_depth, waits.then_some(timeout)).await
            }
            AdvisoryCall::Unlock { key, shared } => {
                let is_match = |hold: &LockHold| {
                    hold.savepoint_depth.is_none() && (hold.lock.key, hold.lock.shared) == (key, shared)
                };
                let lock_to_release = {
                    let mut held = self.held.lock();
                    let Some(position) = held.locks.iter().rposition(is_match) else { return Ok(false) };
                    let LockHold { lock, .. } = held.locks.remove(position);
                    (!held.locks.iter().any(|hold| hold.lock == lock)).then_some(lock)
                };
                if let Some(lock) = lock_to_release {
                    self.cluster.advisory_locks().release_advisory_locks(vec![lock]).await;
                }
                Ok(true)
            }
            AdvisoryCall::UnlockAll => {
                self.release_and_wait(|hold| hold.savepoint_depth.is_none()).await;
                Ok(true)
            }
        }
    }

    async fn acquire(
        &self,
        key: AdvisoryKey,
        shared: bool,
        savepoint_depth: Option<usize>,
        wait: Option<Duration>,
    ) -> Result<bool> {
        let lock = {
            let mut held = self.held.lock();
            if let Some(hold) = held.locks.iter().find(|hold| (hold.lock.key, hold.lock.shared) == (key, shared)) {
                let lock = hold.lock;
                held.locks.push(LockHold { lock, savepoint_depth });
                return Ok(true);
            }
            held.request_count += 1;
            AdvisoryLock { key, shared, session: self.session, number: held.request_count }
        };
        // The guard releases the requested lock if the wait fails or is cancelled.
        let guard = LockRequestGuard { cluster: &*self.cluster, lock: Some(lock) };
        let started_at = Instant::now();
        let mut retry_delay = MIN_RETRY_DELAY;
        let mut awaited = None;
        while !self.cluster.advisory_locks().try_advisory_lock(lock).await? {
            let Some(timeout) = wait else { return Ok(false) };
            if !timeout.is_zero() && started_at.elapsed() >= timeout {
                return Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout"));
            }
            self.held.lock().awaited = Arc::downgrade(awaited.get_or_insert_with(|| Arc::new(lock)));
            tokio::time::sleep(retry_delay).await;
            retry_delay = (2 * retry_delay).min(MAX_RETRY_DELAY);
        }
        guard.disarm();
        let mut held = self.held.lock();
        if held.locks.is_empty() {
            held.term = self.cluster.term();
        }
        held.locks.push(LockHold { lock, savepoint_depth });
        Ok(true)
    }

    /// Releases the transaction-level locks at the end of a transaction.
    pub(crate) async fn end_transaction(&self) {
        self.release_and_wait(|hold| hold.savepoint_depth.is_some()).await;
    }

    /// Releases the transaction-level locks acquired after the savepoint with the given index.
    pub(crate) async fn rollback_to_savepoint(&self, savepoint: usize) {
        self.release_and_wait(|hold| hold.savepoint_depth.is_some_and(|savepoint_depth| savepoint_depth > savepoint))
            .await;
    }

    /// Passes the locks of released savepoints to the innermost of the `remaining` ones.
    pub(crate) fn release_savepoints(&self, remaining: usize) {
        for depth in self.held.lock().locks.iter_mut().filter_map(|hold| hold.savepoint_depth.as_mut()) {
            *depth = remaining.min(*depth);
        }
    }

    /// Ends the matching holds and waits for the release, so that the locks are free before the client gets a response.
    async fn release_and_wait(&self, should_end: impl Fn(&LockHold) -> bool) {
        if let Some(release) = self.start_release(should_end) {
            release.await;
        }
    }

    /// Ends the matching holds and releases the locks that have none left. Returns a future for the release, if there
    /// is one.
    fn start_release(&self, should_end: impl Fn(&LockHold) -> bool) -> Option<BoxFuture<'static, ()>> {
        if !self.has_any() {
            return None;
        }
        let mut held = self.held.lock();
        let (ended, remaining): (Vec<LockHold>, Vec<LockHold>) =
            std::mem::take(&mut held.locks).into_iter().partition(should_end);
        let is_still_held = |lock: &AdvisoryLock| remaining.iter().any(|hold| hold.lock == *lock);
        let released: Vec<AdvisoryLock> =
            ended.into_iter().map(|hold| hold.lock).filter(|lock| !is_still_held(lock)).collect();
        held.locks = remaining;
        (!released.is_empty()).then(|| self.cluster.advisory_locks().release_advisory_locks(released))
    }
}

impl Drop for AdvisoryLocks {
    fn drop(&mut self) {
        drop(self.start_release(|_| true));
    }
}

/// A guard that releases a requested lock unless it is disarmed.
struct LockRequestGuard<'a> {
    cluster: &'a dyn Cluster,
    lock: Option<AdvisoryLock>,
}

impl LockRequestGuard<'_> {
    fn disarm(mut self) {
        self.lock = None;
    }
}

impl Drop for LockRequestGuard<'_> {
    fn drop(&mut self) {
        if let Some(lock) = self.lock {
            drop(self.cluster.advisory_locks().release_advisory_locks(vec![lock]));
        }
    }
}
