//! Chooses the compactions of a tree from the sizes of its levels.
//!
//! The LSM engine compacts all of level 0 in one job, and deeper levels a few files at a time. After a huge ingestion,
//! that job would take minutes, and flushes would pile up behind it. The engine accepts no strategy from outside, but
//! it fills its levels from the last one up, so those above the *top* (the first in use after level 0) are spare:
//!
//! 1. The huge run is *parked*: it moves from level 0 to a spare level, which rewrites nothing.
//! 2. From there it is compacted in slices, like any level that is too large.
//! 3. Meanwhile, flushes are merged into the spare level above it, because each of them overlaps all of it.
//! 4. Afterwards the tree is made as shallow as its size permits, which frees the spare levels.
//!
//! Invariant: a step moves no data past a level that is in use, so a read still finds the newest version first.
//! Test: `steps_skip_only_empty_levels`.

use atoll_model::probes;
use fjall::{AbstractTree as _, Keyspace};

const LEVELS: usize = 7;
pub(super) const LAST_LEVEL: usize = LEVELS - 1;

/// The size at which the engine compacts the top, and the ratio between the sizes of consecutive levels.
const TOP_BYTES: u64 = 256 << 20;
const LEVEL_RATIO: u64 = 10;

/// The size from which a run or a level is too large for one job with level 0.
const HUGE_BYTES: u64 = 512 << 20;

/// The most bytes that one job of a cleanup should read, because level 0 may have to wait for it. The engine limits a
/// slice to 50 files of the next level, which is a little less.
pub(super) const SLICE_BYTES: u64 = 4 << 30;

/// The most bytes for which a cleanup rewrites the last level in one job.
const MAX_REWRITE_BYTES: u64 = 1 << 30;

/// The number of level-0 runs above which deeper levels have to wait.
pub(super) const MAX_RELAXED_L0_RUNS: usize = 4;

/// The most files that wait in level 0 for more. The engine compares all pairs of them when one is added.
const MAX_WAITING_FILES: usize = 64;

pub(super) fn huge_bytes() -> u64 {
    probes::threshold("store: bytes of a run that is parked", 1 << 10, HUGE_BYTES)
}

fn max_relaxed_runs() -> usize {
    probes::threshold("store: runs in level 0 that wait for deeper levels", 0, MAX_RELAXED_L0_RUNS)
}

/// One compaction. Those without a level may find nothing to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// That which the engine would choose.
    Balance,
    /// Of level 0 or the top, whichever is fuller.
    RelieveLevel0,
    /// Likewise, however few files level 0 has.
    ClearLevel0,
    /// Moves the only run of level 0 to this spare level.
    Park(usize),
    /// Merges level 0 into this spare level.
    MergeLevel0(usize),
    /// Merges this whole level into the next.
    MergeDown(usize),
    /// A slice of a level that would be too large if the tree had one level fewer.
    Shrink,
    /// A slice of any level but the last that has more than a few files.
    DrainUpper,
    /// A slice of the deepest level in use above the last.
    DrainDeepest,
    /// Merges level 0 into the top, in files of this size. Level 0 must have more files than the top would fill.
    SplitTop(u64),
}

/// The shape of a tree.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Levels {
    pub(super) bytes: [u64; LEVELS],
    pub(super) level_0_runs: usize,
    level_0_files: usize,
}

impl Levels {
    pub(super) fn of(keyspace: &Keyspace) -> Levels {
        let version = keyspace.tree.current_version();
        let bytes = std::array::from_fn(|index| version.level(index).map_or(0, |level| level.size()));
        Levels { bytes, level_0_runs: version.l0().run_count(), level_0_files: version.l0().table_count() }
    }

    fn top(&self) -> Option<usize> {
        (1..LEVELS).find(|level| self.bytes[*level] > 0)
    }

    /// Returns the step that parks level 0, if it is one huge run and two levels are spare.
    pub(super) fn park(&self) -> Option<Step> {
        let top = self.top().filter(|top| *top > 2)?;
        (self.level_0_runs == 1 && self.bytes[0] >= huge_bytes()).then(|| Step::Park(top - 1))
    }

