//! Tests that a prepared transaction keeps its writes and locks until it is committed or rolled back, even across
//! restarts.

use super::durability::Child;
use super::{TestResult, full_scan_plan, open, options, put, read_number, write_context};
use atoll_model::ErrorKind;
use atoll_storage::{Isolation, LockMode, LockWait, Space, Store, StoreOptions, Txn, TxnOptions};
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SERIALIZABLE: Isolation = Isolation::Serializable;

fn prepared_names(store: &Store) -> Vec<String> {
    store.prepared().into_iter().map(|(name, _)| name.to_string()).collect()
}

/// Returns true if the lock can be acquired without waiting.
async fn is_lock_free(store: &Store, namespace: u64, key: &[u8], mode: LockMode) -> atoll_model::Result<bool> {
    store.begin(TxnOptions::default()).lock(namespace, key, mode, LockWait::Never).await
}

fn error_kind<T>(outcome: atoll_model::Result<T>) -> Option<ErrorKind> {
    outcome.err().map(|error| error.kind())
}

#[tokio::test]
async fn prepared_writes_locks_and_sizes_persist_until_finished() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (mut store, mut space) = open(dir.path())?;
    put(&store, &space, b"old", 1).await?;
    let txn = store.begin(TxnOptions::default());
    txn.lock(0, b"old", LockMode::Exclusive, LockWait::Never).await?;
    txn.lock(0, b"read", LockMode::Shared, LockWait::Never).await?;
    txn.lock_run(3, &[b"a", b"b"], LockWait::Never).await?;
    txn.delete(&space, b"old")?;
    txn.put(&space, b"new", &2i64.to_le_bytes())?;
    txn.put(&store.space("other")?, b"empty", b"")?;
    txn.record_size_change(&space, 5, 7, 70);
    txn.prepare("t").await?;
    assert_eq!(
        error_kind(txn.lock(0, b"late", LockMode::Shared, LockWait::Never).await),
        Some(ErrorKind::SerializationFailure)
    );
    assert_eq!(error_kind(txn.put(&space, b"late", b"")), Some(ErrorKind::SerializationFailure));
    // Preparing ended the transaction handle, so this rollback has no effect.
    txn.rollback();
    drop(txn);
    for reopened in [false, true, true] {
        if reopened {
            drop((space, store));
            (store, space) = open(dir.path())?;
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros() as u64;
        let prepared = store.prepared();
        assert!(&*prepared[0].0 == "t" && now - prepared[0].1 < 60_000_000, "{prepared:?}");
        assert_eq!(store.in_doubt_fragments(), [5].into());
        assert_eq!(full_scan_plan(&store.begin(TxnOptions::default()), &space, false).len(), 1);
        assert_eq!(store.fragment_size(&space, 5).rows, 0);
        for key in [b"a", b"b"] {
            assert!(!is_lock_free(&store, 3, key, LockMode::Shared).await?);
        }
        assert!(!is_lock_free(&store, 0, b"old", LockMode::Shared).await?);
        assert!(
            is_lock_free(&store, 0, b"read", LockMode::Shared).await?
                && !is_lock_free(&store, 0, b"read", LockMode::Exclusive).await?
        );
        assert!(is_lock_free(&store, 0, b"late", LockMode::Exclusive).await?);
    }
    let waiter = store.begin(TxnOptions::default());
    let (granted, was_prepared) =
        tokio::join!(waiter.lock(0, b"old", LockMode::Exclusive, super::WAIT), store.finish("t", true, 0));
    assert!(granted? && was_prepared?);
    assert!(waiter.latest(&space, b"old")?.is_none(), "the next lock holder should see the previous holder's commit");
    assert_eq!(read_number(&store.begin(TxnOptions::default()), &space, b"new")?, 2);
    let other = store.space("other")?;
    assert_eq!(full_scan_plan(&store.begin(TxnOptions::default()), &other, false), [(b"empty".to_vec(), vec![])]);
    assert_eq!(store.fragment_size(&space, 5).rows, 7);
    assert!(!store.finish("t", true, 0).await? && !store.finish("t", false, 0).await?);
    drop(waiter);
    assert_eq!((store.locked_keys(), prepared_names(&store).len()), (0, 0));
    drop((space, other, store));
    assert!(prepared_names(&open(dir.path())?.0).is_empty());
    Ok(())
}

