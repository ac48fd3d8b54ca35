//! Tests for updates and deletes that are much larger than a transaction's memory.

use super::{TestResult, WAIT, options};
use atoll_model::probes::{self, Probe};
use atoll_model::{CommitTime, ErrorKind, Result};
use atoll_storage::kv::Timing;
use atoll_storage::{LockMode, LockWait, Space, StoppedStore, Store, StoreOptions, Txn, TxnOptions, View};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::process::{self, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{env, fs};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

const FRAGMENT: u32 = 7;
const ROWS: u32 = 600;

/// Opens a store whose transactions spill after a few writes.
fn open(dir: &Path) -> Result<(Store, Arc<Space>)> {
    let store = Store::open(dir, StoreOptions { transaction_bytes: 64 << 10, bulk_keys: 20, ..options() })?;
    store.allow_ingested_changes();
    store.space("main").map(|space| (store, space))
}

/// The keys belong to two indexes.
fn key(row: u32) -> Vec<u8> {
    [&FRAGMENT.to_be_bytes()[..], &[0, (row % 2) as u8][..], &row.to_be_bytes()[..]].concat()
}

fn begin(store: &Store, space: &Space) -> Txn {
    let txn = store.begin(TxnOptions::default());
    txn.record_size_change(space, FRAGMENT, 0, 0);
    txn
}

fn scan(view: &View, reverse: bool) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let start = FRAGMENT.to_be_bytes();
    let entries = view.scan(Bound::Included(&start[..]), Bound::Unbounded, reverse);
    entries.map(|entry| entry.map(|(key, value)| (key.to_vec(), value.payload().to_vec()))).collect()
}

#[track_caller]
fn assert_contents(view: &View, expected: &Map) -> Result<()> {
    assert!(scan(view, false)?.into_iter().eq(expected.clone()), "forward scan");
    assert!(scan(view, true)?.into_iter().rev().eq(expected.clone()), "backward scan");
    for key in (0..ROWS).map(key) {
        assert_eq!(view.get(&key)?.map(|value| value.payload().to_vec()).as_ref(), expected.get(&key), "{key:?}");
    }
    Ok(())
}

async fn view_at(store: &Store, space: &Arc<Space>, time: u64) -> Result<View> {
    let reader = store.begin(TxnOptions::default());
    reader.read_at(CommitTime::at(time));
    reader.past_view(space, FRAGMENT).expect("the transaction has a time").open().await
}

fn write_randomly(txn: &Txn, space: &Arc<Space>, model: &mut Map, count: u32, rng: &mut StdRng) -> Result<()> {
    for _ in 0..count {
        let key = key(rng.random_range(0..ROWS));
        let payload = vec![rng.random::<u8>(); rng.random_range(0..400_usize)];
        match (model.contains_key(&key), rng.random_range(0..3_u8)) {
            (true, 0) => {
                txn.delete(space, &key)?;
                model.remove(&key);
                continue;
            }
            (true, _) | (false, 0) => txn.put(space, &key, &payload)?,
            (false, 1) => txn.put_new(space, &key, &payload)?,
            (false, _) => txn.writer(space)?.append(&key, &payload)?,
        }
        model.insert(key, payload);
    }
    Ok(())
}

/// Writes with savepoints and rollbacks, and checks the transaction's own reads.
fn run_transaction(txn: &Txn, space: &Arc<Space>, model: &mut Map, rng: &mut StdRng) -> Result<()> {
    let mut savepoints: Vec<(u64, Map)> = Vec::new();
    // The store frees a released savepoint only if it has many earlier ones.
    for _ in 0..70 {
        write_randomly(txn, space, model, 1, rng)?;
        txn.savepoint();
    }
    for _ in 0..60 {
        let count = if rng.random_bool(0.3) { 400 } else { rng.random_range(0..10_u32) };
        let view = rng.random_bool(0.1).then(|| (txn.view(space), model.clone()));
        write_randomly(txn, space, model, count, rng)?;
        match rng.random_range(0..10_u8) {
            0..5 => savepoints.push((txn.savepoint(), model.clone())),
            5 if !savepoints.is_empty() => {
                savepoints.truncate(savepoints.len().saturating_sub(rng.random_range(0..4_usize)).max(1));
                let (savepoint, saved) = &savepoints[savepoints.len() - 1];
                txn.rollback_to(*savepoint);
                model.clone_from(saved);
                assert_contents(&txn.view(space), model)?;
            }
            6 | 7 if savepoints.len() > 1 => txn.release(savepoints.pop().expect("there is a savepoint").0),
            _ => {}
        }
        if let Some((view, expected)) = view {
            assert_contents(&view, &expected)?;
        }
    }
    assert_contents(&txn.view(space), model)
}

