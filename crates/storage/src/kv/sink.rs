//! Compacts a tree of any size into its last level, where tombstones end and take the deleted values with them. It
//! works in slices, so the tree's other compactions continue, and it needs little free space.
//!
//! The engine cannot slice a file that reaches beyond the last level, or spans more of it than a slice. If the tree is
//! too large to be rewritten in one job, such a file keeps its tombstones until later writes have split it.
//!
//! Invariant: it changes no value, and ends however busy the tree is. Test: `sinking_frees_deleted_keys`.

use super::compactor::{Compactor, wait_for_other_compaction};
use super::levels::{LAST_LEVEL, Levels, SLICE_BYTES, Step};
use fjall::{AbstractTree as _, Keyspace};

/// The most steps of one kind, for each file of the tree and in addition.
const STEPS_PER_FILE: usize = 8;
const MIN_STEPS: usize = 16;

/// Sinks a tree. It stops early unless `may_write` returns true for the bytes that the next step may need.
pub(super) fn sink(compactor: &Compactor, keyspace: &Keyspace, may_write: impl Fn(u64) -> bool) -> fjall::Result<()> {
    let tombstones = keyspace.tree.tombstone_count();
    // Takes steps until `choose` returns none, or they change nothing.
    let repeat = |choose: &dyn Fn(&Levels) -> Option<Step>| -> fjall::Result<()> {
        for _ in 0..MIN_STEPS + STEPS_PER_FILE * keyspace.table_count() {
            if choose(&Levels::of(keyspace)).is_none() || !may_write(keyspace.disk_space().min(SLICE_BYTES)) {
                break;
            }
            if !compactor.step(keyspace, choose)? && !wait_for_other_compaction(keyspace) {
                break;
            }
        }
        Ok(())
    };
    repeat(&Levels::clear_level_0)?;
    repeat(&|_| Some(Step::DrainUpper))?;
    for level in 1..LAST_LEVEL - 1 {
        repeat(&|levels| (levels.bytes[level] > 0).then_some(Step::MergeDown(level)))?;
    }
    let has_upper_files = |levels: &Levels| levels.bytes[LAST_LEVEL - 1] > 0;
    repeat(&|levels| has_upper_files(levels).then_some(Step::DrainDeepest))?;
    // Only a rewrite of the whole last level takes in the files that cannot be sliced.
    let is_worth_a_rewrite = || keyspace.tree.tombstone_count() > tombstones / 2 && may_write(keyspace.disk_space());
    for _ in (0..MIN_STEPS).take_while(|_| is_worth_a_rewrite()) {
        if compactor.step(keyspace, Levels::rewrite_last_level)? || !wait_for_other_compaction(keyspace) {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fjall::{Database, KeyspaceCreateOptions};

    #[test]
    fn sinking_frees_deleted_keys() -> fjall::Result<()> {
        // Tombstones up to the last key can be sliced, and those beyond it cannot.
        for deleted in [500..1000_u32, 500..1001] {
            let dir = tempfile::tempdir()?;
            let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
            let keyspace = db.keyspace("main", KeyspaceCreateOptions::default)?;
            let compactor = Compactor::new(db.clone());
            let mut values = keyspace.start_ingestion()?;
            (0..1000_u32).try_for_each(|key| values.write(key.to_be_bytes(), "value"))?;
            values.finish()?;
            assert!(compactor.step(&keyspace, |_| Some(Step::Balance))?);
            let mut tombstones = keyspace.start_ingestion()?;
            deleted.clone().try_for_each(|key| tombstones.write_tombstone(key.to_be_bytes()))?;
            tombstones.finish()?;
            assert!(compactor.step(&keyspace, |_| Some(Step::MergeLevel0(3)))?);

            sink(&compactor, &keyspace, |_| false)?;
            assert_eq!(keyspace.approximate_len(), 1000 + deleted.len());
            sink(&compactor, &keyspace, |_| true)?;
            assert_eq!([keyspace.approximate_len(), keyspace.len()?], [500; 2], "{deleted:?}");
        }
        Ok(())
    }
}
