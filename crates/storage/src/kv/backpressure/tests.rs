//! Tests of backpressure. They make the debt by stopping the flushes or the compactions of a tree.

use super::{MAX_DELAY, MIN_DELAY, delay_for};
use crate::kv::debt::{
    MAX_L0_RUNS_FOR_HEAVY_COMMITS, MAX_L0_RUNS_FOR_WRITERS, MAX_SEALED_FOR_HEAVY_COMMITS, MAX_SEVERITY,
};
use crate::kv::{Space, Store, StoreOptions, Timing, Txn, TxnOptions};
use fjall::AbstractTree as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Runtime;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const MEMTABLE_BYTES: usize = 1 << 20;

/// The fragment that causes the debt, and another one.
const HEAVY: u32 = 1;
const LIGHT: u32 = 2;

struct Fixture {
    space: Arc<Space>,
    store: Store,
    runtime: Runtime,
    _dir: TempDir,
}

impl Fixture {
    fn new() -> TestResult<Fixture> {
        let dir = tempfile::tempdir()?;
        let memtable_bytes = MEMTABLE_BYTES as u64;
        let options = StoreOptions { memtable_bytes, bulk_keys: 1000, disk_reserve: 0, ..StoreOptions::default() };
        let store = Store::open(dir.path(), options)?;
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        Ok(Fixture { space: store.space("main")?, store, runtime, _dir: dir })
    }

    /// Returns a transaction that writes one row.
    fn write(&self, space: &Arc<Space>, fragment: u32, row: u16, bytes: usize) -> TestResult<Txn> {
        let txn = self.store.begin(TxnOptions::default());
        txn.put(space, &key(fragment, row), &vec![7; bytes])?;
        txn.record_size_change(space, fragment, 0, 0);
        Ok(txn)
    }

    fn commit(&self, fragment: u32, row: u16, bytes: usize) -> TestResult<u64> {
        Ok(self.runtime.block_on(self.write(&self.space, fragment, row, bytes)?.commit())?)
    }

    /// Fills half a memtable with writes to [`HEAVY`], and seals it. The caller must hold the flush lock.
    fn seal_memtables(&self, count: usize) -> TestResult {
        for _ in 0..count {
            self.commit(HEAVY, 0, MEMTABLE_BYTES / 2)?;
            self.space.keyspace.rotate_memtable()?;
        }
        Ok(())
    }

    /// Unlike the keyspace, the tree does not ask the engine's workers for a compaction.
    fn add_runs(&self, count: usize) -> TestResult {
        for _ in 0..count {
            let mut run = self.space.keyspace.tree.ingestion()?;
            run.write("key", "value")?;
            run.finish()?;
        }
        Ok(())
    }
}

fn key(fragment: u32, row: u16) -> Vec<u8> {
    [&fragment.to_be_bytes()[..], &[0, 0], &row.to_be_bytes()].concat()
}

