//! Tests for large updates and deletes, whose SSTables are built while other transactions commit.

use super::{TestResult, options, parse, put};
use atoll_model::{CommitTime, Result};
use atoll_storage::kv::Timing;
use atoll_storage::{Space, Store, StoreOptions, Txn, TxnOptions, View};
use std::ops::{Bound, Range};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

const FRAGMENT: u32 = 7;
const ROWS: u32 = 30;

fn open(dir: &Path) -> Result<(Store, Arc<Space>)> {
    let store = Store::open(dir, StoreOptions { bulk_keys: 10, ..options() })?;
    store.allow_ingested_changes();
    store.space("main").map(|space| (store, space))
}

fn key(row: u32) -> Vec<u8> {
    [FRAGMENT.to_be_bytes(), row.to_be_bytes()].concat()
}

/// Returns an open transaction that has set rows to `value`.
fn update(store: &Store, space: &Arc<Space>, mut rows: Range<u32>, value: i64) -> Result<Txn> {
    let txn = store.begin(TxnOptions::default());
    txn.record_size_change(space, FRAGMENT, 0, 0);
    rows.try_for_each(|row| txn.put(space, &key(row), &value.to_le_bytes()))?;
    Ok(txn)
}

async fn commit_at(txn: Txn, time: u64) -> Result<u64> {
    txn.set_timing(Timing::At(CommitTime::at(time)));
    txn.commit().await
}

/// Returns the values of consecutive rows, each with the number of rows that have it. Lookups must agree with the scan.
fn runs(view: &View) -> Result<Vec<(i64, usize)>> {
    let mut values = Vec::new();
    for entry in view.scan(Bound::Included(key(0).as_slice()), Bound::Unbounded, false) {
        values.push(parse(entry?.1.payload()));
    }
    let mut found = Vec::new();
    for row in 0..2 * ROWS {
        found.extend(view.get(&key(row))?.map(|value| parse(value.payload())));
    }
    assert_eq!(found, values);
    Ok(values.chunk_by(|a, b| a == b).map(|run| (run[0], run.len())).collect())
}

fn count_tables(dir: &Path, tree: &str) -> io::Result<usize> {
    Ok(fs::read_dir(dir.join("lsm/keyspaces").join(tree).join("tables"))?.count())
}

#[tokio::test]
async fn built_changes_are_invisible_until_they_commit() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    // These versions are still in the memtable when the build starts.
    for first in (0..ROWS).step_by(5) {
        update(&store, &space, first..first + 5, 1)?.commit().await?;
    }
    let txn = update(&store, &space, 0..20, 2)?;
    (20..25).try_for_each(|row| txn.delete(&space, &key(row)))?;
    assert!(txn.needs_build());
    txn.build().await?;
    put(&store, &space, &key(29), 3).await?;
    txn.put(&space, &key(0), &4_i64.to_le_bytes())?;
    assert!(!txn.needs_build());
    let earlier = store.view(space.clone());
    let committed_at = txn.commit().await?;
    put(&store, &space, &key(1), 5).await?;

    assert_eq!(runs(&earlier)?, [(1, 29), (3, 1)]);
    let expected = [(4, 1), (5, 1), (2, 18), (1, 4), (3, 1)];
    let view = store.view(space.clone());
    assert_eq!(runs(&view)?, expected);
    let stamp = view.get(&key(2))?.and_then(|value| value.timestamp()).ok_or("the row should exist")?;
    assert!(stamp < earlier.timestamp() && earlier.timestamp() < committed_at, "the commit has used the build");
    drop((earlier, view, txn, space, store));
    let (store, space) = open(dir.path())?;
    assert_eq!(runs(&store.view(space))?, expected);
    Ok(())
}

#[tokio::test]
async fn built_changes_are_undone_for_earlier_times() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (mut store, mut space) = open(dir.path())?;
    commit_at(update(&store, &space, 0..ROWS, 10)?, 10).await?;
    commit_at(update(&store, &space, 0..1, 20)?, 20).await?;
    let large = update(&store, &space, 0..20, 40)?;
    large.delete(&space, &key(20))?;
    large.build().await?;
    commit_at(update(&store, &space, 21..ROWS, 30)?, 30).await?;
    commit_at(large, 40).await?;
    commit_at(update(&store, &space, 0..2, 50)?, 50).await?;
    let expected: [(u64, &[(i64, usize)]); 6] = [
        (9, &[]),
        (19, &[(10, 30)]),
        (29, &[(20, 1), (10, 29)]),
        (39, &[(20, 1), (10, 20), (30, 9)]),
        (40, &[(40, 20), (30, 9)]),
        (50, &[(50, 2), (40, 18), (30, 9)]),
    ];
    for is_reopened in [false, true] {
        if is_reopened {
            drop((space, store));
            (store, space) = open(dir.path())?;
        }
        for (time, rows) in expected {
            let reader = store.begin(TxnOptions::default());
            reader.read_at(CommitTime::at(time));
            let view = reader.past_view(&space, FRAGMENT).ok_or("the transaction should have a time")?.open().await?;
            assert_eq!(runs(&view)?, rows, "at {time}, reopened: {is_reopened}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn build_that_another_commit_overwrites_still_wins() -> TestResult {
    for other_rows in [1, ROWS] {
        let dir = tempfile::tempdir()?;
        let (store, space) = open(dir.path())?;
        let txn = update(&store, &space, 0..ROWS, 1)?;
        txn.build().await?;
        update(&store, &space, 0..other_rows, 2)?.commit().await?;
        txn.commit().await?;
        assert_eq!(runs(&store.view(space))?, [(1, ROWS as usize)]);
    }
    Ok(())
}

#[tokio::test]
async fn writer_without_locks_is_not_overtaken_on_its_keys() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let large = update(&store, &space, 0..ROWS, 1)?;
    let first_key = key(0);
    let (large_at, small_at) = tokio::join!(biased; large.commit(), put(&store, &space, &first_key, 2));
    assert!(large_at? < small_at?);
    assert_eq!(runs(&store.view(space))?, [(2, 1), (1, ROWS as usize - 1)]);
    Ok(())
}

#[tokio::test]
async fn abandoned_build_leaves_no_files() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    // The engine has made the trees 0 to 3 before that of the site.
    let site = "4";
    let txn = update(&store, &space, 0..ROWS, 1)?;
    txn.build().await?;
    assert_eq!(count_tables(dir.path(), site)?, 1);
    txn.rollback();
    store.close()?;
    assert_eq!(count_tables(dir.path(), site)?, 0);
    Ok(())
}