#[tokio::test]
async fn spilled_changes_match_the_model() -> TestResult {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let (mut store, mut space) = open(dirs[0].path())?;
    let (follower, copy) = open(dirs[1].path())?;
    let seed: u64 = rand::random();
    println!("seed {seed}");
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut model = Map::new();
    for time in 1..=4_u64 {
        let before = model.clone();
        let txn = begin(&store, &space);
        run_transaction(&txn, &space, &mut model, rng)?;

        let applier = follower.begin(TxnOptions::default());
        let mut rest = Some(txn.export(&space, false));
        while let Some(export) = rest {
            let piece;
            (piece, rest) = export.split_piece(4096)?;
            applier.import(&copy, &piece)?;
        }
        applier.set_timing(Timing::At(CommitTime::at(time)));
        applier.commit().await?;

        if time.is_multiple_of(2) {
            txn.set_timing(Timing::At(CommitTime::at(time)));
            txn.commit().await?;
        } else {
            txn.prepare("large").await?;
            if time > 1 {
                drop((txn, space, store));
                (store, space) = open(dirs[0].path())?;
            }
            assert_contents(&store.view(space.clone()), &before)?;
            assert!(store.finish_at("large", CommitTime::at(time), 0).await?);
        }
        for (store, space) in [(&store, &space), (&follower, &copy)] {
            assert_contents(&store.view(space.clone()), &model)?;
            assert_contents(&view_at(store, space, time - 1).await?, &before)?;
        }
    }
    Ok(())
}

/// Returns rows that all have a payload of this byte.
fn rows_of(rows: impl Iterator<Item = u32>, byte: u8) -> Map {
    rows.map(|row| (key(row), vec![byte; 200])).collect()
}

fn old_rows() -> Map {
    rows_of(0..ROWS / 3 * 2, 1)
}

fn new_rows() -> Map {
    rows_of(ROWS / 3..ROWS, 2)
}

async fn load_old_rows(store: &Store, space: &Arc<Space>) -> Result<()> {
    let txn = begin(store, space);
    old_rows().iter().try_for_each(|(key, payload)| txn.put_new(space, key, payload))?;
    txn.set_timing(Timing::At(CommitTime::at(1)));
    txn.commit().await.map(drop)
}

/// Deletes, updates and inserts a third of the rows each.
fn change_rows(txn: &Txn, space: &Arc<Space>) -> Result<()> {
    txn.record_size_change(space, FRAGMENT, 0, 0);
    let old_rows = old_rows();
    // Some new rows thus have a committed version, which only an earlier spill shows.
    (0..ROWS / 2).try_for_each(|row| txn.delete(space, &key(row)))?;
    for (key, payload) in new_rows() {
        if old_rows.contains_key(&key) && txn.get(space, &key)?.is_some() {
            txn.put(space, &key, &payload)?;
        } else {
            txn.put_new(space, &key, &payload)?;
        }
    }
    Ok(())
}

const SITES: [&str; 2] = ["main", "other"];
const CRASH_CODE: i32 = 9;

/// The number of delay points before the process ends, or 0 if it does not.
static STEPS_LEFT: AtomicU32 = AtomicU32::new(0);

struct Crash;

