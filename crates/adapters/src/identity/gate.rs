//! Limits the logins that wait for one provider.
//!
//! Each of them holds one of the server's connections, of which 128 are set aside for logins. A responsive provider
//! has a queue, so that a pool can open its connections at once. A slow provider has none.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_ports::identity::Denial;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

const MAX_RUNNING: usize = 32;
const MAX_QUEUED: usize = 64;
/// The longest wait in the queue. A provider that needs more time for a login is slow, until one is quicker.
const PROMPT_ANSWER: Duration = Duration::from_secs(2);

pub(super) struct Gate {
    running: Semaphore,
    queued: Semaphore,
    is_slow: AtomicBool,
}

/// The right to wait for the provider.
pub(super) struct Admission<'a> {
    gate: &'a Gate,
    start: Instant,
    _permit: SemaphorePermit<'a>,
}

impl Gate {
    pub(super) fn new() -> Gate {
        Gate { running: Semaphore::new(MAX_RUNNING), queued: Semaphore::new(MAX_QUEUED), is_slow: false.into() }
    }

    /// Admits a login, or denies it within [`PROMPT_ANSWER`].
    pub(super) async fn enter(&self) -> Result<Admission<'_>, Denial> {
        let permit = match self.running.try_acquire() {
            Ok(permit) => Some(permit),
            Err(_) if self.is_slow.load(Ordering::Relaxed) => None,
            Err(_) => self.wait_in_queue().await,
        };
        let permit =
            permit.ok_or_else(|| Denial::Unavailable("too many logins are waiting for the provider".into()))?;
        Ok(Admission { gate: self, start: Instant::now(), _permit: permit })
    }

    async fn wait_in_queue(&self) -> Option<SemaphorePermit<'_>> {
        let _place = self.queued.try_acquire().ok()?;
        let permit = timeout(PROMPT_ANSWER, self.running.acquire()).await;
        if permit.is_err() {
            self.is_slow.store(true, Ordering::Relaxed);
        }
        permit.ok()?.ok()
    }
}

impl Admission<'_> {
    /// Records how long the provider took. A login that is cancelled says nothing about the provider.
    pub(super) fn finish(self) {
        self.gate.is_slow.store(self.start.elapsed() > PROMPT_ANSWER, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Starts logins that each take `latency`. Returns the time after which each of the denied ones was denied.
    async fn denials(gate: &Gate, logins: usize, latency: Duration) -> Vec<Duration> {
        let start = Instant::now();
        let log_in = |_| async move {
            let Ok(admission) = gate.enter().await else { return Some(start.elapsed()) };
            sleep(latency).await;
            admission.finish();
            None
        };
        join_all((0..logins).map(log_in)).await.into_iter().flatten().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_responsive_provider_has_a_queue() {
        let gate = Gate::new();
        let burst = MAX_RUNNING + MAX_QUEUED;
        let quick = Duration::from_millis(100);
        let hung = Duration::from_secs(5);
        assert_eq!(denials(&gate, burst + 1, quick).await, [Duration::ZERO]);
        assert_eq!(denials(&gate, burst, hung).await, [PROMPT_ANSWER; MAX_QUEUED]);
        assert_eq!(denials(&gate, burst, hung).await, [Duration::ZERO; MAX_QUEUED]);
        assert!(denials(&gate, 1, quick).await.is_empty());
        assert!(denials(&gate, burst, quick).await.is_empty());
    }
}
