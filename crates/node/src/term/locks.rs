//! This node's cluster-wide locks: the driver of [`atoll_protocol::locks::Cache`].
//!
//! Invariant: messages to the lock manager are sent in the order in which the cache was changed.

use super::wire::{Resource, Said};
use super::{Term, over};
use atoll_model::{Error, ErrorKind, Result};
use atoll_protocol::locks::{Cache, Left, Mode, Taken, Told};
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;

pub(super) struct Locks {
    cache: Mutex<Cache<Resource>>,
    /// Messages to the lock manager: a few for each lock.
    out: UnboundedSender<Said>,
    granted: Notify,
}

/// A cluster-wide lock that a transaction holds or requests.
pub(crate) type Lock = (Resource, Mode);

/// A cluster-wide lock held by a transaction. Dropping it returns the lock to the node's cache.
pub(crate) struct Guard {
    term: Arc<Term>,
    resource: Resource,
    mode: Mode,
}

impl Locks {
    pub(super) fn new(out: UnboundedSender<Said>) -> Locks {
        Locks { cache: Mutex::default(), out, granted: Notify::new() }
    }

    /// Sends a message to the lock manager. A closed channel means that this node has left the term and lost its locks.
    fn say(&self, said: Said) {
        let _ = self.out.send(said);
    }

    fn say_left(&self, resource: Resource, left: Option<Left>) {
        if let Some((keep, number)) = left {
            self.say(Said::Keeps(resource, keep, number));
        }
    }

    pub(super) fn has(&self, resource: Resource) -> Option<Mode> {
        self.cache.lock().has(resource)
    }

    /// Notifies the coordinator that this node is leaving.
    pub(super) fn leaves_all(&self) {
        self.say(Said::Leaves);
    }

    pub(super) fn hears(&self, told: Told<Resource>) {
        let mut cache = self.cache.lock();
        if let Some((resource, left)) = cache.hears(told) {
            self.say_left(resource, Some(left));
        }
        drop(cache);
        self.granted.notify_waiters();
    }
}

impl Term {
    /// Acquires a cluster-wide lock for a transaction. A `timeout` of zero means no timeout.
    ///
    /// # Errors
    /// `LockTimeout`, or `CoordinatorChanged` if this node has left the term.
    pub(crate) async fn lock(self: &Arc<Self>, resource: Resource, mode: Mode, timeout: Duration) -> Result<Guard> {
        if self.takes(resource, mode) {
            return Ok(Guard { term: self.clone(), resource, mode });
        }
        self.locks.cache.lock().waits(resource, mode);
        let _waiting = Waiting(self, resource, mode);
        let taken = async {
            loop {
                let granted = self.locks.granted.notified();
                tokio::pin!(granted);
                // Register for the notification before checking, so that no grant is missed.
                granted.as_mut().enable();
                if self.takes(resource, mode) {
                    return;
                }
                granted.await;
            }
        };
        let late = async {
            if timeout.is_zero() {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(timeout).await;
        };
        tokio::select! {
            biased;
            () = taken => Ok(Guard { term: self.clone(), resource, mode }),
            () = self.ended() => Err(over()),
            () = late => Err(Error::new(ErrorKind::LockTimeout, "canceling statement due to lock timeout")
                .detail("A transaction on another node holds a conflicting lock.")),
        }
    }

    fn takes(&self, resource: Resource, mode: Mode) -> bool {
        let mut cache = self.locks.cache.lock();
        match cache.takes(resource, mode) {
            Taken::Here => return true,
            Taken::Ask => self.locks.say(Said::Wants(resource, mode)),
            Taken::Wait => {}
        }
        false
    }

    /// Returns the highest value attached to a lock. The caller must hold the lock.
    pub(crate) fn number(&self, resource: Resource) -> u64 {
        self.locks.cache.lock().number(resource)
    }

    /// Attaches a value to a lock, which is passed to the next node that acquires it.
    pub(crate) fn note(&self, resource: Resource, number: u64) {
        self.locks.cache.lock().note(resource, number);
    }
}

/// Unregisters a waiting transaction on drop.
struct Waiting<'a>(&'a Term, Resource, Mode);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Waiting(term, resource, mode) = self;
        let mut cache = term.locks.cache.lock();
        let left = cache.leaves(*resource, *mode);
        term.locks.say_left(*resource, left);
    }
}

impl Guard {
    /// Returns the lock's resource and mode.
    pub(crate) fn lock(&self) -> Lock {
        (self.resource, self.mode)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut cache = self.term.locks.cache.lock();
        let left = cache.gives(self.resource, self.mode);
        self.term.locks.say_left(self.resource, left);
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Guard({:?}, {:?})", self.resource, self.mode)
    }
}
