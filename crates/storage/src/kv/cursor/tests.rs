//! Compares scans with a model, and counts the entries that they skip.

use crate::kv::tree_version::Source;
use crate::kv::{KeySpan, Scan, Space, Store, StoreOptions, TxnOptions, View};
use fjall::{AbstractTree as _, Slice};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// The value of each row.
type Model = BTreeMap<u32, u32>;

/// Returns the key of a row. Like those of tables, all keys have a prefix that the range cache accepts.
fn key(row: u32) -> Vec<u8> {
    [&[0, 0, 0, 1, 0, 0][..], &row.to_be_bytes()[..]].concat()
}

fn last_number(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(*bytes.last_chunk().expect("keys and payloads end in a number"))
}

fn read(scan: Scan, limit: usize) -> TestResult<Vec<(u32, u32)>> {
    let mut rows = Vec::new();
    for entry in scan.take(limit) {
        let (key, value) = entry?;
        rows.push((last_number(&key), last_number(value.payload())));
    }
    Ok(rows)
}

struct Fixture {
    store: Store,
    space: Arc<Space>,
    _dir: TempDir,
}

impl Fixture {
    fn open(options: StoreOptions) -> TestResult<Fixture> {
        let dir = tempfile::tempdir()?;
        let store = Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..options })?;
        let space = store.space("main")?;
        Ok(Fixture { store, space, _dir: dir })
    }

    fn view(&self) -> View {
        self.store.view(self.space.clone())
    }

    /// Puts or deletes rows in one commit.
    async fn write(&self, rows: impl IntoIterator<Item = u32>, value: Option<u32>) -> TestResult {
        let txn = self.store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() });
        for row in rows {
            match value {
                Some(value) => txn.put(&self.space, &key(row), &value.to_be_bytes())?,
                None => txn.delete(&self.space, &key(row))?,
            }
        }
        txn.commit().await?;
        Ok(())
    }

    async fn load(&self, rows: &[u32], value: u32) -> TestResult {
        let txn = self.store.begin(TxnOptions { synchronous_commit: false, ..TxnOptions::default() });
        rows.iter().try_for_each(|row| txn.put_new(&self.space, &key(*row), &value.to_be_bytes()))?;
        txn.commit().await?;
        Ok(())
    }

    /// Returns the first rows of a view, without the range cache, and the number of entries that the scan has skipped.
    fn first_rows(&self, view: &View, reverse: bool, limit: usize) -> TestResult<(Vec<(u32, u32)>, u64)> {
        let before = self.space.skips.total();
        let rows = read(view.scan(Bound::Unbounded, Bound::Unbounded, reverse), limit)?;
        Ok((rows, self.space.skips.total() - before))
    }
}

#[tokio::test]
async fn scan_omits_the_runs_that_span_its_prefix_without_having_it() -> TestResult {
    let fixture = Fixture::open(StoreOptions { bulk_keys: 2, ..StoreOptions::default() })?;
    let space = &fixture.space;
    fixture.load(&[1, 2], 7).await?;
    let txn = fixture.store.begin(TxnOptions::default());
    for other in [[0, 0, 0, 0, 0, 9, 1], [0, 0, 0, 1, 0, 1, 1]] {
        txn.put_new(space, &other, &[0; 4])?;
    }
    txn.commit().await?;

    let view = fixture.view();
    let runs = |lower: &[u8], upper: &[u8]| {
        let keys = (Bound::Included(Slice::new(lower)), Bound::Included(Slice::new(upper)));
        view.snapshot.trees.sources_of(space, &keys).filter(|source| matches!(source, Source::Run(_))).count()
    };
    assert_eq!(runs(&key(0), &key(9)), 1);
    assert_eq!(runs(&key(0), &[0, 0, 0, 1, 0, 1]), 2);
    let scan = view.scan(Bound::Included(&key(0)), Bound::Included(&key(9)), false);
    assert_eq!(read(scan, usize::MAX)?, [(1, 7), (2, 7)]);
    Ok(())
}

const MODEL_ROWS: u32 = 300;

fn random_rows(random: &mut SmallRng) -> Range<u32> {
    let start = random.random_range(0..MODEL_ROWS);
    let max_length = if random.random_bool(0.5) { 3 } else { MODEL_ROWS / 2 };
    start..start + random.random_range(1..max_length)
}

fn random_bound(random: &mut SmallRng, row: u32) -> Bound<u32> {
    [Bound::Included(row), Bound::Excluded(row), Bound::Unbounded][random.random_range(0..3_usize)]
}

