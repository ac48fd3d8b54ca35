//! Deletes key ranges. The LSM engine has no range tombstones, so a large fragment or index loses the SSTables that
//! contain only its keys, and running compactions discard its other keys. If those are a good part of a small tree, the
//! whole tree is compacted. Any remaining keys are deleted one by one.
//!
//! Invariants:
//! - Dropping SSTables never lowers a tree's highest flushed sequence number. Recovery replays the journal from that
//!   number, and would restore the keys. Test: `large_fragment_is_purged_by_file_and_stays_purged`.
//! - No SSTable is dropped for a purge after a later purge has returned, so the range can be filled again.
//!   Test: `large_fragment_is_purged_by_file_and_stays_purged`.
//! - Compactions discard only keys that were written before the purge ended.
//!   Test: `keys_in_shared_files_are_purged_by_compaction`.
//! - A purge waits for compaction long before its tombstones would make the commits to its tree wait.
//!   Test: `purge_continues_only_once_level_0_has_room`.

use super::backpressure::relieve_level_0;
use super::compaction::{MAX_PACED_L0_RUNS, can_compact_whole};
use super::compactor::{Flush, is_compacting};
use super::error::lsm_error;
use super::keys::{ANCHOR_KEY, FragmentRanges, KeyBounds};
use super::shared::Shared;
use super::space::Space;
use super::store::Store;
use super::txn::{Txn, TxnOptions};
use super::undo::fragment_of;
use atoll_model::{Error, ErrorKind, Result, probes};
use atoll_scheduler::{BulkThread, Priority};
use fjall::util::prefix_to_range;
use fjall::{AbstractTree as _, Readable as _, Slice};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The number of keys that a purge deletes per commit.
const CHUNK_KEYS: usize = 2_000;

/// The same number while short work is running, whose commits wait for those of the purge.
const SMALL_CHUNK_KEYS: usize = 500;

/// The number of rows from which deleting them one by one costs more than a flush, however small they are.
const MIN_LARGE_ROWS: u64 = 50_000;

/// The number of entries that take as long to compact as one key takes to delete, including its later compactions.
const DELETE_COST: usize = 6;

/// The fewest keys for which a purge compacts a tree.
const MIN_COMPACTED_KEYS: usize = 5_000;

/// How long an urgent purge waits for a moment without compactions.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);

/// A purge in progress.
struct Purge<'a> {
    store: &'a Store,
    space: &'a Arc<Space>,
    prefix: &'a [u8],
    epoch: u64,
    /// Where to resume. Restarting from the prefix would scan the tombstones of all earlier chunks.
    from: Bound<Slice>,
    deleted: u64,
    priority: Priority,
}

impl Store {
    /// Deletes all keys with `prefix` on behalf of `epoch`. Works in chunks so that other commits can interleave. The
    /// deletion cannot be rolled back. After a crash, calling it again deletes the remaining keys.
    ///
    /// # Errors
    /// Any read or commit error.
    pub async fn purge(&self, space: &Arc<Space>, prefix: &[u8], epoch: u64) -> Result<u64> {
        Purge::new(self, space, prefix, epoch).finish().await
    }

    /// Deletes the entries of a dropped index, by whole files if it is large. Returns the number of entries that it has
    /// deleted one by one.
    ///
    /// # Errors
    /// Any read or commit error.
    pub async fn purge_index(&self, space: &Arc<Space>, prefix: &[u8], epoch: u64) -> Result<u64> {
        let mut purge = Purge::new(self, space, prefix, epoch);
        let rows = fragment_of(prefix).map_or(0, |fragment| self.fragment_size(space, fragment).rows);
        if rows >= min_large_rows()
            && let (_, Bound::Excluded(end)) = prefix_to_range(prefix)
            && purge.next_keys(chunk_keys()).await?.len() == chunk_keys()
        {
            purge.drop_files(end).await?;
        }
        loop {
            let started_at = Instant::now();
            if !purge.delete_chunk().await? {
                return Ok(purge.deleted);
            }
            atoll_scheduler::pace(started_at.elapsed()).await;
        }
    }

    /// Like [`Store::purge`], but drops whole files if the fragment is large. Keys that were deleted earlier may
    /// reappear until the purge is complete. Returns the number of keys that it has deleted one by one.
    ///
    /// # Errors
    /// Any read or commit error.
    pub async fn purge_fragment(&self, space: &Arc<Space>, fragment: u32, epoch: u64) -> Result<u64> {
        self.purge_fragment_with(space, fragment, epoch, Priority::default()).await
    }

