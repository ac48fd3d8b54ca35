//! Makes compactions yield to statements. The LSM engine has no rate limit, so a compaction filter makes its thread a
//! [`BulkThread`], which also favors loads that are still running. The filter keeps every entry, except those of a
//! fragment that is being [purged](super::purge).
//!
//! Invariant: a compaction pauses only while at most bulk work is about to wait for it: its tree has few runs in level 0
//! apart from those of loads, a worker is free, and no urgent purge is dropping files.
//! Tests: `compactions_pause_unless_they_are_awaited`, `runs_of_loads_that_give_way_do_not_hurry_compactions`.

use super::keys::KeyBounds;
use super::levels::SLICE_BYTES;
use atoll_model::{clock, probes};
use atoll_scheduler::{BulkThread, Priority};
use fjall::compaction::filter::{CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict};
use fjall::{AbstractTree as _, AnyTree, Keyspace};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::RangeBounds as _;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

/// The number of entries between two readings of the clock.
const ENTRIES_PER_CHECK: u64 = 64;

/// The time after which a compaction looks again whether it may pause, and which keys are purged.
const STEP: Duration = Duration::from_millis(10);

/// The number of level-0 runs above which compactions no longer rest, and purges wait for them. Loads wait only at a
/// higher number.
pub(super) const MAX_PACED_L0_RUNS: usize = 6;

/// The same number for a tree into which loads of low priority are going. They stop adding runs below it.
pub(super) const MAX_PACED_L0_RUNS_OF_LOADS: usize = 13;

/// The number of runs above which compactions do not even yield, because small commits will soon be slowed.
pub(super) const MAX_L0_RUNS_FOR_YIELDS: usize = 16;

/// The time after such a load during which it accounts for the runs of its tree.
const LOAD_PERIOD: Duration = Duration::from_secs(10);

/// The time for which urgent work counts as waiting for a tree. It repeats its request more often.
const WAIT_PERIOD: Duration = Duration::from_millis(100);

/// The largest tree that is compacted as a whole.
const MAX_WHOLE_ENTRIES: usize = 8_000_000;
const MAX_WHOLE_BYTES: u64 = 1 << 30;

type FactoryFn = Arc<dyn Fn(&str) -> Option<Arc<dyn Factory>> + Send + Sync>;

/// Returns true if a tree may be compacted as a whole. Its other compactions wait meanwhile.
pub(super) fn can_compact_whole(keyspace: &Keyspace) -> bool {
    can_compact_to(keyspace, keyspace.disk_space())
}

/// Like [`can_compact_whole`], for a tree of which only `kept_bytes` have to be written again. The job still reads all
/// of it.
pub(super) fn can_compact_to(keyspace: &Keyspace, kept_bytes: u64) -> bool {
    let max_entries = probes::threshold("store: entries of a tree that one job compacts", 0, MAX_WHOLE_ENTRIES);
    keyspace.approximate_len() <= max_entries && kept_bytes <= MAX_WHOLE_BYTES && keyspace.disk_space() <= SLICE_BYTES
}

/// Keys that compactions discard while this exists. Nothing may write values to them meanwhile.
pub(super) struct PurgedRange {
    keyspace: String,
    keys: KeyBounds,
    priority: Priority,
}

/// The last times at which a tree had to have room in level 0.
#[derive(Clone, Copy, Default)]
struct Demand {
    of_low_load: Option<Instant>,
    of_urgent_work: Option<Instant>,
}

/// The pacing of one store's compactions. It ends when this is dropped.
#[derive(Default)]
pub(crate) struct Compactions {
    workers: usize,
    /// The trees of the sites and their directories, by keyspace name.
    trees: Mutex<BTreeMap<String, (AnyTree, PathBuf)>>,
    demands: Mutex<BTreeMap<String, Demand>>,
    must_hurry: AtomicBool,
    /// Has a weak reference for each running compaction.
    running: Arc<()>,
    purged: Mutex<Vec<Weak<PurgedRange>>>,
}

impl Compactions {
    pub(super) fn new(workers: usize) -> Arc<Compactions> {
        Arc::new(Compactions { workers, ..Compactions::default() })
    }

    /// Returns the function from which the engine gets each tree's filters.
    pub(super) fn filters(self: &Arc<Self>) -> FactoryFn {
        let all = Arc::downgrade(self);
        Arc::new(move |name: &str| {
            let factory: Arc<dyn Factory> =
                Arc::new(FilterFactory { all: AssertUnwindSafe(all.clone()), keyspace: name.to_owned() });
            Some(factory)
        })
    }