#[tokio::test]
async fn rolled_back_transactions_leave_no_state() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let locked = store.begin(TxnOptions::default());
    locked.lock(0, b"k", LockMode::Shared, LockWait::Never).await?;
    locked.prepare("locked").await?;
    let written = store.begin(TxnOptions::default());
    written.put(&space, b"k", b"v")?;
    written.prepare("written").await?;
    let second = store.begin(TxnOptions::default());
    second.lock(0, b"other", LockMode::Exclusive, LockWait::Never).await?;
    assert_eq!(error_kind(second.prepare("written").await), Some(ErrorKind::DuplicateObject));
    assert!(
        is_lock_free(&store, 0, b"other", LockMode::Exclusive).await?,
        "the transaction should have been rolled back"
    );
    for bad in ["", "a\0b", &"x".repeat(201)] {
        assert_eq!(
            error_kind(store.begin(TxnOptions::default()).prepare(bad).await),
            Some(ErrorKind::InvalidParameterValue)
        );
    }
    let idle = store.begin(TxnOptions::default());
    idle.get(&space, b"k")?;
    idle.prepare("idle").await?;
    assert_eq!(prepared_names(&store), ["locked", "written"]);
    for name in ["locked", "written"] {
        assert!(store.finish(name, false, 0).await?);
    }
    assert!(full_scan_plan(&store.begin(TxnOptions::default()), &space, false).is_empty());
    assert_eq!(store.locked_keys(), 0);
    Ok(())
}

/// Requests for the same transaction name in one group commit are executed in submission order.
#[tokio::test]
async fn orders_requests_for_same_name_within_group_commit() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (mut store, mut space) = open(dir.path())?;
    for n in 0..50i64 {
        let a = store.begin(TxnOptions::default());
        let b = store.begin(TxnOptions::default());
        a.put(&space, b"a", &n.to_le_bytes())?;
        b.put(&space, b"b", &n.to_le_bytes())?;
        let (first, finish_result, second) = tokio::join!(a.prepare("t"), store.finish("t", true, 0), b.prepare("t"));
        first?;
        assert!(finish_result?);
        second?;
        if n % 10 == 0 {
            drop((a, b, space, store));
            (store, space) = open(dir.path())?;
        }
        assert_eq!(prepared_names(&store), ["t"]);
        assert!(store.finish("t", n % 2 == 0, 0).await?);
        let txn = store.begin(TxnOptions::default());
        assert_eq!((read_number(&txn, &space, b"a")?, read_number(&txn, &space, b"b")?), (n, n / 2 * 2));
    }
    Ok(())
}

const ROWS: u32 = 60_000;

/// Prepares a transaction with a few large values and with enough new, bulk-locked keys at two sites to be ingested as
/// separate LSM tables.
async fn prepare_large(store: &Store) -> TestResult {
    let txn = store.begin(TxnOptions::default());
    for (site, namespace) in [("north", 1), ("south", 2)] {
        let space = store.space(site)?;
        let keys: Vec<_> = (0..ROWS).map(u32::to_be_bytes).collect();
        for chunk in keys.chunks(1_000) {
            txn.lock_run(namespace, &chunk.iter().map(<[u8; 4]>::as_slice).collect::<Vec<_>>(), LockWait::Never)
                .await?;
        }
        keys.iter().try_for_each(|key| txn.put_new(&space, key, &[7; 40]))?;
    }
    let space = store.space("main")?;
    put_values(&txn, &space)?;
    Ok(txn.prepare("large").await?)
}

/// Writes values whose total size exceeds one chunk of a prepare record.
fn put_values(txn: &Txn, space: &Arc<Space>) -> atoll_model::Result<()> {
    (0..8u8).try_for_each(|n| txn.put(space, &[n], &vec![n; 700_000]))
}

#[tokio::test]
async fn large_prepared_transaction_survives_restart() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, _) = open(dir.path())?;
    prepare_large(&store).await?;
    drop(store);
    let (store, space) = open(dir.path())?;
    assert!(!is_lock_free(&store, 2, &(ROWS - 1).to_be_bytes(), LockMode::Shared).await?);
    assert!(is_lock_free(&store, 2, &ROWS.to_be_bytes(), LockMode::Shared).await?);
    assert!(store.finish("large", true, 0).await?);
    drop((space, store));
    let (store, space) = open(dir.path())?;
    let txn = store.begin(TxnOptions::default());
    for site in ["north", "south"] {
        let space = store.space(site)?;
        assert_eq!(txn.scan(&space, Bound::Unbounded, Bound::Unbounded, false).count(), ROWS as usize);
    }
    assert!(
        full_scan_plan(&txn, &space, false).iter().all(|(key, value)| value.len() == 700_000 && value[0] == key[0])
    );
    assert_eq!((full_scan_plan(&txn, &space, false).len(), store.locked_keys()), (8, 0));
    Ok(())
}