    /// Like [`Store::purge_fragment`], with a priority that applies if the fragment is large.
    ///
    /// # Errors
    /// Any read or commit error.
    pub async fn purge_fragment_with(
        &self,
        space: &Arc<Space>,
        fragment: u32,
        epoch: u64,
        priority: Priority,
    ) -> Result<u64> {
        let prefix = fragment.to_be_bytes();
        let mut purge = Purge::new(self, space, &prefix, epoch);
        let size = self.fragment_size(space, fragment);
        let is_large = size.rows >= min_large_rows() || size.bytes > self.options().memtable_bytes;
        // The first keys must never reappear, because in a group's log they say whether the member is valid.
        if is_large
            && let Some(next) = fragment.checked_add(1)
            && purge.delete_chunk().await?
        {
            purge.priority = priority;
            purge.drop_files(Slice::new(&next.to_be_bytes())).await?;
        }
        let deleted = purge.finish().await?;
        if is_large {
            // A compaction may have discarded keys after the files were dropped, also for an earlier, cancelled purge.
            // Scans would find them in the published SSTables, which a round replaces.
            let shared = self.shared.clone();
            let round = tokio::task::spawn_blocking(move || shared.await_round()).await;
            let timestamp = round.map_err(|error| task_error("could not publish a purge", &error))??;
            self.shared.snapshots.invalidate_caches(FragmentRanges::of_key(space.index, &prefix), timestamp);
        }
        Ok(deleted)
    }
}

/// Converts the failure of a blocking task, which is cancelled if the runtime shuts down.
fn task_error(what: &str, error: &tokio::task::JoinError) -> Error {
    let message = format!("{what}: {error}");
    if error.is_cancelled() { Error::new(ErrorKind::AdminShutdown, message) } else { Error::panicked(message) }
}

fn chunk_keys() -> usize {
    probes::threshold("store: keys that a purge deletes in a commit", 8, CHUNK_KEYS)
}

fn min_large_rows() -> u64 {
    probes::threshold("store: rows for which a purge drops files", 8, MIN_LARGE_ROWS)
}

impl<'a> Purge<'a> {
    fn new(store: &'a Store, space: &'a Arc<Space>, prefix: &'a [u8], epoch: u64) -> Self {
        store.tracker().abandon_prefix(space.index, prefix);
        Purge {
            store,
            space,
            prefix,
            epoch,
            from: Bound::Included(Slice::new(prefix)),
            deleted: 0,
            priority: Priority::default(),
        }
    }

    fn begin(&self) -> Txn {
        self.store.begin(TxnOptions { synchronous_commit: false, epoch: self.epoch, ..TxnOptions::default() })
    }

    async fn next_keys(&self, max_keys: usize) -> Result<Vec<Slice>> {
        let txn = self.begin();
        let space = self.space.clone();
        let from = self.from.clone();
        let prefix = self.prefix.to_vec();
        let priority = self.priority.clone();
        let is_low = priority.is_low();
        let read = move || -> Result<Vec<Slice>> {
            let mut keys = Vec::new();
            let mut bulk = BulkThread::enter();
            for key in txn.keys_from(&space, from).take(max_keys) {
                let key = key?;
                if !key.starts_with(&prefix) {
                    break;
                }
                // The original would keep its whole block in memory.
                keys.push(Slice::new(&key));
                if is_low {
                    bulk.step(&priority);
                }
            }
            Ok(keys)
        };
        if !is_low {
            return read();
        }
        // Yielding on this thread would also delay its other tasks.
        let task = tokio::task::spawn_blocking(read);
        task.await.map_err(|error| task_error("could not read the keys of a fragment", &error))?
    }

    /// Deletes the next keys. Returns false if there are none.
    async fn delete_chunk(&mut self) -> Result<bool> {
        let txn = self.begin();
        let before = self.deleted;
        let max_keys = if atoll_scheduler::has_short_work(Instant::now()) { SMALL_CHUNK_KEYS } else { chunk_keys() };
        for key in self.next_keys(max_keys).await? {
            txn.delete(self.space, &key)?;
            self.from = Bound::Excluded(key);
            self.deleted += 1;
        }
        if before == 0
            && self.deleted > 0
            && let Ok(fragment) = <[u8; 4]>::try_from(self.prefix)
        {
            txn.discard_versions(self.space, u32::from_be_bytes(fragment));
        }
        txn.commit().await?;
        // Its snapshot would keep the inputs of the compaction on disk.
        drop(txn);
        if self.deleted - before == max_keys as u64 {
            self.wait_for_compaction().await?;
        }
        Ok(self.deleted > before)
    }

