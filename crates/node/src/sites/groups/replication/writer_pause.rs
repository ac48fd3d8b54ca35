//! Delays a node's new writers while a group [drains](crate::sites::groups::host::drain).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Time for which one request delays a node's new writers.
pub(crate) const PAUSE: Duration = Duration::from_millis(250);

/// Delays a node's new writing transactions.
#[derive(Default)]
pub(crate) struct WriterPause {
    /// True if `until` is set. Transactions check it without a lock.
    is_active: AtomicBool,
    until: Mutex<Option<Instant>>,
}

impl WriterPause {
    /// Starts or prolongs the pause, which ends by itself.
    pub(crate) fn extend(&self) {
        let mut until = self.until.lock();
        *until = Some(Instant::now() + PAUSE);
        self.is_active.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Waits for the end of the pause. The caller must not hold a lock or a branch.
    pub(crate) async fn wait(&self) {
        while let Some(end) = self.end() {
            sleep_until(end).await;
        }
    }

    fn end(&self) -> Option<Instant> {
        let mut until = self.until.lock();
        *until = until.filter(|end| *end > Instant::now());
        self.is_active.store(until.is_some(), Ordering::Relaxed);
        *until
    }
}
