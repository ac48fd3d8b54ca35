//! The snapshots that the committer publishes, and the caches that they share.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use atoll_model::Result;
use fjall::{Database, Readable, Slice, Snapshot};
use parking_lot::Mutex;

use super::keys::{FragmentRanges, MAX_KEY};
use super::range_cache::{self, RangeCache};
use super::row_cache::{self, RowCache};
use super::space::Space;
use super::tree_version::TreeVersions;

/// A snapshot that may be in use.
struct Taken {
    /// Its sequence number in the LSM engine.
    seqno: u64,
    timestamp: u64,
    published: Weak<Published>,
}

impl Taken {
    fn is_in_use(&self) -> bool {
        self.published.strong_count() > 0
    }
}

/// The source of a store's snapshots.
pub(crate) struct Snapshots {
    /// Oldest first.
    taken: Arc<Mutex<Vec<Taken>>>,
    pub(super) row_cache: Arc<RowCache>,
    pub(super) range_cache: Arc<RangeCache>,
    /// The timestamp of the last commit whose values store an earlier one.
    last_ingestion: AtomicU64,
}

impl Snapshots {
    pub(super) fn new(cache_bytes: u64) -> Self {
        Snapshots {
            taken: Arc::default(),
            row_cache: Arc::new(RowCache::new(row_cache::capacity(cache_bytes))),
            range_cache: Arc::new(RangeCache::new(range_cache::capacity(cache_bytes))),
            last_ingestion: AtomicU64::new(0),
        }
    }

    /// Removes fragments from the row and range caches, because any of their keys may have changed at `timestamp`.
    pub(super) fn invalidate_caches(&self, fragments: FragmentRanges, timestamp: u64) {
        self.range_cache.invalidate(&fragments, timestamp);
        self.row_cache.invalidate(&Arc::new(fragments), timestamp);
    }

    /// Returns true if the values of all published commits after `timestamp` store the timestamps of those commits.
    pub(super) fn has_exact_timestamps_after(&self, timestamp: u64) -> bool {
        self.last_ingestion.load(Ordering::SeqCst) <= timestamp
    }

    /// Records an ingestion before it is published.
    pub(super) fn record_ingestion(&self, fragments: FragmentRanges, timestamp: u64) {
        self.last_ingestion.fetch_max(timestamp, Ordering::SeqCst);
        self.invalidate_caches(fragments, timestamp);
    }

    /// Takes a snapshot that contains the commits up to `timestamp`.
    pub(crate) fn take(&self, db: &Database, timestamp: u64, trees: TreeVersions) -> Arc<Published> {
        let mut all = self.taken.lock();
        if all.len() == all.capacity() {
            all.retain(Taken::is_in_use);
            let in_use = all.len();
            all.reserve(in_use);
        }
        let published = Arc::new(Published {
            timestamp,
            snapshot: db.snapshot(),
            trees,
            row_cache: self.row_cache.clone(),
            range_cache: self.range_cache.clone(),
            taken: self.taken.clone(),
        });
        all.push(Taken { seqno: published.snapshot.seqno(), timestamp, published: Arc::downgrade(&published) });
        published
    }

    /// Returns the sequence numbers of the snapshots in use, oldest first.
    pub(super) fn in_use(&self) -> Vec<u64> {
        self.taken.lock().iter().filter(|taken| taken.is_in_use()).map(|taken| taken.seqno).collect()
    }
}

/// The state visible to readers: all commits up to a timestamp.
pub(crate) struct Published {
    pub(crate) timestamp: u64,
    pub(crate) snapshot: Snapshot,
    pub(super) trees: TreeVersions,
    pub(super) row_cache: Arc<RowCache>,
    pub(super) range_cache: Arc<RangeCache>,
    taken: Arc<Mutex<Vec<Taken>>>,
}

impl Published {
    /// Returns the timestamps of all of the store's snapshots that are in use.
    pub(super) fn timestamps_in_use(&self) -> Vec<u64> {
        self.taken.lock().iter().filter(|taken| taken.is_in_use()).map(|taken| taken.timestamp).collect()
    }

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