    /// Starts to pace the compactions of a keyspace.
    pub(super) fn register(&self, keyspace: &Keyspace) {
        self.trees.lock().insert(keyspace.name().to_string(), (keyspace.tree.clone(), keyspace.path().to_path_buf()));
    }

    /// Makes a tree's compactions discard `keys`, and run with `priority`, until the result is dropped.
    pub(super) fn discard(&self, keyspace: &Keyspace, keys: KeyBounds, priority: Priority) -> Arc<PurgedRange> {
        let range = Arc::new(PurgedRange { keyspace: keyspace.name().to_string(), keys, priority });
        let mut purged = self.purged.lock();
        purged.retain(|range| range.strong_count() > 0);
        purged.push(Arc::downgrade(&range));
        range
    }

    /// Records that a load of low priority is about to add a run to a tree, or waits for room there.
    pub(super) fn record_low_load(&self, keyspace: &Keyspace) {
        self.demands.lock().entry(keyspace.name().to_string()).or_default().of_low_load = Some(Instant::now());
    }

    /// Records that urgent work waits for room in a tree.
    pub(super) fn record_urgent_wait(&self, keyspace: &Keyspace) {
        self.demands.lock().entry(keyspace.name().to_string()).or_default().of_urgent_work = Some(Instant::now());
    }

    fn max_paced_runs(&self, keyspace: &str) -> usize {
        let demand = self.demands.lock().get(keyspace).copied().unwrap_or_default();
        let is_loaded = demand.of_low_load.is_some_and(|at| at.elapsed() < LOAD_PERIOD);
        let is_awaited = demand.of_urgent_work.is_some_and(|at| at.elapsed() < WAIT_PERIOD);
        if is_loaded && !is_awaited { MAX_PACED_L0_RUNS_OF_LOADS } else { MAX_PACED_L0_RUNS }
    }

    /// Only the caller of [`Compactions::discard`] keeps a range alive once the lock is released.
    fn map_purged<T>(&self, keyspace: &str, map: impl Fn(&PurgedRange) -> T) -> Vec<T> {
        let purged = self.purged.lock();
        purged
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|range| range.keyspace == keyspace)
            .map(|range| map(&range))
            .collect()
    }

    fn tree(&self, keyspace: &str) -> Option<(AnyTree, PathBuf)> {
        self.trees.lock().get(keyspace).cloned()
    }

    /// Returns the registered trees and their directories.
    pub(super) fn trees(&self) -> Vec<(AnyTree, PathBuf)> {
        self.trees.lock().values().cloned().collect()
    }

    /// Makes all compactions run at full speed from now on.
    pub(super) fn hurry(&self) {
        self.must_hurry.store(true, Ordering::Relaxed);
    }

    /// Returns true if at most bulk work is about to wait for a compaction of this tree.
    fn may_pause(&self, keyspace: &str) -> bool {
        // The first worker does not compact, and spins while no other one is free.
        Arc::weak_count(&self.running) + 1 < self.workers
            && !self.must_hurry.load(Ordering::Relaxed)
            && !self.map_purged(keyspace, |range| range.priority.is_low()).contains(&false)
            && self.tree(keyspace).is_some_and(|(tree, _)| tree.l0_run_count() <= self.max_paced_runs(keyspace))
    }

    fn pace(&self, keyspace: &str) -> Pace {
        if self.may_pause(keyspace) {
            return Pace::Pausing;
        }
        let is_crowded = self.tree(keyspace).is_some_and(|(tree, _)| tree.l0_run_count() > MAX_L0_RUNS_FOR_YIELDS);
        if is_crowded || self.must_hurry.load(Ordering::Relaxed) { Pace::Full } else { Pace::Yielding }
    }
}

/// How far a compaction gives way to short work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pace {
    Pausing,
    Yielding,
    Full,
}

struct FilterFactory {
    all: AssertUnwindSafe<Weak<Compactions>>,
    keyspace: String,
}

impl Factory for FilterFactory {
    fn name(&self) -> &str {
        "pacing"
    }

    // The engine holds the tree's locks during this call.
    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let mut compaction = Box::new(Compaction {
            all: self.all.0.clone(),
            keyspace: self.keyspace.clone(),
            entries: 0,
            started_at: SystemTime::UNIX_EPOCH + clock::since_epoch(),
            checked_at: Instant::now(),
            pace: Pace::Yielding,
            thread: BulkThread::enter(),
            discarded: Vec::new(),
            _running: self.all.0.upgrade().map(|all| Arc::downgrade(&all.running)),
        });
        compaction.update_discarded();
        compaction
    }
}

