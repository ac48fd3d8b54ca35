//! Tests for bulk loads that are much larger than the transaction memory limit.

use super::{TestResult, WAIT, full_scan_plan, options, put};
use atoll_model::{ErrorKind, Result};
use atoll_storage::{Isolation, LockMode, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::path::Path;
use std::sync::Arc;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

const ROWS: u32 = 100_000;

fn open(dir: &Path) -> Result<(Store, Arc<Space>)> {
    let store = Store::open(dir, StoreOptions { transaction_bytes: 2 << 20, ..options() })?;
    store.space("main").map(|space| (store, space))
}

/// Maps `n` to a distinct key in pseudo-random order.
fn key(n: u32) -> Vec<u8> {
    [&b"k"[..], &n.wrapping_mul(2_654_435_761).to_be_bytes()].concat()
}

/// Locks and writes keys in the same way as the row layer.
async fn load(txn: &Txn, space: &Arc<Space>, numbers: Range<u32>) -> Result<Map> {
    let mut loaded = Map::new();
    for chunk in numbers.collect::<Vec<_>>().chunks(500) {
        let batch: Map = chunk.iter().map(|n| (key(*n), n.to_le_bytes().repeat(20))).collect();
        assert!(txn.lock_run(1, &batch.keys().map(Vec::as_slice).collect::<Vec<_>>(), WAIT).await?);
        batch.iter().try_for_each(|(key, payload)| txn.put_new(space, key, payload))?;
        loaded.extend(batch);
    }
    Ok(loaded)
}

fn assert_contents(txn: &Txn, space: &Arc<Space>, expected: &Map) -> Result<()> {
    assert!(full_scan_plan(txn, space, false).into_iter().eq(expected.clone()));
    assert!(full_scan_plan(txn, space, true).into_iter().rev().eq(expected.clone()));
    for key in (0..2 * ROWS).step_by(97).map(key) {
        assert_eq!(txn.get(space, &key)?.map(|stored| stored.payload().to_vec()).as_ref(), expected.get(&key));
    }
    let lower = key(70_000).min(key(80_000));
    let upper = key(70_000).max(key(80_000));
    let bounds = (Bound::Excluded(&lower[..]), Bound::Included(&upper[..]));
    assert_eq!(txn.scan(space, bounds.0, bounds.1, false).count(), expected.range::<[u8], _>(bounds).count());
    Ok(())
}

#[tokio::test]
async fn spilled_load_supports_reads_updates_savepoints_and_commit() -> TestResult {
    for prepares in [false, true] {
        let dir = tempfile::tempdir()?;
        let (mut store, mut space) = open(dir.path())?;
        put(&store, &space, b"old", 1).await?;
        let txn = store.begin(TxnOptions::default());
        txn.delete(&space, b"old")?;
        let mut expected = load(&txn, &space, 0..ROWS).await?;
        txn.put(&space, &key(50_000), b"changed")?;
        expected.insert(key(50_000), b"changed".to_vec());
        txn.delete(&space, &key(50_001))?;
        expected.remove(&key(50_001));
        txn.put_new(&space, b"old", b"again")?;
        expected.insert(b"old".to_vec(), b"again".to_vec());
        let savepoint = txn.savepoint();
        txn.delete(&space, &key(50_002))?;
        load(&txn, &space, ROWS..ROWS + 30_000).await?;
        txn.rollback_to(savepoint);
        assert_contents(&txn, &space, &expected)?;
        assert_eq!(full_scan_plan(&store.begin(TxnOptions::default()), &space, false).len(), 1);
        if prepares {
            txn.prepare("load").await?
        } else {
            txn.commit().await.map(drop)?
        }
        drop((txn, space, store));
        (store, space) = open(dir.path())?;
        let other = store.begin(TxnOptions::default());
        assert_eq!(other.lock(1, &key(ROWS - 1), LockMode::Shared, LockWait::Never).await?, !prepares);
        assert_eq!(store.finish("load", true, 0).await?, prepares);
        assert!(other.lock(1, &key(ROWS - 1), LockMode::Shared, LockWait::Never).await?);
        assert_contents(&store.begin(TxnOptions::default()), &space, &expected)?;
    }
    Ok(())
}

/// Writes keys in the same way as the entries of a non-unique index.
fn append(txn: &Txn, space: &Arc<Space>, numbers: Range<u32>) -> Result<Map> {
    let mut writer = txn.writer(space)?;
    let entries = numbers.map(|n| ([&b"index"[..], &[(n % 3) as u8], &key(n)].concat(), n.to_le_bytes().to_vec()));
    entries.map(|(key, payload)| writer.append(&key, &payload).map(|()| (key, payload))).collect()
}

#[tokio::test]
async fn appended_keys_support_reads_deletes_savepoints_and_commit() -> TestResult {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path(), StoreOptions { transaction_bytes: 8 << 20, ..options() })?;
    let space = store.space("main")?;
    let txn = store.begin(TxnOptions::default());
    // There are enough keys to divide them among threads.
    let mut expected = append(&txn, &space, 10_000..3 * ROWS)?;
    let earlier_view = txn.view(&space);
    let earlier_count = expected.len();
    for round in 0..50 {
        let mut added = append(&txn, &space, round * 100..(round + 1) * 100)?;
        let (key, payload) = added.pop_first().ok_or("no key")?;
        assert_eq!(txn.get(&space, &key)?.map(|stored| stored.payload().to_vec()), Some(payload));
        txn.delete(&space, &key)?;
        if round % 2 == 0 {
            txn.writer(&space)?.append(&key, b"again")?;
            added.insert(key, b"again".to_vec());
        }
        expected.extend(added);
    }
    let savepoint = txn.savepoint();
    append(&txn, &space, 3 * ROWS..4 * ROWS)?;
    txn.rollback_to(savepoint);
    assert_eq!(earlier_view.scan(Bound::Unbounded, Bound::Unbounded, false).count(), earlier_count);
    assert_contents(&txn, &space, &expected)?;
    txn.commit().await?;
    Ok(assert_contents(&store.begin(TxnOptions::default()), &space, &expected)?)
}