    /// Returns the step that is most urgent for writers and readers, unless all can wait.
    pub(super) fn catch_up(&self) -> Option<Step> {
        if self.level_0_runs > max_relaxed_runs() {
            return self.merge_above_huge_top().or(Some(Step::RelieveLevel0));
        }
        (self.has_full_level() || !self.should_level_0_grow()).then_some(Step::Balance)
    }

    /// Returns true if a compaction of level 0 could rewrite more than it adds to the top. The engine would start one
    /// at four files, even if they are small and form one run.
    fn should_level_0_grow(&self) -> bool {
        let top_bytes = self.top().map_or(0, |top| self.bytes[top]);
        self.bytes[0] < top_bytes.min(TOP_BYTES) && self.level_0_files < MAX_WAITING_FILES
    }

    /// Returns true if a level between level 0 and the last one exceeds its size.
    fn has_full_level(&self) -> bool {
        let top = self.top().unwrap_or(LAST_LEVEL);
        (top..LAST_LEVEL).any(|level| self.bytes[level] > TOP_BYTES * LEVEL_RATIO.pow((level - top) as u32))
    }

    /// Returns the step toward an empty level 0, unless it is empty.
    pub(super) fn clear_level_0(&self) -> Option<Step> {
        (self.level_0_runs > 0).then(|| self.merge_above_huge_top().unwrap_or(Step::ClearLevel0))
    }

    fn merge_above_huge_top(&self) -> Option<Step> {
        self.top().filter(|top| *top > 1 && self.bytes[*top] >= huge_bytes()).map(|top| Step::MergeLevel0(top - 1))
    }

    /// Returns the step that rewrites the last level, if the top is the level above it. The job then occupies the top,
    /// so no new file can sink. The engine could otherwise move one into a gap that the job's output covers. It ignores
    /// such a second run when it drops tombstones, and deleted keys would return.
    ///
    /// Level 0 is not compacted during the job, so there is no such step unless the tree [is small](Levels::is_small).
    pub(super) fn rewrite_last_level(&self) -> Option<Step> {
        self.top().filter(|top| *top == LAST_LEVEL - 1 && self.is_small()).map(Step::MergeDown)
    }

    /// Returns the size of all levels but the last.
    pub(super) fn upper_bytes(&self) -> u64 {
        self.bytes[..LAST_LEVEL].iter().sum()
    }

    /// Returns true if one job may rewrite the last two levels.
    pub(super) fn is_small(&self) -> bool {
        self.bytes[LAST_LEVEL - 1] + self.bytes[LAST_LEVEL] <= MAX_REWRITE_BYTES
    }

    /// Returns the step that splits the top into about `pieces` files, if it is the level above the last.
    pub(super) fn split_top(&self, pieces: u64) -> Option<Step> {
        let top = self.top().filter(|top| *top == LAST_LEVEL - 1)?;
        let bytes = self.bytes[0] + self.bytes[top];
        (bytes <= SLICE_BYTES).then(|| Step::SplitTop(bytes.div_ceil(pieces)))
    }

    /// Returns the next step that drains those pieces. Flushes go to the level above, because a merge with them would
    /// join the pieces again.
    pub(super) fn drain_pieces(&self) -> Option<Step> {
        if self.top() == Some(LAST_LEVEL - 1) && self.level_0_runs > 0 {
            return Some(Step::MergeLevel0(LAST_LEVEL - 2));
        }
        (self.bytes[LAST_LEVEL - 1] > 0).then_some(Step::DrainDeepest)
    }

