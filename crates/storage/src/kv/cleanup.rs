//! Flushes and compacts the [ranges](super::dense_ranges) of a site's tree of which much is deleted. The whole tree is
//! compacted if scans spend much of their time on its tombstones and old versions, or if much of it consists of deleted
//! large values.
//!
//! The LSM engine compacts only when levels grow. A cleanup takes one job if the tree is idle and
//! [small enough](can_compact_to), and otherwise works [in slices](super::sink).
//!
//! The engine syncs a tree's manifest under a lock that reads need, so a slow disk delays reads after each flush and
//! compaction.
//!
//! Invariants:
//! - The whole tree is compacted only if scans have skipped [`SKIPS_PER_ENTRY`] entries in vain for each of its
//!   entries, or if that frees about a quarter of it. That bounds the write amplification.
//!   Tests: `scattered_deletes_are_compacted_once_scans_have_paid_for_it`, `deleted_large_values_cause_a_compaction`,
//!   `large_delete_causes_a_compaction`.
//! - A cleanup of ranges is repeated only if it has dropped half of their tombstones, or for new ones.
//!   Test: `sparse_tombstones_are_searched_once`.

use super::compaction::can_compact_to;
use super::compactor::{Flush, is_compacting};
use super::dense_ranges::{DenseRanges, is_dense, is_worth_searching};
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
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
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

/// How often, and at what interval, a cleanup checks whether the engine's own compactions have ended.
const SETTLE_ATTEMPTS: usize = 500;
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);

/// The part of a tree that a cleanup compacts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scope {
    Tree,
    /// Those that are dense in tombstones. There may turn out to be none.
    Ranges,
}

/// Runs one cleanup at a time, on a thread of its own.
#[derive(Default)]
pub(super) struct Cleaner(Mutex<CleanerState>);

#[derive(Default)]
struct CleanerState {
    thread: Option<JoinHandle<()>>,
    /// The engine's sequence number at the start of the last cleanup of each whole tree.
    started_at: BTreeMap<u32, u64>,
    /// For each space with many new tombstones, the timestamp at which they were noticed.
    noticed_at: BTreeMap<u32, u64>,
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
        let due = spaces.into_iter().find_map(|space| state.due_scope(shared, &space).map(|scope| (space, scope)));
        let Some((space, scope)) = due else { return };
        state.noticed_at.remove(&space.index);
        if scope == Scope::Tree {
            space.skips.clear_excess();
            state.started_at.insert(space.index, shared.db.visible_seqno());
        }
        let shared = shared.clone();
        let is_stopped = state.is_stopped.clone();
        let run = move || clean(&shared, &space, scope, &is_stopped);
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
    fn due_scope(&mut self, shared: &Shared, space: &Space) -> Option<Scope> {
        let scope = if self.is_tree_due(shared, space) {
            Scope::Tree
        } else if self.are_ranges_due(shared, space) {
            Scope::Ranges
        } else {
            return None;
        };
        has_room(shared, space.keyspace.disk_space().min(SLICE_BYTES)).then_some(scope)
    }

    fn is_tree_due(&self, shared: &Shared, space: &Space) -> bool {
        let excess = space.skips.excess();
        let keyspace = &space.keyspace;
        let min_skips = probes::threshold("store: skipped entries before a compaction", 100, MIN_SKIPS);
        if excess < min_skips && shared.sizes.garbage(space.index).bytes < MIN_GARBAGE_BYTES {
            return false;
        }
        let bytes = keyspace.disk_space();
        let cost = keyspace.approximate_len() as u64 + bytes / BYTES_PER_ENTRY;
        // A compaction keeps every version that is newer than the oldest snapshot, so repeating it would be futile.
        let has_old_snapshot = |started_at: &u64| shared.snapshots.in_use().iter().any(|seqno| seqno < started_at);
        let is_slow = excess >= min_skips.max(SKIPS_PER_ENTRY * cost);
        let is_bloated = freeable_bytes(shared, space) >= MIN_GARBAGE_BYTES.max(bytes / 4);
        (is_slow || is_bloated) && !self.started_at.get(&space.index).is_some_and(has_old_snapshot)
    }

