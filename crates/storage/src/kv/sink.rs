//! Compacts a tree of any size, or its [dense ranges](super::dense_ranges), into its last level, where tombstones end
//! and take the deleted values with them. It works in slices, so the tree's other compactions continue, and it needs
//! little free space.
//!
//! The engine cannot slice a file that reaches beyond the last level, or spans more of it than a slice. One file holds
//! millions of tombstones, so most files of a large delete are *stuck* in that way. A small tree is then rewritten in
//! one job. In a large one, the stuck files are split into narrow *pieces*, of which only the outermost remain stuck.
//!
//! For ranges, all upper files are split. The engine takes the narrowest pieces first, which are usually those of the
//! ranges. The others stay, so the last level below them is not rewritten.
//!
//! The engine splits files only when it merges level 0 into them, and only into as many as level 0 has. Level 0
//! therefore first gets that many *fillers*: files with one tombstone, for a key that never has a value.
//!
//! Invariant: it changes no value, and ends however busy the tree is.
//! Tests: `sinking_frees_deleted_keys`, `stuck_tombstones_sink_in_pieces_between_writes`.

use super::compactor::{Compactor, wait_for_other_compaction};
use super::dense_ranges::{DenseRanges, MAX_UPPER_BYTES};
use super::levels::{LAST_LEVEL, Levels, SLICE_BYTES, Step};
use super::stamped::RESERVED_KEY;
use super::tables::{TableWriter, Tables};
use fjall::{AbstractTree as _, Keyspace, Slice};
use lsm_tree::Table;

/// The most steps of one kind, for each file of the tree and in addition.
const STEPS_PER_FILE: usize = 8;
const MIN_STEPS: usize = 16;

/// The bytes of the last level that a piece should span, and the fewest pieces. There are at most 255, because the
/// engine takes cubic time in their number to choose a slice.
const SPAN_BYTES: u64 = 512 << 20;
const MIN_PIECES: u8 = 32;

/// The stuck files are split again while they have more than this fraction of the tombstones (1/8), and more than a few
/// blocks of them. Each split may cause a rewrite of the last level.
const STUCK_DIVISOR: u64 = 8;
const MIN_STUCK_TOMBSTONES: u64 = 1024;
const MAX_SPLITS: usize = 3;

/// The factor by which each further split of ranges has more pieces. The files of other ranges are still among them.
const PIECES_FACTOR: u8 = 4;

/// The key of the first filler. It precedes the keys of all fragments, and is too short for one.
const LOW_FILLER_KEY: &[u8] = &[0, 0];

/// Sinks `ranges`, or else the whole tree. It stops early unless `may_write` returns true for the bytes that the next
/// step may need.
pub(super) fn sink(
    compactor: &Compactor,
    keyspace: &Keyspace,
    ranges: Option<&DenseRanges>,
    may_write: impl Fn(u64) -> bool,
) -> fjall::Result<()> {
    let tombstones = ranges.map_or_else(|| keyspace.tree.tombstone_count(), |ranges| ranges.tombstones);
    let sink = Sink { compactor, keyspace, may_write: &may_write, tombstones };
    if let Some(ranges) = ranges {
        return sink.drain_ranges(ranges);
    }
    sink.drain()?;
    if Levels::of(keyspace).is_small() { sink.rewrite() } else { sink.drain_in_pieces() }
}

struct Sink<'a> {
    compactor: &'a Compactor,
    keyspace: &'a Keyspace,
    may_write: &'a dyn Fn(u64) -> bool,
    /// The number of tombstones that are to sink.
    tombstones: u64,
}

