//! Measures how long a statement waits for locks.
//!
//! Invariant: the lock managers are asked only when the statement cannot continue, so one that never waits costs them
//! nothing.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The lock waits of a session's current statement, in microseconds.
#[derive(Default)]
pub(crate) struct LockWaits(AtomicU64);

/// Drop guard that counts a wait, even if its statement is cancelled.
struct Wait<'a> {
    total: &'a LockWaits,
    started_at: Instant,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.total.0.fetch_add(self.started_at.elapsed().as_micros() as u64, Relaxed);
    }
}

impl LockWaits {
    /// Runs `work`, and counts each pause at whose start `is_waiting` is true.
    pub(crate) async fn measure<F: Future>(&self, mut work: Pin<&mut F>, is_waiting: impl Fn() -> bool) -> F::Output {
        let mut wait = None::<Wait<'_>>;
        poll_fn(|context| {
            drop(wait.take());
            let poll = work.as_mut().poll(context);
            if poll.is_pending() && is_waiting() {
                wait = Some(Wait { total: self, started_at: Instant::now() });
            }
            poll
        })
        .await
    }

    /// Returns the total and resets it.
    pub(crate) fn take(&self) -> Duration {
        // Most statements have not waited, and a load is cheaper than a swap.
        if self.0.load(Relaxed) == 0 { Duration::ZERO } else { Duration::from_micros(self.0.swap(0, Relaxed)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[tokio::test]
    async fn only_lock_waits_count_even_if_they_are_cancelled() {
        let waits = LockWaits::default();
        let pause = Duration::from_millis(2);
        for is_waiting in [true, false] {
            {
                let work = pin!(std::future::pending::<()>());
                let mut measured = pin!(waits.measure(work, || is_waiting));
                assert!(futures::poll!(measured.as_mut()).is_pending());
                std::thread::sleep(pause);
            }
            let total = waits.take();
            assert!(if is_waiting { total >= pause } else { total.is_zero() }, "{total:?}");
        }
    }
}
