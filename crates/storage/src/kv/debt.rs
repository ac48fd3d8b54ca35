//! Measures how far the flushes and compactions of a tree lag behind its writes, and records which fragments have
//! caused that *debt*. [Backpressure](super::backpressure) acts on both.
//!
//! Invariant: a write that [has room](Debt::has_room) leaves the tree below the limits at which the LSM engine makes
//! the committer sleep. Test: `light_writes_stop_short_of_the_limits_of_the_engine`.

use atoll_model::probes;
use atoll_scheduler::{RecentWriters, WriteSampler};
use fjall::{AbstractTree as _, Keyspace};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) const MAX_L0_RUNS_FOR_WRITERS: usize = 8;
pub(super) const MAX_L0_RUNS_FOR_HEAVY_COMMITS: usize = 24;

/// At 30 runs, the LSM engine makes the committer sleep. A purge or a full journal may add one at any time.
const MAX_L0_RUNS: usize = 28;

/// The number of sealed memtables at which heavy writers are slowed, and above which their commits wait.
pub(super) const MAX_SEALED_FOR_HEAVY_COMMITS: usize = 2;

/// At 4, the LSM engine makes the committer sleep in 100 ms steps, and forever if its flush thread has died.
const MAX_SEALED: usize = 3;

/// The highest [severity](Debt::severity), beyond which heavy commits wait.
pub(super) const MAX_SEVERITY: usize = MAX_L0_RUNS_FOR_HEAVY_COMMITS - MAX_L0_RUNS_FOR_WRITERS;

/// What an entry takes in a memtable, apart from its key and its payload.
pub(super) const ENTRY_BYTES: u64 = 80;

/// The number of memtables by whose contents the writers are judged.
const WINDOW_MEMTABLES: u64 = 2;

/// The work that must catch up before a tree accepts more writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Backlog {
    Flush,
    Compaction,
}

/// The state of a tree that lags.
#[derive(Clone, Copy, Debug)]
pub(super) struct Debt {
    pub(super) level_0_runs: usize,
    sealed_memtables: usize,
    /// The size of the active memtable, up to `memtable_bytes`.
    active_bytes: u64,
    memtable_bytes: u64,
}

impl Debt {
    /// Returns a number up to [`MAX_SEVERITY`]. It grows with each run, or as the last memtable fills.
    pub(super) fn severity(&self) -> usize {
        let of_runs = self.level_0_runs.saturating_sub(max_runs_for_writers());
        let of_memtables = match self.sealed_memtables.checked_sub(MAX_SEALED_FOR_HEAVY_COMMITS) {
            None => 0,
            Some(0) => 1 + (self.active_bytes * MAX_SEVERITY as u64 / self.memtable_bytes) as usize,
            Some(_) => MAX_SEVERITY,
        };
        of_runs.max(of_memtables).min(MAX_SEVERITY)
    }

    /// Returns the reason why heavy commits must wait, if there is one.
    pub(super) fn backlog(&self) -> Option<Backlog> {
        if self.level_0_runs > MAX_L0_RUNS_FOR_HEAVY_COMMITS {
            return Some(Backlog::Compaction);
        }
        // Without a sealed memtable, no flush might be coming that would end the wait.
        (self.sealed_memtables > 0 && self.flushes_after(0) > max_sealed_for_heavy_commits()).then_some(Backlog::Flush)
    }

    /// Returns true if the tree can take this many bytes in spite of a backlog.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        let flushes = self.flushes_after(bytes);
        flushes <= MAX_SEALED && self.level_0_runs + flushes <= MAX_L0_RUNS
    }

    /// Returns the number of memtables that are sealed or full after a write.
    fn flushes_after(&self, bytes: u64) -> usize {
        self.sealed_memtables + ((self.active_bytes + bytes) / self.memtable_bytes) as usize
    }
}

#[inline]
fn max_runs_for_writers() -> usize {
    probes::threshold("store: runs in level 0 above which writers are slowed", 0, MAX_L0_RUNS_FOR_WRITERS)
}

#[inline]
fn max_sealed_for_heavy_commits() -> usize {
    probes::threshold("store: sealed memtables above which commits wait", 0, MAX_SEALED_FOR_HEAVY_COMMITS)
}

