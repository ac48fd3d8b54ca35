//! This node's cluster-wide locks: the driver of [`atoll_protocol::locks::LockCache`].
//!
//! Invariant: messages to the lock manager are sent in the order in which the cache was changed.

use super::Term;
use super::wire::{MemberMessage, Resource, term_ended};
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_ports::task;
use atoll_protocol::locks::{AcquireResult, LockNotification, Mode};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The number of new locks after which a node gives up those that it does not use.
const MAX_CACHE_GROWTH: usize = 16_384;

/// The time after a recall at which a distant node requests a shared lock again. A script of DDL statements on one
/// table thus need not recall it for each.
const RETAKE_DELAY: Duration = Duration::from_millis(500);

/// A cluster-wide lock that a transaction holds or requests.
pub(crate) type ClusterLock = (Resource, Mode);

/// A cluster-wide lock held by a transaction. Dropping it returns the lock to the node's cache.
pub(crate) struct ClusterLockGuard {
    term: Arc<Term>,
    resource: Resource,
    mode: Mode,
}

impl Term {
    /// Acquires a cluster-wide lock for a transaction. A `timeout` of zero means no timeout.
    ///
    /// # Errors
    /// `LockTimeout`, or `CoordinatorChanged` if this node has left the term.
    pub(crate) async fn lock(
        self: &Arc<Self>,
        resource: Resource,
        mode: Mode,
        timeout: Duration,
    ) -> Result<ClusterLockGuard> {
        if self.try_lock(resource, mode) {
            return Ok(self.guard(resource, mode));
        }
        self.locks.cache.lock().add_waiter(resource, mode);
        let _waiting = WaitGuard(self, resource, mode);
        let acquired = async {
            loop {
                let granted = self.locks.granted.notified();
                tokio::pin!(granted);
                // Register for the notification before checking, so that no grant is missed.
                granted.as_mut().enable();
                if self.try_lock(resource, mode) {
                    return;
                }
                granted.await;
            }
        };
        let timed_out = async {
            if timeout.is_zero() {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(timeout).await;
        };
        tokio::select! {
            biased;
            () = acquired => Ok(self.guard(resource, mode)),
            () = self.ended() => Err(term_ended()),
            () = timed_out => Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout")
                .detail("A transaction on another node holds a conflicting lock.")),
        }
    }

    /// Handles a message of the lock manager. Between regions, a shared lock that it recalls is taken again in the
    /// background, so that the next statement does not wait for a distant coordinator.
    pub(super) fn handle_lock_notice(self: &Arc<Self>, notification: LockNotification<Resource>) {
        if let LockNotification::Recalled(resource @ (Resource::Table(_) | Resource::Serving), None) = notification
            && self.locks.held_mode(resource) == Some(Mode::Shared)
            && self.links.is_distant()
        {
            // The next recall needs a grant, which ends this task. There is thus about one task for each cached lock.
            let term = self.clone();
            task::spawn(async move {
                tokio::time::sleep(RETAKE_DELAY).await;
                // This fails only when the term ends.
                drop(term.lock(resource, Mode::Shared, Duration::ZERO).await);
            });
        }
        self.locks.handle_notice(notification);
    }

    fn guard(self: &Arc<Self>, resource: Resource, mode: Mode) -> ClusterLockGuard {
        if let Some(mut audit) = self.audit() {
            audit.record_lock(format!("{resource:?}"), self.membership(), mode);
        }
        ClusterLockGuard { term: self.clone(), resource, mode }
    }

    fn try_lock(&self, resource: Resource, mode: Mode) -> bool {
        let growth = probes::threshold("cluster locks: growth of the cache", 1, MAX_CACHE_GROWTH);
        let mut cache = self.locks.cache.lock();
        for (evicted, downgrade) in cache.evict_unused(growth, |own| matches!(own, Resource::Table(_))) {
            self.locks.send_release(evicted, Some(downgrade));
        }
        match cache.try_acquire(resource, mode) {
            AcquireResult::Acquired => return true,
            AcquireResult::MustRequest => self.locks.send(MemberMessage::RequestLock(resource, mode)),
            AcquireResult::Pending => {}
        }
        false
    }

    /// Returns the highest value attached to a lock. The caller must hold the lock.
    pub(crate) fn lock_value(&self, resource: Resource) -> u64 {
        self.locks.cache.lock().value(resource)
    }

    /// Attaches a value to a lock, which is passed to the next node that acquires it.
    pub(crate) fn set_lock_value(&self, resource: Resource, value: u64) {
        self.locks.cache.lock().raise_value(resource, value);
    }
}

/// Unregisters a waiting transaction on drop.
struct WaitGuard<'a>(&'a Term, Resource, Mode);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let WaitGuard(term, resource, mode) = self;
        let mut cache = term.locks.cache.lock();
        let downgrade = cache.remove_waiter(*resource, *mode);
        term.locks.send_release(*resource, downgrade);
    }
}

impl ClusterLockGuard {
    /// Returns the lock's resource and mode.
    pub(crate) fn lock(&self) -> ClusterLock {
        (self.resource, self.mode)
    }
}

impl Drop for ClusterLockGuard {
    fn drop(&mut self) {
        if let Some(mut audit) = self.term.audit() {
            audit.record_unlock(&format!("{:?}", self.resource), self.term.me, self.mode);
        }
        let mut cache = self.term.locks.cache.lock();
        let downgrade = cache.release(self.resource, self.mode);
        self.term.locks.send_release(self.resource, downgrade);
    }
}

impl fmt::Debug for ClusterLockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Guard({:?}, {:?})", self.resource, self.mode)
    }
}
