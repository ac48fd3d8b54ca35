//! Flushes and compacts a site's tree when scans spend much of their time on its tombstones and old versions, or when
//! much of it consists of deleted rows or deleted large values.
//!
//! The LSM engine compacts only when levels grow, and cannot compact a range on request. The whole tree is therefore
//! compacted: in one job if it is idle and [small enough](can_compact_to), and otherwise [in slices](super::sink).
//!
//! The engine syncs a tree's manifest under a lock that reads need, so a slow disk delays reads after each flush and
//! compaction.
//!
//! Invariant: scans have skipped [`SKIPS_PER_ENTRY`] entries in vain for each entry that such a compaction rewrites, or
//! it frees at least a quarter of the tree. That bounds the write amplification.
//! Tests: `scattered_deletes_are_compacted_once_scans_have_paid_for_it`, `deleted_large_values_cause_a_compaction`,
//! `large_delete_causes_a_compaction`.

use super::compaction::can_compact_to;
use super::compactor::{Flush, is_compacting};
use super::error::lsm_error;
use super::levels::SLICE_BYTES;
use super::shared::Shared;
use super::sink::sink;
use super::space::Space;
use super::stamped::RESERVED_KEY;
use super::writes::{KeyState, WriteSet};
use crate::disk_space::available_space;
use atoll_model::{Result, probes};
use fjall::{AbstractTree as _, Keyspace};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The number of skipped entries that take as long as the compaction of one.
const SKIPS_PER_ENTRY: u64 = 2;

/// The number of bytes that take as long to compact as one entry.
const BYTES_PER_ENTRY: u64 = 256;

/// The number of skipped entries that take as long as the syncs of a flush and a compaction.
const MIN_SKIPS: u64 = 100_000;

/// The size of deleted large values that is worth those syncs.
const MIN_GARBAGE_BYTES: u64 = 16 << 20;

/// The number of tombstones that is worth them.
const MIN_TOMBSTONES: u64 = 100_000;

/// The most entries that a tree may have for each tombstone. With the value that it deletes, a quarter is then freed.
const ENTRIES_PER_TOMBSTONE: u64 = 8;

/// How often, and at what interval, a cleanup checks whether the engine's own compactions have ended.
const SETTLE_ATTEMPTS: usize = 500;
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);

/// Runs one cleanup at a time, on a thread of its own.
#[derive(Default)]
pub(super) struct Cleaner(Mutex<CleanerState>);

#[derive(Default)]
struct CleanerState {
    thread: Option<JoinHandle<()>>,
    /// The engine's sequence number at the start of the last cleanup of each space.
    started_at: BTreeMap<u32, u64>,
    is_stopped: Arc<AtomicBool>,
}

impl Cleaner {
    /// Starts a cleanup if one is due and none is running.
    pub(super) fn poll(&self, shared: &Arc<Shared>) {
        let spaces = shared.spaces.read().clone();
        let mut state = self.0.lock();
        if state.is_stopped.load(Ordering::Relaxed) || state.thread.as_ref().is_some_and(|thread| !thread.is_finished())
        {
            return;
        }
        let Some(space) = spaces.into_iter().find(|space| state.is_due(shared, space)) else { return };
        space.skips.clear_excess();
        state.started_at.insert(space.index, shared.db.visible_seqno());
        let shared = shared.clone();
        let is_stopped = state.is_stopped.clone();
        let run = move || clean(&shared, &space, &is_stopped);
        // If no thread can be started, further scans cause another attempt.
        state.thread = thread::Builder::new().name("atoll-cleanup".into()).spawn(run).ok();
    }

    /// Lets a running cleanup finish its job at full speed, and starts no more. Blocks the calling thread.
    pub(super) fn stop(&self, shared: &Shared) {
        let mut state = self.0.lock();
        state.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = state.thread.take() {
            shared.compactions.hurry();
            // A panic has already been logged.
            let _ = thread.join();
        }
    }
}