/// The debt of one tree, and its recent writers.
pub(crate) struct DebtAccount {
    pub(super) keyspace: Keyspace,
    memtable_bytes: u64,
    /// True if the last measurement has found a debt. Writers read it without the lock of the tree.
    had_debt: AtomicBool,
    /// Each is a fragment of a space.
    pub(super) writers: Mutex<RecentWriters>,
}

impl DebtAccount {
    /// `memtable_bytes` is the size above which the tree's memtable is full.
    pub(super) fn new(keyspace: &Keyspace, memtable_bytes: u64) -> DebtAccount {
        DebtAccount {
            keyspace: keyspace.clone(),
            memtable_bytes: memtable_bytes.max(1),
            had_debt: AtomicBool::new(false),
            writers: Mutex::default(),
        }
    }

    /// Returns the tree's debt, unless it is too small to affect any writer.
    #[inline]
    pub(super) fn measure(&self) -> Option<Debt> {
        let has_debt = self.keyspace.tree.l0_run_count() > max_runs_for_writers()
            || self.keyspace.sealed_memtable_count() >= max_sealed_for_heavy_commits().max(1);
        self.had_debt.store(has_debt, Ordering::Relaxed);
        has_debt.then(|| self.read_debt())
    }

    /// Like [`DebtAccount::measure`], but takes no lock unless the last measurement has found a debt.
    #[inline]
    pub(super) fn measure_again(&self) -> Option<Debt> {
        if self.had_debt.load(Ordering::Relaxed) { self.measure() } else { None }
    }

    #[cold]
    fn read_debt(&self) -> Debt {
        // In this order, a memtable that is sealed or flushed meanwhile counts twice instead of not at all.
        let active_bytes = self.keyspace.tree.active_memtable().size().min(self.memtable_bytes);
        let sealed_memtables = self.keyspace.sealed_memtable_count();
        let level_0_runs = self.keyspace.tree.l0_run_count();
        Debt { level_0_runs, sealed_memtables, active_bytes, memtable_bytes: self.memtable_bytes }
    }

    /// Returns the sampler for an ingestion of this size. It adds a run, so it weighs at least as much as a memtable.
    pub(super) fn ingestion_sampler(&self, bytes: u64) -> WriteSampler {
        sampler_for(bytes.min(self.memtable_bytes))
    }
}

/// Returns the sampler for writes that add a run to level 0 with every `run_bytes`.
pub(super) fn sampler_for(run_bytes: u64) -> WriteSampler {
    WriteSampler::new(run_bytes.saturating_mul(WINDOW_MEMTABLES))
}

/// Returns what an entry takes in a memtable.
#[inline]
pub(super) fn entry_bytes(key: &[u8], payload: Option<&[u8]>) -> u64 {
    (key.len() + payload.map_or(0, <[u8]>::len)) as u64 + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn debt(level_0_runs: usize, sealed_memtables: usize, active_bytes: u64) -> Debt {
        Debt { level_0_runs, sealed_memtables, active_bytes, memtable_bytes: 1000 }
    }

    #[test]
    fn severity_reaches_its_maximum_before_heavy_commits_wait() {
        assert_eq!([8, 9, 24].map(|runs| debt(runs, 1, 999).severity()), [0, 1, MAX_SEVERITY]);
        assert_eq!([0, 500, 999].map(|bytes| debt(0, 2, bytes).severity()), [1, 9, MAX_SEVERITY]);
        assert_eq!(debt(24, 2, 999).backlog(), None);
        assert_eq!(debt(25, 0, 0).backlog(), Some(Backlog::Compaction));
        assert_eq!([debt(0, 2, 1000).backlog(), debt(0, 3, 0).backlog()], [Some(Backlog::Flush); 2]);
    }

    #[test]
    fn light_writes_stop_short_of_the_limits_of_the_engine() {
        assert!(debt(25, 3, 900).has_room(99));
        assert!(!debt(0, 3, 900).has_room(100), "a fourth memtable would be sealed");
        assert!(!debt(0, 4, 0).has_room(1));
        assert!(debt(27, 0, 900).has_room(100));
        assert!(debt(28, 0, 900).has_room(99));
        assert!(!debt(28, 0, 900).has_room(100), "the flush would add a run");
        assert!(!debt(27, 2, 0).has_room(1));
    }
}