impl Sink<'_> {
    /// Compacts all files that are not stuck into the last level, and the others into the level above it.
    fn drain(&self) -> fjall::Result<()> {
        self.repeat(&Levels::clear_level_0)?;
        self.repeat(&|_| Some(Step::DrainUpper))?;
        self.merge_upper_levels()?;
        self.repeat(&|levels| (levels.bytes[LAST_LEVEL - 1] > 0).then_some(Step::DrainDeepest))
    }

    fn merge_upper_levels(&self) -> fjall::Result<()> {
        for level in 1..LAST_LEVEL - 1 {
            self.repeat(&|levels| (levels.bytes[level] > 0).then_some(Step::MergeDown(level)))?;
        }
        Ok(())
    }

    /// Merges the stuck files with the whole last level.
    fn rewrite(&self) -> fjall::Result<()> {
        let keyspace = self.keyspace;
        let is_worthwhile =
            || keyspace.tree.tombstone_count() > self.tombstones / 2 && (self.may_write)(keyspace.disk_space());
        for _ in (0..MIN_STEPS).take_while(|_| is_worthwhile()) {
            if self.compactor.step(keyspace, Levels::rewrite_last_level)? || !wait_for_other_compaction(keyspace) {
                break;
            }
        }
        Ok(())
    }

    fn drain_in_pieces(&self) -> fjall::Result<()> {
        for _ in 0..MAX_SPLITS {
            if self.tolerates(self.stuck_tombstones()) || !self.split(self.piece_count())? {
                break;
            }
            self.repeat(&Levels::drain_pieces)?;
        }
        Ok(())
    }

    /// Gathers the upper levels in the one above the last, and sinks its pieces while that is worthwhile for `ranges`.
    fn drain_ranges(&self, ranges: &DenseRanges) -> fjall::Result<()> {
        let keyspace = self.keyspace;
        self.repeat(&Levels::clear_level_0)?;
        self.repeat(&|levels| (levels.upper_bytes() > MAX_UPPER_BYTES).then_some(Step::DrainUpper))?;
        // Level 0 would have to wait too long for the merges.
        if Levels::of(keyspace).upper_bytes() > SLICE_BYTES {
            return Ok(());
        }
        self.merge_upper_levels()?;
        let next_slice = |levels: &Levels| levels.drain_pieces().filter(|_| ranges.is_worth_slicing(keyspace));
        let mut pieces = self.piece_count();
        for _ in 0..MAX_SPLITS {
            if self.tolerates(ranges.remaining_tombstones(keyspace)) || !self.split(pieces)? {
                break;
            }
            self.repeat(&next_slice)?;
            pieces = pieces.saturating_mul(PIECES_FACTOR);
        }
        // Too few tombstones for a split can still delete large values.
        self.repeat(&next_slice)
    }

    fn tolerates(&self, stuck_tombstones: u64) -> bool {
        stuck_tombstones <= MIN_STUCK_TOMBSTONES.max(self.tombstones / STUCK_DIVISOR)
    }

    fn piece_count(&self) -> u8 {
        let spans = Levels::of(self.keyspace).bytes[LAST_LEVEL] / SPAN_BYTES;
        u8::try_from(spans).unwrap_or(u8::MAX).max(MIN_PIECES)
    }

    fn stuck_tombstones(&self) -> u64 {
        let version = self.keyspace.tree.current_version();
        let Some(level) = version.level(LAST_LEVEL - 1) else { return 0 };
        level.iter().flat_map(|run| run.iter()).map(Table::tombstone_count).sum()
    }

    /// Splits the upper files into pieces. Returns false if it must stop, or the tree stays busy.
    fn split(&self, pieces: u8) -> fjall::Result<bool> {
        let fillers = write_fillers(self.keyspace, pieces)?;
        for _ in (0..MIN_STEPS).take_while(|_| self.may_write_slice()) {
            self.merge_upper_levels()?;
            if self.compactor.split_top(self.keyspace, &fillers, u64::from(pieces))? {
                return Ok(true);
            }
            wait_for_other_compaction(self.keyspace);
        }
        Ok(false)
    }

    /// Takes steps until `choose` returns none, or they change nothing.
    fn repeat(&self, choose: &dyn Fn(&Levels) -> Option<Step>) -> fjall::Result<()> {
        let keyspace = self.keyspace;
        for _ in 0..MIN_STEPS + STEPS_PER_FILE * keyspace.table_count() {
            if choose(&Levels::of(keyspace)).is_none() || !self.may_write_slice() {
                break;
            }
            if !self.compactor.step(keyspace, choose)? && !wait_for_other_compaction(keyspace) {
                break;
            }
        }
        Ok(())
    }

    fn may_write_slice(&self) -> bool {
        (self.may_write)(self.keyspace.disk_space().min(SLICE_BYTES))
    }
}

