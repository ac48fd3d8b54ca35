//! The snapshots that the committer publishes, and the caches that they share.

use std::sync::{Arc, Weak};

use atoll_model::Result;
use fjall::{Database, Readable, Slice, Snapshot};
use parking_lot::Mutex;

use super::keys::MAX_KEY;
use super::range_cache::{self, RangeCache};
use super::row_cache::{self, RowCache};
use super::space::Space;

/// The source of a store's snapshots.
pub(crate) struct Snapshots {
    /// The snapshots that may be in use, oldest first, each with its sequence number in the LSM engine.
    taken: Mutex<Vec<(u64, Weak<Published>)>>,
    pub(super) row_cache: Arc<RowCache>,
    pub(super) range_cache: Arc<RangeCache>,
}

impl Snapshots {
    pub(super) fn new(cache_bytes: u64) -> Self {
        Snapshots {
            taken: Mutex::default(),
            row_cache: Arc::new(RowCache::new(row_cache::capacity(cache_bytes))),
            range_cache: Arc::new(RangeCache::new(range_cache::capacity(cache_bytes))),
        }
    }

    /// Empties the row and range caches, because any key may have changed at `timestamp`.
    pub(super) fn clear_caches(&self, timestamp: u64) {
        self.row_cache.clear(timestamp);
        self.range_cache.clear(timestamp);
    }

    /// Takes a snapshot that contains the commits up to `timestamp`.
    pub(crate) fn take(&self, db: &Database, timestamp: u64) -> Arc<Published> {
        let mut all = self.taken.lock();
        if all.len() == all.capacity() {
            all.retain(|(_, published)| published.strong_count() > 0);
            let in_use = all.len();
            all.reserve(in_use);
        }
        let row_cache = self.row_cache.clone();
        let range_cache = self.range_cache.clone();
        let published = Arc::new(Published { timestamp, snapshot: db.snapshot(), row_cache, range_cache });
        all.push((published.snapshot.seqno(), Arc::downgrade(&published)));
        published
    }

    pub(super) fn in_use(&self) -> Vec<u64> {
        let all = self.taken.lock();
        all.iter().filter(|(_, published)| published.strong_count() > 0).map(|(seqno, _)| *seqno).collect()
    }
}

/// The state visible to readers: all commits up to a timestamp.
pub(crate) struct Published {
    pub(crate) timestamp: u64,
    pub(crate) snapshot: Snapshot,
    pub(super) row_cache: Arc<RowCache>,
    pub(super) range_cache: Arc<RangeCache>,
}

impl Published {
    /// Reads the stored value of a key, including its timestamp prefix. An oversized key is reported as absent, because
    /// the LSM engine would panic on it.
    pub(crate) fn read(&self, space: &Space, key: &[u8]) -> Result<Option<Slice>> {
        if key.len() > MAX_KEY {
            return Ok(None);
        }
        self.row_cache.get_or_read(space.index, key, self.timestamp, || {
            self.snapshot.get(&space.keyspace, key).map_err(|e| space.read_error(&e))
        })
    }
}
