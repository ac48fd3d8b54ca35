//! Rollbacks that are on their way to a site. Nobody waits for one, so its locks outlast the client's COMMIT or ROLLBACK by a moment. Who waits
//! for locks does not notice that; `NOWAIT` and `SKIP LOCKED` would, and so wait for the rollbacks instead.
//!
//! Invariant: a request waits only for those that were begun before it, and for none longer than [`PATIENCE`] from its beginning.

use atoll_ports::site::LockWait;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// After so long, a transaction that is being rolled back holds its locks as any other does: a large one may take minutes.
const PATIENCE: Duration = Duration::from_secs(1);

/// Those of transactions with locks at one site, each with its deadline.
#[derive(Default)]
pub(super) struct Rollbacks(Mutex<Vec<(Instant, watch::Receiver<()>)>>);

/// A rollback is under way until this is dropped.
pub(super) struct Rollback {
    _ends: watch::Sender<()>,
}

impl Rollbacks {
    pub(super) fn begin(&self) -> Rollback {
        let ((ends, ended), now) = (watch::channel(()), Instant::now());
        let mut all = self.0.lock();
        all.retain(|(deadline, ended)| *deadline > now && ended.has_changed().is_ok());
        all.push((now + PATIENCE, ended));
        Rollback { _ends: ends }
    }

    /// Returns when locks may be asked for in this way.
    pub(super) async fn before(&self, wait: LockWait) {
        if wait == LockWait::Wait {
            return;
        }
        let earlier = self.0.lock().clone();
        for (deadline, mut ended) in earlier {
            // Nothing is ever sent: it resolves when the sender is dropped.
            let _ = timeout_at(deadline, ended.changed()).await;
        }
    }
}

impl Rollback {
    /// Has it end with the site's answer.
    pub(super) fn until(self, answered: impl Future<Output = ()> + Send + 'static) {
        // Without a runtime the process is about to end.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            let _ = timeout(PATIENCE, answered).await;
            drop(self);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_slow_rollback_holds_requests_up_once() {
        let (rollbacks, began) = (Rollbacks::default(), Instant::now());
        rollbacks.begin().until(sleep(PATIENCE / 4));
        rollbacks.before(LockWait::Wait).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        rollbacks.before(LockWait::NoWait).await;
        assert_eq!(began.elapsed(), PATIENCE / 4);

        let (_slow, began) = (rollbacks.begin(), Instant::now());
        rollbacks.before(LockWait::SkipLocked).await;
        rollbacks.before(LockWait::SkipLocked).await;
        assert_eq!(began.elapsed(), PATIENCE);
        drop(rollbacks.begin());
        assert_eq!(rollbacks.0.lock().len(), 1);
    }
}