/// Scans a random range in a random direction, and may stop early.
fn check(view: &View, model: &Model, random: &mut SmallRng, seed: u64) -> TestResult {
    let rows = random_rows(random);
    let lower = random_bound(random, rows.start);
    let upper = random_bound(random, rows.end);
    let reverse = random.random_bool(0.5);
    let limit = if random.random_bool(0.5) { random.random_range(1..4) } else { usize::MAX };
    let mut expected: Vec<(u32, u32)> = model.range((lower, upper)).map(|(row, value)| (*row, *value)).collect();
    if reverse {
        expected.reverse();
    }
    expected.truncate(limit);
    let lower_key = lower.map(key);
    let upper_key = upper.map(key);
    let start = if random.random_bool(0.3) { View::scan_cached } else { View::scan };
    let scan = start(view, lower_key.as_ref().map(Vec::as_slice), upper_key.as_ref().map(Vec::as_slice), reverse);
    assert_eq!(read(scan, limit)?, expected, "seed {seed}: {lower:?} to {upper:?}, reverse: {reverse}");

    let starts = (rows.start % 7..2 * MODEL_ROWS).step_by(rows.len() + 2);
    let ranges: Vec<Range<u32>> = starts.map(|start| start..start + 3).collect();
    if let Some(scan) = view.scan_spans(spans(&ranges)) {
        let entries = ranges.iter().flat_map(|range| model.range(range.clone()));
        let expected: Vec<(u32, u32)> = entries.map(|(row, value)| (*row, *value)).collect();
        assert_eq!(read(scan, usize::MAX)?, expected, "seed {seed}: {ranges:?}");
    }
    Ok(())
}

fn spans(ranges: &[Range<u32>]) -> Vec<KeySpan> {
    ranges.iter().map(|rows| KeySpan { lower: key(rows.start).into(), upper: key(rows.end).into() }).collect()
}

#[tokio::test]
async fn ascending_spans_are_read_in_one_pass() -> TestResult {
    let fixture = Fixture::open(StoreOptions::default())?;
    fixture.write(1..10, Some(7)).await?;
    fixture.write([2, 3, 6], None).await?;
    fixture.write([8], Some(1)).await?;
    let view = fixture.view();
    let scan = view.scan_spans(spans(&[0..3, 5..7, 7..9, 20..30])).ok_or("the spans need several scans")?;
    assert_eq!(read(scan, usize::MAX)?, [(1, 7), (5, 7), (7, 7), (8, 1)]);
    assert!(view.scan_spans(spans(&[5..7, 0..3])).is_none());
    assert!(view.scan_spans(spans(&[0..3, 2..7])).is_none());
    Ok(())
}

/// Snapshots of all ages scan on other threads, while commits, loads, flushes and compactions change the tree.
#[tokio::test]
async fn scans_match_each_snapshot() -> TestResult {
    for seed in 0..3 {
        let fixture = Fixture::open(StoreOptions { bulk_keys: 40, ..StoreOptions::default() })?;
        let keyspace = &fixture.space.keyspace;
        let mut random = SmallRng::seed_from_u64(seed);
        let mut model = Model::new();
        let mut views = vec![(fixture.view(), model.clone())];
        for round in 0..250_u32 {
            let (view, expected) = views[random.random_range(0..views.len())].clone();
            let mut reader_random = SmallRng::seed_from_u64(random.random());
            let reader = std::thread::spawn(move || {
                (0..4).for_each(|_| check(&view, &expected, &mut reader_random, seed).expect("should scan"));
            });
            let rows = random_rows(&mut random);
            match random.random_range(0..40) {
                0 => keyspace.major_compact()?,
                1 | 2 => _ = keyspace.rotate_memtable()?,
                3..6 => {
                    let absent: Vec<u32> = rows.filter(|row| !model.contains_key(row)).collect();
                    fixture.load(&absent, round).await?;
                    model.extend(absent.into_iter().map(|row| (row, round)));
                }
                6..9 => {
                    for _ in 0..12 {
                        fixture.write([rows.start], Some(round)).await?;
                    }
                    model.insert(rows.start, round);
                }
                9..20 => {
                    fixture.write(rows.clone(), Some(round)).await?;
                    model.extend(rows.map(|row| (row, round)));
                }
                _ => {
                    fixture.write(rows.clone(), None).await?;
                    model.retain(|row, _| !rows.contains(row));
                }
            }
            views.push((fixture.view(), model.clone()));
            if views.len() > 4 {
                // The oldest snapshot lives longest.
                views.remove(if round.is_multiple_of(50) { 0 } else { random.random_range(1..4) });
            }
            for (view, expected) in views.iter().chain(views.iter().rev()) {
                check(view, expected, &mut random, seed)?;
            }
            reader.join().map_err(|_| "a concurrent scan has failed")?;
        }
        assert!(fixture.space.skips.total() > 0);
    }
    Ok(())
}