    /// Waits while the tree has many runs in level 0, unless the store rejects writes.
    async fn wait_for_compaction(&self) -> Result<()> {
        let keyspace = &self.space.keyspace;
        while keyspace.tree.l0_run_count() > MAX_PACED_L0_RUNS && self.store.shared.write_error.get().is_none() {
            let shared = self.store.shared.clone();
            if !self.priority.is_low() {
                shared.compactions.record_urgent_wait(keyspace);
            }
            let space = self.space.clone();
            let task = tokio::task::spawn_blocking(move || {
                relieve_level_0(&shared.compactor, &space.keyspace, MAX_PACED_L0_RUNS)
                    .map_err(|error| shared.damage.report(lsm_error("compacting", space.keyspace.path(), &error)))
            });
            task.await.map_err(|error| task_error("could not wait for a compaction", &error))??;
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
        Ok(())
    }

    /// Drops the SSTables that lie between the deleted keys and `end`.
    async fn drop_files(&self, end: Slice) -> Result<()> {
        let guard = self.store.purge_locks.of(self.prefix).write_owned().await;
        // This commit also checks the epoch.
        let txn = self.begin();
        txn.require_durable();
        txn.put(self.space, ANCHOR_KEY, &[])?;
        txn.commit().await?;
        let files = FilePurge {
            shared: self.store.shared.clone(),
            space: self.space.clone(),
            prefix: Slice::new(self.prefix),
            keys: (self.from.clone(), Bound::Excluded(end)),
            priority: self.priority.clone(),
            has_free_space: self.store.check_free_space(self.space.keyspace.disk_space()).is_ok(),
        };
        let task = tokio::task::spawn_blocking(move || {
            // The task outlives a purge that is cancelled.
            let _guard = guard;
            files.run()
        });
        task.await.map_err(|error| task_error("could not drop the files of a fragment", &error))?
    }

    async fn finish(mut self) -> Result<u64> {
        // Dropping a file with tombstones could uncover keys that this purge has passed.
        let _guard = self.store.purge_locks.of(self.prefix).read_owned().await;
        let mut started_at = Instant::now();
        while self.delete_chunk().await? {
            if self.priority.is_low() {
                atoll_scheduler::pace(started_at.elapsed()).await;
            } else {
                // Others wait for this purge, so it only lets the tasks on this thread run.
                tokio::task::yield_now().await;
            }
            started_at = Instant::now();
        }
        // A column segment may have been built meanwhile.
        self.store.tracker().abandon_prefix(self.space.index, self.prefix);
        Ok(self.deleted)
    }
}

/// The part of a purge that works on SSTables. It blocks its thread.
struct FilePurge {
    shared: Arc<Shared>,
    space: Arc<Space>,
    /// The start of all `keys`. It includes their fragment.
    prefix: Slice,
    keys: KeyBounds,
    priority: Priority,
    /// True if the disk has room for a copy of the tree.
    has_free_space: bool,
}

impl FilePurge {
    /// Flushes the anchor and removes the keys from the SSTables.
    fn run(&self) -> Result<()> {
        let keyspace = &self.space.keyspace;
        let failed = |error: fjall::Error| lsm_error("purging", keyspace.path(), &error);
        let compactor = &self.shared.compactor;
        Flush::start(keyspace).and_then(|flush| flush.wait(compactor)).map_err(failed)?;
        let _discarding = self.shared.compactions.discard(keyspace, self.keys.clone(), self.priority.clone());
        // The engine waits for the running compactions itself, but blocks its workers meanwhile. A busy tree has no
        // better moment, and deleting its keys one by one would cost far more.
        let is_settled = || !is_compacting(keyspace);
        if !self.wait_until(is_settled) {
            probes::rare("store: a purge drops the files of a busy tree");
        }
        let drop_files = || keyspace.tree.drop_range::<Slice, _>(self.keys.clone());
        compactor.exclusively(keyspace, drop_files).map_err(|error| failed(error.into()))?;
        self.publish()?;
        if self.is_worth_compacting() && self.wait_until(is_settled) {
            compactor.exclusively(keyspace, || keyspace.major_compact()).map_err(failed)?;
        }
        self.publish()
    }