/// The key and content of one chunk of a prepare record.
type RecordChunk = (Vec<u8>, Vec<u8>);

/// Reads the chunks of all prepare records in a closed store.
fn read_prepare_records(
    dir: &std::path::Path,
) -> Result<(fjall::Database, fjall::Keyspace, Vec<RecordChunk>), fjall::Error> {
    let db = fjall::Database::builder(dir.join("lsm")).open()?;
    let records = db.keyspace("prepared", fjall::KeyspaceCreateOptions::default)?;
    let chunks = records.iter().map(|chunk| chunk.into_inner().map(|(key, value)| (key.to_vec(), value.to_vec())));
    let chunks = chunks.collect::<Result<_, _>>()?;
    Ok((db, records, chunks))
}

#[tokio::test]
async fn corrupt_prepare_record_error_names_the_transaction() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let txn = store.begin(TxnOptions::default());
    put_values(&txn, &space)?;
    txn.prepare("large").await?;
    drop((txn, space, store));
    let chunks = read_prepare_records(dir.path())?.2;
    assert!(chunks.len() > 3 && chunks.iter().all(|(_, chunk)| chunk.len() < 2 << 20), "{}", chunks.len());
    let middle = chunks.len() / 2;
    let error_after_corruption = |change: &dyn Fn(&mut Vec<u8>)| -> Result<_, Box<dyn std::error::Error>> {
        let (db, records, _) = read_prepare_records(dir.path())?;
        let (key, original) = &chunks[middle];
        let mut bad = original.clone();
        change(&mut bad);
        records.remove(key.clone())?;
        if !bad.is_empty() {
            records.insert(key.clone(), bad)?;
        }
        drop((records, db));
        let error = open(dir.path()).err().ok_or("corruption was not detected")?;
        assert!(
            error.message().contains("\"large\"") && error.message().contains(&dir.path().display().to_string()),
            "{error}"
        );
        let (db, records, _) = read_prepare_records(dir.path())?;
        records.insert(key.clone(), original.clone())?;
        drop((records, db));
        Ok(error.kind())
    };
    assert_eq!(error_after_corruption(&|chunk| chunk.clear())?, ErrorKind::DataCorrupted);
    assert_eq!(error_after_corruption(&|chunk| chunk.truncate(1_000))?, ErrorKind::DataCorrupted);
    assert_eq!(error_after_corruption(&|chunk| chunk[500] ^= 1)?, ErrorKind::DataCorrupted);
    assert_eq!(error_after_corruption(&|chunk| chunk[4] += 1)?, ErrorKind::NotSupported);
    assert_eq!(prepared_names(&open(dir.path())?.0), ["large"]);

    // A crash during the prepare leaves a record without its last chunk. Such a transaction was never prepared.
    let (db, records, _) = read_prepare_records(dir.path())?;
    records.remove(chunks[chunks.len() - 1].0.clone())?;
    drop((records, db));
    let (store, _) = open(dir.path())?;
    assert_eq!((prepared_names(&store).len(), store.locked_keys()), (0, 0));
    drop(store);
    assert!(read_prepare_records(dir.path())?.2.is_empty());
    Ok(())
}

/// Prepares one transaction and leaves it prepared. Then prepares and commits others at two sites until the process is
/// killed.
#[tokio::test]
#[ignore = "started by prepared_transactions_survive_kill"]
async fn prepare_child() -> TestResult {
    let Some(dir) = std::env::var_os("ATOLL_CRASH_DIR") else { return Ok(()) };
    let store = Store::open(dir, options())?;
    let sites = [store.space("north")?, store.space("south")?];
    if prepared_names(&store).is_empty() {
        let txn = store.begin(TxnOptions::default());
        txn.lock(0, b"stays", LockMode::Exclusive, super::WAIT).await?;
        txn.put(&store.space("main")?, b"stays", b"")?;
        txn.prepare("stays").await?;
    }
    let mut n = read_number(&store.begin(TxnOptions::default()), &sites[0], b"n")?;
    loop {
        n += 1;
        let txn = store.begin(TxnOptions::default());
        txn.lock(0, b"n", LockMode::Exclusive, super::WAIT).await?;
        for site in &sites {
            txn.put(site, b"n", &n.to_le_bytes())?;
            txn.put(site, &n.to_be_bytes(), &[7; 200])?;
        }
        txn.prepare(&n.to_string()).await?;
        println!("\nacknowledged {n}");
        store.finish(&n.to_string(), true, 0).await?;
    }
}

