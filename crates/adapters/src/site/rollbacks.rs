//! Tracks rollbacks that are in progress at a site.
//!
//! Rollbacks are not awaited, so a transaction's locks briefly outlive the client's COMMIT or ROLLBACK. A request that
//! waits for locks is unaffected. `NOWAIT` and `SKIP LOCKED` would see these locks, so they first wait for the
//! rollbacks.
//!
//! Invariant: a request waits only for rollbacks that started before it, and only until [`MAX_ROLLBACK_WAIT`] after
//! each one started.

use atoll_ports::site::LockWait;
use atoll_ports::task::TaskScope;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// After this time, the locks of a transaction that is rolling back are treated like any others. A large rollback may
/// take minutes.
const MAX_ROLLBACK_WAIT: Duration = Duration::from_secs(1);

/// The pending rollbacks of lock-holding transactions at one site, each with its deadline.
#[derive(Default)]
pub(super) struct PendingRollbacks(Mutex<Vec<(Instant, watch::Receiver<()>)>>);

/// A guard that marks a rollback as in progress until the guard is dropped.
pub(super) struct RollbackGuard {
    _done_sender: watch::Sender<()>,
}

impl PendingRollbacks {
    pub(super) fn begin(&self) -> RollbackGuard {
        let (done_sender, done_receiver) = watch::channel(());
        let now = Instant::now();
        let mut pending = self.0.lock();
        pending.retain(|(deadline, done_receiver)| *deadline > now && done_receiver.has_changed().is_ok());
        pending.push((now + MAX_ROLLBACK_WAIT, done_receiver));
        RollbackGuard { _done_sender: done_sender }
    }

    /// Waits for earlier rollbacks before a `NOWAIT` or `SKIP LOCKED` request. Other lock requests wait for the locks
    /// themselves, so this returns immediately for them.
    pub(super) async fn wait_before_locking(&self, wait: LockWait) {
        if wait == LockWait::Wait {
            return;
        }
        let earlier = self.0.lock().clone();
        for (deadline, mut done_receiver) in earlier {
            // Nothing is ever sent on the channel. The wait ends when the sender is dropped.
            let _ = timeout_at(deadline, done_receiver.changed()).await;
        }
    }
}

impl RollbackGuard {
    /// Keeps the rollback in progress until the given future completes or times out.
    pub(super) fn hold_until(self, response: impl Future<Output = ()> + Send + 'static) {
        // If there is no runtime, the process is exiting.
        let Some(tasks) = TaskScope::try_current() else { return };
        tasks.spawn_unboxed(async move {
            let _ = timeout(MAX_ROLLBACK_WAIT, response).await;
            drop(self);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn slow_rollback_delays_requests_only_until_deadline() {
        let rollbacks = PendingRollbacks::default();
        let start = Instant::now();
        rollbacks.begin().hold_until(sleep(MAX_ROLLBACK_WAIT / 4));
        rollbacks.wait_before_locking(LockWait::Wait).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        rollbacks.wait_before_locking(LockWait::NoWait).await;
        assert_eq!(start.elapsed(), MAX_ROLLBACK_WAIT / 4);

        let _slow = rollbacks.begin();
        let start = Instant::now();
        rollbacks.wait_before_locking(LockWait::SkipLocked).await;
        rollbacks.wait_before_locking(LockWait::SkipLocked).await;
        assert_eq!(start.elapsed(), MAX_ROLLBACK_WAIT);
        drop(rollbacks.begin());
        assert_eq!(rollbacks.0.lock().len(), 1);
    }
}
