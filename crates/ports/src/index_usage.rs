//! Counts this process's scans of each secondary index. A scan counts on the node that has chosen the index.
//!
//! Invariant: a reported count includes every scan since its start time. An external database chooses the indexes for
//! the queries that it receives, so its tables have no counts.

use crate::cluster::Cluster;
use crate::monitor::{IndexScans, IndexUsage};
use atoll_model::{IndexId, RelationId};
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of counters beyond which a scan creates none. Temporary indexes could otherwise add them without limit.
const MAX_COUNTERS: usize = 1 << 16;

static COUNTERS: RwLock<BTreeMap<(RelationId, IndexId), Counter>> = RwLock::new(BTreeMap::new());

#[derive(Default)]
struct Counter {
    scans: AtomicU64,
    /// `None` until [`synchronize`] has found the index in the catalog.
    since: Option<i64>,
}

/// Counts the scan of one key range in one fragment, unless it uses the primary key.
pub fn record_scan(table: RelationId, index: Option<IndexId>) {
    let Some(index) = index else { return };
    if let Some(counter) = COUNTERS.read().get(&(table, index)) {
        counter.scans.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let mut counters = COUNTERS.write();
    if counters.len() < MAX_COUNTERS {
        *counters.entry((table, index)).or_default().scans.get_mut() += 1;
    }
}

/// Starts the counts of the new indexes in the committed catalog at `now`, and removes those of all other indexes.
pub fn synchronize(cluster: &dyn Cluster, now: i64) {
    let mut counters = COUNTERS.write();
    // Read the catalog under the lock, so that it has every committed index that has been scanned.
    let (catalog, mut previous) = (cluster.catalog(), std::mem::take(&mut *counters));
    for table in catalog.tables().values().filter(|table| !table.indexes.is_empty()) {
        let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas);
        if !sites.all(|site| catalog.sites().is_stored_embedded(*site)) {
            continue;
        }
        for key in table.valid_indexes().map(|index| (table.id, index.id)) {
            let Counter { scans, since } = previous.remove(&key).unwrap_or_default();
            counters.insert(key, Counter { scans, since: since.or(Some(now)) });
        }
    }
}

/// Returns the counts of the indexes in the committed catalog.
pub fn report(cluster: &dyn Cluster, now: i64) -> IndexUsage {
    synchronize(cluster, now);
    let mut usage = IndexUsage::new();
    for (key, Counter { scans, since }) in COUNTERS.read().iter() {
        if let Some(since) = *since {
            usage.insert(*key, IndexScans { scans: scans.load(Ordering::Relaxed), since });
        }
    }
    usage
}

/// Restarts the counts of the indexes of these tables at `now`.
pub fn reset(tables: &BTreeSet<RelationId>, now: i64) {
    for (_, counter) in COUNTERS.write().iter_mut().filter(|((table, _), _)| tables.contains(table)) {
        *counter = Counter { scans: AtomicU64::new(0), since: Some(now) };
    }
}
