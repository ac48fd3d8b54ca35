//! A lock timeout that can change while its transaction runs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The timeout with which the embedded engine fails without joining a lock's queue, so that it causes no deadlock.
pub const NO_LOCK_WAIT: Duration = Duration::from_nanos(1);

/// The limit on the lock waits that begin from now on. Zero means no limit.
#[derive(Debug, Default)]
pub struct LockTimeout(AtomicU64);

impl LockTimeout {
    /// Starts with the timeout in a branch's options.
    pub fn new(timeout: Duration) -> Self {
        LockTimeout(AtomicU64::new(nanos(timeout)))
    }

    /// Returns the current timeout.
    pub fn get(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }

    /// Sets the timeout, and returns true if it has changed.
    pub fn set(&self, timeout: Duration) -> bool {
        self.0.swap(nanos(timeout), Ordering::Relaxed) != nanos(timeout)
    }
}

fn nanos(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX)
}