    fn are_ranges_due(&mut self, shared: &Shared, space: &Space) -> bool {
        let tombstones = NewTombstones::of(space).since_search;
        let has_large_values = shared.sizes.garbage(space.index).bytes >= MIN_GARBAGE_BYTES;
        let needed = if has_large_values { 1 } else { min_tombstones() };
        if tombstones < needed || !is_worth_searching(&space.keyspace, tombstones) {
            self.noticed_at.remove(&space.index);
            return false;
        }
        // An older snapshot keeps the old files on disk. It could also make the engine keep the tombstones and their
        // values in the last level, where no slice would reach them again.
        let published = shared.published.load();
        let noticed_at = *self.noticed_at.entry(space.index).or_insert(published.timestamp);
        published.timestamps_in_use().iter().all(|timestamp| *timestamp >= noticed_at)
    }
}

fn min_tombstones() -> u64 {
    probes::threshold("store: tombstones before a compaction", 100, MIN_TOMBSTONES)
}

/// Returns true if twice the disk reserve stays free after `bytes` more are written.
fn has_room(shared: &Shared, bytes: u64) -> bool {
    let needed_bytes = shared.options.disk_reserve.saturating_mul(2).saturating_add(bytes);
    available_space(&shared.dir).is_ok_and(|free| free >= needed_bytes)
}

/// The tombstones that a space's SSTables have gained. After a restart, all of them are new.
struct NewTombstones {
    since_search: u64,
    since_cleanup: u64,
}

impl NewTombstones {
    fn of(space: &Space) -> NewTombstones {
        let tombstones = space.keyspace.tree.tombstone_count();
        let since = |old: &AtomicU64| tombstones.saturating_sub(old.fetch_min(tombstones, Ordering::Relaxed));
        NewTombstones { since_search: since(&space.searched_tombstones), since_cleanup: since(&space.kept_tombstones) }
    }
}

/// Records the number of tombstones that must not cause another cleanup.
fn keep_tombstones(space: &Space, tombstones: u64) {
    space.kept_tombstones.store(tombstones, Ordering::Relaxed);
    space.searched_tombstones.store(tombstones, Ordering::Relaxed);
}

/// Returns the size of a space's deleted large values, or 0 while a snapshot may have some of them.
fn freeable_bytes(shared: &Shared, space: &Space) -> u64 {
    let garbage = shared.sizes.garbage(space.index);
    let timestamps = shared.published.load().timestamps_in_use();
    if timestamps.iter().all(|timestamp| *timestamp >= garbage.deleted_at) { garbage.bytes } else { 0 }
}

fn clean(shared: &Shared, space: &Arc<Space>, scope: Scope, is_stopped: &AtomicBool) {
    let entries = space.keyspace.approximate_len() as u64;
    let tombstones = NewTombstones::of(space).since_cleanup;
    let is_one_range = tombstones >= min_tombstones() && is_dense(tombstones, entries);
    let result = if scope == Scope::Tree || (is_one_range && fits_one_job(shared, space)) {
        clean_tree(shared, space, is_stopped)
    } else {
        clean_ranges(shared, space, is_stopped)
    };
    if let Err(error) = result {
        tracing::warn!(site = space.name(), %error, "could not compact deleted rows");
    }
}

/// Compacts a tree. The deleted values that this leaves still count, unless it fails: a damaged tree would fail again.
fn clean_tree(shared: &Shared, space: &Arc<Space>, is_stopped: &AtomicBool) -> Result<()> {
    let freeable = freeable_bytes(shared, space);
    let result = compact(shared, space, None, is_stopped);
    shared.sizes.subtract_garbage(space.index, freeable);
    keep_tombstones(space, space.keyspace.tree.tombstone_count());
    result
}