/// Writes one filler below all fragments, and `count` above them. Together they overlap every stuck file.
fn write_fillers(keyspace: &Keyspace, count: u8) -> fjall::Result<Tables> {
    let high_keys = (0..count).map(|number| Slice::from([RESERVED_KEY, &[number][..]].concat()));
    let mut fillers = Tables::default();
    for key in high_keys.chain([Slice::new(LOW_FILLER_KEY)]) {
        // Recovery would skip the journal up to a higher sequence number.
        let mut writer = TableWriter::new(keyspace, 0);
        writer.write(key, None)?;
        fillers.append(writer.finish()?);
    }
    Ok(fillers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::dense_ranges::files_by_level;
    use fjall::{Database, KeyspaceCreateOptions, Readable as _};
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use std::cell::Cell;
    use std::sync::atomic::AtomicBool;

    /// The table that loses rows, and the number of its small rows. Its neighbors have few and large ones.
    const TARGET: u8 = 3;
    const ROWS: u32 = 60_000;

    fn key(table: u8, row: u32) -> [u8; 16] {
        ((u128::from(table) << 64) + u128::from(row)).to_be_bytes()
    }

    /// Writes five tables to the last level, each in a file. One run above them deletes every `step`th row of the
    /// target, and updates a few rows of each neighbor. `neighbor_rows` sets the size of those: 8 KiB for each.
    fn write_tables(compactor: &Compactor, keyspace: &Keyspace, neighbor_rows: u32, step: usize) -> fjall::Result<()> {
        let mut rng = StdRng::seed_from_u64(1);
        let large: Vec<u8> = (0..8192).map(|_| rng.random_range(0..=u8::MAX)).collect();
        for table in 1..=5 {
            let mut run = keyspace.start_ingestion()?;
            if table == TARGET {
                (0..ROWS).try_for_each(|row| run.write(key(table, row), "old"))?;
            } else {
                (0..neighbor_rows).try_for_each(|row| run.write(key(table, row), large.as_slice()))?;
            }
            run.finish()?;
            assert!(compactor.step(keyspace, |_| Some(Step::Balance))?);
        }
        let mut run = keyspace.start_ingestion()?;
        for table in 1..=5 {
            if table == TARGET {
                (0..ROWS).step_by(step).try_for_each(|row| run.write_tombstone(key(table, row)))?;
            } else {
                (0..neighbor_rows).step_by(128).try_for_each(|row| run.write(key(table, row), large.as_slice()))?;
            }
        }
        run.finish()?;
        assert!(compactor.step(keyspace, |_| Some(Step::MergeLevel0(LAST_LEVEL - 1)))?);
        Ok(())
    }

    fn last_level_ids(keyspace: &Keyspace) -> Vec<u64> {
        files_by_level(keyspace)[LAST_LEVEL].iter().map(Table::id).collect()
    }

    #[test]
    fn dense_range_sinks_without_its_neighbors() -> fjall::Result<()> {
        for is_busy in [false, true] {
            let dir = tempfile::tempdir()?;
            let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
            let keyspace = db.keyspace("main", KeyspaceCreateOptions::default)?;
            let compactor = Compactor::new(db.clone());
            write_tables(&compactor, &keyspace, 512, 2)?;
            let before = last_level_ids(&keyspace);
            let snapshot = db.snapshot();
            let ranges = DenseRanges::find(&keyspace, &AtomicBool::new(false))?;
            assert_eq!(ranges.tombstones, u64::from(ROWS / 2));
            assert!(ranges.is_worth_sinking(&keyspace, ranges.tombstones));

            // Before each step, a busy tree gets one of the deleted rows again, and a row of a neighbor.
            let next_row = Cell::new(ROWS / 2);
            let write = |_: u64| {
                if is_busy {
                    let row = next_row.replace(next_row.get() + 2);
                    let mut run = keyspace.start_ingestion().expect("the ingestion should start");
                    run.write(key(1, 7), "new").expect("the neighbor's row should be written");
                    run.write(key(TARGET, row), "new").expect("the row should be written");
                    run.finish().expect("the ingestion should end");
                }
                true
            };
            sink(&compactor, &keyspace, Some(&ranges), write)?;

            let after = last_level_ids(&keyspace);
            let is_kept: Vec<bool> = before.iter().map(|id| after.contains(id)).collect();
            assert_eq!(is_kept, [true, true, false, true, true], "busy: {is_busy}");
            let entries = keyspace.approximate_len();
            assert!(entries < ROWS as usize * 3 / 4, "{entries} entries, busy: {is_busy}");
            let reinserted = ROWS / 2..next_row.get();
            for row in 0..ROWS {
                let expected = if row % 2 == 1 { Some("old") } else { reinserted.contains(&row).then_some("new") };
                assert_eq!(keyspace.get(key(TARGET, row))?, expected.map(Slice::from), "{row}");
            }
            assert_eq!(snapshot.len(&keyspace)?, ROWS as usize / 2 + 4 * 512);
        }
        Ok(())
    }

    #[test]
    fn sparse_tombstones_form_no_range() -> fjall::Result<()> {
        let dir = tempfile::tempdir()?;
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
        let keyspace = db.keyspace("main", KeyspaceCreateOptions::default)?;
        write_tables(&Compactor::new(db.clone()), &keyspace, 1, 20)?;
        let ranges = DenseRanges::find(&keyspace, &AtomicBool::new(false))?;
        assert_eq!(ranges.tombstones, 0);
        assert!(!ranges.is_worth_sinking(&keyspace, u64::from(ROWS)));
        Ok(())
    }

    #[test]
    fn range_behind_costly_slices_is_left() -> fjall::Result<()> {
        let dir = tempfile::tempdir()?;
        let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
        let keyspace = db.keyspace("main", KeyspaceCreateOptions::default)?;
        let compactor = Compactor::new(db.clone());
        write_tables(&compactor, &keyspace, 1024, 4)?;
        let ranges = DenseRanges::find(&keyspace, &AtomicBool::new(false))?;
        assert_eq!(ranges.tombstones, u64::from(ROWS / 4));
        // Without a split, the only slice has all five tables.
        assert!(!ranges.is_worth_slicing(&keyspace));
        Ok(())
    }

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

            sink(&compactor, &keyspace, None, |_| false)?;
            assert_eq!(keyspace.approximate_len(), 1000 + deleted.len());
            sink(&compactor, &keyspace, None, |_| true)?;
            assert_eq!([keyspace.approximate_len(), keyspace.len()?], [500; 2], "{deleted:?}");
        }
        Ok(())
    }

    #[test]
    fn stuck_tombstones_sink_in_pieces_between_writes() -> fjall::Result<()> {
        const KEYS: u128 = 60_000;
        const DELETED: usize = KEYS as usize / 2;
        for is_busy in [false, true] {
            let dir = tempfile::tempdir()?;
            let db = Database::builder(dir.path()).worker_threads_unchecked(0).open()?;
            let keyspace = db.keyspace("main", KeyspaceCreateOptions::default)?;
            let compactor = Compactor::new(db.clone());
            let mut values = keyspace.start_ingestion()?;
            (0..KEYS).try_for_each(|key| values.write(key.to_be_bytes(), "old"))?;
            values.finish()?;
            assert!(compactor.step(&keyspace, |_| Some(Step::Balance))?);
            let mut tombstones = keyspace.start_ingestion()?;
            (0..KEYS).step_by(2).try_for_each(|key| tombstones.write_tombstone(key.to_be_bytes()))?;
            tombstones.write_tombstone(RESERVED_KEY)?;
            tombstones.finish()?;
            assert!(compactor.step(&keyspace, |_| Some(Step::MergeLevel0(5)))?);
            let idle =
                Sink { compactor: &compactor, keyspace: &keyspace, may_write: &|_| true, tombstones: DELETED as u64 };
            idle.drain()?;
            assert!(idle.stuck_tombstones() > DELETED as u64);

            // Before each step, a busy tree gets one of the deleted keys again.
            let reinserted = Cell::new(KEYS / 2);
            let reinsert = |_: u64| {
                let key = reinserted.replace(reinserted.get() + 2);
                let mut run = keyspace.start_ingestion().expect("the ingestion should start");
                run.write(key.to_be_bytes(), "new").expect("the key should be written");
                run.finish().expect("the ingestion should end");
                true
            };
            let sink = if is_busy { Sink { may_write: &reinsert, ..idle } } else { idle };
            sink.drain_in_pieces()?;

            let entries = keyspace.approximate_len();
            assert!(entries < DELETED + DELETED / 3, "{entries} entries, busy: {is_busy}");
            let reinserted = KEYS / 2..reinserted.get();
            assert_eq!(reinserted.is_empty(), !is_busy);
            for key in 0..KEYS {
                let expected = if key % 2 == 1 { Some("old") } else { reinserted.contains(&key).then_some("new") };
                assert_eq!(keyspace.get(key.to_be_bytes())?, expected.map(Slice::from), "{key}");
            }
        }
        Ok(())
    }
}
