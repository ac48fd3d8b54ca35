//! Runs the compactions that the LSM engine's workers do not. They start one only after a flush, not after an
//! ingestion. They may also keep choosing a deeper level, so a writer that only waited for room in level 0 could wait
//! forever.
//!
//! Each tree that needs it gets a thread, which ends when no compaction of the tree is due.
//! [`Levels`] chooses the steps.
//!
//! Invariant: a compaction here keeps what open snapshots read. Test: `crowded_level_0_is_compacted_without_workers`.

use super::levels::{Levels, Step};
use super::tables::Tables;
use atoll_model::probes;
use fjall::compaction::Leveled;
use fjall::{AbstractTree as _, AnyTree, Database, Keyspace, PersistMode};
use lsm_tree::MemtableId;
use lsm_tree::compaction::{CompactionStrategy, MoveDown, PullDown};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tracing::{Dispatch, dispatcher};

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

/// Waits until a running compaction of the tree has ended, or the tree has changed. Returns false if none is running.
pub(super) fn wait_for_other_compaction(keyspace: &Keyspace) -> bool {
    let version = keyspace.tree.current_version().id();
    let mut has_waited = false;
    while is_compacting(keyspace) && keyspace.tree.current_version().id() == version {
        thread::sleep(SETTLE_INTERVAL);
        has_waited = true;
    }
    has_waited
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
    /// For each tree, a lock that is held from the choice of a step to its end, so that the choice stays valid.
    turns: Mutex<BTreeMap<u64, Arc<Mutex<()>>>>,
    /// Held while files join level 0, and while it is parked.
    level_0: Mutex<()>,
    is_stopped: AtomicBool,
    has_failed: AtomicBool,
}

