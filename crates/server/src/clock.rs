//! Timestamps of a process that is a database by itself: microseconds since 1970, or one more than the last where the wall clock lags.
//!
//! Invariant: none is given out before a limit above it is durable, and a start goes on at that limit. So they only grow, whatever crashes and
//! wherever the wall clock is set.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use atoll_model::{Error, ErrorKind, Result, Timestamp};
use atoll_storage::{Space, Store, TxnOptions};
use tokio::sync::Mutex;

/// The key space of the limit, and its key there.
const SPACE: &str = "clock";
const LIMIT: &[u8] = b"limit";

/// Microseconds that one write of the limit covers.
const LEASE: u64 = 10_000_000;

/// Gives them out.
pub struct Clock {
    store: Arc<Store>,
    /// Read at the first use.
    lease: Mutex<Option<Lease>>,
}

/// The timestamps that can be given out without a write.
struct Lease {
    space: Arc<Space>,
    next: u64,
    limit: u64,
}

impl Clock {
    /// One whose limit is kept in this store.
    pub fn new(store: Arc<Store>) -> Clock {
        Clock { store, lease: Mutex::default() }
    }

    /// Draws so many, in ascending order.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn draw(&self, count: u16) -> Result<Vec<Timestamp>> {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.draw_at(wall.as_micros().try_into().unwrap_or(0), count).await
    }

    async fn draw_at(&self, wall: u64, count: u16) -> Result<Vec<Timestamp>> {
        let mut lease = self.lease.lock().await;
        let lease = match &mut *lease {
            Some(lease) => lease,
            unread => unread.insert(self.read().await?),
        };
        let first = lease.next.max(wall);
        let end = first + u64::from(count);
        if end > lease.limit {
            let txn = self.store.begin(TxnOptions::default());
            txn.put(&lease.space, LIMIT, &(end + LEASE).to_le_bytes())?;
            txn.require_durable();
            txn.use_reserve();
            txn.commit().await?;
            lease.limit = end + LEASE;
        }
        lease.next = end;
        Ok((first..end).map(Timestamp).collect())
    }

    async fn read(&self) -> Result<Lease> {
        let store = self.store.clone();
        // Makes files at the first time.
        let space = tokio::task::spawn_blocking(move || store.space(SPACE)).await;
        let space = space.map_err(|panic| Error::internal(panic.to_string()))??;
        let damaged = |_| Error::new(ErrorKind::DataCorrupted, "the limit of timestamps cannot be read");
        let limit = match self.store.begin(TxnOptions::default()).get(&space, LIMIT)? {
            Some(stored) => u64::from_le_bytes(stored.payload().try_into().map_err(damaged)?),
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
    async fn timestamps_grow_over_restarts_while_the_wall_clock_goes_back() -> Result<(), Box<dyn std::error::Error>> {
        let directory = tempfile::tempdir()?;
        let mut drawn = vec![];
        for walls in [[5 * LEASE, 5 * LEASE, LEASE], [0, 9 * LEASE, 1], [2, 1, 0]] {
            let store = Arc::new(Store::open(directory.path(), StoreOptions::default())?);
            let clock = Clock::new(store.clone());
            for wall in walls {
                drawn.extend(clock.draw_at(wall, 3).await?);
            }
            store.close()?;
        }
        assert_eq!((drawn.len(), drawn[0]), (27, Timestamp(5 * LEASE)));
        assert!(drawn.is_sorted_by(|a, b| a < b), "{drawn:?}");
        Ok(())
    }
}