/// Compacts the dense ranges of a tree, if the tombstones that no cleanup has failed to drop are worth it.
fn clean_ranges(shared: &Shared, space: &Arc<Space>, is_stopped: &AtomicBool) -> Result<()> {
    let keyspace = &space.keyspace;
    let tombstones = keyspace.tree.tombstone_count();
    space.searched_tombstones.store(tombstones, Ordering::Relaxed);
    let failed = |error: fjall::Error| shared.damage.report(lsm_error("reading", keyspace.path(), &error));
    let ranges = DenseRanges::find(keyspace, is_stopped).map_err(failed)?;
    let new_tombstones = NewTombstones::of(space).since_cleanup.min(ranges.tombstones);
    let is_large = new_tombstones >= min_tombstones() || ranges.freed_by(new_tombstones) >= MIN_GARBAGE_BYTES;
    if !is_large || !ranges.is_worth_sinking(keyspace, new_tombstones) {
        return Ok(());
    }
    keep_tombstones(space, tombstones);
    let freeable = freeable_bytes(shared, space);
    compact(shared, space, Some(&ranges), is_stopped)?;
    let dropped = ranges.tombstones.saturating_sub(ranges.remaining_tombstones(keyspace));
    shared.sizes.subtract_garbage(space.index, freeable.min(ranges.freed_by(dropped)));
    // The dropped tombstones would hide those of a delete that has committed meanwhile.
    if dropped > ranges.tombstones / 2 {
        keep_tombstones(space, 0);
    }
    Ok(())
}

fn fits_one_job(shared: &Shared, space: &Space) -> bool {
    let keyspace = &space.keyspace;
    can_compact_to(keyspace, keyspace.disk_space().min(shared.sizes.row_bytes(space.index)))
}