    /// Publishes a snapshot without the removed keys.
    fn publish(&self) -> Result<()> {
        let timestamp = self.shared.await_round()?;
        self.shared.snapshots.invalidate_caches(FragmentRanges::of_key(self.space.index, &self.prefix), timestamp);
        Ok(())
    }

    /// Returns false on a timeout.
    fn wait_until(&self, condition: impl Fn() -> bool) -> bool {
        let mut remaining = SETTLE_TIMEOUT;
        while !condition() {
            if remaining.is_zero() {
                return false;
            }
            std::thread::sleep(SETTLE_INTERVAL);
            // Compactions take longer while they yield.
            remaining =
                remaining.saturating_sub(if self.priority.is_low() { SETTLE_INTERVAL / 8 } else { SETTLE_INTERVAL });
        }
        true
    }

    fn is_worth_compacting(&self) -> bool {
        let keyspace = &self.space.keyspace;
        if !self.has_free_space || !can_compact_whole(keyspace) {
            return false;
        }
        let entries = keyspace.approximate_len();
        let published = self.shared.published.load_full();
        let mut bulk = BulkThread::enter();
        let remaining = published.snapshot.range(keyspace, self.keys.clone());
        let min_keys = probes::threshold("store: keys for which a purge compacts", 4, MIN_COMPACTED_KEYS);
        remaining.inspect(|_| bulk.step(&self.priority)).nth(min_keys.max(entries / DELETE_COST)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::StoreOptions;

    fn key(fragment: u32, row: u32) -> Slice {
        [fragment.to_be_bytes(), row.to_be_bytes()].concat().into()
    }

    fn keys(txn: &Txn, space: &Space) -> Result<Vec<Slice>> {
        txn.keys_from(space, Bound::Included(key(0, 0))).collect()
    }

    async fn write(store: &Store, space: &Arc<Space>, keys: impl IntoIterator<Item = Slice>) -> Result<u64> {
        let txn = store.begin(TxnOptions::default());
        keys.into_iter().try_for_each(|key| txn.put(space, &key, b"x"))?;
        txn.record_size_change(space, 5, 1, 1 << 30);
        txn.commit().await
    }

    #[tokio::test]
    async fn keys_in_shared_files_are_purged_by_compaction() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let open = || Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() });
        {
            let store = open()?;
            let space = store.space("main")?;
            write(&store, &space, (0..8000).map(|row| key(5, row)).chain([key(4, 0), key(6, 0)])).await?;
            let old = store.begin(TxnOptions::default());
            assert!(old.get(&space, &key(5, 4500))?.is_some());
            assert_eq!(old.view(&space).scan_prefix(&key(5, 4500), false).count(), 1);
            assert_eq!(store.purge_fragment(&space, 5, 0).await?, CHUNK_KEYS as u64);
            assert!(store.view(space.clone()).get(&key(5, 4500))?.is_none());
            assert_eq!(store.view(space.clone()).scan_prefix(&key(5, 4500), false).count(), 0);
            store.trim_memory(0)?;
            assert_eq!(keys(&old, &space)?.len(), 8002);
            write(&store, &space, [key(5, 4000)]).await?;
            space.keyspace.rotate_memtable_and_wait()?;
            space.keyspace.major_compact()?;
        }
        let store = open()?;
        let space = store.space("main")?;
        assert_eq!(keys(&store.begin(TxnOptions::default()), &space)?, [key(4, 0), key(5, 4000), key(6, 0)]);
        Ok(())
    }