impl Probe for Crash {
    fn reach(&self, _: &'static str) {}

    fn delay(&self, point: &'static str) -> Option<Duration> {
        if STEPS_LEFT.try_update(Ordering::SeqCst, Ordering::SeqCst, |steps| steps.checked_sub(1)) == Ok(1) {
            println!("\ncrashed at {point}");
            process::exit(CRASH_CODE);
        }
        None
    }

    fn threshold(&self, _: &'static str, _: u64, usual: u64) -> u64 {
        usual
    }
}

/// Changes two sites, and crashes at a given step of the commit.
#[tokio::test]
#[ignore = "started by crash_at_any_step_leaves_all_or_nothing"]
async fn crashing_child() -> TestResult {
    let (Some(dir), Ok(steps)) = (env::var_os("ATOLL_CRASH_DIR"), env::var("ATOLL_CRASH_STEP")) else { return Ok(()) };
    probes::install(Box::new(Crash));
    let (store, _) = open(Path::new(&dir))?;
    let txn = store.begin(TxnOptions::default());
    txn.lock(1, b"row", LockMode::Exclusive, WAIT).await?;
    for site in SITES {
        let space = store.space(site)?;
        load_old_rows(&store, &space).await?;
        txn.begin_statement();
        change_rows(&txn, &space)?;
    }
    STEPS_LEFT.store(steps.parse()?, Ordering::SeqCst);
    if env::var_os("ATOLL_CRASH_PREPARES").is_some() {
        txn.prepare("large").await?;
        println!("\nprepared");
        store.finish("large", true, 0).await?;
    } else {
        txn.commit().await?;
    }
    STEPS_LEFT.store(0, Ordering::SeqCst);
    Ok(())
}

#[tokio::test]
async fn crash_at_any_step_leaves_all_or_nothing() -> TestResult {
    for prepares in [false, true] {
        let mut crashes = String::new();
        for step in 1_u32.. {
            let dir = tempfile::tempdir()?;
            let mut child = Command::new(env::current_exe()?);
            child.args(["--exact", "large::crashing_child", "--ignored", "--nocapture"]);
            child.env("ATOLL_CRASH_DIR", dir.path()).env("ATOLL_CRASH_STEP", step.to_string());
            let output = child.envs(prepares.then_some(("ATOLL_CRASH_PREPARES", "1"))).output()?;
            let printed = String::from_utf8_lossy(&output.stdout);
            let has_ended = output.status.success();
            assert!(has_ended || output.status.code() == Some(CRASH_CODE), "{output:?}");
            crashes.push_str(&printed);

            let (store, space) = open(dir.path())?;
            let is_committed = store.view(space).get(&key(0))?.is_none();
            let is_prepared = !store.prepared().is_empty();
            assert!(is_committed || !has_ended);
            assert!(is_committed || is_prepared || !printed.contains("\nprepared\n"), "{printed}");
            assert!(!(is_committed && is_prepared), "{printed}");
            let other = store.begin(TxnOptions::default());
            assert_eq!(other.lock(1, b"row", LockMode::Shared, LockWait::Never).await?, !is_prepared);
            let assert_sites = |has_changes: bool| -> Result<()> {
                let expected = if has_changes { new_rows() } else { old_rows() };
                SITES.iter().try_for_each(|site| assert_contents(&store.view(store.space(site)?), &expected))
            };
            assert_sites(is_committed)?;
            if is_prepared {
                let commits = !step.is_multiple_of(3);
                assert!(store.finish("large", commits, 0).await?);
                assert_sites(commits)?;
            }
            store.close()?;
            assert_eq!(fs::read_dir(dir.path().join("prepared")).map_or(0, Iterator::count), 0, "{printed}");
            if has_ended {
                break;
            }
        }
        assert!(crashes.contains("before a part of a large commit is installed"), "{crashes}");
        assert_eq!(crashes.contains("after the file of a prepare record is written"), prepares);
    }
    Ok(())
}

#[tokio::test]
async fn damaged_file_of_a_prepared_transaction_is_reported() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let txn = store.begin(TxnOptions::default());
    change_rows(&txn, &space)?;
    txn.prepare("large").await?;
    drop((txn, space, store));
    let path = fs::read_dir(dir.path().join("prepared"))?.next().ok_or("the record should have a file")??.path();
    let intact = fs::read(&path)?;
    let flipped = |offset: usize| {
        let mut bytes = intact.clone();
        bytes[offset] ^= 1;
        bytes
    };
    for damaged in [flipped(0), flipped(6), flipped(intact.len() / 2), intact[..intact.len() - 1].to_vec()] {
        fs::write(&path, damaged)?;
        assert_eq!(open(dir.path()).err().map(|error| error.kind()), Some(ErrorKind::DataCorrupted));
        // A child process that another test is starting may still hold the lock.
        fs::remove_file(dir.path().join("LOCK"))?;
        assert_eq!(StoppedStore::verify(dir.path())?.damage().count(), 1);
    }
    fs::write(&path, &intact)?;
    assert_eq!(open(dir.path())?.0.prepared().len(), 1);
    Ok(())
}