#[tokio::test]
async fn prepared_transactions_survive_kill() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut acknowledged = 0;
    for round in 0..8u64 {
        let child = Child::start("prepared::prepare_child", dir.path())?;
        tokio::time::sleep(Duration::from_millis(300 + 37 * round)).await;
        acknowledged = child.kill()?.unwrap_or(acknowledged);
        let store = Store::open(dir.path(), options())?;
        let sites = [store.space("north")?, store.space("south")?];
        let committed = read_number(&store.begin(TxnOptions::default()), &sites[0], b"n")?;
        let (long_lived, prepared): (Vec<String>, Vec<String>) =
            prepared_names(&store).into_iter().partition(|name| name == "stays");
        assert!(prepared.is_empty() || prepared == [(committed + 1).to_string()], "{prepared:?} after {committed}");
        assert_eq!(is_lock_free(&store, 0, b"n", LockMode::Shared).await?, prepared.is_empty());
        assert_eq!(is_lock_free(&store, 0, b"stays", LockMode::Shared).await?, long_lived.is_empty());
        assert!(acknowledged == 0 || long_lived.len() == 1);
        for name in &prepared {
            assert!(store.finish(name, true, 0).await?);
        }
        let recovered = committed + prepared.len() as i64;
        assert!(
            recovered >= acknowledged,
            "last acknowledged commit is {acknowledged}, but last recovered commit is {recovered}"
        );
        let txn = store.begin(TxnOptions::default());
        for site in &sites {
            assert_eq!(read_number(&txn, site, b"n")?, recovered, "the transaction should be atomic across both sites");
            assert_eq!(full_scan_plan(&txn, site, false).len() as i64, recovered + i64::from(recovered > 0));
        }
    }
    assert!(acknowledged > 0);
    let (store, space) = open(dir.path())?;
    assert!(store.finish("stays", true, 0).await?);
    assert_eq!(full_scan_plan(&store.begin(TxnOptions::default()), &space, false), [(b"stays".to_vec(), vec![])]);
    Ok(())
}

#[tokio::test]
async fn prepared_transactions_finish_on_full_disk_and_have_memory_limit() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    for name in ["keep", "undo"] {
        let txn = store.begin(TxnOptions::default());
        txn.put(&space, name.as_bytes(), b"")?;
        txn.prepare(name).await?;
    }
    drop((space, store));
    let full = StoreOptions { disk_reserve: u64::MAX, ..options() };
    let store = Store::open(dir.path(), full)?;
    let space = store.space("main")?;
    assert_eq!(error_kind(put(&store, &space, b"k", 1).await), Some(ErrorKind::DiskFull));
    assert!(store.finish("keep", true, 0).await? && store.finish("undo", false, 0).await?);
    assert_eq!(full_scan_plan(&store.begin(TxnOptions::default()), &space, false), [(b"keep".to_vec(), vec![])]);
    drop((space, store));

    // The memory used by prepared transactions is limited.
    let store = Store::open(dir.path(), StoreOptions { prepared_bytes: 100_000, ..options() })?;
    let space = store.space("main")?;
    let mut outcome = Ok(());
    for n in 0..100u8 {
        let txn = store.begin(TxnOptions::default());
        txn.put(&space, &[n], &[1; 10_000])?;
        outcome = txn.prepare(&n.to_string()).await;
        if outcome.is_err() {
            break;
        }
    }
    assert_eq!(error_kind(outcome), Some(ErrorKind::OutOfMemory));
    Ok(())
}

/// Starts a serializable transaction that reads one key range and one key.
fn begin_reader(store: &Store, space: &Arc<Space>) -> atoll_model::Result<Txn> {
    let txn = store.begin(write_context(SERIALIZABLE));
    txn.scan(space, Bound::Included(b"b"), Bound::Excluded(b"d"), false).try_for_each(|row| row.map(drop))?;
    txn.get(space, b"k")?;
    Ok(txn)
}

