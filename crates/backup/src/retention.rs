//! Removes expired backups, and then the objects that no remaining backup needs.
//!
//! A promoted standby takes over the backups of the primaries that it has replaced.
//!
//! Invariant: retention removes only objects of these clusters that are older than a given complete backup and that
//! this backup does not use. Later backups never refer to those, so retention is safe even if it has been delayed.

use crate::inventory::Inventory;
use crate::manifest::{BackupSummary, PARTIAL_SUFFIX, SUMMARIES, data_prefix, split_data_name};
use crate::standbys::Hold;
use crate::store::RepositoryStore;
use crate::{blobs, log};
use atoll_model::{ClusterId, Result};
use atoll_ports::change_log::LogPosition;
use atoll_ports::objects::ObjectEntry;
use futures::{TryStreamExt as _, future};
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// The tolerated difference between the clocks of the store and the database, in microseconds.
const CLOCK_MARGIN: i64 = 86_400_000_000;

const CONCURRENT_REMOVALS: usize = 8;

/// Keeps the backups of the period `keep` before `newest`, the last one before that period, and all salvaged ones.
/// The period grows by up to `standby_keep` for a standby that needs it. Returns the number of backups removed.
///
/// A backup whose key is missing may be salvaged or belong to another cluster. It remains, with all chunks and blobs
/// that it may use.
///
/// # Errors
/// Any error from the store, or `DataCorrupted` or `ConfigurationFile` if it cannot tell what a kept backup needs.
pub async fn apply_retention(
    store: &RepositoryStore,
    newest: &BackupSummary,
    keep: Duration,
    standby_keep: Duration,
) -> Result<usize> {
    let inventory = Inventory::read(store).await?;
    let mut backups = inventory.readable.clone();
    let clusters = lineage(store, &backups, newest).await?;
    backups.retain(|backup| clusters.contains(&backup.cluster) && backup.id < newest.id);
    let salvaged: Vec<BackupSummary> = backups.extract_if(.., |backup| backup.salvage.is_some()).collect();
    backups.push(newest.clone());
    let cutoff = newest.taken_at.saturating_sub_unsigned(keep.as_micros() as u64);
    let before_cutoff = backups.iter().take_while(|backup| backup.taken_at <= cutoff).count();
    let mut first_kept = before_cutoff.saturating_sub(1);
    let limit = cutoff.saturating_sub_unsigned(standby_keep.as_micros() as u64);
    if first_kept > 0
        && let Some(needed) = oldest_hold(store, newest.cluster, limit).await?
    {
        let precedes = |backup: &&BackupSummary| backup.log.map_or(backup.taken_at, |own| own.stamp.time) <= needed;
        first_kept = first_kept.min(backups.iter().take_while(precedes).count().saturating_sub(1));
    }
    let (expired, kept) = backups.split_at(first_kept);
    if expired.is_empty() {
        return Ok(0);
    }
    inventory.check_choice(kept.first())?;
    let positions: Vec<LogPosition> = kept.iter().filter_map(|backup| backup.log).collect();
    for backup in expired {
        // Only the summary shows that a former log belongs to this cluster, so the log is removed first.
        if let Some(former) = backup.log.filter(|own| positions.iter().all(|kept| kept.log != own.log)) {
            log::remove_log(store.objects(), former.log).await?;
        }
        store.remove(&format!("{SUMMARIES}{}", backup.id)).await?;
    }
    log::remove_expired(store.objects(), &positions).await?;

    let used = used_objects(store, &[kept, &salvaged].concat()).await?;
    let locked = inventory.newest_locked();
    let is_known = |entry: &ObjectEntry| {
        split_data_name(&entry.name).is_some_and(|(id, _)| locked < Some(id) && id < newest.id.as_str())
    };
    // The log needs the blobs that were created and deleted between two backups.
    let oldest = kept.iter().map(|backup| backup.taken_at).min().unwrap_or_default();
    let predates_kept = |entry: &ObjectEntry| entry.written_at < oldest.saturating_sub(CLOCK_MARGIN);
    for cluster in clusters {
        remove_unused(store, &data_prefix(cluster), &used, &is_known).await?;
        if locked.is_none() {
            remove_unused(store, &blobs::name(cluster, ""), &used, &predates_kept).await?;
        }
    }
    let is_abandoned = |entry: &ObjectEntry| entry.name.ends_with(PARTIAL_SUFFIX) && predates_kept(entry);
    remove_unused(store, SUMMARIES, &used, &is_abandoned).await?;
    Ok(expired.len())
}

/// Returns the cluster of `newest`, and those whose logs it continues.
async fn lineage(
    store: &RepositoryStore,
    backups: &[BackupSummary],
    newest: &BackupSummary,
) -> Result<BTreeSet<ClusterId>> {
    let mut clusters = BTreeSet::from([newest.cluster]);
    if let Some(own) = newest.log.filter(|_| backups.iter().any(|backup| backup.cluster != newest.cluster)) {
        for fork in log::Forks::read(store.objects()).await?.ancestry(own.log) {
            let is_on_parent = |backup: &&BackupSummary| backup.log.is_some_and(|at| at.log == fork.parent.log);
            clusters.extend(backups.iter().filter(is_on_parent).map(|backup| backup.cluster));
        }
    }
    Ok(clusters)
}

/// Returns the earliest time that a standby needs. Removes the holds that are before `limit`, and that of the primary.
async fn oldest_hold(store: &RepositoryStore, primary: ClusterId, limit: i64) -> Result<Option<i64>> {
    let mut times = vec![];
    for hold in Hold::list(store).await? {
        if hold.cluster == primary || hold.time < limit {
            hold.remove(store).await?;
        } else {
            times.push(hold.time);
        }
    }
    Ok(times.into_iter().min())
}

/// Returns hashes of the names of all objects in these backups. A collision only keeps an object for too long.
async fn used_objects(store: &RepositoryStore, backups: &[BackupSummary]) -> Result<HashSet<u64>> {
    let mut used = HashSet::new();
    for backup in backups {
        let manifest = store.manifest(backup).await?;
        for (table, chunk) in blobs::chunks(&manifest) {
            let blobs = blobs::in_chunk(store, table, chunk).await?;
            used.extend(blobs.iter().map(|blob| hash(&blobs::name(backup.cluster, &blob.object))));
        }
        used.insert(hash(&backup.manifest.name));
        used.extend(manifest.into_chunk_names().map(|name| hash(&name)));
    }
    Ok(used)
}

async fn remove_unused(
    store: &RepositoryStore,
    prefix: &str,
    used: &HashSet<u64>,
    is_candidate: &(dyn Fn(&ObjectEntry) -> bool + Sync),
) -> Result<()> {
    let mut groups = store.list(prefix).try_chunks(CONCURRENT_REMOVALS);
    while let Some(mut group) = groups.try_next().await.map_err(|error| error.1)? {
        group.retain(|entry| is_candidate(entry) && !used.contains(&hash(&entry.name)));
        future::try_join_all(group.iter().map(|entry| store.remove(&entry.name))).await?;
    }
    Ok(())
}

fn hash(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}
