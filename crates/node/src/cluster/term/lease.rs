//! The lease under which a node acts as a member of its term. A majority of the voters grants it.
//!
//! Invariant: a valid lease proves that the node has been a member without interruption, even if it had expired before.

use super::Links;
use super::starvation::Starvation;
use atoll_model::probes;
use atoll_ports::ticks;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// The time without a lease after which a node leaves its term. A pause of the process counts as one check.
const MAX_SUSPENSION: Duration = Duration::from_millis(1200);

/// Time for the first lease to arrive.
const FIRST_LEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before retrying a request to an unresponsive node.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Lease {
    links: Arc<dyn Links>,
    started_at: Instant,
    /// The expiry, in microseconds since `started_at`.
    expiry: AtomicU64,
    is_surrendered: AtomicBool,
    /// Measured by the checks of the lease.
    pub(super) starvation: Arc<Starvation>,
}

impl Lease {
    pub(super) fn new(links: Arc<dyn Links>) -> Lease {
        Lease {
            links,
            started_at: Instant::now(),
            expiry: AtomicU64::new(0),
            is_surrendered: AtomicBool::new(false),
            starvation: Arc::default(),
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn expiry(&self) -> Instant {
        self.started_at + Duration::from_micros(self.expiry.load(Ordering::Relaxed))
    }

    /// Extends the lease to `duration` after the time `since`.
    fn extend(&self, since: u64, duration: Duration) {
        if !duration.is_zero() {
            let duration = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
            self.expiry.fetch_max(since.saturating_add(duration), Ordering::Relaxed);
        }
    }

    /// Makes the lease invalid for good.
    pub(super) fn surrender(&self) {
        self.is_surrendered.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_surrendered(&self) -> bool {
        self.is_surrendered.load(Ordering::SeqCst)
    }

    pub(super) fn is_valid(&self) -> bool {
        !self.is_surrendered() && (self.now() < self.expiry.load(Ordering::Relaxed) || self.refresh())
    }

    /// Applies the latest renewal, and returns true if the lease has not expired.
    fn refresh(&self) -> bool {
        let now = self.now();
        self.extend(now, self.links.remaining_lease());
        now < self.expiry.load(Ordering::Relaxed)
    }

    /// Waits until the lease is valid again. Returns false if it is lost.
    pub(super) async fn wait_for_renewal(&self) -> bool {
        probes::rare("leases: a request waits for a renewal");
        while !self.is_surrendered() {
            let _ = timeout(CHECK_INTERVAL, self.links.wait_for_lease()).await;
            if self.is_valid() {
                return true;
            }
            sleep(RETRY_DELAY).await;
        }
        false
    }

    /// Resolves when the node must leave the term. That is never the case for a node that is already leaving.
    pub(super) async fn wait_until_lost(&self) {
        let mut suspended_for = Duration::ZERO;
        while !self.is_surrendered() {
            self.starvation.set_distant(self.links.is_distant());
            let is_starting = self.started_at.elapsed() < FIRST_LEASE_TIMEOUT;
            if self.refresh() || is_starting {
                suspended_for = Duration::ZERO;
            } else {
                suspended_for += self.starvation.discount(CHECK_INTERVAL);
            }
            if suspended_for >= MAX_SUSPENSION || self.links.is_fenced() {
                return;
            }
            let due = ticks::end_of_pause(Instant::now(), CHECK_INTERVAL);
            sleep_until(due).await;
            self.starvation.record_wake(due);
        }
        std::future::pending().await
    }
}
