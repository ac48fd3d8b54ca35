//! Limits the logins that wait for providers.
//!
//! Each such login holds a connection, and the server has only 128 more connections than sessions. A provider has a few
//! places of its own, which no other can take. While it keeps answering, its logins can also borrow shared places and
//! queue for a place, so that pools can open their connections at once. A slow provider has only its own places.
//!
//! Invariant: three providers that hang together leave places among those 128 connections, and the queue takes no more
//! than half of the connections that are meant for sessions.

use std::sync::Arc;
use std::time::Duration;

use atoll_ports::identity::Denial;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

const OWN_PLACES: usize = 16;
const SHARED_PLACES: usize = 72;
/// A provider is slow if it needs more time for a login, or if it completes none for this long.
const PROMPT_ANSWER: Duration = Duration::from_secs(2);
const MAX_QUEUE_TIME: Duration = Duration::from_secs(5);

/// The capacity that all providers share.
pub(super) struct SharedCapacity {
    places: Semaphore,
    queue: Semaphore,
}

/// The places of one provider.
pub(super) struct Gate {
    own: Semaphore,
    shared: Arc<SharedCapacity>,
    health: Mutex<Health>,
}

#[derive(Clone, Copy)]
enum Health {
    /// The provider has completed a login at this time, or was idle until then.
    Responsive(Instant),
    /// Its last login was slow.
    Slow,
}

/// The right to wait for the provider.
pub(super) struct Admission<'a> {
    gate: &'a Gate,
    start: Instant,
    _place: SemaphorePermit<'a>,
}

impl SharedCapacity {
    /// Returns the capacity for a server that permits `max_sessions`.
    pub(super) fn new(max_sessions: usize) -> Arc<SharedCapacity> {
        let queue = Semaphore::new((max_sessions / 2).min(Semaphore::MAX_PERMITS));
        Arc::new(SharedCapacity { places: Semaphore::new(SHARED_PLACES), queue })
    }
}

impl Gate {
    pub(super) fn new(shared: Arc<SharedCapacity>) -> Gate {
        Gate { own: Semaphore::new(OWN_PLACES), shared, health: Mutex::new(Health::Responsive(Instant::now())) }
    }

    /// Admits a login, or denies it within [`MAX_QUEUE_TIME`].
    pub(super) async fn enter(&self) -> Result<Admission<'_>, Denial> {
        self.restart_if_idle();
        let place = match self.own.try_acquire() {
            Ok(place) => Some(place),
            Err(_) => self.borrow_or_queue().await,
        };
        let place = place.ok_or_else(|| Denial::Unavailable("too many logins are waiting for the provider".into()))?;
        Ok(Admission { gate: self, start: Instant::now(), _place: place })
    }

    fn restart_if_idle(&self) {
        let mut health = self.health.lock();
        if self.own.available_permits() == OWN_PLACES && matches!(*health, Health::Responsive(_)) {
            *health = Health::Responsive(Instant::now());
        }
    }

    /// Returns the time at which the provider will count as slow, or `None` if it already does.
    fn responsive_until(&self) -> Option<Instant> {
        let health = *self.health.lock();
        match health {
            Health::Responsive(time) => Some(time + PROMPT_ANSWER).filter(|end| Instant::now() < *end),
            Health::Slow => None,
        }
    }

    async fn borrow_or_queue(&self) -> Option<SemaphorePermit<'_>> {
        self.responsive_until()?;
        if let Ok(place) = self.shared.places.try_acquire() {
            return Some(place);
        }
        let _queued = self.shared.queue.try_acquire().ok()?;
        let deadline = Instant::now() + MAX_QUEUE_TIME;
        let give_up = async {
            while let Some(end) = self.responsive_until().filter(|_| Instant::now() < deadline) {
                sleep_until(end.min(deadline)).await;
            }
        };
        tokio::select! {
            biased;
            place = self.own.acquire() => place.ok(),
            place = self.shared.places.acquire() => place.ok(),
            () = give_up => None,
        }
    }
}

impl Admission<'_> {
    /// Records how long the provider took. A login that is cancelled says nothing about the provider.
    pub(super) fn finish(self) {
        let is_prompt = self.start.elapsed() <= PROMPT_ANSWER;
        *self.gate.health.lock() = if is_prompt { Health::Responsive(Instant::now()) } else { Health::Slow };
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const QUEUE: usize = 200;
    const BURST: usize = OWN_PLACES + SHARED_PLACES + QUEUE;
    const QUICK: Duration = Duration::from_secs(1);
    const HUNG: Duration = Duration::from_secs(5);

    /// Starts logins that each take `latency`. Returns the seconds after which each of the denied ones was denied.
    async fn denials(gate: &Gate, logins: usize, latency: Duration) -> Vec<u64> {
        let start = Instant::now();
        let log_in = |_| async move {
            let Ok(admission) = gate.enter().await else { return Some(start.elapsed().as_secs()) };
            sleep(latency).await;
            admission.finish();
            None
        };
        join_all((0..logins).map(log_in)).await.into_iter().flatten().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_responsive_provider_gets_more_than_its_own_places() {
        let gate = Gate::new(SharedCapacity::new(2 * QUEUE));
        sleep(HUNG).await;
        assert_eq!(denials(&gate, BURST + 1, QUICK).await, [0]);
        assert_eq!(denials(&gate, BURST, HUNG).await, [PROMPT_ANSWER.as_secs(); QUEUE]);
        assert_eq!(denials(&gate, BURST, HUNG).await, [0; BURST - OWN_PLACES]);
        assert_eq!(denials(&gate, 1, QUICK).await.len(), 0);
        assert_eq!(denials(&gate, BURST, QUICK).await.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_provider_leaves_the_places_of_others() {
        let shared = SharedCapacity::new(0);
        let hung = Gate::new(shared.clone());
        let healthy = Gate::new(shared);
        let meanwhile = async {
            sleep(QUICK).await;
            denials(&healthy, OWN_PLACES + 1, QUICK).await
        };
        let (denied, others) = tokio::join!(denials(&hung, BURST, HUNG), meanwhile);
        assert_eq!(denied, [0; QUEUE]);
        assert_eq!(others, [0]);
    }
}