/// The first call submits a commit.
fn is_pending(commit: Pin<&mut impl Future>) -> bool {
    commit.poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

#[test]
fn large_writes_are_slowed_long_before_small_ones() {
    let first_delayed = |rows: usize| (0..=MAX_SEVERITY).find(|severity| delay_for(*severity, rows).is_some());
    assert_eq!([first_delayed(1000), first_delayed(1), first_delayed(0)], [Some(1), Some(11), None]);
    let delays: Vec<Duration> = (0..=MAX_SEVERITY).filter_map(|severity| delay_for(severity, 1000)).collect();
    assert!(delays.windows(2).all(|pair| pair[0] <= pair[1] && pair[1] <= 2 * pair[0]), "{delays:?}");
    assert_eq!(delay_for(usize::MAX, usize::MAX), Some(MAX_DELAY));
}

#[test]
fn delay_ends_with_the_compaction() -> TestResult {
    let fixture = Fixture::new()?;
    let space = &fixture.space;
    space.record_writer(&key(HEAVY, 0), u64::MAX);
    fixture.add_runs(MAX_L0_RUNS_FOR_WRITERS + 1)?;
    assert!(!space.is_crowded());
    assert_eq!(space.write_delay(HEAVY, 2000), Some(2 * MIN_DELAY));
    assert_eq!(space.write_delay(LIGHT, 2000), None);
    fixture.add_runs(1)?;
    assert!(space.is_crowded());
    space.keyspace.major_compact()?;
    assert_eq!(space.write_delay(HEAVY, 2000), None);
    assert!(!space.is_crowded());
    Ok(())
}

#[test]
fn slow_flushes_slow_the_fragment_with_many_small_commits() -> TestResult {
    let fixture = Fixture::new()?;
    let space = &fixture.space;
    let _flush_lock = space.keyspace.tree.get_flush_lock();
    for _ in 0..MAX_SEALED_FOR_HEAVY_COMMITS {
        for row in 0..100 {
            let txn = fixture.write(space, HEAVY, row, 4000)?;
            txn.skip_sync();
            fixture.runtime.block_on(txn.commit())?;
        }
        fixture.commit(LIGHT, 0, 4000)?;
        space.keyspace.rotate_memtable()?;
    }
    fixture.commit(HEAVY, 0, 100)?;
    assert_eq!([1, 1000].map(|rows| space.write_delay(HEAVY, rows)), [None, Some(MIN_DELAY)]);
    fixture.commit(HEAVY, 0, MEMTABLE_BYTES * 3 / 4)?;
    assert!(space.write_delay(HEAVY, 1).is_some());
    assert_eq!(space.write_delay(LIGHT, 1000), None);
    Ok(())
}

#[test]
fn ingestion_is_attributed_to_its_fragment_however_small() -> TestResult {
    let fixture = Fixture::new()?;
    let space = &fixture.space;
    let txn = fixture.store.begin(TxnOptions::default());
    (0..2000).try_for_each(|row| txn.put_new(space, &key(HEAVY, row), b"loaded"))?;
    txn.put_new(space, &key(LIGHT, 0), b"loaded")?;
    assert!(txn.needs_build());
    fixture.runtime.block_on(txn.commit())?;
    let mut writers = space.debt.writers.lock();
    assert_eq!([HEAVY, LIGHT].map(|fragment| writers.is_heavy(space.writer_id(fragment))), [true, false]);
    Ok(())
}

#[test]
fn crowded_tree_delays_only_its_own_commits() -> TestResult {
    let fixture = Fixture::new()?;
    let other = fixture.store.space("other")?;
    let flush_lock = fixture.space.keyspace.tree.get_flush_lock();
    fixture.seal_memtables(MAX_SEALED_FOR_HEAVY_COMMITS + 1)?;

    let first = fixture.write(&fixture.space, HEAVY, 1, 10)?;
    let mut commit = pin!(first.commit());
    assert!(is_pending(commit.as_mut()));
    let other_stamp = fixture.runtime.block_on(fixture.write(&other, HEAVY, 1, 10)?.commit())?;
    drop(flush_lock);
    let second_stamp = fixture.commit(HEAVY, 1, 10)?;
    let first_stamp = fixture.runtime.block_on(commit)?;
    assert!(other_stamp < first_stamp && first_stamp < second_stamp);
    Ok(())
}

#[test]
fn light_commits_pass_until_the_memtable_is_full() -> TestResult {
    let fixture = Fixture::new()?;
    let space = &fixture.space;
    let flush_lock = space.keyspace.tree.get_flush_lock();
    fixture.seal_memtables(MAX_SEALED_FOR_HEAVY_COMMITS + 1)?;

    let heavy = fixture.write(space, HEAVY, 1, 10)?;
    // The step of a follower has the rows of several tables.
    let mixed = fixture.write(space, HEAVY, 2, 100_000)?;
    mixed.put(space, &key(LIGHT, 2), b"light")?;
    mixed.record_size_change(space, LIGHT, 0, 0);
    let oversized = fixture.write(space, LIGHT, 3, MEMTABLE_BYTES)?;
    let mut commits = [&heavy, &mixed, &oversized].map(|txn| Box::pin(txn.commit()));
    assert!(commits.iter_mut().all(|commit| is_pending(commit.as_mut())));

    // Like a marker, this key is in a fragment to which all tables write.
    let light = fixture.write(space, LIGHT, 4, 10)?;
    light.put(space, &key(HEAVY, 4), b"shared")?;
    let light_stamp = fixture.runtime.block_on(light.commit())?;
    drop(flush_lock);
    for commit in commits {
        assert!(light_stamp < fixture.runtime.block_on(commit)?);
    }
    Ok(())
}

#[test]
fn light_commits_pass_a_crowded_level_0() -> TestResult {
    let fixture = Fixture::new()?;
    let space = &fixture.space;
    space.record_writer(&key(HEAVY, 0), u64::MAX);
    fixture.add_runs(MAX_L0_RUNS_FOR_HEAVY_COMMITS + 1)?;

    let heavy = fixture.write(space, HEAVY, 1, 10)?;
    let mut commit = pin!(heavy.commit());
    let light_stamp = fixture.store.shared.compactor.exclusively(&space.keyspace, || {
        assert!(is_pending(commit.as_mut()));
        fixture.commit(LIGHT, 1, 10)
    })?;
    assert!(light_stamp < fixture.runtime.block_on(commit)?);
    Ok(())
}

#[test]
fn crowded_undo_log_defers_only_heavy_commits() -> TestResult {
    let fixture = Fixture::new()?;
    let space = &fixture.space;
    let other = fixture.store.space("other")?;
    let undo = &fixture.store.shared.undo.keyspace;
    let commit_with_undo = |txn: Txn| {
        txn.set_timing(Timing::After(atoll_model::CommitTime::default()));
        fixture.runtime.block_on(txn.commit())
    };
    // This site gets as many bytes, but they have no undo records.
    fixture.runtime.block_on(fixture.write(&other, HEAVY, 1, MEMTABLE_BYTES * 3 / 4)?.commit())?;
    let flush_lock = undo.tree.get_flush_lock();
    for row in 0..=MAX_SEALED_FOR_HEAVY_COMMITS as u16 {
        fixture.commit(HEAVY, row, MEMTABLE_BYTES / 4)?;
        commit_with_undo(fixture.write(space, HEAVY, row, 10)?)?;
        assert!(undo.rotate_memtable()?, "the commit should have an undo record");
    }

    let heavy = fixture.write(space, HEAVY, 9, 10)?;
    let mut commit = pin!(heavy.commit());
    assert!(is_pending(commit.as_mut()));
    assert!(space.write_delay(HEAVY, 1).is_some());
    assert_eq!([space.write_delay(LIGHT, 1000), other.write_delay(HEAVY, 1000)], [None, None]);
    let light_stamp = commit_with_undo(fixture.write(&other, HEAVY, 0, 10)?)?;
    drop(flush_lock);
    assert!(light_stamp < fixture.runtime.block_on(commit)?);
    Ok(())
}
