//! Runs the compactions that the LSM engine's workers do not. They start one only after a flush, not after an
//! ingestion. They may also keep choosing a deeper level, so a writer that only waited for room in level 0 could wait
//! forever.
//!
//! Each tree that needs it gets a thread, which ends when the tree has no compaction debt.
//!
//! Invariant: a compaction here keeps what open snapshots read. Test: `crowded_level_0_is_compacted_without_workers`.

use super::tables::Tables;
use fjall::compaction::Leveled;
use fjall::{AbstractTree as _, AnyTree, Database, Keyspace, PersistMode};
use lsm_tree::MemtableId;
use lsm_tree::compaction::CompactionStrategy;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The number of level-0 runs above which deeper levels have to wait.
const MAX_RELAXED_L0_RUNS: usize = 4;

/// A ratio between the sizes of levels with which only the first two can be full.
const BOUNDLESS_RATIO: f32 = 10_000.0;

/// The interval at which a thread checks whether the engine's own compactions have ended.
const SETTLE_INTERVAL: Duration = Duration::from_millis(10);

/// The interval at which a flush is checked.
const FLUSH_INTERVAL: Duration = Duration::from_millis(2);

/// Returns true if a compaction of the tree is in progress.
pub(super) fn is_compacting(keyspace: &Keyspace) -> bool {
    matches!(&keyspace.tree, AnyTree::Standard(tree) if tree.is_compacting())
}

/// The writes that a tree has received up to some moment, on their way to its SSTables.
pub(super) struct Flush<'a> {
    pub(super) keyspace: &'a Keyspace,
    /// The first memtable that has none of them.
    end: MemtableId,
    /// False if the active memtable was empty.
    pub(super) has_sealed: bool,
}

impl<'a> Flush<'a> {
    pub(super) fn start(keyspace: &'a Keyspace) -> fjall::Result<Flush<'a>> {
        let has_sealed = keyspace.rotate_memtable()?;
        Ok(Flush { keyspace, end: keyspace.tree.active_memtable().id(), has_sealed })
    }

    /// Waits until the writes are in SSTables. Unlike a wait for no sealed memtable, this ends on a busy tree.
    pub(super) fn wait(&self, compactor: &Compactor) -> fjall::Result<()> {
        loop {
            // Memtables are numbered consecutively, and flushed in that order. A rotation between these two calls only
            // lowers the result.
            let active = self.keyspace.tree.active_memtable().id();
            let oldest = active.saturating_sub(self.keyspace.sealed_memtable_count() as u64);
            if oldest >= self.end {
                return Ok(());
            }
            compactor.check()?;
            thread::sleep(FLUSH_INTERVAL);
        }
    }
}

/// The threads that compact the trees of one store.
pub(crate) struct Compactor {
    db: Database,
    /// The last thread of each tree, by the tree's ID.
    threads: Mutex<BTreeMap<u64, JoinHandle<()>>>,
    is_stopped: AtomicBool,
    has_failed: AtomicBool,
}

impl Compactor {
    pub(super) fn new(db: Database) -> Arc<Compactor> {
        let (threads, is_stopped, has_failed) = Default::default();
        Arc::new(Compactor { db, threads, is_stopped, has_failed })
    }

    /// Starts to compact a tree, unless that is in progress. A thread that is just ending misses the request, so a
    /// caller that waits must repeat it.
    pub(super) fn request(self: &Arc<Self>, keyspace: &Keyspace) {
        let mut threads = self.threads.lock();
        let is_running = threads.get(&keyspace.id()).is_some_and(|thread| !thread.is_finished());
        if is_running || self.is_stopped.load(Ordering::Relaxed) || self.has_failed() {
            return;
        }
        let this = self.clone();
        let tree = keyspace.clone();
        if let Ok(thread) = thread::Builder::new().name("atoll-compact".into()).spawn(move || this.run(&tree)) {
            threads.insert(keyspace.id(), thread);
        }
    }

    /// [Installs](Tables::install) files, and starts to compact their tree.
    pub(super) fn install(self: &Arc<Self>, keyspace: &Keyspace, tables: &Tables) -> fjall::Result<()> {
        if tables.file_bytes() > 0 {
            tables.install(keyspace).inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))?;
            self.request(keyspace);
        }
        Ok(())
    }

    /// Returns true if a compaction or an installation has failed. As after a failure of the engine's workers, the
    /// store must then reject writes.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Checks that a wait for a flush or a compaction can end.
    ///
    /// # Errors
    /// `Poisoned` if one of them has failed, or the store is closed.
    pub(super) fn check(&self) -> fjall::Result<()> {
        if self.has_failed() || self.is_stopped.load(Ordering::Relaxed) {
            return Err(fjall::Error::Poisoned);
        }
        self.db.persist(PersistMode::Buffer)
    }

    /// Lets the running compactions finish, and starts no more. Blocks the calling thread.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut *self.threads.lock());
        // A panic has already been logged.
        threads.into_values().for_each(|thread| drop(thread.join()));
    }

    fn run(&self, keyspace: &Keyspace) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            match self.step(keyspace) {
                Ok(true) => {}
                // The engine's job may leave more to do.
                Ok(false) if is_compacting(keyspace) => thread::sleep(SETTLE_INTERVAL),
                Ok(false) => return,
                Err(error) => {
                    tracing::error!(tree = %keyspace.name(), %error, "compaction failed");
                    self.has_failed.store(true, Ordering::Relaxed);
                    return;
                }
            }
        }
    }

    /// Runs the most urgent compaction. Returns false if the tree has not changed.
    fn step(&self, keyspace: &Keyspace) -> fjall::Result<bool> {
        if keyspace.tree.l0_run_count() > MAX_RELAXED_L0_RUNS {
            self.compact(keyspace, Leveled::default().with_level_ratio_policy(vec![BOUNDLESS_RATIO]))
        } else {
            self.compact(keyspace, Leveled::default())
        }
    }

    /// Runs the compaction that a strategy chooses. Returns false if the tree has not changed.
    fn compact(&self, keyspace: &Keyspace, strategy: impl CompactionStrategy + 'static) -> fjall::Result<bool> {
        let before = keyspace.tree.current_version().id();
        let watermark = self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        keyspace.tree.compact(Arc::new(strategy), watermark)?;
        Ok(keyspace.tree.current_version().id() != before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fjall::{KeyspaceCreateOptions, Readable as _, Slice};

    #[test]
    fn crowded_level_0_is_compacted_without_workers() -> fjall::Result<()> {
        let dir = tempfile::tempdir()?;
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
        let keyspace = db.keyspace("main", KeyspaceCreateOptions::default)?;
        let mut snapshots = Vec::new();
        for run in 0..=MAX_RELAXED_L0_RUNS {
            let mut writer = keyspace.start_ingestion()?;
            writer.write("key", Slice::new(&run.to_le_bytes()))?;
            writer.finish()?;
            snapshots.push(db.snapshot());
        }
        Compactor::new(db.clone()).run(&keyspace);
        assert_eq!(keyspace.tree.l0_run_count(), 0);
        for (run, snapshot) in snapshots.iter().enumerate() {
            assert_eq!(snapshot.get(&keyspace, "key")?, Some(Slice::new(&run.to_le_bytes())));
        }
        Ok(())
    }
}