#[tokio::test]
async fn small_commit_overtakes_a_load_without_seeing_part_of_it() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    // The load can win the race if this thread is suspended.
    for round in 0..20 {
        let loader = store.begin(TxnOptions::default());
        append(&loader, &space, round * ROWS..(round + 1) * ROWS)?;
        let small = async { (put(&store, &space, b"small", 1).await, store.begin(TxnOptions::default())) };
        let (loaded_at, (put_at, reader)) = tokio::join!(biased; loader.commit(), small);
        let loaded_at = loaded_at?;
        let loads = round + u32::from(reader.snapshot() >= loaded_at);
        assert_eq!(full_scan_plan(&reader, &space, false).len() as u32, loads * ROWS + 1);
        if put_at? < loaded_at {
            return Ok(());
        }
    }
    Err("no commit overtook a load".into())
}

#[tokio::test]
async fn closing_completes_all_waiting_loads() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let mut expected = Map::new();
    let mut loaders = Vec::new();
    for n in 0..7 {
        let loader = store.begin(TxnOptions::default());
        expected.extend(append(&loader, &space, n * 3000..(n + 1) * 3000)?);
        loaders.push(loader);
    }
    for loader in loaders {
        // Submit the commit without waiting for it.
        tokio::select! { biased; committed = loader.commit() => committed.map(drop)?, () = async {} => {} }
    }
    drop((store, space));
    let (store, space) = open(dir.path())?;
    Ok(assert_contents(&store.begin(TxnOptions::default()), &space, &expected)?)
}

#[tokio::test]
async fn load_of_deleted_keys_survives_reopening() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    put(&store, &space, &key(0), 1).await?;
    store.purge(&space, b"k", 0).await?;
    let txn = store.begin(TxnOptions::default());
    let expected = load(&txn, &space, 0..3000).await?;
    txn.commit().await?;
    drop((txn, space, store));
    let (store, space) = open(dir.path())?;
    Ok(assert_contents(&store.begin(TxnOptions::default()), &space, &expected)?)
}

#[tokio::test]
async fn load_in_memory_conflicts_only_with_readers_of_its_keys() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let loader = store.begin(TxnOptions::default());
    append(&loader, &space, 0..3000)?;
    let (loaded, _) = append(&loader, &space, 3000..3001)?.pop_first().ok_or("no key")?;
    let readers = [(&loaded[..], Some(ErrorKind::SerializationFailure)), (&b"index\x01"[..], None)]
        .map(|case| (store.begin(super::write_context(Isolation::Serializable)), case));
    loader.commit().await?;
    for (reader, (key, expected)) in readers {
        assert!(reader.get(&space, key)?.is_none());
        reader.put(&space, b"written", b"")?;
        assert_eq!(reader.commit().await.err().map(|error| error.kind()), expected);
    }
    Ok(())
}

#[tokio::test]
async fn load_that_is_ingested_early_commits_its_final_writes() -> TestResult {
    for (inserts, rolls_back) in [(false, false), (true, false), (false, true)] {
        let dir = tempfile::tempdir()?;
        let (store, space) = open(dir.path())?;
        let txn = store.begin(TxnOptions::default());
        txn.delete(&space, b"absent")?;
        let mut expected = load(&txn, &space, 0..4000).await?;
        let savepoint = txn.savepoint();
        let later = load(&txn, &space, 4000..8000).await?;
        txn.start_ingestion().await?;
        if rolls_back {
            txn.rollback_to(savepoint);
        } else {
            expected.extend(later);
        }
        if inserts {
            expected.extend(load(&txn, &space, 8000..8100).await?);
        }
        txn.delete(&space, &key(3999))?;
        expected.remove(&key(3999));
        txn.commit().await?;
        assert_contents(&store.begin(TxnOptions::default()), &space, &expected)?;
    }
    Ok(())
}

#[tokio::test]
async fn spilled_load_cannot_change_what_a_prepared_transaction_has_read() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let reader = store.begin(super::write_context(Isolation::Serializable));
    // The load has this key only in a file when it commits.
    assert!(reader.get(&space, &key(5_000))?.is_none());
    reader.put(&space, b"written", b"")?;
    reader.prepare("reader").await?;
    let loader = store.begin(TxnOptions::default());
    load(&loader, &space, 0..30_000).await?;
    assert_eq!(loader.commit().await.err().map(|error| error.kind()), Some(ErrorKind::SerializationFailure));
    Ok(())
}
