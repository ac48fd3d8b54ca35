//! Holds back those who write faster than a tree is flushed and compacted. The measure is the number of overlapping
//! runs in level 0, and the heaviest work feels it first:
//!
//! | Above | Effect |
//! |---|---|
//! | [`MAX_PACED_L0_RUNS`](super::compaction::MAX_PACED_L0_RUNS) | Compactions no longer rest, and purges wait |
//! | [`MAX_L0_RUNS_FOR_WRITERS`] | Writers are [slowed](Space::write_delay), and the compactor helps the engine |
//! | [`MAX_L0_RUNS_FOR_INGESTION`] | Large commits wait |
//! | [`MAX_PACED_L0_RUNS_OF_LOADS`](super::compaction::MAX_PACED_L0_RUNS_OF_LOADS) | Compactions no longer rest, even if loads of low priority have added the runs |
//! | [`MAX_L0_RUNS_FOR_YIELDS`](super::compaction::MAX_L0_RUNS_FOR_YIELDS) | Compactions no longer yield |
//! | [`MAX_L0_RUNS_FOR_COMMITS`] | The committer [defers](super::deferred) the tree's other commits |
//!
//! Invariant: the committer never waits for the tree of a site. Test: `crowded_tree_delays_only_its_own_commits`.

use super::compactor::Compactor;
use super::space::Space;
use atoll_model::probes;
use fjall::{AbstractTree as _, Keyspace};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

const MAX_L0_RUNS_FOR_WRITERS: usize = 8;
pub(super) const MAX_L0_RUNS_FOR_INGESTION: usize = 10;

/// At 30 runs, the LSM engine makes the committer sleep. Flushes that have begun still add a few.
const MAX_L0_RUNS_FOR_COMMITS: usize = 24;

/// The number of sealed memtables above which commits wait for flushes. At 4, the LSM engine makes the committer sleep
/// in 100 ms steps, and forever if its flush thread has died.
const MAX_SEALED_MEMTABLES: usize = 2;

/// The shortest and the longest delay of a writer. Small writes have none until commits are about to wait.
const MIN_DELAY: Duration = Duration::from_millis(1);
const MAX_DELAY: Duration = Duration::from_secs(1);

/// The shortest wait of a commit that is logged.
pub(super) const MIN_LOGGED_STALL: Duration = Duration::from_secs(1);

/// The work that must catch up before a tree accepts more writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Backlog {
    Flush,
    Compaction,
}

impl Backlog {
    /// Returns the reason why a tree accepts no commits, if there is one.
    pub(super) fn of_site(compactor: &Arc<Compactor>, space: &Space) -> Option<Backlog> {
        Backlog::of_tree(compactor, &space.keyspace, space.count_level_0_runs())
    }

    fn of_tree(compactor: &Arc<Compactor>, keyspace: &Keyspace, level_0_runs: usize) -> Option<Backlog> {
        if level_0_runs > MAX_L0_RUNS_FOR_WRITERS {
            compactor.request(keyspace);
        }
        if level_0_runs > MAX_L0_RUNS_FOR_COMMITS {
            return Some(Backlog::Compaction);
        }
        let max_sealed = probes::threshold("store: sealed memtables above which commits wait", 0, MAX_SEALED_MEMTABLES);
        (keyspace.sealed_memtable_count() > max_sealed).then_some(Backlog::Flush)
    }

    pub(super) fn log_stall(self, tree: &Keyspace, waited: Duration) {
        let cause = match self {
            Backlog::Flush => "memtables are not flushed fast enough",
            Backlog::Compaction => "level 0 is not compacted fast enough",
        };
        tracing::warn!(tree = %tree.name(), ?waited, cause, "commit is stalled");
    }
}

impl Space {
    /// Returns the time for which a writer should wait before it locks or inserts `rows` more rows.
    #[inline]
    pub fn write_delay(&self, rows: usize) -> Option<Duration> {
        if self.level_0_runs.load(Ordering::Relaxed) <= max_runs_for_writers() {
            return None;
        }
        // A compaction may have ended since the last commit.
        let delay = delay_for(self.count_level_0_runs().saturating_sub(max_runs_for_writers()), rows);
        delay.inspect(|_| probes::rare("store: a writer is slowed for a crowded tree"))
    }

    /// Returns true if a large commit would have to wait for a compaction. Its flush may add a run.
    pub fn is_crowded(&self) -> bool {
        self.count_level_0_runs() >= MAX_L0_RUNS_FOR_INGESTION
    }

    fn count_level_0_runs(&self) -> usize {
        let runs = self.keyspace.tree.l0_run_count();
        self.level_0_runs.store(runs, Ordering::Relaxed);
        runs
    }
}

#[inline]
fn max_runs_for_writers() -> usize {
    probes::threshold("store: runs in level 0 above which writers are slowed", 0, MAX_L0_RUNS_FOR_WRITERS)
}

