//! The timestamp oracle of a standalone server. A timestamp is microseconds since the Unix epoch, or the previous
//! timestamp plus one if the wall clock is behind.
//!
//! Invariant: a timestamp is issued only after a higher upper bound (the limit) is durable, and a restart resumes at
//! that limit. Timestamps therefore always increase, despite crashes and wall clock changes.

use std::sync::Arc;

use atoll_model::{Error, ErrorKind, Result, Timestamp, clock};
use atoll_ports::task::join_error;
use atoll_storage::{Space, Store, TxnOptions};
use tokio::sync::Mutex;

/// The key space and key of the stored limit.
const SPACE: &str = "clock";
const LIMIT: &[u8] = b"limit";

/// How far each write advances the limit, in microseconds.
const LEASE_MICROS: u64 = 10_000_000;

/// Issues increasing timestamps.
pub struct Clock {
    store: Arc<Store>,
    /// The reserved range of timestamps, loaded from the store on first use.
    lease: Mutex<Option<Lease>>,
}

/// The range of timestamps that can be issued without a write.
struct Lease {
    space: Arc<Space>,
    next: u64,
    limit: u64,
}

impl Clock {
    /// Creates a clock that stores its limit in `store`.
    pub fn new(store: Arc<Store>) -> Clock {
        Clock { store, lease: Mutex::default() }
    }

    /// Allocates `count` timestamps in ascending order.
    ///
    /// # Errors
    /// Returns errors from the store.
    pub async fn allocate(&self, count: u16) -> Result<Vec<Timestamp>> {
        self.allocate_at(clock::now().cast_unsigned(), count).await
    }

    async fn allocate_at(&self, wall: u64, count: u16) -> Result<Vec<Timestamp>> {
        let mut lease = self.lease.lock().await;
        let lease = match &mut *lease {
            Some(lease) => lease,
            unread => unread.insert(self.load_lease().await?),
        };
        let first = lease.next.max(wall);
        let end = first + u64::from(count);
        if end > lease.limit {
            let txn = self.store.begin(TxnOptions::default());
            txn.put(&lease.space, LIMIT, &(end + LEASE_MICROS).to_le_bytes())?;
            txn.require_durable();
            txn.use_reserve();
            txn.commit().await?;
            lease.limit = end + LEASE_MICROS;
        }
        lease.next = end;
        Ok((first..end).map(Timestamp).collect())
    }

    async fn load_lease(&self) -> Result<Lease> {
        let store = self.store.clone();
        // Opening the key space creates files the first time.
        let space = tokio::task::spawn_blocking(move || store.space(SPACE)).await;
        let space = space.map_err(join_error)??;
        let corrupt_error = |_| Error::new(ErrorKind::DataCorrupted, "stored timestamp limit is corrupt");
        let limit = match self.store.begin(TxnOptions::default()).get(&space, LIMIT)? {
            Some(stored) => u64::from_le_bytes(stored.payload().try_into().map_err(corrupt_error)?),
            None => 0,
        };
        Ok(Lease { space, next: limit, limit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_storage::StoreOptions;

    #[tokio::test]
    async fn timestamps_increase_across_restarts_when_wall_clock_goes_back() -> Result<(), Box<dyn std::error::Error>> {
        let directory = tempfile::tempdir()?;
        let mut allocated = vec![];
        for walls in [[5 * LEASE_MICROS, 5 * LEASE_MICROS, LEASE_MICROS], [0, 9 * LEASE_MICROS, 1], [2, 1, 0]] {
            let store = Arc::new(Store::open(directory.path(), StoreOptions::default())?);
            let clock = Clock::new(store.clone());
            for wall in walls {
                allocated.extend(clock.allocate_at(wall, 3).await?);
            }
            store.close()?;
        }
        assert_eq!((allocated.len(), allocated[0]), (27, Timestamp(5 * LEASE_MICROS)));
        assert!(allocated.is_sorted_by(|a, b| a < b), "{allocated:?}");
        Ok(())
    }
}