    /// Returns the step toward fewer levels, if the tree has more than it needs.
    pub(super) fn flatten(&self) -> Option<Step> {
        let top = self.top().filter(|top| top + 1 < LAST_LEVEL)?;
        // The engine would have added the top when the last level had this size. Half of it avoids a back and forth.
        let expected_bytes = TOP_BYTES * LEVEL_RATIO.pow((LAST_LEVEL - top - 1) as u32);
        if self.bytes[LAST_LEVEL] >= expected_bytes / 2 {
            return None;
        }
        let is_small = self.bytes[top] + self.bytes[top + 1] <= 2 * HUGE_BYTES;
        Some(if is_small { Step::MergeDown(top) } else { Step::Shrink })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    fn levels(level_0_runs: usize, mebibytes: [u64; LEVELS]) -> Levels {
        Levels { bytes: mebibytes.map(|size| size << 20), level_0_runs, level_0_files: level_0_runs }
    }

    #[test]
    fn huge_run_is_parked_bypassed_and_flattened() {
        let settled = levels(0, [0, 0, 0, 0, 200, 2000, 9000]);
        assert_eq!((settled.park(), settled.flatten()), (None, None));
        assert_eq!(levels(5, [90, 0, 0, 0, 200, 2000, 9000]).catch_up(), Some(Step::RelieveLevel0));
        assert_eq!(levels(2, [5000, 0, 0, 0, 200, 2000, 9000]).park(), None);
        assert_eq!(levels(1, [5000, 0, 0, 0, 200, 2000, 9000]).park(), Some(Step::Park(3)));
        assert_eq!(levels(4, [70, 0, 0, 4000, 1200, 2000, 9000]).catch_up(), Some(Step::Balance));
        assert_eq!(levels(5, [90, 0, 0, 4000, 1200, 2000, 9000]).catch_up(), Some(Step::MergeLevel0(2)));
        assert_eq!(levels(0, [0, 0, 90, 2500, 2700, 2000, 9000]).flatten(), Some(Step::Shrink));
        assert_eq!(levels(0, [0, 0, 90, 250, 2500, 4400, 9000]).flatten(), Some(Step::MergeDown(2)));
    }

    #[test]
    fn few_small_runs_wait_unless_a_level_is_full() {
        let waiting = levels(2, [20, 0, 0, 0, 200, 2000, 9000]);
        assert_eq!(waiting.catch_up(), None);
        assert_eq!(Levels { level_0_files: MAX_WAITING_FILES, ..waiting }.catch_up(), Some(Step::Balance));
        assert_eq!(levels(2, [200, 0, 0, 0, 200, 2000, 9000]).catch_up(), Some(Step::Balance));
        assert_eq!(levels(2, [20, 0, 0, 0, 200, 2600, 9000]).catch_up(), Some(Step::Balance));
    }

    #[test]
    fn last_level_is_rewritten_only_together_with_the_top() {
        assert_eq!(levels(1, [9, 0, 0, 0, 0, 60, 900]).rewrite_last_level(), Some(Step::MergeDown(5)));
        assert_eq!(levels(1, [9, 0, 0, 0, 0, 0, 900]).rewrite_last_level(), None);
        assert_eq!(levels(1, [9, 0, 0, 0, 300, 60, 900]).rewrite_last_level(), None);
    }

    #[test]
    fn last_level_is_rewritten_only_in_a_small_tree() {
        let rewrite = |top: u64, last: u64| levels(0, [0, 0, 0, 0, 0, top, last]).rewrite_last_level();
        assert_eq!(rewrite(24, 1000), Some(Step::MergeDown(5)));
        assert_eq!([rewrite(25, 1000), rewrite(60, 20_000), rewrite(20_000, 60)], [None; 3]);
    }

    #[test]
    fn steps_skip_only_empty_levels() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut skips = 0;
        for _ in 0..2000 {
            let runs = rng.random_range(0..7);
            let tree = levels(runs, std::array::from_fn(|_| [0, 0, 1, 300, 9000][rng.random_range(0..5_usize)]));
            for step in [tree.park(), tree.catch_up(), tree.clear_level_0(), tree.flatten(), tree.drain_pieces()] {
                let Some(Step::Park(level) | Step::MergeLevel0(level)) = step else { continue };
                assert!(level > 0 && tree.bytes[1..=level].iter().all(|bytes| *bytes == 0), "{step:?} in {tree:?}");
                assert!(matches!(step, Some(Step::MergeLevel0(_))) || runs == 1, "{step:?} in {tree:?}");
                skips += 1;
            }
        }
        assert!(skips > 100, "{skips}");
    }
}
