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
    let failed = |error: fjall::Error| lsm_error("freeing memtables in", &shared.dir, &error);
    let mut keyspaces: Vec<Keyspace> = shared.spaces.read().iter().map(|space| space.keyspace.clone()).collect();
    keyspaces.extend([shared.records.clone(), shared.undo.keyspace.clone()]);
    let mut bytes = 0;
    for keyspace in &keyspaces {
        bytes += drop_unread_versions(keyspace, &shared.snapshots).map_err(failed)?;
    }
    let active_bytes = |keyspace: &Keyspace| keyspace.tree.active_memtable().size();
    let active: u64 = keyspaces.iter().map(active_bytes).sum();
    if active > BUDGET.total() as u64 / 16
        && let Some(largest) = keyspaces.iter().max_by_key(|keyspace| active_bytes(keyspace))
        && largest.sealed_memtable_count() == 0
    {
        largest.rotate_memtable().map_err(failed)?;
    }
    // In an idle store, the published snapshot keeps the memtable that the last commit has filled.
    let is_outdated = shared.published.load().snapshot.seqno() < shared.db.visible_seqno();
    if is_outdated && bytes > active + 2 * shared.options.memtable_bytes {
        shared.await_round()?;
    }
    Ok(bytes + shared.db.cache_size() + shared.snapshots.row_cache.bytes() + shared.snapshots.range_cache.bytes())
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
    let (mut retained, mut previous_length, mut deletion) = (Vec::new(), 0, Ok(()));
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