impl CleanerState {
    fn is_due(&self, shared: &Shared, space: &Space) -> bool {
        let excess = space.skips.excess();
        let keyspace = &space.keyspace;
        let min_skips = probes::threshold("store: skipped entries before a compaction", 100, MIN_SKIPS);
        let tombstones = new_tombstones(space);
        let min_tombstones = probes::threshold("store: tombstones before a compaction", 100, MIN_TOMBSTONES);
        if excess < min_skips
            && tombstones < min_tombstones
            && shared.sizes.garbage(space.index).bytes < MIN_GARBAGE_BYTES
        {
            return false;
        }
        let bytes = keyspace.disk_space();
        let entries = keyspace.approximate_len() as u64;
        let cost = entries + bytes / BYTES_PER_ENTRY;
        // A compaction keeps every version that is newer than the oldest snapshot, so repeating it would be futile.
        let has_old_snapshot = |started_at: &u64| shared.snapshots.in_use().iter().any(|seqno| seqno < started_at);
        let is_slow = excess >= min_skips.max(SKIPS_PER_ENTRY * cost);
        let is_bloated = freeable_bytes(shared, space) >= MIN_GARBAGE_BYTES.max(bytes / 4);
        let has_many_tombstones = tombstones >= min_tombstones.max(entries / ENTRIES_PER_TOMBSTONE);
        (is_slow || is_bloated || has_many_tombstones)
            && !self.started_at.get(&space.index).is_some_and(has_old_snapshot)
            && has_room(shared, bytes.min(SLICE_BYTES))
    }
}

/// Returns true if twice the disk reserve stays free after `bytes` more are written.
fn has_room(shared: &Shared, bytes: u64) -> bool {
    let needed_bytes = shared.options.disk_reserve.saturating_mul(2).saturating_add(bytes);
    available_space(&shared.dir).is_ok_and(|free| free >= needed_bytes)
}

/// Returns the number of tombstones in a space's SSTables, without those that the last cleanup could not drop.
fn new_tombstones(space: &Space) -> u64 {
    let tombstones = space.keyspace.tree.tombstone_count();
    tombstones.saturating_sub(space.kept_tombstones.fetch_min(tombstones, Ordering::Relaxed))
}

/// Returns the size of a space's deleted large values, or 0 while a snapshot may have some of them.
fn freeable_bytes(shared: &Shared, space: &Space) -> u64 {
    let garbage = shared.sizes.garbage(space.index);
    let timestamps = shared.published.load().timestamps_in_use();
    if timestamps.iter().all(|timestamp| *timestamp >= garbage.deleted_at) { garbage.bytes } else { 0 }
}

/// Compacts a tree. The deleted values that this leaves still count, unless it fails: a damaged tree would fail again.
fn clean(shared: &Shared, space: &Arc<Space>, is_stopped: &AtomicBool) {
    let freeable = freeable_bytes(shared, space);
    if let Err(error) = compact(shared, space, is_stopped) {
        tracing::warn!(site = space.name(), %error, "could not compact deleted rows");
    }
    shared.sizes.subtract_garbage(space.index, freeable);
    space.kept_tombstones.store(space.keyspace.tree.tombstone_count(), Ordering::Relaxed);
}

