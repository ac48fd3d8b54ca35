//! Admission control: limits the number of transactions that use external databases concurrently.
//!
//! A transaction holds a connection to each database that it uses until it ends. Without a limit, each transaction
//! could hold the last connection to one database while waiting for a connection to another, which is a deadlock. So
//! only as many transactions are admitted as can have a connection to every database. The others wait here before they
//! hold anything: a transaction acquires its permit before its first lock on a table stored in an external database.
//!
//! * A transaction that already holds locks or connections (for example on embedded sites) waits only briefly and then
//!   proceeds without a permit, because others may be waiting for it.
//! * A single read from a single database waits for nothing else and needs no permit. Long reports on one site
//!   therefore do not block transactions on another.
//!
//! Invariant: a transaction that holds a permit eventually gets a connection to every database.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::{Capacity, Site};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One in this many connections is reserved for short queries, such as key lookups and foreign key checks.
const SPARE: usize = 5;

/// Maximum wait for a permit by a transaction that may be blocking others.
pub(crate) const HURRY: Duration = Duration::from_secs(1);

/// Admission control for transactions that use external databases.
#[derive(Debug)]
pub(crate) struct Admission {
    places: Arc<Semaphore>,
    /// Total number of permits, including those in use. Zero while there are no external databases.
    size: AtomicUsize,
    resizing: Mutex<()>,
}

/// A transaction's permit, released on drop. `None` if the transaction proceeded without one.
pub(crate) type Admitted = Option<OwnedSemaphorePermit>;

impl Default for Admission {
    fn default() -> Self {
        Admission { places: Arc::new(Semaphore::new(0)), size: AtomicUsize::new(0), resizing: Mutex::default() }
    }
}

fn permit_count(capacity: &Capacity) -> usize {
    (capacity.branches - capacity.branches.div_ceil(SPARE)).max(1)
}

impl Admission {
    /// Sets the number of permits to suit the smallest connection pool among `sites`, the sites that store tables.
    pub(crate) fn fit(&self, sites: impl Iterator<Item = Arc<dyn Site>>) {
        let Some(new) = sites.filter_map(|site| site.capacity()).map(|capacity| permit_count(&capacity)).min() else {
            return;
        };
        let _one = self.resizing.lock();
        let old = self.size.swap(new, Ordering::Relaxed);
        if new >= old {
            return self.places.add_permits(new - old);
        }
        let left = (old - new) - self.places.forget_permits(old - new);
        if left > 0 {
            // Remove the permits that are in use once they are released.
            let places = self.places.clone();
            let left = u32::try_from(left).unwrap_or(u32::MAX);
            tokio::spawn(async move { places.acquire_many_owned(left).await.map(OwnedSemaphorePermit::forget) });
        }
    }

    /// Returns true if any table is stored in an external database.
    pub(crate) fn is_needed(&self) -> bool {
        self.size.load(Ordering::Relaxed) > 0
    }

    /// Waits for a permit. If `may_block_others` is true, waits only briefly and then returns without a permit.
    ///
    /// # Errors
    /// `TooManyConnections` if no permit became available in time.
    pub(crate) async fn enter(&self, patience: Duration, hurries: bool) -> Result<Admitted> {
        if !self.is_needed() {
            return Ok(None);
        }
        let patience = if hurries { patience.min(HURRY) } else { patience };
        match tokio::time::timeout(patience, self.places.clone().acquire_owned()).await {
            Ok(place) => Ok(place.ok()),
            Err(_) if hurries => Ok(None),
            Err(_) => {
                let taken = self.size.load(Ordering::Relaxed);
                let message = format!(
                    "too many concurrent transactions on external databases (the connection pools allow {taken})"
                );
                Err(Error::new(ErrorKind::TooManyConnections, message)
                    .hint("Increase pool_size of the sites with the smallest pools, or end idle transactions."))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(places: usize) -> Admission {
        let admission = Admission::default();
        admission.size.store(places, Ordering::Relaxed);
        admission.places.add_permits(places);
        admission
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_nothing_waits_and_who_has_something_goes_past() -> Result<()> {
        let patience = Duration::from_secs(30);
        assert!(Admission::default().enter(patience, false).await?.is_none());
        let admission = of(1);
        let first = admission.enter(patience, false).await?;
        assert!(first.is_some());
        assert!(admission.enter(patience, true).await?.is_none());
        let refused = admission.enter(patience, false).await.map(drop).map_err(|error| error.kind());
        assert_eq!(refused, Err(ErrorKind::TooManyConnections));
        drop(first);
        assert!(admission.enter(patience, false).await?.is_some());
        Ok(())
    }

    #[test]
    fn one_connection_in_five_is_left() {
        let places = |branches| permit_count(&Capacity { branches, patience: HURRY });
        assert_eq!([1, 2, 5, 10, 20].map(places), [1, 1, 4, 8, 16]);
    }
}
