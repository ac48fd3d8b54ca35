//! The locks with which [purges](super::purge) of the same fragment exclude each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::RwLock;

/// A lock that the purges of a fragment share, and that is held exclusively while its SSTables are dropped.
type PurgeLock = Arc<RwLock<()>>;

/// The locks of the fragments that are being purged, by key prefix.
#[derive(Default)]
pub(super) struct PurgeLocks(Mutex<BTreeMap<[u8; 4], PurgeLock>>);

impl PurgeLocks {
    pub(super) fn of(&self, prefix: &[u8]) -> PurgeLock {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry(prefix.first_chunk::<4>().copied().unwrap_or_default()).or_default().clone()
    }
}
