//! Frees the memtables that no snapshot reads, and measures the others.
//!
//! Each flush or compaction gives a tree a new *version*, which is a set of memtables and SSTables. A snapshot reads the
//! version that was current when it was taken. The LSM engine retains all versions since the oldest snapshot, so one
//! open transaction would keep everything in memory that others write meanwhile.
//!
//! Invariant: once the store is open, sites are read only through snapshots from [`Snapshots::take`]. The versions of
//! those snapshots are retained. Test: `trimming_memory_preserves_snapshots_and_files`.

use super::error::lsm_error;
use super::shared::Shared;
use super::snapshots::Snapshots;
use atoll_model::Result;
use atoll_model::memory::BUDGET;
use fjall::{AbstractTree as _, Keyspace};
use std::collections::BTreeMap;

/// See [`Store::trim_memory`](super::Store::trim_memory).
pub(crate) fn trim(shared: &Shared) -> Result<u64> {
    trim_to(shared, BUDGET.total() as u64 / 16)
}

/// Starts to flush the largest active memtable if all of them together exceed `max_active_bytes`.
fn trim_to(shared: &Shared, max_active_bytes: u64) -> Result<u64> {
    let keyspaces = all_keyspaces(shared);
    let bytes = drop_unread(shared, &keyspaces)?;
    let active_bytes = |keyspace: &Keyspace| keyspace.tree.active_memtable().size();
    let active: u64 = keyspaces.iter().map(active_bytes).sum();
    if active > max_active_bytes
        && let Some(largest) = keyspaces.iter().max_by_key(|keyspace| active_bytes(keyspace))
        && largest.sealed_memtable_count() == 0
    {
        largest.rotate_memtable().map_err(|error| lsm_error("freeing memtables in", &shared.dir, &error))?;
    }
    // In an idle store, the published snapshot keeps the memtable that the last commit has filled.
    let is_outdated = shared.published.load().snapshot.seqno() < shared.db.visible_seqno();
    if is_outdated && bytes > active + 2 * shared.options.memtable_bytes {
        shared.await_round()?;
    }
    Ok(bytes + cache_bytes(shared))
}

/// See [`Store::measure_memory`](super::Store::measure_memory).
pub(crate) fn measure(shared: &Shared) -> Result<u64> {
    Ok(drop_unread(shared, &all_keyspaces(shared))? + cache_bytes(shared))
}

fn all_keyspaces(shared: &Shared) -> Vec<Keyspace> {
    let mut keyspaces: Vec<Keyspace> = shared.spaces.read().iter().map(|space| space.keyspace.clone()).collect();
    keyspaces.extend([shared.records.clone(), shared.undo.keyspace.clone()]);
    keyspaces
}

fn cache_bytes(shared: &Shared) -> u64 {
    shared.db.cache_size() + shared.snapshots.row_cache.bytes() + shared.snapshots.range_cache.bytes()
}

/// Frees the memtables that no snapshot reads, and returns the size of the others.
fn drop_unread(shared: &Shared, keyspaces: &[Keyspace]) -> Result<u64> {
    let mut total = 0;
    for keyspace in keyspaces {
        let bytes = drop_unread_versions(keyspace, &shared.snapshots);
        let bytes = bytes.map_err(|error| lsm_error("freeing memtables in", &shared.dir, &error))?;
        total += bytes;
    }
    Ok(total)
}

/// Drops the versions of a tree that no snapshot reads. Returns the approximate size of the remaining memtables.
///
/// The engine can only drop the oldest versions. This therefore drops all but the latest, and puts some back. It must do
/// that after an error too, because the engine panics if the version of a snapshot is missing.
fn drop_unread_versions(keyspace: &Keyspace, snapshots: &Snapshots) -> fjall::Result<u64> {
    // Freeing a version deletes its SSTables and memtables. That must follow the release of the lock, which blocks reads.
    let _oldest;
    let mut history = keyspace.tree.get_version_history_lock();
    if history.len() == 1 {
        return Ok(history.memtable_size_sum());
    }
    _oldest = history.get_version_for_snapshot(0);
    // A snapshot that is taken from here on reads the latest version.
    let mut retained = Vec::new();
    let mut previous_length = 0;
    let mut deletion = Ok(());
    for seqno in snapshots.in_use().into_iter().chain([u64::MAX]) {
        if let Err(error) = history.maintenance(keyspace.path(), seqno) {
            deletion = Err(error);
            // This directory does not exist, so the versions are dropped without deleting their manifests.
            history.maintenance(&keyspace.path().join("absent"), seqno)?;
        }
        // No version may be listed twice, because dropping one entry would delete the manifest of the other.
        if std::mem::replace(&mut previous_length, history.len()) != history.len() {
            // Zero selects the oldest version, which is now that of the snapshot.
            retained.push(history.get_version_for_snapshot(0));
        }
    }
    // The engine's sum is exact only for a single version. Versions with one active memtable share the sealed ones.
    let mut sizes = BTreeMap::new();
    for version in retained.iter().rev() {
        history.replace_latest_version(version.clone());
        sizes.insert(version.active_memtable.id(), history.memtable_size_sum());
    }
    retained.into_iter().skip(1).for_each(|version| history.append_version(version));
    Ok(deletion.map(|()| sizes.into_values().sum())?)
}

#[cfg(test)]
mod tests {
    use super::trim_to;
    use crate::kv::{Store, StoreOptions, TxnOptions};
    use fjall::AbstractTree as _;

    #[tokio::test]
    async fn only_the_largest_memtable_is_flushed_above_the_limit() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let small = store.space("small")?;
        let large = store.space("large")?;
        let txn = store.begin(TxnOptions::default());
        txn.put(&small, b"key", &[7; 3_000])?;
        txn.put(&large, b"key", &[7; 9_000])?;
        txn.commit().await?;
        for (limit, expected) in [(100_000, [true, true]), (10_000, [true, false])] {
            trim_to(&store.shared, limit)?;
            let is_active = [&small, &large].map(|space| space.keyspace.tree.active_memtable().size() > 0);
            assert_eq!(is_active, expected, "limit {limit}");
        }
        Ok(())
    }
}