/// Compacts `ranges`, or else the whole tree.
fn compact(shared: &Shared, space: &Arc<Space>, ranges: Option<&DenseRanges>, is_stopped: &AtomicBool) -> Result<()> {
    let keyspace = &space.keyspace;
    let failed = |error: fjall::Error| shared.damage.report(lsm_error("compacting", keyspace.path(), &error));
    // The engine finds out which versions it may drop only when it seals a memtable, which must not be empty.
    write_tombstone(shared, space)?;
    Flush::start(keyspace).and_then(|flush| flush.wait(&shared.compactor)).map_err(failed)?;
    let is_one_job = ranges.is_none() && fits_one_job(shared, space) && has_room(shared, keyspace.disk_space());
    if is_one_job && wait_until_settled(keyspace) {
        shared.compactor.exclusively(keyspace, || keyspace.major_compact()).map_err(failed)?;
    } else {
        probes::rare("store: a tree is cleaned in slices");
        let may_write = |bytes: u64| !is_stopped.load(Ordering::Relaxed) && has_room(shared, bytes);
        sink(&shared.compactor, keyspace, ranges, may_write).map_err(failed)?;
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
    use crate::kv::levels::Step;
    use crate::kv::{Store, StoreOptions, TxnOptions};

    type TestResult = Result<(), Box<dyn std::error::Error>>;

    /// Waits until the committer, which may hold a snapshot until its round has ended, has only the latest one.
    async fn await_rounds(store: &Store) -> TestResult {
        let shared = store.shared.clone();
        tokio::task::spawn_blocking(move || shared.await_round().and_then(|_| shared.await_round())).await??;
        Ok(())
    }

    /// Returns what a new cleaner would start once the committer has released its older snapshots.
    async fn due_scope(store: &Store, space: &Space) -> Result<Option<Scope>, Box<dyn std::error::Error>> {
        let mut state = CleanerState::default();
        state.due_scope(&store.shared, space);
        await_rounds(store).await?;
        Ok(state.due_scope(&store.shared, space))
    }

    async fn run_cleanup(store: &Store, space: &Arc<Space>, scope: Scope) -> TestResult {
        let shared = store.shared.clone();
        let space = space.clone();
        tokio::task::spawn_blocking(move || clean(&shared, &space, scope, &AtomicBool::new(false))).await?;
        Ok(())
    }

    /// Adds a file with values or tombstones for `keys`. It moves to the last level if it overlaps nothing there.
    fn ingest(store: &Store, space: &Space, keys: impl Iterator<Item = u64>, value: Option<&str>) -> TestResult {
        let mut run = space.keyspace.start_ingestion()?;
        for key in keys {
            match value {
                Some(value) => run.write(key.to_be_bytes(), value)?,
                None => run.write_tombstone(key.to_be_bytes())?,
            }
        }
        run.finish()?;
        store.shared.compactor.step(&space.keyspace, |_| Some(Step::Balance))?;
        Ok(())
    }

    #[tokio::test]
    async fn deleted_large_values_cause_a_compaction() -> TestResult {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        let delete = |rows: i64| {
            let txn = store.begin(TxnOptions::default());
            txn.record_size_change(&space, 1, -rows, -MIN_GARBAGE_BYTES.cast_signed());
            txn.delete(&space, b"key").map(|()| txn)
        };
        delete(100_000)?.commit().await?;
        assert_eq!(due_scope(&store, &space).await?, None);

        let reader = store.begin(TxnOptions::default());
        delete(10)?.commit().await?;
        assert_eq!(due_scope(&store, &space).await?, None);
        // A cleanup cannot free the values yet, so it must not forget them.
        run_cleanup(&store, &space, Scope::Tree).await?;
        drop(reader);
        assert_eq!(due_scope(&store, &space).await?, Some(Scope::Tree));

        run_cleanup(&store, &space, Scope::Tree).await?;
        assert_eq!(store.shared.sizes.garbage(space.index).bytes, 0);
        Ok(())
    }

    #[tokio::test]
    async fn large_delete_causes_a_compaction() -> TestResult {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        store.allow_ingested_changes();
        let space = store.space("main")?;
        let load = store.begin(TxnOptions::default());
        (0..=MIN_TOMBSTONES).try_for_each(|key| load.put_new(&space, &key.to_be_bytes(), b"row"))?;
        load.commit().await?;
        drop(load);
        assert_eq!(due_scope(&store, &space).await?, None);

        let delete = store.begin(TxnOptions::default());
        (0..MIN_TOMBSTONES).try_for_each(|key| delete.delete(&space, &key.to_be_bytes()))?;
        delete.record_size_change(&space, 0, 0, 0);
        delete.commit().await?;
        drop(delete);
        assert_eq!(due_scope(&store, &space).await?, Some(Scope::Ranges));
        run_cleanup(&store, &space, Scope::Ranges).await?;
        assert_eq!(due_scope(&store, &space).await?, None);
        // The delete adds the anchor, and the cleanup a tombstone.
        assert_eq!(space.keyspace.approximate_len(), 3);
        Ok(())
    }

    #[tokio::test]
    async fn delete_beside_a_larger_table_is_compacted_after_older_snapshots() -> TestResult {
        const NEIGHBOR_KEYS: u64 = 10 * MIN_TOMBSTONES;
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        let reader = store.begin(TxnOptions::default());
        let deleted = NEIGHBOR_KEYS..NEIGHBOR_KEYS + MIN_TOMBSTONES;
        ingest(&store, &space, 0..NEIGHBOR_KEYS, Some("row"))?;
        ingest(&store, &space, deleted.clone(), Some("row"))?;
        ingest(&store, &space, deleted, None)?;
        let later = store.begin(TxnOptions::default());
        later.put(&space, b"later", b"row")?;
        later.commit().await?;
        drop(later);

        let mut state = CleanerState::default();
        assert_eq!(state.due_scope(&store.shared, &space), None);
        drop(reader);
        await_rounds(&store).await?;
        assert_eq!(state.due_scope(&store.shared, &space), Some(Scope::Ranges));
        run_cleanup(&store, &space, Scope::Ranges).await?;
        assert_eq!(state.due_scope(&store.shared, &space), None);
        // The later row and the cleanup's own tombstone remain too.
        assert_eq!(space.keyspace.approximate_len() as u64, NEIGHBOR_KEYS + 2);
        Ok(())
    }

    #[tokio::test]
    async fn sparse_tombstones_are_searched_once() -> TestResult {
        const KEYS: u64 = 10 * MIN_TOMBSTONES;
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        ingest(&store, &space, 0..KEYS, Some("row"))?;
        ingest(&store, &space, (0..KEYS).step_by(10), None)?;
        assert_eq!(due_scope(&store, &space).await?, Some(Scope::Ranges));
        run_cleanup(&store, &space, Scope::Ranges).await?;
        assert_eq!(space.keyspace.tree.tombstone_count(), MIN_TOMBSTONES);
        assert_eq!(due_scope(&store, &space).await?, None);

        ingest(&store, &space, (5..KEYS).step_by(10), None)?;
        assert_eq!(due_scope(&store, &space).await?, Some(Scope::Ranges), "new tombstones cause another search");
        Ok(())
    }
}
