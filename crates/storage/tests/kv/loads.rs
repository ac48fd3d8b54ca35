//! Tests for bulk loads that are much larger than the transaction memory limit.

use super::{TestResult, WAIT, full_scan_plan, options, put};
use atoll_model::{ErrorKind, Result};
use atoll_storage::{LockMode, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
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
    let (lower, upper) = (key(70_000).min(key(80_000)), key(70_000).max(key(80_000)));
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

#[tokio::test]
async fn escalated_locks_block_others_and_respect_existing_locks() -> TestResult {
    use LockMode::{Exclusive, Shared};
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let (loader, other) = (store.begin(TxnOptions::default()), store.begin(TxnOptions::default()));
    let (other_key, loaded) = (key(ROWS + 1), key(ROWS - 1));
    assert!(other.lock(1, &other_key, Exclusive, WAIT).await?);
    load(&loader, &space, 0..ROWS).await?;
    assert!(store.locked_keys() < ROWS as usize / 2);

    assert!(!other.lock(1, &loaded, Shared, LockWait::Never).await?);
    assert!(!other.lock_run(1, &[&loaded], LockWait::Never).await?);
    assert!(other.lock(1, b"outside", Exclusive, LockWait::Never).await?);
    assert!(other.lock(1, &other_key, Exclusive, LockWait::Never).await?);
    assert!(!loader.lock(1, &other_key, Shared, LockWait::Never).await?);
    assert!(!loader.lock_run(1, &[&other_key], LockWait::Never).await?);

    assert!(loader.lock(3, b"a", Exclusive, WAIT).await? && loader.lock(3, b"z", Exclusive, WAIT).await?);
    assert!(other.lock(3, b"between", Exclusive, LockWait::Never).await?);
    for n in 0..2000 {
        assert!(loader.lock(2, &key(n), Shared, WAIT).await?);
    }
    assert!(loader.lock(2, b"parent", Shared, WAIT).await?);
    assert!(other.lock(2, b"parent", Shared, LockWait::Never).await?);
    assert!(!other.lock(2, b"parent", Exclusive, LockWait::Never).await?);

    let deadlocking_request = async {
        let outcome = loader.lock(1, &other_key, Exclusive, WAIT).await;
        loader.rollback();
        outcome
    };
    let (wait_result, deadlock_result) =
        tokio::join!(biased; other.lock(1, &loaded, Exclusive, WAIT), deadlocking_request);
    assert_eq!((wait_result?, deadlock_result.map_err(|error| error.kind())), (true, Err(ErrorKind::Deadlock)));
    other.rollback();
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}