/// Returns the delay of some rows. It starts at a microsecond for each, and grows eightfold with every four runs.
fn delay_for(excess_runs: usize, rows: usize) -> Option<Duration> {
    if excess_runs == 0 {
        return None;
    }
    let doublings = excess_runs.min(MAX_L0_RUNS_FOR_COMMITS - MAX_L0_RUNS_FOR_WRITERS) * 3 / 4;
    let delay = Duration::from_micros((rows as u64).saturating_mul(1 << doublings));
    let min_delay = probes::threshold("store: shortest delay of a writer", Duration::from_micros(1), MIN_DELAY);
    (delay >= min_delay).then(|| delay.min(MAX_DELAY))
}

/// Waits until one of the trees that all sites share accepts more writes.
///
/// # Errors
/// Fails if a flush or a compaction has failed.
pub(super) fn wait_for_room(compactor: &Arc<Compactor>, keyspace: &Keyspace) -> fjall::Result<()> {
    let mut stalled_since = None;
    let mut log_after = MIN_LOGGED_STALL;
    while let Some(backlog) = Backlog::of_tree(compactor, keyspace, keyspace.tree.l0_run_count()) {
        compactor.check()?;
        let waited = stalled_since.get_or_insert_with(Instant::now).elapsed();
        if waited >= log_after {
            backlog.log_stall(keyspace, waited);
            log_after = 2 * waited;
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Returns true if a tree has more than `runs` runs in level 0, so that the caller must wait and call again.
///
/// # Errors
/// Fails if a flush or a compaction has failed.
pub(super) fn relieve_level_0(compactor: &Arc<Compactor>, keyspace: &Keyspace, runs: usize) -> fjall::Result<bool> {
    let is_crowded = keyspace.tree.l0_run_count() > runs;
    if is_crowded {
        compactor.check()?;
        compactor.request(keyspace);
    }
    Ok(is_crowded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Store, StoreOptions, TxnOptions};
    use std::pin::pin;
    use std::task::{Context, Waker};

    type TestResult = Result<(), Box<dyn std::error::Error>>;

    #[test]
    fn large_writes_are_slowed_long_before_small_ones() {
        let excesses = 0..=MAX_L0_RUNS_FOR_COMMITS - MAX_L0_RUNS_FOR_WRITERS;
        let first_delayed = |rows: usize| excesses.clone().find(|excess| delay_for(*excess, rows).is_some());
        assert_eq!([first_delayed(1000), first_delayed(1), first_delayed(0)], [Some(1), Some(14), None]);
        let delays: Vec<Duration> = excesses.filter_map(|excess| delay_for(excess, 1000)).collect();
        assert!(delays.windows(2).all(|pair| pair[0] <= pair[1] && pair[1] <= 2 * pair[0]), "{delays:?}");
        assert_eq!(delay_for(usize::MAX, usize::MAX), Some(MAX_DELAY));
    }

    #[test]
    fn delay_ends_with_the_compaction() -> TestResult {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let space = store.space("main")?;
        // Unlike the keyspace, the tree does not ask the engine's workers for a compaction.
        let add_run = || -> lsm_tree::Result<()> {
            let mut run = space.keyspace.tree.ingestion()?;
            run.write("key", "value")?;
            run.finish()
        };
        (0..=MAX_L0_RUNS_FOR_WRITERS).try_for_each(|_| add_run())?;
        assert!(!space.is_crowded());
        assert_eq!(space.write_delay(2000), Some(2 * MIN_DELAY));
        add_run()?;
        assert!(space.is_crowded());
        space.keyspace.major_compact()?;
        assert!(!space.is_crowded());
        assert_eq!(space.write_delay(2000), None);
        Ok(())
    }

    #[test]
    fn crowded_tree_delays_only_its_own_commits() -> TestResult {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?;
        let crowded = store.space("crowded")?;
        let other = store.space("other")?;
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let write = |space: &Arc<Space>, payload: &[u8]| {
            let txn = store.begin(TxnOptions::default());
            txn.put(space, b"key", payload).map(|()| txn)
        };
        let flush_lock = crowded.keyspace.tree.get_flush_lock();
        for _ in 0..=MAX_SEALED_MEMTABLES {
            runtime.block_on(write(&crowded, b"old")?.commit())?;
            crowded.keyspace.rotate_memtable()?;
        }

        let first = write(&crowded, b"first")?;
        let mut commit = pin!(first.commit());
        assert!(commit.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let other_stamp = runtime.block_on(write(&other, b"other")?.commit())?;
        drop(flush_lock);
        let second_stamp = runtime.block_on(write(&crowded, b"second")?.commit())?;
        let first_stamp = runtime.block_on(commit)?;
        assert!(other_stamp < first_stamp && first_stamp < second_stamp);
        Ok(())
    }
}