#[tokio::test]
async fn protected_commit_ignores_read_sets_and_keeps_locks_on_failure() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    begin_reader(&store, &space)?.prepare("reader").await?;
    for (isolation, error) in [(SERIALIZABLE, Some(ErrorKind::SerializationFailure)), (Isolation::ReadCommitted, None)]
    {
        let txn = store.begin(write_context(isolation));
        assert!(txn.lock(1, b"k", LockMode::Exclusive, LockWait::Never).await?);
        txn.put(&space, b"k", b"")?;
        txn.protect_commit();
        assert_eq!(error_kind(txn.commit().await), error);
        assert_eq!(is_lock_free(&store, 1, b"k", LockMode::Shared).await?, error.is_none());
        txn.rollback();
        assert!(is_lock_free(&store, 1, b"k", LockMode::Shared).await?);
    }
    Ok(())
}

#[tokio::test]
async fn protects_read_set_of_prepared_transaction() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (mut store, mut space) = open(dir.path())?;
    // Preparing fails if another transaction has already modified the read set.
    for key in [b"c", b"k"] {
        let txn = begin_reader(&store, &space)?;
        txn.put(&space, b"own", b"")?;
        put(&store, &space, key, 1).await?;
        assert_eq!(error_kind(txn.prepare("late").await), Some(ErrorKind::SerializationFailure));
    }
    let txn = begin_reader(&store, &space)?;
    txn.put(&space, b"own", b"")?;
    txn.prepare("t").await?;
    drop(txn);
    for reopened in [false, true] {
        if reopened {
            drop((space, store));
            (store, space) = open(dir.path())?;
        }
        for key in [b"b".as_slice(), b"c", b"cc", b"k"] {
            assert_eq!(error_kind(put(&store, &space, key, 2).await), Some(ErrorKind::SerializationFailure), "{key:?}");
            let other = store.begin(TxnOptions::default());
            other.put(&space, key, b"")?;
            assert_eq!(error_kind(other.prepare("other").await), Some(ErrorKind::SerializationFailure), "{key:?}");
        }
        for key in [b"a".as_slice(), b"d", b"kk"] {
            put(&store, &space, key, 2).await?;
        }
    }
    store.finish("t", true, 0).await?;
    put(&store, &space, b"k", 3).await?;
    Ok(())
}

/// Of two transactions that each read what the other writes, only one can be prepared.
#[tokio::test]
async fn prevents_write_skew_between_prepared_transactions() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let begin_read_write = |read: &[u8], write: &[u8]| -> atoll_model::Result<Txn> {
        let txn = store.begin(write_context(SERIALIZABLE));
        txn.get(&space, read)?;
        txn.put(&space, write, b"")?;
        Ok(txn)
    };
    // A read-write dependency in only one direction is rejected too, whichever transaction is prepared first, because
    // the commit order is not known yet.
    for (first, second) in [((b"x", b"y"), (b"y", b"x")), ((b"p", b"q"), (b"z", b"p")), ((b"z", b"p"), (b"p", b"q"))] {
        let a = begin_read_write(first.0, first.1)?;
        let b = begin_read_write(second.0, second.1)?;
        a.prepare("a").await?;
        assert_eq!(error_kind(b.prepare("b").await), Some(ErrorKind::SerializationFailure));
        store.finish("a", true, 0).await?;
    }
    // A one-phase commit serializes before a prepared transaction whose writes it did not see.
    let a = begin_read_write(b"m", b"n")?;
    let b = begin_read_write(b"n", b"o")?;
    a.prepare("a").await?;
    b.commit().await?;
    // A transaction that started before the prepared transaction committed did not see its writes either. Because it
    // commits after the prepared transaction, it must fail.
    let late_committer = begin_read_write(b"n", b"w")?;
    store.finish("a", true, 0).await?;
    assert_eq!(error_kind(late_committer.commit().await), Some(ErrorKind::SerializationFailure));
    Ok(())
}

/// A branch that has only read is validated and protected too, because its transaction may have written elsewhere.
#[tokio::test]
async fn prepare_validates_and_protects_read_only_branch() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (store, space) = open(dir.path())?;
    let stale = store.begin(write_context(SERIALIZABLE));
    let current = store.begin(write_context(SERIALIZABLE));
    stale.get(&space, b"x")?;
    current.get(&space, b"y")?;
    let write = async |key: &[u8]| {
        let txn = store.begin(write_context(SERIALIZABLE));
        txn.put(&space, key, b"")?;
        txn.commit().await
    };
    write(b"x").await?;
    assert_eq!(error_kind(stale.prepare("stale").await), Some(ErrorKind::SerializationFailure));
    current.prepare("current").await?;
    assert_eq!(error_kind(write(b"y").await), Some(ErrorKind::SerializationFailure));
    assert!(store.finish("current", true, 0).await?);
    write(b"y").await?;
    Ok(())
}