/// One running compaction. The engine calls it without holding a lock that reads or writes need.
struct Compaction {
    all: Weak<Compactions>,
    keyspace: String,
    entries: u64,
    started_at: SystemTime,
    checked_at: Instant,
    pace: Pace,
    thread: BulkThread,
    /// A range may stay here after its purge, because the compaction's input has no later writes.
    discarded: Vec<KeyBounds>,
    _running: Option<Weak<()>>,
}

impl Compaction {
    fn update_discarded(&mut self) {
        let ranges = self.all.upgrade().map(|all| all.map_purged(&self.keyspace, |range| range.keys.clone()));
        self.discarded = ranges.unwrap_or_default();
    }
}

impl CompactionFilter for Compaction {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        let is_discarded = self.discarded.iter().any(|keys| keys.contains(item.key()));
        let verdict = if is_discarded { Verdict::Destroy } else { Verdict::Keep };
        self.entries += 1;
        if !self.entries.is_multiple_of(ENTRIES_PER_CHECK) {
            return Ok(verdict);
        }
        if self.checked_at.elapsed() >= STEP {
            self.checked_at = Instant::now();
            self.pace = self.all.upgrade().map_or(Pace::Full, |all| all.pace(&self.keyspace));
            self.update_discarded();
        }
        match self.pace {
            Pace::Pausing => self.thread.give_way(),
            Pace::Yielding => self.thread.yield_to_short_work(),
            Pace::Full => self.thread.resume(),
        }
        Ok(verdict)
    }

    // The engine next syncs the last output file under a lock that every read needs. This leaves little to write then.
    fn finish(self: Box<Self>) {
        if let Some((_, directory)) = self.all.upgrade().and_then(|all| all.tree(&self.keyspace)) {
            sync_files_written_since(&directory.join(lsm_tree::file::TABLES_FOLDER), self.started_at);
        }
    }
}

/// Errors are ignored, because the system also reports them to the engine's own descriptor of a file.
fn sync_files_written_since(directory: &Path, since: SystemTime) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.metadata().and_then(|metadata| metadata.modified()).is_ok_and(|modified| modified >= since) {
            let _ = File::open(entry.path()).and_then(|file| file.sync_data());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fjall::{Database, KeyspaceCreateOptions};
    use std::ops::Bound;

    type TestResult = Result<(), Box<dyn std::error::Error>>;

    fn add_run(keyspace: &Keyspace, keys: u32) -> fjall::Result<()> {
        let mut run = keyspace.start_ingestion()?;
        (0..keys).try_for_each(|key| run.write(key.to_be_bytes().as_slice(), "value"))?;
        run.finish()
    }

    #[test]
    fn compactions_pause_unless_they_are_awaited() -> TestResult {
        let dir = tempfile::tempdir()?;
        let all = Compactions::new(4);
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
        let keyspace = db.keyspace("site", KeyspaceCreateOptions::default)?;
        all.register(&keyspace);
        let pauses = || all.may_pause("site");

        let _low_purge = all.discard(&keyspace, (Bound::Unbounded, Bound::Unbounded), Priority::low());
        assert!(pauses());
        let purge = all.discard(&keyspace, (Bound::Unbounded, Bound::Unbounded), Priority::default());
        assert!(!pauses());
        drop(purge);
        let mut running = Vec::from([&all.running; 3].map(Arc::downgrade));
        assert!(!pauses());
        running.pop();
        for _ in 0..=MAX_PACED_L0_RUNS {
            assert!(pauses());
            add_run(&keyspace, 2)?;
        }
        assert!(!pauses());
        Ok(())
    }

    #[test]
    fn runs_of_loads_that_give_way_do_not_hurry_compactions() -> TestResult {
        let dir = tempfile::tempdir()?;
        let all = Compactions::new(4);
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
        let keyspace = db.keyspace("site", KeyspaceCreateOptions::default)?;
        all.register(&keyspace);
        (0..MAX_PACED_L0_RUNS_OF_LOADS).try_for_each(|_| add_run(&keyspace, 2))?;
        assert!(!all.may_pause("site"));

        all.record_low_load(&keyspace);
        assert!(all.may_pause("site"));
        add_run(&keyspace, 2)?;
        assert_eq!(all.pace("site"), Pace::Yielding, "other writes have added runs");
        (MAX_PACED_L0_RUNS_OF_LOADS..MAX_L0_RUNS_FOR_YIELDS).try_for_each(|_| add_run(&keyspace, 2))?;
        assert_eq!(all.pace("site"), Pace::Full);
        Ok(())
    }
}