#[tokio::test]
async fn change_that_the_disk_cannot_hold_fails_and_leaves_nothing() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    load_old_rows(&store, &space).await?;
    drop((space, store));
    let full = StoreOptions { transaction_bytes: 64 << 10, disk_reserve: u64::MAX / 2, ..options() };
    let store = Store::open(dir.path(), full)?;
    store.allow_ingested_changes();
    let space = store.space("main")?;
    let txn = store.begin(TxnOptions::default());
    let savepoint = txn.savepoint();
    assert_eq!(change_rows(&txn, &space).map_err(|error| error.kind()), Err(ErrorKind::DiskFull));
    txn.rollback_to(savepoint);
    assert!(!txn.has_writes());
    Ok(assert_contents(&txn.view(&space), &old_rows())?)
}

#[tokio::test]
async fn small_writes_after_a_build_do_not_repeat_it() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    load_old_rows(&store, &space).await?;
    let txn = store.begin(TxnOptions::default());
    change_rows(&txn, &space)?;
    txn.build().await?;
    let mut expected = new_rows();
    for (key, payload) in rows_of([0, ROWS].into_iter(), 3) {
        txn.put_new(&space, &key, &payload)?;
        expected.insert(key, payload);
    }
    assert!(!txn.needs_build());
    txn.set_timing(Timing::At(CommitTime::at(2)));
    txn.commit().await?;
    assert_contents(&store.view(space.clone()), &expected)?;
    Ok(assert_contents(&view_at(&store, &space, 1).await?, &old_rows())?)
}

#[tokio::test]
async fn snapshot_survives_one_commit_above_the_limit_of_the_undo_log() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    load_old_rows(&store, &space).await?;
    store.retain(CommitTime::at(1), Some(64 << 10));
    for time in 2..=4_u64 {
        let txn = begin(&store, &space);
        match time {
            2 => change_rows(&txn, &space)?,
            3 => txn.put(&space, &key(0), b"small")?,
            _ => new_rows().iter().try_for_each(|(key, payload)| txn.put(&space, key, payload))?,
        }
        txn.set_timing(Timing::At(CommitTime::at(time)));
        txn.commit().await?;
        // A further round discards what exceeds the limit.
        store.sync().await?;
        match view_at(&store, &space, 1).await {
            Ok(view) if time < 4 => assert_contents(&view, &old_rows())?,
            view => assert_eq!((time, view.err().map(|error| error.kind())), (4, Some(ErrorKind::SnapshotTooOld))),
        }
    }
    Ok(())
}

#[tokio::test]
async fn released_savepoints_are_freed_and_leave_the_others_intact() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let txn = begin(&store, &space);
    let mut expected = Map::new();
    let mut outer = None;
    for row in 0..ROWS {
        if row == ROWS / 2 {
            outer = Some((txn.savepoint(), expected.clone()));
        }
        let savepoint = txn.savepoint();
        assert!(savepoint < 100, "savepoint {savepoint} for row {row}");
        let payload = row.to_be_bytes().repeat(100);
        txn.put(&space, &key(row % 200), &payload)?;
        if row % 7 == 0 {
            txn.rollback_to(savepoint);
        } else {
            expected.insert(key(row % 200), payload);
        }
        txn.release(savepoint);
    }
    assert_contents(&txn.view(&space), &expected)?;
    let (savepoint, before) = outer.ok_or("the outer savepoint should exist")?;
    txn.rollback_to(savepoint);
    assert_contents(&txn.view(&space), &before)?;
    Ok(())
}