    #[tokio::test]
    async fn purge_leaves_other_fragments_in_the_caches() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        write(&store, &space, (0..8000).map(|row| key(5, row)).chain([key(6, 4500)])).await?;
        for fragment in [5, 6] {
            let view = store.view(space.clone());
            assert!(view.get(&key(fragment, 4500))?.is_some());
            assert_eq!(view.scan_prefix(&key(fragment, 4500), false).count(), 1);
        }
        store.purge_fragment(&space, 5, 0).await?;
        let snapshots = &store.shared.snapshots;
        for (fragment, is_cached) in [(5, false), (6, true)] {
            let first = key(fragment, 4500);
            let row = snapshots.row_cache.get_or_read(space.index, &first, store.timestamp(), || Ok(None))?;
            let mut span = first..key(fragment, 4501);
            let range = snapshots.range_cache.read(space.index, &mut span, false, store.timestamp());
            assert_eq!([row.is_some(), range.is_some()], [is_cached; 2], "{fragment}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn purge_continues_only_once_level_0_has_room() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        let tree = &space.keyspace.tree;
        // Unlike the keyspace, the tree does not ask the engine's workers for a compaction.
        for _ in 0..=MAX_PACED_L0_RUNS {
            let mut run = tree.ingestion()?;
            run.write(key(4, 0), "value")?;
            run.finish()?;
        }
        write(&store, &space, (0..=CHUNK_KEYS as u32).map(|row| key(5, row)).chain([key(6, 0)])).await?;

        assert_eq!(store.purge(&space, &6_u32.to_be_bytes(), 0).await?, 1);
        assert_eq!(tree.l0_run_count(), MAX_PACED_L0_RUNS + 1, "a small purge does not wait");

        assert_eq!(store.purge(&space, &5_u32.to_be_bytes(), 0).await?, CHUNK_KEYS as u64 + 1);
        assert_eq!(tree.l0_run_count(), 0);
        assert_eq!(keys(&store.begin(TxnOptions::default()), &space)?, [key(4, 0)]);
        Ok(())
    }

    #[tokio::test]
    async fn many_small_rows_are_not_deleted_one_by_one() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        let txn = store.begin(TxnOptions::default());
        (0..MIN_LARGE_ROWS as u32).try_for_each(|row| txn.put(&space, &key(5, row), b"x"))?;
        txn.record_size_change(&space, 5, MIN_LARGE_ROWS as i64, MIN_LARGE_ROWS as i64);
        txn.commit().await?;
        assert_eq!(store.purge_fragment(&space, 5, 0).await?, CHUNK_KEYS as u64);
        assert!(keys(&store.begin(TxnOptions::default()), &space)?.is_empty());
        Ok(())
    }

    #[tokio::test]
    async fn large_index_is_not_deleted_one_by_one() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let open = || Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() });
        // The two high bytes of a row's number are those of its index.
        let neighbors = [key(5, 0), key(5, 2 << 16)];
        {
            let store = open()?;
            let space = store.space("main")?;
            let txn = store.begin(TxnOptions::default());
            let entries = (0..8000).map(|row| key(5, (1 << 16) + row));
            entries.chain(neighbors.clone()).try_for_each(|key| txn.put(&space, &key, b"x"))?;
            txn.record_size_change(&space, 5, MIN_LARGE_ROWS as i64, 0);
            txn.commit().await?;
            assert_eq!(store.purge_index(&space, &[0, 0, 0, 5, 0, 1], 0).await?, 0);
        }
        let store = open()?;
        let space = store.space("main")?;
        assert_eq!(keys(&store.begin(TxnOptions::default()), &space)?, neighbors);
        Ok(())
    }

    #[tokio::test]
    async fn large_fragment_is_purged_by_file_and_stays_purged() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let open = || Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() });
        {
            let store = open()?;
            let space = store.space("main")?;
            write(&store, &space, (0..2500).map(|row| key(5, row)).chain([key(4, 0), key(6, 0)])).await?;
            space.keyspace.rotate_memtable_and_wait()?;
            // The second file has only the fragment's keys, and one of them hides a key in the first.
            write(&store, &space, (2499..5000).map(|row| key(5, row))).await?;
            space.keyspace.rotate_memtable_and_wait()?;
            let old = store.begin(TxnOptions::default());
            assert!(old.get(&space, &key(5, 4500))?.is_some());
            assert_eq!(old.view(&space).scan_prefix(&key(5, 4500), false).count(), 1);
            let _other_purge = store.purge_locks.of(&key(6, 0)).write_owned().await;
            assert_eq!(store.purge_fragment_with(&space, 5, 0, Priority::low()).await?, 2500);
            assert!(store.view(space.clone()).get(&key(5, 4500))?.is_none());
            assert_eq!(store.view(space.clone()).scan_prefix(&key(5, 4500), false).count(), 0);
            store.trim_memory(0)?;
            assert_eq!(keys(&old, &space)?.len(), 5002);
            write(&store, &space, [key(5, 4000)]).await?;
        }
        let store = open()?;
        let space = store.space("main")?;
        assert_eq!(keys(&store.begin(TxnOptions::default()), &space)?, [key(4, 0), key(5, 4000), key(6, 0)]);
        Ok(())
    }
}