impl Compactor {
    pub(super) fn new(db: Database) -> Arc<Compactor> {
        let (threads, turns, level_0, is_stopped, has_failed) = Default::default();
        Arc::new(Compactor { db, threads, turns, level_0, is_stopped, has_failed })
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
            let level_0 = self.level_0.lock();
            tables.install(keyspace).inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))?;
            drop(level_0);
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
            match self.catch_up(keyspace) {
                Ok(true) => {}
                // The engine's job may leave more to do.
                Ok(false) if wait_for_other_compaction(keyspace) => {}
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
    fn catch_up(&self, keyspace: &Keyspace) -> fjall::Result<bool> {
        Ok(self.park(keyspace)? || self.step(keyspace, Levels::catch_up)? || self.step(keyspace, Levels::flatten)?)
    }

    fn park(&self, keyspace: &Keyspace) -> fjall::Result<bool> {
        if Levels::of(keyspace).park().is_none() {
            return Ok(false);
        }
        let turn = self.turn(keyspace);
        let _turn = turn.lock();
        // The engine would move a second run along, and treat both as one.
        let _flushes = keyspace.tree.get_flush_lock();
        let _ingestions = self.level_0.lock();
        Levels::of(keyspace).park().map_or(Ok(false), |step| self.compact(keyspace, step))
    }

    /// Runs the step that `choose` returns, which must not park. Returns false if the tree has not changed.
    pub(super) fn step(
        &self,
        keyspace: &Keyspace,
        choose: impl FnOnce(&Levels) -> Option<Step>,
    ) -> fjall::Result<bool> {
        let turn = self.turn(keyspace);
        let turn = turn.lock();
        let result = match choose(&Levels::of(keyspace)) {
            None => Ok(false),
            // The engine would decline it with a warning if the other compaction uses one of its files.
            Some(Step::MergeDown(_)) if is_compacting(keyspace) => Ok(false),
            // This step cannot wait for an idle tree, because it is meant to run beside the slices of the top. Only the
            // engine knows whether its own job has taken level 0. It then declines the step, which is harmless, but
            // logs a request for a bug report. Errors still reach the caller.
            Some(step @ Step::MergeLevel0(_)) => {
                dispatcher::with_default(&Dispatch::none(), || self.compact(keyspace, step))
            }
            Some(step) => self.compact(keyspace, step),
        };
        // The callers loop, and would otherwise take the next turn before a waiter has woken.
        MutexGuard::unlock_fair(turn);
        result
    }

    /// Adds `fillers` to level 0, and merges that into the top in about `pieces` files. There must be more fillers than
    /// pieces. Returns false, and adds nothing, if the tree is busy or has no such [step](Levels::split_top).
    pub(super) fn split_top(&self, keyspace: &Keyspace, fillers: &Tables, pieces: u64) -> fjall::Result<bool> {
        let turn = self.turn(keyspace);
        let _turn = turn.lock();
        // A run that joined level 0 before the job has chosen its input could be cut into countless tiny files.
        let flushes = keyspace.tree.get_flush_lock();
        let ingestions = self.level_0.lock();
        if is_compacting(keyspace) {
            return Ok(false);
        }
        let Some(step) = Levels::of(keyspace).split_top(pieces) else { return Ok(false) };
        fillers.install(keyspace).inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))?;
        thread::scope(|scope| -> fjall::Result<bool> {
            let builder = thread::Builder::new().name("atoll-compact".into());
            let job = builder.spawn_scoped(scope, move || self.compact(keyspace, step))?;
            while !job.is_finished() && !is_compacting(keyspace) {
                thread::sleep(FLUSH_INTERVAL);
            }
            drop(ingestions);
            drop(flushes);
            job.join().unwrap_or_else(|payload| panic::resume_unwind(payload))?;
            Ok(true)
        })
    }

    /// Runs a job for which the engine excludes the tree's other compactions. Parking must not wait for such a job in
    /// the engine, because it holds locks that flushes and the committer need.
    pub(super) fn exclusively<T>(&self, keyspace: &Keyspace, job: impl FnOnce() -> T) -> T {
        let turn = self.turn(keyspace);
        let _turn = turn.lock();
        job()
    }

    /// Like [`Compactor::exclusively`], but returns `None` instead of waiting for a step or another such job.
    pub(super) fn try_exclusively<T>(&self, keyspace: &Keyspace, job: impl FnOnce() -> T) -> Option<T> {
        let turn = self.turn(keyspace);
        let _turn = turn.try_lock()?;
        Some(job())
    }

    fn turn(&self, keyspace: &Keyspace) -> Arc<Mutex<()>> {
        self.turns.lock().entry(keyspace.id()).or_default().clone()
    }

    fn compact(&self, keyspace: &Keyspace, step: Step) -> fjall::Result<bool> {
        let before = keyspace.tree.current_version().id();
        let watermark = self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        keyspace.tree.compact(strategy_of(step), watermark)?;
        Ok(keyspace.tree.current_version().id() != before)
    }
}