/// Workers read snapshots that are one commit old, and another snapshot stays open throughout.
#[tokio::test]
async fn dequeuing_skips_few_entries_however_many_jobs_were_processed() -> TestResult {
    const WORN: u32 = 5000;
    for reverse in [false, true] {
        let row_of = |job: u32| if reverse { u32::MAX - job } else { job };
        let fixture = Fixture::open(StoreOptions::default())?;
        fixture.write((0..WORN).map(row_of), Some(0)).await?;
        let old = fixture.view();
        fixture.space.keyspace.rotate_memtable_and_wait()?;
        fixture.write((0..WORN).map(row_of), None).await?;
        let mut skips = Vec::new();
        for job in WORN..WORN + 600 {
            fixture.write([row_of(job)], Some(job)).await?;
            let view = fixture.view();
            fixture.write([row_of(job)], None).await?;
            let (rows, skipped) = fixture.first_rows(&view, reverse, 1)?;
            assert_eq!(rows, [(row_of(job), job)]);
            skips.push(skipped);
            if job == WORN + 300 {
                fixture.space.keyspace.rotate_memtable_and_wait()?;
            }
        }
        // The first scan finds the gap, and the second confirms it.
        assert!(skips[0] >= u64::from(2 * WORN) && skips[2..].iter().all(|skipped| *skipped < 100), "{skips:?}");
        for _ in 0..2 {
            fixture.first_rows(&fixture.view(), !reverse, 1)?;
        }
        let (rows, skipped) = fixture.first_rows(&fixture.view(), !reverse, 1)?;
        assert!(rows.is_empty() && skipped < 100, "{skipped}");
        assert_eq!(fixture.first_rows(&old, reverse, usize::MAX)?.0.len(), WORN as usize);
    }
    Ok(())
}

#[tokio::test]
async fn scans_seek_past_the_versions_of_a_hot_row() -> TestResult {
    let fixture = Fixture::open(StoreOptions::default())?;
    fixture.write(0..3, Some(0)).await?;
    // This snapshot makes the flush keep all versions.
    let old = fixture.view();
    for value in 1..=2000 {
        fixture.write([1], Some(value)).await?;
        if value == 1000 {
            fixture.space.keyspace.rotate_memtable_and_wait()?;
        }
    }
    for (view, value) in [(old, 0), (fixture.view(), 2000)] {
        for reverse in [false, true] {
            let (mut rows, skipped) = fixture.first_rows(&view, reverse, usize::MAX)?;
            rows.sort_unstable();
            assert_eq!(rows, [(0, 0), (1, value), (2, 0)]);
            assert!((1..10).contains(&skipped), "{skipped}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn scattered_deletes_are_compacted_once_scans_have_paid_for_it() -> TestResult {
    const ROWS: u32 = 40_000;
    let fixture = Fixture::open(StoreOptions::default())?;
    let tree = &fixture.space.keyspace.tree;
    fixture.write(0..ROWS, Some(0)).await?;
    fixture.write((0..ROWS).filter(|row| !row.is_multiple_of(10)), None).await?;
    let scan = || -> TestResult<u64> {
        let (rows, skipped) = fixture.first_rows(&fixture.view(), false, usize::MAX)?;
        assert_eq!(rows.len(), ROWS as usize / 10);
        Ok(skipped)
    };
    // The tree has 76,000 entries, and each scan wastes about 68,000 steps.
    assert_eq!([scan()?, scan()?], [72_000; 2]);
    fixture.store.trim_memory(0)?;
    assert!(fixture.space.skips.excess() > 0);
    scan()?;
    fixture.store.trim_memory(0)?;
    assert_eq!(fixture.space.skips.excess(), 0);
    let deadline = Instant::now() + Duration::from_secs(60);
    // Only the cleanup's own tombstone remains.
    while scan()? > 1 {
        assert!(Instant::now() < deadline, "the tree was not compacted");
        fixture.store.trim_memory(0)?;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(tree.tombstone_count(), 0);
    Ok(())
}
