//! Admission control: limits the number of transactions that use external databases concurrently.
//!
//! Until it ends, a transaction holds one connection to each database that it uses. Without a limit, each transaction
//! could hold the last connection to one database while waiting for a connection to another, which is a deadlock. So
//! only as many transactions are admitted as can have a connection to every database. The others wait here before they
//! hold anything: a transaction acquires its permit before its first lock on a table stored in an external database.
//!
//! * A transaction that already holds locks or connections (for example on embedded sites) waits only briefly and then
//!   proceeds without a permit, because others may be waiting for it.
//! * A single read from a single database waits for nothing else and needs no permit. Long reports on one site
//!   therefore do not block transactions on another.
//!
//! Invariant: a transaction that holds a permit eventually gets a connection to every database, unless transactions
//! without one hold them. Test: `more_clients_than_pooled_connections_make_progress`.

use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::site::{Capacity, Site};
use atoll_ports::task;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One in this many connections is reserved for short queries, such as key lookups and foreign key checks.
const RESERVED_CONNECTION_RATIO: usize = 5;

/// Maximum wait for a permit by a transaction that may be blocking others.
pub(crate) const BYPASS_TIMEOUT: Duration = Duration::from_secs(1);

/// Admission control for transactions that use external databases.
#[derive(Debug)]
pub(crate) struct Admission {
    permits: Arc<Semaphore>,
    /// Total number of permits, including those in use. Zero while there are no external databases.
    size: AtomicUsize,
    resize_lock: Mutex<()>,
}

/// A transaction's permit, released on drop. `None` if the transaction proceeded without one.
pub(crate) type AdmissionPermit = Option<OwnedSemaphorePermit>;

impl Default for Admission {
    fn default() -> Self {
        Admission { permits: Arc::new(Semaphore::new(0)), size: AtomicUsize::new(0), resize_lock: Mutex::default() }
    }
}

fn permit_count(capacity: &Capacity) -> usize {
    (capacity.branches - capacity.branches.div_ceil(RESERVED_CONNECTION_RATIO)).max(1)
}

impl Admission {
    /// Sets the number of permits to suit the smallest connection pool among `sites`, the sites that store tables.
    pub(crate) fn resize(&self, sites: impl Iterator<Item = Arc<dyn Site>>) {
        let Some(new) = sites.filter_map(|site| site.capacity()).map(|capacity| permit_count(&capacity)).min() else {
            return;
        };
        let _guard = self.resize_lock.lock();
        let old = self.size.swap(new, Ordering::Relaxed);
        if new >= old {
            return self.permits.add_permits(new - old);
        }
        let excess = (old - new) - self.permits.forget_permits(old - new);
        if excess > 0 {
            // Remove the permits that are in use once they are released.
            let permits = self.permits.clone();
            let excess = u32::try_from(excess).unwrap_or(u32::MAX);
            task::spawn(async move { permits.acquire_many_owned(excess).await.map(OwnedSemaphorePermit::forget) });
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
    pub(crate) async fn acquire(&self, timeout: Duration, may_block_others: bool) -> Result<AdmissionPermit> {
        if !self.is_needed() {
            return Ok(None);
        }
        let timeout = if may_block_others { timeout.min(BYPASS_TIMEOUT) } else { timeout };
        match tokio::time::timeout(timeout, self.permits.clone().acquire_owned()).await {
            Ok(permit) => Ok(permit.ok()),
            Err(_) if may_block_others => Ok(None),
            Err(_) => {
                let limit = self.size.load(Ordering::Relaxed);
                let message = format!(
                    "too many concurrent transactions on external databases (the connection pools allow {limit})"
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

    fn with_permits(permits: usize) -> Admission {
        let admission = Admission::default();
        admission.size.store(permits, Ordering::Relaxed);
        admission.permits.add_permits(permits);
        admission
    }

    #[tokio::test(start_paused = true)]
    async fn only_transaction_holding_resources_bypasses_admission() -> Result<()> {
        let timeout = Duration::from_secs(30);
        assert!(Admission::default().acquire(timeout, false).await?.is_none());
        let admission = with_permits(1);
        let first = admission.acquire(timeout, false).await?;
        assert!(first.is_some());
        assert!(admission.acquire(timeout, true).await?.is_none());
        let rejected = admission.acquire(timeout, false).await.map(drop).map_err(|error| error.kind());
        assert_eq!(rejected, Err(ErrorKind::TooManyConnections));
        drop(first);
        assert!(admission.acquire(timeout, false).await?.is_some());
        Ok(())
    }

    #[test]
    fn reserves_one_connection_in_five() {
        let permits = |branches| permit_count(&Capacity { branches, wait_timeout: BYPASS_TIMEOUT });
        assert_eq!([1, 2, 5, 10, 20].map(permits), [1, 1, 4, 8, 16]);
    }
}