/// Returns one of the engine's strategies that takes a step.
///
/// The leveled one compacts the level that most exceeds its limit. That of level 0 is a number of files, the threshold.
/// That of the top is the size of as many full files, and the ratios give those of the deeper levels.
fn strategy_of(step: Step) -> Arc<dyn CompactionStrategy> {
    let leveled = |threshold: u8, ratios: &[f32]| {
        Arc::new(Leveled::default().with_l0_threshold(threshold).with_level_ratio_policy(ratios.to_vec()))
    };
    match step {
        Step::Balance => Arc::new(Leveled::default()),
        Step::RelieveLevel0 => leveled(4, &[BOUNDLESS_RATIO]),
        Step::ClearLevel0 => leveled(1, &[BOUNDLESS_RATIO]),
        Step::Park(level) => {
            probes::rare("store: a huge run is parked");
            Arc::new(MoveDown(0, level as u8))
        }
        Step::MergeLevel0(level) => {
            probes::rare("store: level 0 is merged into a spare level");
            Arc::new(PullDown(0, level as u8))
        }
        Step::MergeDown(level) => {
            probes::rare("store: a whole level is merged into the next");
            Arc::new(PullDown(level as u8, level as u8 + 1))
        }
        Step::Shrink => leveled(4, &[1.0, 10.0]),
        // The engine cannot slice a file that reaches beyond the next level. A level has at most two of them.
        Step::DrainUpper => leveled(3, &[1.0]),
        // Every level in use exceeds its limit infinitely, and the last of them is chosen.
        Step::DrainDeepest => leveled(0, &[1.0]),
        // The last level never counts as full, so the engine adds no level above the top.
        Step::SplitTop(file_bytes) => {
            let strategy = Leveled::default().with_l0_threshold(1).with_level_ratio_policy(vec![f32::INFINITY]);
            Arc::new(strategy.with_table_target_size(file_bytes))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::levels::MAX_RELAXED_L0_RUNS;
    use fjall::compaction::filter::{
        CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
    };
    use fjall::{KeyspaceCreateOptions, Readable as _, Slice};
    use std::sync::Barrier;

    /// Makes a compaction meet the test twice before it installs its output.
    #[derive(Clone)]
    struct Pause(Arc<Barrier>);

    impl Factory for Pause {
        fn name(&self) -> &str {
            "pause"
        }

        fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
            Box::new(self.clone())
        }
    }

    impl CompactionFilter for Pause {
        fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
            Ok(Verdict::Keep)
        }

        fn finish(self: Box<Self>) {
            self.0.wait();
            self.0.wait();
        }
    }

    #[test]
    fn merge_of_level_0_yields_to_the_engines_job() -> fjall::Result<()> {
        let dir = tempfile::tempdir()?;
        let barrier = Arc::new(Barrier::new(2));
        let pause: Arc<dyn Factory> = Arc::new(Pause(barrier.clone()));
        let db = Database::builder(dir.path())
            .worker_threads_unchecked(0)
            .with_compaction_filter_factories(Arc::new(move |_: &str| Some(pause.clone())))
            .open()?;
        let keyspace = db.keyspace("main", KeyspaceCreateOptions::default)?;
        for run in 0..4_u8 {
            let mut writer = keyspace.start_ingestion()?;
            writer.write("key", [run])?;
            writer.finish()?;
        }
        let compactor = Compactor::new(db.clone());
        let has_merged = thread::scope(|scope| {
            scope.spawn(|| assert!(keyspace.tree.compact(strategy_of(Step::Balance), 0).is_ok()));
            barrier.wait();
            let has_merged = compactor.step(&keyspace, |_| Some(Step::MergeLevel0(5)));
            barrier.wait();
            has_merged
        })?;
        assert!(!has_merged);
        assert_eq!(Levels::of(&keyspace).bytes.map(|bytes| u8::from(bytes > 0)), [0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(keyspace.get("key")?, Some(Slice::new(&[3])));
        Ok(())
    }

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

    #[test]
    fn parked_run_keeps_its_place_among_the_versions() -> fjall::Result<()> {
        let dir = tempfile::tempdir()?;
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
        let keyspace = db.keyspace("main", KeyspaceCreateOptions::default)?;
        let compactor = Compactor::new(db.clone());
        let levels_in_use = || Levels::of(&keyspace).bytes.map(|bytes| u8::from(bytes > 0));
        for (keys, step) in [(3_u8, Step::Balance), (2, Step::Park(5)), (1, Step::MergeLevel0(4))] {
            let mut writer = keyspace.start_ingestion()?;
            (0..keys).try_for_each(|key| writer.write([key], [keys]))?;
            writer.finish()?;
            assert!(compactor.compact(&keyspace, step)?);
        }
        assert_eq!(levels_in_use(), [0, 0, 0, 0, 1, 1, 1]);
        compactor.run(&keyspace);
        assert_eq!(levels_in_use(), [0, 0, 0, 0, 0, 1, 1]);
        for key in 0..3_u8 {
            assert_eq!(keyspace.get([key])?, Some(Slice::new(&[key + 1])));
        }
        Ok(())
    }
}