fn compact(shared: &Shared, space: &Arc<Space>, is_stopped: &AtomicBool) -> Result<()> {
    let keyspace = &space.keyspace;
    let failed = |error: fjall::Error| shared.damage.report(lsm_error("compacting", keyspace.path(), &error));
    // The engine finds out which versions it may drop only when it seals a memtable, which must not be empty.
    write_tombstone(shared, space)?;
    Flush::start(keyspace).and_then(|flush| flush.wait(&shared.compactor)).map_err(failed)?;
    let kept_bytes = keyspace.disk_space().min(shared.sizes.row_bytes(space.index));
    if can_compact_to(keyspace, kept_bytes) && has_room(shared, keyspace.disk_space()) && wait_until_settled(keyspace) {
        shared.compactor.exclusively(keyspace, || keyspace.major_compact()).map_err(failed)?;
    } else {
        probes::rare("store: a tree is cleaned in slices");
        let may_write = |bytes: u64| !is_stopped.load(Ordering::Relaxed) && has_room(shared, bytes);
        sink(&shared.compactor, keyspace, may_write).map_err(failed)?;
    }
    // The tree's latest writes may have been dropped, and the engine keeps its journals until it can flush a later one.
    // This also publishes the compacted tree.
    write_tombstone(shared, space)?;
    space.skips.clear_excess();
    metrics::counter!("atoll_storage_cleanups_total").increment(1);
    Ok(())
}

/// Commits a write to a space that changes nothing.
fn write_tombstone(shared: &Shared, space: &Arc<Space>) -> Result<()> {
    let mut writes = WriteSet::default();
    writes.is_periodic = true;
    writes.set(&shared.write_limits, space, RESERVED_KEY, None, KeyState::Unknown)?;
    shared.await_commit(writes)
}

/// Returns false if the tree stays busy. The engine would wait for a compaction itself, but block its workers meanwhile.
fn wait_until_settled(keyspace: &Keyspace) -> bool {
    for _ in 0..SETTLE_ATTEMPTS {
        if !is_compacting(keyspace) {
            return true;
        }
        thread::sleep(SETTLE_INTERVAL);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions};

    #[tokio::test]
    async fn deleted_large_values_cause_a_compaction() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        let is_due = || CleanerState::default().is_due(&store.shared, &space);
        let delete = |rows: i64| {
            let txn = store.begin(TxnOptions::default());
            txn.record_size_change(&space, 1, -rows, -MIN_GARBAGE_BYTES.cast_signed());
            txn.delete(&space, b"key").map(|()| txn)
        };
        delete(100_000)?.commit().await?;
        assert!(!is_due());

        let reader = store.begin(TxnOptions::default());
        delete(10)?.commit().await?;
        assert!(!is_due());
        // A cleanup cannot free the values yet, so it must not forget them.
        let run_cleanup = || {
            let shared = store.shared.clone();
            let space = space.clone();
            tokio::task::spawn_blocking(move || clean(&shared, &space, &AtomicBool::new(false)))
        };
        run_cleanup().await?;
        drop(reader);
        // The committer may hold an earlier snapshot until its round has ended.
        let shared = store.shared.clone();
        tokio::task::spawn_blocking(move || shared.await_round().and_then(|_| shared.await_round())).await??;
        assert!(is_due());

        run_cleanup().await?;
        assert_eq!(store.shared.sizes.garbage(space.index).bytes, 0);
        Ok(())
    }

    #[tokio::test]
    async fn large_delete_causes_a_compaction() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        store.allow_ingested_changes();
        let space = store.space("main")?;
        let is_due = || CleanerState::default().is_due(&store.shared, &space);
        let load = store.begin(TxnOptions::default());
        (0..=MIN_TOMBSTONES).try_for_each(|key| load.put_new(&space, &key.to_be_bytes(), b"row"))?;
        load.commit().await?;
        drop(load);
        assert!(!is_due());

        let delete = store.begin(TxnOptions::default());
        (0..MIN_TOMBSTONES).try_for_each(|key| delete.delete(&space, &key.to_be_bytes()))?;
        delete.record_size_change(&space, 0, 0, 0);
        delete.commit().await?;
        drop(delete);
        assert!(is_due());
        let shared = store.shared.clone();
        let cleaned = space.clone();
        tokio::task::spawn_blocking(move || clean(&shared, &cleaned, &AtomicBool::new(false))).await?;
        assert!(!is_due());
        // The delete adds the anchor, and the cleanup a tombstone.
        assert_eq!(space.keyspace.approximate_len(), 3);
        Ok(())
    }
}
